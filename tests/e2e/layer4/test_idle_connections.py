"""Tests connections without packets in the VRRP pair: which of them delay a drain, and that they survive."""

import socket
import time
from contextlib import closing

import pytest

from tests.e2e.layer4 import pair_lab
from tests.e2e.layer4.echo import TCP, Caller, assert_all_work, open_flows
from tests.e2e.layer4.pair_lab import BACKENDS, PairLab
from tests.e2e.layer4.sites import PORT, SERVICE, TIMEOUT_S
from tests.e2e.layer4.surroundings import add_addresses, open_socket
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.extended, requires("ip", "nft", "keepalived", "curl", "conntrack")]

TTL_S = 10
SILENCE_S = 85
"""It exceeds the kernel's default for a half-closed connection, and the time by which a copy outlasts that."""


@pytest.fixture
def lab(tmp_path_factory):
    with PairLab(tmp_path_factory.mktemp("lab")) as lab:
        for number in 1, 2:
            lab.boot(number, ttl=f"{TTL_S}s")
        lab.wait_until_settled()
        yield lab


def read_drain(lab):
    (service,) = lab.node.get("backends/status?service=stream&exclude=gateway1")["services"]
    return next(item for item in service["backends"] if item["address"].startswith(BACKENDS[0]))


def test_close_that_a_takeover_has_lost_delays_a_drain_only_for_the_ttl(lab):
    first, second = lab.gateways
    flows = open_flows(lab, lab.clients, pair_lab.SOURCES[:20], [TCP])
    busy, idle, *closed = (flow for flow in flows if flow.backend == BACKENDS[0])
    count = 2 + len(closed)
    lab.wait_for_replication()
    first.stop_agent()
    for flow in closed:
        flow.close()
    lab.wait_for("the backend has closed them", lambda: len(lab.servers[0].connections) == 2)
    lab.power_off(first)
    lab.wait_for_active(second)

    with closing(Caller([busy])):
        arguments = ("backend", "drain", BACKENDS[0], "--service=stream", "--exclude=gateway1", "--wait=5m")
        command = lab.node.start_command(*arguments)
        lab.wait_for("the drain counts the lost closes", lambda: read_drain(lab)["connections"] == count)
        end_s = time.monotonic() + 3 * TTL_S
        lab.wait_for("only one was busy for a while", lambda: command.poll() is not None or time.monotonic() > end_s)
        assert command.poll() is None
    quiet_s = time.monotonic()
    assert command.wait(TIMEOUT_S) == 0
    assert time.monotonic() - quiet_s > TTL_S - 2
    mention = f"{count} connections remain without a packet for at least"
    assert f"safe to stop: {mention}" in lab.node.command_log.read_text()

    second.stop_agent()
    second.start_agent()
    lab.wait_until_healthy()
    lab.wait_for("a new agent finds them idle too", lambda: read_drain(lab)["idle_connections"] == count)
    assert_all_work([busy, idle])
    with closing(Caller([idle])):
        lab.wait_for("a connection that wakes up counts again", lambda: not read_drain(lab)["safe_to_stop"])


def open_half_closed_connections(lab):
    """Returns the open end and the closed end of one connection that the client has closed, and of one that the
    backend has."""
    listener = lab.enter_context(open_socket(lab.backends[0], TCP, BACKENDS[0], PORT + 1))
    listener.settimeout(TIMEOUT_S)
    listener.listen()
    source = pair_lab.SOURCES[0]
    add_addresses(lab.clients, [source])
    pairs = []
    for order in 1, -1:
        client = lab.enter_context(open_socket(lab.clients, TCP, source))
        client.connect((SERVICE, PORT + 1))
        server = lab.enter_context(listener.accept()[0])
        open_end, closed_end = (server, client)[::order]
        closed_end.settimeout(TIMEOUT_S)
        closed_end.sendall(b"request")
        closed_end.shutdown(socket.SHUT_WR)
        assert open_end.recv(7, socket.MSG_WAITALL) == b"request"
        assert open_end.recv(1) == b""
        pairs.append((open_end, closed_end))
    return pairs


def test_half_closed_connections_survive_a_long_silence_and_a_takeover(tmp_path_factory):
    with PairLab(tmp_path_factory.mktemp("lab")) as lab:
        for number in 1, 2:
            lab.boot(number, extraPorts=[PORT + 1], backends=[f"{BACKENDS[0]}:{PORT}"])
        lab.wait_until_settled()
        first, second = lab.gateways
        connections = open_half_closed_connections(lab)
        end_s = time.monotonic() + SILENCE_S
        lab.wait_for("the connections have been silent for long", lambda: time.monotonic() > end_s)
        assert [len(gateway.list_entries("-p", "tcp", "--state", "CLOSE_WAIT")) for gateway in lab.gateways] == [2, 2]
        lab.power_off(first)
        lab.wait_for_active(second)
        for open_end, closed_end in connections:
            open_end.sendall(b"response")
            assert closed_end.recv(8) == b"response"
