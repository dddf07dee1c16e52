"""Tests that a flow watch neither loses nor repeats changes when its node fails."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from rocinante.client import Client, FlowChange, FlowSelection, FlowWatch, log_watch
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.server.api.grpc import bounds
from tests.integration.client.flow_helpers import number_of, ports, tcp, write
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.polling import wait_until

MANY = 60_000


@contextmanager
def reading(changes: FlowWatch, count: int) -> Iterator[list[FlowChange]]:
    """Reads `count` changes on a background thread. The yielded list is complete when the context exits."""
    found: list[FlowChange] = []
    reader = threading.Thread(target=lambda: found.extend(next(changes) for _ in range(count)))
    reader.start()
    yield found
    reader.join(PATIENCE_S)
    assert len(found) == count


def test_a_watch_from_now_on_misses_nothing_though_it_was_told_nothing(one: Cluster, client: Client) -> None:
    before = write(one, tcp(0))
    with client.flows.watch() as changes, reading(changes, 10) as found:
        wait_until(lambda: changes.index >= before)
        one.shut(0)
        for number in range(1, 11):
            write(one, tcp(number))
        one.open(0)
    assert ports(found) == [40000 + number for number in range(1, 11)]


def test_a_watch_for_which_there_was_nothing_goes_on_where_its_node_was(one: Cluster, client: Client) -> None:
    with client.flows.watch(FlowSelection(port=[40002])) as changes, reading(changes, 1) as found:
        for _ in range(20):
            last = write(one, tcp(1))
        wait_until(lambda: changes.index >= last)
        one.shut(0)
        one.node.forget_history()
        write(one, tcp(1), tcp(2))
        one.open(0)
    assert ports(found) == [40002]


@pytest.mark.parametrize("records_max", [bounds.FLOW_WATCH_RECORDS_MAX, 700], ids=["same chunk size", "different chunk size"])
def test_a_watch_that_is_cut_within_a_change_goes_on_from_there(
    one: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch, records_max: int
) -> None:
    sources = [(10 << 24 | number).to_bytes(4, "big") for number in range(MANY)]
    records = [FlowRecord(FlowTuple(0, 6, source, 7, b"\xc0\0\2\1", 443), updated_ms=1) for source in sources]
    with client.flows.watch(from_index=write(one, tcp(1))) as changes:
        index = write(one, *records)
        found = [next(changes)]
        assert changes.index < index
        one.shut(0)
        monkeypatch.setattr(bounds, "FLOW_WATCH_RECORDS_MAX", records_max)
        one.open(0)
        while sum(len(change.flows) for change in found) < MANY:
            found.append(next(changes))
        write(one, tcp(2))
        last = next(changes)
        assert changes.index == index
    assert [entry.record.original.source for change in found for entry in change.flows] == sources
    assert ports([last]) == [40002]


def test_another_watch_misses_nothing_of_a_large_write_after_the_index_of_the_first(
    one: Cluster, client: Client
) -> None:
    records = [tcp(number) for number in range(3 * bounds.FLOW_WATCH_RECORDS_MAX)]
    with client.flows.watch(from_index=write(one, tcp(1))) as changes:
        write(one, *records)
        assert len(next(changes).flows) < len(records)
        index = changes.index
    seen: set[int] = set()
    with client.flows.watch(from_index=index) as changes:
        while len(seen) < len(records):
            seen.update(ports([next(changes)]))


def test_an_early_watch_moves_to_each_new_leader_and_misses_and_repeats_nothing(
    three: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second round's leader is stopped; the others only transfer leadership."""
    monkeypatch.setattr(log_watch, "MOVE_S", 0.0)
    numbers: list[int] = []
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client, client.flows.watch(early=True) as changes:
        threading.Thread(target=lambda: numbers.extend(map(number_of, changes)), daemon=True).start()
        wait_until(lambda: changes.index)
        written = 0

        def is_at(door: int) -> bool:
            nonlocal written
            client.flows.put([tcp(written)])
            written += 1
            return changes.endpoint == three.endpoints[door]

        for door in (1, 2, 0, 1):
            three.lead(door)
            wait_until(lambda: is_at(door))  # noqa: B023  # called before the next iteration
            if door == 2:
                three.shut(door)
                three.lead(0)
                three.open(door)
        wait_until(lambda: len(numbers) >= written)
    assert numbers == list(range(written))


def test_an_early_watch_does_not_follow_leaders_that_change_all_the_time(
    three: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_watch, "MOVE_S", float("inf"))
    before = write(three, tcp(0))
    with (
        Client(three.endpoints, timeout_s=PATIENCE_S) as client,
        client.flows.watch(from_index=before, early=True) as changes,
    ):
        nodes, number = [], 0
        for door in (0, 1, 2, 0, 1, 2):
            three.lead(door)
            while client.leader != three.endpoints[door]:
                client.flows.put([tcp(number)])
                assert number_of(next(changes)) == number
                number += 1
            nodes.append(changes.endpoint)
    assert len([node for node, last in zip(nodes[1:], nodes, strict=False) if node != last]) == 1
