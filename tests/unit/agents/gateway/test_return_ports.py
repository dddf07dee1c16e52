"""Tests when a gateway counts the ports of its return addresses, and what it reports about them."""

import pytest

from rocinante.agents.conntrack.table_usage import TableUsage
from rocinante.agents.gateway import data_plane
from rocinante.agents.gateway.return_addresses import parse_return_prefix
from rocinante.agents.gateway.return_ports import ReturnPortUsage
from rocinante.agents.gateway.return_rules import ReturnPaths
from tests.unit.agents.gateway.fakes import FIRST, PLAN, SECOND, FakeKernel, flow

OWN, OTHER = parse_return_prefix("10.255.1.16/30"), bytes((10, 255, 2, 1))


def record(usage, ports, entries=0, backend=FIRST):
    counts = {(OWN[1], 6, backend.address, backend.port): ports, (OTHER, 6, FIRST.address, FIRST.port): 60_000}
    usage.record(counts, set(OWN), entries, 0.0)
    return usage


def test_warning_precedes_the_exhaustion_and_ends_well_below_its_threshold():
    usage = ReturnPortUsage()
    steps = [(39_000, False, False), (40_000, True, False), (50_000, True, True), (36_000, True, False)]
    for ports, has_warning, has_problem in [*steps, (34_000, False, False)]:
        record(usage, ports)
        assert usage.share == ports / 50_000
        assert (f"nearly exhausted for the backend {FIRST}" in usage.warning) == has_warning
        assert (f"are exhausted for the backend {FIRST}" in usage.problem) == has_problem


def test_warning_keeps_its_text_while_the_backends_take_turns():
    usage = record(ReturnPortUsage(), 50_000)
    texts = usage.warning, usage.problem
    record(usage, 50_001, backend=SECOND)
    assert (usage.warning, usage.problem) == texts


@pytest.mark.parametrize(
    ("ports", "entries_then", "entries", "spread", "due_s"),
    [
        (0, 35_000, 39_000, 1, 300),
        (0, 530_000, 600_000, 16, 300),
        (0, 0, 5_000, 1, 0),
        (5_000, 5_000, 0, 1, 0),
        (0, 39_000, 40_000, 1, 60),
        (0, 0, 40_000, 1, 0),
        (10_000, 500_000, 520_000, 1, 60),
        (10_000, 500_000, 531_000, 1, 0),
        (30_000, 500_000, 500_000, 1, 20),
        (45_000, 45_000, 49_000, 1, 20),
        (45_000, 45_000, 51_000, 1, 0),
        (45_000, 45_000, 100, 1, 20),
        (55_000, 55_000, 90_000, 1, 20),
    ],
)
def test_ports_are_counted_sooner_as_their_exhaustion_comes_closer(ports, entries_then, entries, spread, due_s):
    usage = record(ReturnPortUsage(), ports, entries_then)
    assert next(now_s for now_s in range(1000) if usage.needs_count(entries, spread, now_s)) == due_s


@pytest.mark.parametrize(("uses_aliases", "wants_closed"), [(True, False), (False, True)])
def test_scan_has_closed_entries_only_if_needed_but_always_finds_the_sources(monkeypatch, uses_aliases, wants_closed):
    kernel = FakeKernel()
    plane = kernel.plane
    plane.set_return_paths(ReturnPaths(frozenset(OWN), aliases=frozenset(OWN[1:]), uses_aliases=uses_aliases))
    plane.apply(PLAN)
    monkeypatch.setattr(data_plane, "read_table_usage", lambda: TableUsage(0, 0))
    plane.count_connections(PLAN)
    monkeypatch.setattr(data_plane, "read_table_usage", lambda: TableUsage(10_000, 0))
    tally = plane.observe_scan()
    assert (tally.closed is not None) == wants_closed
    tally.add([flow(FIRST, reply_destination=OTHER)])
    plane.finish_scan(tally)
    plane.take_scanned_counts(PLAN)
    assert plane.used_return_addresses == {OTHER}
