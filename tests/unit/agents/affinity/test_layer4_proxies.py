"""Tests the rules for proxies of TCP and UDP services: their files, their connections, and when their clients move."""

import asyncio
import json
import socket
from dataclasses import replace
from unittest import mock

import pytest

from rocinante.agents.affinity.backend_watches import KEEP, MOVE, BackendWatches
from rocinante.agents.affinity.connection_scanner import ConnectionScanner
from rocinante.agents.affinity.proxy_config.options import QueueTarget, compute_fingerprint, find_queue_target
from rocinante.agents.affinity.server import AffinityHttpHandler
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.affinity.service_connections import ScanOrder
from rocinante.agents.affinity.stale_files import ProxyFiles
from rocinante.agents.services import constants
from rocinante.backends.settings import BackendConfig, Protocol, ServiceConfig
from rocinante.cli.main import run
from rocinante.errors import Unavailable
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState
from rocinante.net.http1 import HttpRequest
from tests.unit.agents.affinity.pools import NAME, SUSPECT, A, B, Host

UDP = ServiceConfig("game", (BackendConfig(A),), protocol=Protocol.UDP, listen=(Backend("192.0.2.1", 80),))
SERVICES = {
    "web": {"header": "X-User", "backends": ["10.0.0.5:80"]},
    "plain": {"backends": ["10.0.0.5:81"]},
    "mqtt": {"protocol": "tcp", "listen": "192.0.2.1:1883", "backends": ["10.0.0.5:1883"]},
    "game": {"protocol": "udp", "listen": "192.0.2.1:99", "check": False, "backends": ["10.0.0.5:99"]},
}


def with_backends(*addresses):
    return replace(UDP, backends=tuple(map(BackendConfig, addresses)))


@pytest.fixture
def generate(tmp_path, capsys):
    def call(arguments, names=SERVICES):
        (tmp_path / "services.yaml").write_text(json.dumps({"services": {name: SERVICES[name] for name in names}}))
        status = run(["proxy", "config", f"--services={tmp_path}/services.yaml", *arguments.split()])
        return status, *capsys.readouterr()

    return call


@pytest.mark.parametrize("arguments", ["nginx", "nginx --no-leases", "caddy"])
def test_http_output_omits_layer4_services_with_a_warning(generate, arguments):
    status, text, warnings = generate(arguments)
    assert status == 0
    assert text == generate(arguments, ["web", "plain"])[1]
    assert "omits a service: mqtt uses tcp" in warnings
    assert "omits a service: game uses udp" in warnings


@pytest.mark.parametrize("proxy", ["nginx", "envoy"])
def test_proxy_refuses_to_balance_by_connection(generate, monkeypatch, proxy):
    monkeypatch.setitem(SERVICES["mqtt"], "balance", "connection")
    status, text, error = generate(f"{proxy} --service=mqtt")
    assert (status, text) == (2, "")
    assert "requires the conntrack agent" in error


def test_stream_output_has_only_layer4_services(generate):
    _, text, warnings = generate("nginx --part=stream")
    assert [name for name in SERVICES if f'"name": "{name}"' in text] == ["mqtt", "game"]
    assert "web uses http, which belongs in the file without --part" in warnings
    assert "routeByName" in generate("nginx --service=game")[1]
    assert "routeByName" not in generate("nginx --service=game --no-queue")[1]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("caddy --service=mqtt", "Caddy cannot"),
        ("envoy --service=game", "Envoy cannot"),
        ("envoy --service=mqtt --part=script", "needs no script"),
        ("nginx --service=web --part=stream", "without --part"),
        ("nginx --no-queue", "only to nginx with --part stream"),
    ],
)
def test_command_refuses_what_a_proxy_cannot_serve(generate, arguments, cause):
    status, text, error = generate(arguments)
    assert status == 2
    assert not text
    assert cause in " ".join(error.split())


def test_fingerprint_covers_layer4_settings():
    changes = [{}, {"listen": (B,)}, {"extra_ports": (1,)}, {"has_proxy_protocol": True}, {"ttl_s": 5}]
    assert len({compute_fingerprint(replace(UDP, **change)) for change in changes}) == len(changes)
    assert compute_fingerprint(replace(with_backends(B), ttl_s=900)) == compute_fingerprint(UDP)


def test_queue_requires_backends_with_one_port():
    assert find_queue_target(with_backends(A, B)) == QueueTarget(80, has_ipv6=False)
    assert find_queue_target(with_backends(A, NAME)) == QueueTarget(80, has_ipv6=True)
    assert find_queue_target(with_backends(A, Backend("10.0.0.6", 81))) is None


@pytest.mark.parametrize(("added", "is_current"), [(B, True), (Backend("10.0.0.6", 81), False), (NAME, False)])
def test_files_with_a_queue_are_stale_if_they_may_not_reach_a_backend(added, is_current):
    files = ProxyFiles(with_backends(A, added))
    assert files.is_current(compute_fingerprint(UDP, find_queue_target(UDP)).encode()) == is_current
    assert files.is_current(compute_fingerprint(UDP).encode())


def test_scan_counts_the_services_protocol_on_all_ports():
    extra = Backend(A.address, 4500)
    tables = {socket.IPPROTO_TCP: {A: {1: 0}, extra: {2: 0}}, socket.IPPROTO_UDP: {A: {3: 0}, extra: {4: 0}}}
    scanner = ConnectionScanner(None, 1)
    scanner.table = mock.Mock()
    scanner.table.list_connections = lambda peers, protocol, **_: {peer: tables[protocol][peer] for peer in peers}
    configs = [replace(UDP, protocol=protocol, extra_ports=(4500,)) for protocol in (Protocol.TCP, Protocol.UDP)]
    orders = {mock.Mock(): ScanOrder([A], config) for config in (*configs, ServiceConfig("recipe", ()))}
    outcomes, _ = scanner._run_queries(orders, 0)
    assert [set(scan.connections[A]) for scan, _, _ in outcomes.values()] == [{1, 2}, {3, 4}, {1, 3}]


def test_clients_move_only_after_a_disable_a_removal_or_an_agreed_failure():
    host = Host(A, B)

    def must_move(backend, **membership):
        monitor = mock.Mock(pool=host.pool, is_member=mock.AsyncMock(**membership or {"return_value": True}))
        decision = host.pool.decide(backend, host.now_s, reaches_observers=True)
        monitor.status.decide = mock.AsyncMock(return_value=decision)
        return asyncio.run(SessionService(host.config, mock.Mock(), monitor).must_move(backend))

    host.check("++")
    host.pool.apply_states({A: BackendState.DRAINING})
    assert not must_move(A)
    assert must_move(A, return_value=False)
    assert not must_move(A, side_effect=Unavailable("no cluster"))
    host.pool.apply_states(dict.fromkeys((A, B), BackendState.DISABLED))
    assert must_move(A)
    host.pool.apply_states({})
    host.check("r+", times=3)
    assert must_move(A)
    host.hear({A: SUSPECT})
    assert not must_move(A)
    host.pool.apply_verdicts({}, is_alone=True)
    host.check("rr", times=3)
    assert not must_move(A)  # there is no other backend


def test_watch_ends_with_a_move_its_timeout_or_the_service(monkeypatch):
    monkeypatch.setattr(constants, "TICK_S", 0)
    monkeypatch.setattr("rocinante.agents.affinity.constants.WATCHED_BACKENDS_MAX", 2)
    ending = set()

    async def must_move(backend):
        return backend in ending

    async def exchange():
        watches = BackendWatches(must_move)
        first, second, other = (watches.add(backend, 3600) for backend in (A, A, B))
        with pytest.raises(Unavailable):
            watches.add(Backend("10.0.0.9", 80), 3600)
        assert await watches.add(A, 0) == KEEP
        ending.add(A)
        assert [await first, await second] == [MOVE, MOVE]
        assert not other.done()
        await watches.close()
        assert await other == KEEP

    asyncio.run(exchange())


@pytest.mark.parametrize(("wait", "backend"), [(b"", A), (b"-1", A), (b"9" * 5000, A), (b"999999", A), (b"1", "a")])
def test_watch_rejects_invalid_headers(wait, backend):
    headers = {b"x-affinity-wait": wait, b"x-affinity-backend": str(backend).encode()}
    handler = AffinityHttpHandler({"game": mock.Mock()}, mock.Mock())
    assert handler.handle_request(HttpRequest("GET", "/watch/game", b"", headers)).status == 400
