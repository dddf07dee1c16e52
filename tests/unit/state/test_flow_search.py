"""Tests that filtered flow lists and counts agree with `FlowFilter.matches`."""

import random

import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.tables import constants
from rocinante.tables.flow_commands import encode_put
from tests.unit.state.harness import Driver

pytestmark = pytest.mark.slow

ADDRESSES = ("192.0.2.1", "192.0.2.9", "198.51.100.7", "2001:db8::1", "2001:db8::2:1", "::ffff:192.0.2.9")
PORTS = (53, 80, 443)


def random_record(rng: random.Random) -> FlowRecord:
    family = rng.choice((ADDRESSES[:3], ADDRESSES[3:]))
    hosts = [f"[{address}]" if ":" in address else address for address in (rng.choice(family), rng.choice(family))]
    flow = FlowTuple.from_text(
        rng.choice(("tcp", "udp")), *(f"{host}:{rng.choice(PORTS)}" for host in hosts), zone=rng.randrange(2)
    )
    name, backend = rng.choice((("", None), ("", "10.0.0.5:80"), ("web", None)))
    return FlowRecord(flow, backend=backend, backend_name=name, deadline_ms=rng.choice((0, 5, 50)))


def random_filter(rng: random.Random) -> FlowFilter:
    return FlowFilter.parse(
        address=rng.sample((*ADDRESSES, "192.0.2.0/24", "2001:db8::/96", "0.0.0.0/0"), rng.choice((0, 1, 1, 2, 9))),
        port=rng.sample((*PORTS, 1), rng.choice((0, 0, 1, 2))),
        protocol=rng.sample(("tcp", "udp"), rng.choice((0, 0, 1, 2))),
        zone=rng.choice((None, None, 0, 1)),
        backend=rng.choice(("", "", "10.0.0.0/8", "web")),
    )


def list_keys(machine: StateMachine, flow_filter: FlowFilter) -> list[bytes]:
    keys: list[bytes] = []
    cursor = b""
    while True:
        page = machine.list_flows(flow_filter, 7, cursor, 9)
        keys += [entry.key for entry in page.flows]
        if not (cursor := page.cursor):
            return keys


def test_lists_and_counts_match_the_filter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "FLOW_CHUNK_RECORDS", 5)
    monkeypatch.setattr(constants, "FLOW_SEARCH_ROWS", 60)
    rng = random.Random(3)
    driver = Driver()
    for batch in encode_batch([random_record(rng) for _ in range(300)]):
        driver.do(CommandKind.FLOW_PUT, encode_put("dc1", batch))
    all_flows = driver.machine.list_flows(FlowFilter(), 10_000, b"", 9).flows
    hits = 0
    for _ in range(200):
        flow_filter = random_filter(rng)
        keys = list_keys(driver.machine, flow_filter)
        assert keys == [entry.key for entry in all_flows if flow_filter.matches(entry.key, entry.value, "dc1")]
        count = driver.machine.count_matching_flows(flow_filter, 9)
        group_counts = driver.machine.count_flows_by_group(flow_filter, 9)
        assert count == group_counts.total() == len(keys)
        hits += len(keys)
    assert hits > 1000
