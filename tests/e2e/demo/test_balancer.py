"""Tests docs/examples/balancer.py as a process between real clients and backends."""

import os
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from rocinante.client import BackendStatus, Client
from tests.e2e.demo.loopback import BALANCER, ROOT, TIMEOUT_S, BalancerProcess, EchoBackend, EchoClient, wait_until
from tests.integration.client.servers import InProcessCluster, in_process_cluster
from tests.support.ports import HOST, free_port

pytestmark = pytest.mark.slow

LONG_TIMEOUT_OPTIONS = ("--timeout", str(TIMEOUT_S))
"""Options for a long timeout. With the default, balancers on a busy host would fall back to their local choice."""
SERVICE_OPTIONS = ("--service", "192.0.2.80:80", *LONG_TIMEOUT_OPTIONS)


@dataclass
class BalancerSite:
    """Test environment with a cluster, three backends, and three clients per protocol."""

    stack: ExitStack
    directory: Path
    cluster: InProcessCluster

    def __post_init__(self) -> None:
        self.backends = {name: self.stack.enter_context(closing(EchoBackend(name))) for name in "abc"}
        self.clients = self.make_clients(3)

    def make_clients(self, count: int) -> list[EchoClient]:
        clients = [EchoClient(protocol, 1 + number) for protocol in ("tcp", "udp") for number in range(count)]
        return [self.stack.enter_context(closing(client)) for client in clients]

    def start_balancers(
        self, *backend_lists: str, options: tuple[str, ...] = SERVICE_OPTIONS, listen: str = HOST + ":{}"
    ) -> list[BalancerProcess]:
        """Starts one balancer for each string of backend names."""
        endpoints = [[self.backends[name].endpoint for name in names] for names in backend_lists]
        cluster = self.cluster.endpoints[0]
        started = [
            BalancerProcess(self.stack, self.directory, cluster, *backends, *options, listen=listen)
            for backends in endpoints
        ]
        for balancer in started:
            balancer.wait_ready()
        return started

    def request_all(self, balancer: BalancerProcess) -> str:
        """Sends one request from each client and returns the names of the responding backends."""
        return "".join(client.request(balancer.port) for client in self.clients)

    def wait_stored(self, names: str) -> None:
        """Waits until the number of stored flows per backend matches `names`."""
        expected = Counter(self.backends[name].endpoint for name in names)
        with Client(self.cluster.endpoints) as client:
            wait_until("the flows are stored", lambda: Counter(str(f.backend) for f in client.flows.list()) == expected)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[BalancerSite]:
    with in_process_cluster() as cluster, ExitStack() as stack:
        yield BalancerSite(stack, tmp_path, cluster)
    for log in tmp_path.glob("balancer-*.log"):
        assert "Traceback" not in log.read_text(), log.read_text()


def test_clients_keep_backend_when_balancer_is_replaced(site: BalancerSite) -> None:
    first, second = site.start_balancers("ab", "cba")
    assert site.request_all(first) == "ababab"
    site.wait_stored("ababab")
    first.child.kill()
    assert site.request_all(second) == "ababab"


def test_services_do_not_share_backends(site: BalancerSite) -> None:
    one, other = site.start_balancers("a", "b", options=LONG_TIMEOUT_OPTIONS)
    assert [site.request_all(balancer) for balancer in (one, other, one)] == ["aaaaaa", "bbbbbb", "aaaaaa"]
    site.wait_stored("ab" * 6)


def test_clients_keep_backend_while_instances_have_different_lists(site: BalancerSite) -> None:
    old, new = site.start_balancers("ab", "bc")
    assert site.request_all(new) == site.request_all(old) == site.request_all(new) == "bcbcbc"
    site.backends["c"].close()
    after = site.request_all(old)
    assert (set(after), after[::2]) == ({"a", "b"}, "bbb")
    site.wait_stored(after)


def test_draining_backend_keeps_its_clients_and_gets_no_new_ones(site: BalancerSite) -> None:
    (old,) = site.start_balancers("ab")
    (new,) = site.start_balancers("ab", options=(*SERVICE_OPTIONS, "--drain", site.backends["a"].endpoint))
    assert site.request_all(old) == site.request_all(new) == "ababab"
    assert {client.request(new.port) for client in site.make_clients(6)[3:]} == {"b"}


def test_idle_connections_keep_their_flows_and_block_a_drain(site: BalancerSite) -> None:
    options = (*SERVICE_OPTIONS, "--ttl", "2")
    (balancer,) = site.start_balancers("ab", options=options)
    connected, gone, *_, udp_client = site.clients
    address = site.backends["a"].endpoint
    with Client(site.cluster.endpoints) as client:

        def get_status(address: str) -> BackendStatus:
            return client.backends.list(address=address)[0].backends[0]

        with connected.connect(balancer.port) as connection:
            assert connection.recv(2) == b"a:"
            assert gone.request(balancer.port) == "b"
            assert udp_client.request(balancer.port) == "a"
            site.wait_stored("aa")
            assert gone.request(balancer.port) == "b"  # outlast a flow without a connection once more
            site.wait_stored("aab")
            site.wait_stored("aa")
            client.backends.set_state(address, "disabled")
            wait_until("both are counted", lambda: get_status(address).connections == 2)
            assert not get_status(address).safe_to_stop
        assert udp_client.request(balancer.port) == "b"
        wait_until("the backend is safe to stop", lambda: get_status(address).safe_to_stop)


def test_balancer_follows_drain_and_disable(site: BalancerSite) -> None:
    (balancer,) = site.start_balancers("ab")
    assert site.request_all(balancer) == "ababab"
    site.wait_stored("ababab")
    with Client(site.cluster.endpoints) as client:

        def set_state(state: str) -> None:
            assert client.backends.set_state(site.backends["a"].endpoint, state) == ("port80",)
            wait_until("the balancer confirms the state", lambda: not client.backends.list()[0].unconfirmed)

        wait_until("the balancer reports its backends", client.backends.list)
        set_state("draining")
        assert [backend.sessions for backend in client.backends.list()[0].backends] == [3, 3]
        assert site.request_all(balancer) == "ababab"
        assert {user.request(balancer.port) for user in site.make_clients(6)[3:]} == {"b"}
        set_state("disabled")
        assert site.request_all(balancer) == "bbbbbb"


def test_clients_keep_backend_when_all_backends_refuse_for_a_moment(site: BalancerSite) -> None:
    (balancer,) = site.start_balancers("abc")
    assert site.request_all(balancer) == "abcabc"
    for backend in site.backends.values():
        backend.close()
    for client in site.clients[3:]:
        client.send_datagram(balancer.port)
    for client in site.clients[:3]:
        with client.connect(balancer.port) as connection:
            assert connection.recv(1) == b""
    for name, backend in site.backends.items():
        site.stack.enter_context(closing(EchoBackend(name, backend.port)))
    assert site.request_all(balancer) == "abcabc"


def test_udp_clients_beyond_session_limit_are_served(site: BalancerSite) -> None:
    (balancer,) = site.start_balancers("abc")
    assert site.request_all(balancer) == "abcabc"
    for number in range(510):
        with closing(EchoClient("udp", 10 + number % 200)) as client:
            assert client.request(balancer.port)
    assert site.request_all(balancer) == "abcabc"


def test_clients_leave_dead_backend_at_all_instances(site: BalancerSite) -> None:
    first, second = site.start_balancers("abc", "cba")
    assert site.request_all(first) == "abcabc"
    site.backends["a"].close()
    after = site.request_all(first)
    assert (after[1:3], after[4:], set(after)) == ("bc", "bc", {"b", "c"})
    site.wait_stored(after)
    assert site.request_all(second) == after
    for backend in site.backends.values():
        backend.close()
    with site.clients[0].connect(first.port) as connection:
        assert connection.recv(1) == b""


def test_racing_instances_agree_on_backend(site: BalancerSite) -> None:
    """The instances start at different positions in the list, so their own choices differ."""
    balancers = site.start_balancers("abc", "bca")
    names = ""
    with ThreadPoolExecutor(2) as pool:
        for client in site.make_clients(10):
            ports = [balancer.port for balancer in balancers]
            one, other = (
                pool.map(client.request, ports) if client.protocol == "tcp" else client.request_concurrently(ports)
            )
            assert one == other != ""
            names += one
    site.wait_stored(names)


def test_balancer_started_during_outage_stores_flows_later(site: BalancerSite) -> None:
    site.cluster.stop_server(0)
    (balancer,) = site.start_balancers("abc", options=())
    assert site.request_all(balancer) == site.request_all(balancer) == "abcabc"
    site.cluster.start_server(0)
    site.wait_stored("abcabc")


def test_bare_port_binds_all_addresses_and_supports_half_close(site: BalancerSite) -> None:
    (balancer,) = site.start_balancers("a", listen="{}")
    request = os.urandom(1 << 20)
    with site.clients[0].connect(balancer.port, "127.0.0.2") as connection, connection.makefile("rb") as response:
        connection.sendall(request)
        connection.shutdown(socket.SHUT_WR)
        assert response.read() == b"a:" + request


def test_balancer_binds_only_listen_address(site: BalancerSite) -> None:
    (balancer,) = site.start_balancers("a", listen="127.0.0.2:{}")
    assert [client.request(balancer.port, "127.0.0.2") for client in site.clients] == ["a"] * 6
    with pytest.raises(ConnectionRefusedError):
        site.clients[0].connect(balancer.port)


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("--help", 0, "--service SERVICE"),
        ("", 2, "the following arguments are required: listen, backends"),
        ("{taken} 127.0.0.1", 2, "invalid endpoint value: '127.0.0.1'"),
        ("{taken} {taken} --service [2001:db8::1]:80", 2, "--service must be IPv4"),
        ("{taken} {taken} --drain {taken}", 2, "leave at least one"),
        ("{taken} {taken} --timeout -1", 2, "timeout_s"),
        ("{taken} {taken}", 1, "Address already in use"),
    ],
)
def test_usage_errors_print_no_traceback(arguments: str, status: int, message: str) -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "ROCINANTE_CLUSTER": f"{HOST}:{free_port()}"}
    with closing(EchoBackend("a")) as taken:
        command = [sys.executable, str(BALANCER), *arguments.format(taken=taken.endpoint).split()]
        process = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
    assert process.returncode == status
    assert message in process.stdout + process.stderr
    assert "Traceback" not in process.stderr
