"""Tests that both backends receive conntrack events, and drop only those that a later one replaces."""

from __future__ import annotations

import socket
from random import Random

import pytest

from rocinante import native
from tests.sim.conntrack.kernel.messages import encode_event
from tests.sim.conntrack.kernel.packet import TCP
from tests.sim.conntrack.kernel.table import SEQ_ADJUST, ConntrackEvent, KernelEntry
from tests.sim.conntrack.kernel.tcp_state import TcpTrackingState
from tests.support.native_backends import compare_backends, require_c_extension

CLIENT, SERVER = bytes((8, 0, 3, 0)), bytes((192, 0, 2, 1))
"""The client's address looks like the header of the status."""
STATE = ConntrackEvent.PROTOINFO


@pytest.fixture(autouse=True)
def _extension():
    require_c_extension()


def event(state, kind=STATE, *, entry_id=1, port=4000, **fields):
    tuples = (TCP, CLIENT, SERVER, port, 80), (TCP, SERVER, CLIENT, 80, port)
    return encode_event(kind, KernelEntry(entry_id, *tuples, deadline_s=9, tcp=TcpTrackingState(state), **fields), 0, 0)


def drop(events):
    return compare_backends(lambda: native.compiled.drop_obsolete_events(events))


def test_last_state_of_each_entry_remains():
    other = event(3, port=4001)
    assert drop([event(1, STATE | ConntrackEvent.NEW), other, event(2), event(7, mark=5)]) == [event(7, mark=5), other]


@pytest.mark.parametrize(
    "between",
    [
        event(3, ConntrackEvent.MARK),
        event(3, STATE | ConntrackEvent.SEQADJ, status=SEQ_ADJUST),
        event(3, ConntrackEvent.DESTROY),
    ],
    ids=["mark", "sequence adjustment", "destroy"],
)
def test_other_change_keeps_its_place(between):
    events = [event(3), between, event(4)]
    assert drop(events) == events


@pytest.mark.parametrize("fields", [{"entry_id": 2}, {"zone": 2}, {"port": 4001}])
def test_events_of_different_entries_remain(fields):
    events = [event(7), event(1, **fields)]
    assert drop(events) == events


def test_backends_agree_on_damaged_events():
    random = Random(1)
    for _ in range(300):
        events = [bytearray(event(random.randrange(9), port=random.randrange(2))) for _ in range(6)]
        for item in random.sample(events, 3):
            item[random.randrange(len(item))] = random.randrange(256)
        del events[0][random.randrange(len(events[0])) :]
        assert 0 < len(drop(list(map(bytes, events)))) <= len(events)


def test_datagrams_are_received_in_order_up_to_the_limit():
    def receive():
        sender, receiver = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with sender, receiver:
            receiver.setblocking(False)
            for datagram in datagrams:
                sender.send(datagram)
            return [native.compiled.receive_datagrams(receiver.fileno(), 35) for _ in range(3)]

    datagrams = [bytes([number]) * (number + 1) for number in range(50)]
    assert compare_backends(receive) == [datagrams[:35], datagrams[35:], []]
    assert compare_backends(lambda: native.compiled.receive_datagrams(-1, 1), OSError)[0] is OSError
