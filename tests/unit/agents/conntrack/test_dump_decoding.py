"""Tests that skipping the closed entries of a dump loses nothing else."""

from random import Random

import pytest

from rocinante.agents.conntrack.entry import ConntrackStatus
from rocinante.agents.conntrack.message_decoder import EntryDecoder
from rocinante.agents.gateway.entry_filter import EntryFilter
from rocinante.agents.gateway.entry_tally import EntryTally
from tests.sim.conntrack.kernel.messages import NetlinkHeader, encode_entry
from tests.sim.conntrack.kernel.packet import TCP, UDP
from tests.sim.conntrack.kernel.table import KernelEntry
from tests.sim.conntrack.kernel.tcp_state import CLOSE, ESTABLISHED, TIME_WAIT, TcpTrackingState

pytestmark = pytest.mark.kernel

SERVICES = bytes((192, 0, 2, 1)), bytes(range(16))


def build_dump(counters=None):
    random, messages = Random(1), []
    for number in range(400):
        service, protocol = random.choice(SERVICES), random.choice((TCP, TCP, TCP, UDP))
        client = random.randbytes(len(service))
        backend, translated = (bytes([random.choice(b"\n.")]) * len(service) for _ in range(2))
        source = random.choice((client, translated))
        entry = KernelEntry(
            number,
            (protocol, client, service, number, 80),
            (protocol, backend, source, random.choice((8000, 8001)), number),
            ConntrackStatus.SRC_NAT * (source != client),
            zone=random.choice((0, 0, 7)),
            tcp=TcpTrackingState(random.choice((TIME_WAIT,) * 4 + (ESTABLISHED, CLOSE))) if protocol == TCP else None,
            counters=counters,
        )
        messages.append(encode_entry(entry, NetlinkHeader(0, 0, 0, 0), 1, 0, multipart=True))
    return b"".join(messages)


def count(datagram, *, skips_closed):
    tally = EntryTally(
        [EntryFilter(kind, item, 80) for item in SERVICES for kind in (TCP, UDP)], set(), id, counts_ports=True
    )
    entries = []
    skipped = EntryDecoder().decode_dump(datagram, entries, pytest.fail, skips_closed, tally.closed)
    assert skipped == tally.closed.total() == 400 - len(entries)
    tally.add(entries)
    return entries, tally


@pytest.mark.parametrize("counters", [None, [1, 60, 1, 60]])
def test_skipping_gives_the_same_open_entries_and_ports(counters):
    dump = build_dump(counters)
    (all_entries, expected), (entries, tally) = (count(dump, skips_closed=skips) for skips in (False, True))
    assert {item.has_counters for item in entries} == {counters is not None}
    assert [item for item in entries if item.tcp_state != TIME_WAIT] == [
        item for item in all_entries if item.tcp_state != TIME_WAIT
    ]
    assert TIME_WAIT not in {item.tcp_state for item in entries}
    assert tally.totals == expected.totals
    assert tally.count_ports() == expected.count_ports() != {}
