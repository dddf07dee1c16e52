"""Tests what each kind of balancer adds to the shared rules: what it confirms, counts, and leaves behind."""

import asyncio
from unittest import mock

import pytest

from rocinante.agents.haproxy import service_responder
from rocinante.agents.haproxy.checked_servers import HaproxyServer
from rocinante.agents.proxy_sockets import UNKNOWN_OWNER, ProxySocketTable, is_other_program
from rocinante.backends.records import BalancerIdentity
from rocinante.backends.view import ServiceView
from rocinante.formats.backends import BackendState
from tests.sim.affinity.balancers.lab import Lab
from tests.unit.agents.affinity.pools import A

SERVER = HaproxyServer("127.0.0.1", str(A), "app/s1")
DRAINING = ServiceView(True, True, {str(A): BackendState.DRAINING}, 42)
NGINX = 33, 100


@pytest.fixture
def haproxy():
    with mock.patch.multiple(service_responder, StatusFollower=mock.DEFAULT, StatusPublisher=mock.DEFAULT):
        options = service_responder.DrainOptions()
        responder = service_responder.ServiceResponder(
            mock.Mock(), "web", BalancerIdentity(1), [(SERVER, False)], options, mock.Mock()
        )
    responder.follower.view = DRAINING
    return responder


def test_haproxy_agent_confirms_only_what_haproxy_has_received(haproxy):
    for has_received in False, True:
        haproxy.publish(0, (), is_replicating=True)
        assert (haproxy.publisher.publish.call_args.args[1] == DRAINING.intents_digest) == has_received
        haproxy.servers.respond(SERVER, DRAINING, 0)


@pytest.mark.parametrize("is_replicating", [False, True])
def test_unreplicated_stick_entries_block_a_drain(haproxy, is_replicating):
    haproxy.publish(0, (), is_replicating=is_replicating)
    assert haproxy.publisher.publish.call_args.args[0][str(A)].awaits_sessions != is_replicating


@pytest.mark.parametrize(
    ("kind", "has_proxy", "has_connection", "blocks"),
    [
        ("kernel", True, False, True),
        ("haproxy", True, False, True),
        ("haproxy", False, True, True),
        ("haproxy", False, False, False),
    ],
)
def test_stopped_agent_blocks_drains_while_its_host_may_serve(kind, has_proxy, has_connection, blocks):
    async def script(lab):
        host = await lab.add_host(kind)
        host.has_proxy = has_proxy
        host.sockets.has_checks = False
        if has_connection:
            host.sockets.send_request(lab.servers[0])
        await lab.stop(host)
        await asyncio.sleep(1)
        assert ("stopped" in str((await lab.get_status(lab.servers[0])).unconfirmed)) == blocks

    Lab(1, script).run()


@pytest.mark.parametrize(
    ("owner", "callers", "listening", "is_other"),
    [
        (NGINX, [NGINX], [100], False),
        ((99, 100), [NGINX], [], True),
        ((33, 200), [NGINX], [100], True),
        pytest.param((33, 200), [NGINX], [200], False, id="restarted-proxy"),
        pytest.param((33, 200), [NGINX, (33, 0)], [100], False, id="unix-socket"),
        ((99, 200), [], [100], False),
        ((99, 200), [NGINX, UNKNOWN_OWNER], [100], False),
    ],
)
def test_socket_is_ignored_only_if_it_cannot_be_the_proxys(owner, callers, listening, is_other):
    assert is_other_program(owner, callers, lambda: listening) == is_other


def test_inherited_connection_counts_until_a_reboot():
    saved = {"instance": 1, "callers": [NGINX], "inherited": [7]}
    for instance, expected in (1, {7: 0}), (2, {}):
        table = ProxySocketTable()
        table.restore(saved, instance)
        assert table._select_connections({A: {(54321, 5): {7: 0, 8: 0}}}, 6) == {A: expected}
        assert table.describe_owners(A) == "UID 54321" * len(expected)
        assert table.export(instance)["inherited"] == list(expected)
