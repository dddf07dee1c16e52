"""Tests that filtered flow lists and counts agree between the C extension, the numpy fallback and
`FlowFilter.matches`."""

from __future__ import annotations

import random

import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.tables import bounds
from rocinante.tables.flow_commands import encode_put
from tests.support.native_backends import both
from tests.unit.state.harness import Driver

ADDRESSES = ("192.0.2.1", "192.0.2.9", "198.51.100.7", "2001:db8::1", "2001:db8::2:1", "::ffff:192.0.2.9")
PORTS = (53, 80, 443)


def record(some: random.Random) -> FlowRecord:
    family = some.choice((ADDRESSES[:3], ADDRESSES[3:]))
    ends = [f"[{address}]" if ":" in address else address for address in (some.choice(family), some.choice(family))]
    flow = FlowTuple.from_text(
        some.choice(("tcp", "udp")), *(f"{end}:{some.choice(PORTS)}" for end in ends), zone=some.randrange(2)
    )
    name, backend = some.choice((("", None), ("", "10.0.0.5:80"), ("web", None)))
    return FlowRecord(flow, backend=backend, backend_name=name, deadline_ms=some.choice((0, 5, 50)))


def asked(some: random.Random) -> FlowFilter:
    return FlowFilter.parse(
        address=some.sample((*ADDRESSES, "192.0.2.0/24", "2001:db8::/96", "0.0.0.0/0"), some.choice((0, 1, 1, 2, 9))),
        port=some.sample((*PORTS, 1), some.choice((0, 0, 1, 2))),
        protocol=some.sample(("tcp", "udp"), some.choice((0, 0, 1, 2))),
        zone=some.choice((None, None, 0, 1)),
        backend=some.choice(("", "", "10.0.0.0/8", "web")),
    )


def listed(machine: StateMachine, flow_filter: FlowFilter) -> list[bytes]:
    found: list[bytes] = []
    cursor = b""
    while True:
        page = machine.flows_list(flow_filter, 7, cursor, 9)
        found += [entry.key for entry in page.flows]
        if not (cursor := page.cursor):
            return found


def test_both_ways_find_what_is_meant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "FLOW_PIECE_RECORDS", 5)
    monkeypatch.setattr(bounds, "FLOW_SEARCH_ROWS", 60)
    some = random.Random(3)
    driver = Driver()
    for batch in encode_batch([record(some) for _ in range(300)]):
        driver.do(Kind.FLOW_PUT, encode_put("dc1", batch))
    everything = driver.machine.flows_list(FlowFilter(), 10_000, b"", 9).flows
    hits = 0
    for _ in range(200):
        flow_filter = asked(some)
        found = both(lambda flow_filter=flow_filter: listed(driver.machine, flow_filter))
        assert found == [entry.key for entry in everything if flow_filter.matches(entry.key, entry.value, "dc1")]
        number = both(lambda flow_filter=flow_filter: driver.machine.flows_number(flow_filter, 9))
        survey = both(lambda flow_filter=flow_filter: driver.machine.flows_survey(flow_filter, 9))
        assert number == survey.total() == len(found)
        hits += len(found)
    assert hits > 1000
