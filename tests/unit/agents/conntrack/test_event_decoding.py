"""Tests that only the conntrack events that a later one replaces are dropped."""

from random import Random

import pytest

from rocinante.agents.conntrack.message_decoder import EntryDecoder
from tests.sim.conntrack.kernel.messages import encode_event
from tests.sim.conntrack.kernel.packet import TCP, UDP
from tests.sim.conntrack.kernel.table import SEEN_REPLY, SEQ_ADJUST, ConntrackEvent, KernelEntry, SeqAdjustment
from tests.sim.conntrack.kernel.tcp_state import TcpTrackingState

pytestmark = pytest.mark.kernel

CLIENT, SERVER = bytes((8, 0, 3, 0)), bytes((192, 0, 2, 1))
"""The client's address looks like the header of the status."""
STATE = ConntrackEvent.PROTOINFO


def event(state, kind=STATE, *, entry_id=1, port=4000, **fields):
    tuples = (TCP, CLIENT, SERVER, port, 80), (TCP, SERVER, CLIENT, 80, port)
    return encode_event(kind, KernelEntry(entry_id, *tuples, deadline_s=9, tcp=TcpTrackingState(state), **fields), 0, 0)


def drop(events):
    """Returns the events that remain."""
    decoder = EntryDecoder()
    by_entry = {decoder.decode(item): item for item in events if item[4] != 2}
    return [by_entry.get(item, item) for item in decoder.decode_events(events)]


def test_last_change_of_a_udp_flow_remains():
    tuples = (UDP, CLIENT, SERVER, 4000, 53), (UDP, SERVER, CLIENT, 53, 4000)
    first = encode_event(ConntrackEvent.NEW, KernelEntry(1, *tuples, deadline_s=9), 0, 0)
    second = encode_event(ConntrackEvent.STATUS, KernelEntry(1, *tuples, SEEN_REPLY, deadline_s=9), 0, 0)
    assert drop([first, second]) == [second]


def test_last_state_of_each_entry_remains():
    other = event(3, port=4001)
    assert drop([event(1, STATE | ConntrackEvent.NEW), other, event(2), event(7, mark=5)]) == [event(7, mark=5), other]


@pytest.mark.parametrize(
    "between",
    [
        event(3, ConntrackEvent.MARK),
        event(3, STATE | ConntrackEvent.SEQADJ, status=SEQ_ADJUST, seq_adjustments=(SeqAdjustment(1, 2, 3),) * 2),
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


def test_damaged_events_raise_no_error():
    random = Random(1)
    for _ in range(300):
        events = [bytearray(event(random.randrange(9), port=random.randrange(2))) for _ in range(6)]
        for item in random.sample(events, 3):
            item[random.randrange(len(item))] = random.randrange(256)
        del events[0][random.randrange(len(events[0])) :]
        assert 0 < len(EntryDecoder().decode_events(list(map(bytes, events)))) <= len(events)
