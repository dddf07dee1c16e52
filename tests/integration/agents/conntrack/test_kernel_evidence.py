"""Tests what the gateway's rules record with real packets: closes without an agent, and segments that may stall."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import closing
from dataclasses import replace

import pytest

from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.stalls import StallTracker
from rocinante.agents.gateway.upkeep_thread import SystemQueries
from rocinante.flows import parse_address
from tests.integration.agents.conntrack import test_data_plane
from tests.integration.agents.conntrack.test_data_plane import both_families, create_plane, list_entries
from tests.support.gateway_plans import parse_backend
from tests.support.polling import wait_until

pytestmark = test_data_plane.pytestmark
lab, gateway, plane = test_data_plane.lab, test_data_plane.gateway, test_data_plane.plane
CLOCK_ERROR_S = 0.05


def get_tuple(sender):
    (source, source_port, *_), (destination, port, *_) = sender.getsockname(), sender.getpeername()
    return parse_address(source, "source"), parse_address(destination, "destination"), source_port, port


def send_fin(connection):
    connection.client.shutdown(socket.SHUT_WR)
    assert connection.server.recv(1) == b""


def list_segments():
    with closing(NftablesTable()) as table, closing(SystemQueries(pytest.fail, table)) as queries:
        return queries.list_segments()


def list_sampled_tuples():
    """Returns the connections that would stall if their samples were repeated."""
    tracker, segments = StallTracker(), list_segments()
    tracker.select_stalled(segments, 0, is_synchronized=True)
    stalls = tracker.select_stalled(segments, 2 * constants.STALL_S, is_synchronized=True)
    return [stall.connection[:4] for stall in stalls]


@both_families
@pytest.mark.usefixtures("plane")
def test_next_agent_learns_when_balanced_connections_have_closed_without_one(lab, family):
    plan = family.plan({family.first: 1})
    with closing(create_plane()) as previous:
        previous.apply(plan)
        early, finished, aborted, late = (lab.connect(source, family.frontend) for source in family.clients[:4])
        unbalanced = lab.connect(family.clients[4], family.first)
        send_fin(early)
    tuples = {get_tuple(finished.client), get_tuple(aborted.server)}
    started_s = time.monotonic()
    late.assert_works()
    send_fin(unbalanced)
    send_fin(finished)
    aborted.server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    aborted.server.close()
    with pytest.raises(ConnectionResetError):
        aborted.client.recv(1)
    ended_s = time.monotonic()
    wait_until(lambda: time.monotonic() > ended_s + 10 * CLOCK_ERROR_S, "the closes have a measurable age")
    with closing(create_plane()) as current:
        read_s = time.monotonic() - ended_s - 10 * CLOCK_ERROR_S
        current.apply(plan)
        closes = current.take_unattended_closes()
        send_fin(late)
    assert closes.keys() == tuples
    assert all(started_s - CLOCK_ERROR_S < time_s < ended_s + read_s + CLOCK_ERROR_S for time_s in closes.values())
    with closing(create_plane()) as following:
        assert not following.take_unattended_closes()


@both_families
def test_segment_of_a_connection_without_an_entry_is_sampled(lab, plane, family):
    plane.apply(family.plan({family.first: 1}))
    connection = lab.connect(family.clients[0], family.frontend)
    connection.assert_works()
    assert not list_segments()
    with closing(CtnetlinkClient()) as kernel:
        kernel.delete(list_entries())
    connection.client.sendall(b"y")
    wait_until(lambda: list_sampled_tuples() == [get_tuple(connection.client)])


@both_families
@pytest.mark.parametrize("has_data", [True, False], ids=["data", "fin"])
def test_dead_backends_clients_are_sampled_when_they_send_more_than_keepalives(lab, gateway, plane, family, has_data):
    plane.apply(family.plan({family.first: 1}))
    idle, busy = (lab.connect(source, family.frontend) for source in family.clients[:2])
    plan = family.plan({family.second: 1}, kept=[family.first])
    plane.apply({name: replace(item, dead=frozenset({parse_backend(family.first)})) for name, item in plan.items()})
    lab.connect(family.clients[2], family.frontend).assert_works()
    rules = f"type filter hook forward priority 0; tcp sport {idle.client.getsockname()[1]} counter;"
    gateway.run("nft", "-f", "-", text=f"table inet keepalives {{ chain forwarded {{ {rules} }}; }}")
    idle.client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    idle.client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    wait_until(lambda: "packets 0" not in gateway.run("nft", "list table inet keepalives"), poll_s=0.2)
    idle.server.sendall(b"x")
    assert idle.client.recv(1) == b"x"
    assert not list_segments()
    if has_data:
        busy.assert_works()
        busy.assert_works()  # only the first segment is kept
    else:
        send_fin(busy)
    assert list_sampled_tuples() == [get_tuple(busy.client)]
