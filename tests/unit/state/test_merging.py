"""Tests that coalesced flow changes produce the same table as applying the original changes in order."""

from __future__ import annotations

import random
from collections.abc import Sequence

import numpy as np
import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch, packed, times_ms
from rocinante.flows.batch import KEY_FIELDS, fixed_batch
from rocinante.flows.columnar import is_packed
from rocinante.flows.key import KEY_V6_BYTES
from rocinante.flows.value import WIDE_BYTES
from rocinante.state.links.reads import merged
from rocinante.tables.events import FlowChange, FlowChanges, PackedKeys
from rocinante.tables.flow_rows import read_batch
from rocinante.tools.bench.flows import FlowPlan, fresh
from tests.unit.state.link_helpers import driver, flow, gone, imports, put, puts, table


def changes(seed: int, width: int) -> list[FlowChanges]:
    """Returns many puts and deletes of a small set of flows."""
    dice = random.Random(seed)
    made = []
    for step in range(1, 40):
        numbers = [dice.randrange(30) for _ in range(dice.randrange(1, 12))]
        if dice.random() < 0.7:
            records = [
                FlowRecord(
                    FlowTuple(0, 17, bytes(width - 1) + bytes((n + 1,)), 9, b"\x07" * width, 53), updated_ms=step
                )
                for n in numbers
            ]
            made += [FlowChanges(FlowChange.PUT, "dc2", batch) for batch in encode_batch(records)]
        else:
            keys = sorted(
                {FlowTuple(0, 17, bytes(width - 1) + bytes((n + 1,)), 9, b"\x07" * width, 53).key() for n in numbers}
            )
            updated = b"".join(step.to_bytes(8) for _ in keys)
            together = PackedKeys(b"".join(keys), len(keys[0]))
            made.append(FlowChanges(FlowChange.DELETE, "dc2", keys=together, updated=updated))
    return made


def table_after(some: Sequence[FlowChanges]) -> dict[bytes, bytes]:
    here = driver()
    assert imports(here, some, origin="dc2") == 1
    return table(here.machine, "dc2")


@pytest.mark.parametrize("width", [4, 16])
@pytest.mark.parametrize("seed", range(5))
def test_the_table_is_the_same(seed: int, width: int) -> None:
    given = changes(seed, width)
    few = merged(given)
    assert len(few) <= 2
    assert table_after(few) == table_after(given)


@pytest.mark.parametrize("width", [4, 16])
@pytest.mark.parametrize("count", [600, 3000])
def test_large_batches_that_overlap(count: int, width: int) -> None:
    """Large batches are packed when they are written."""
    given = []
    for step in range(3):
        records = [
            FlowRecord(
                FlowTuple(0, 6, bytes(width - 2) + (number + 1).to_bytes(2), number, b"\x07" * width, 53),
                updated_ms=step * count + number,
                bytes_original=number * number,
            )
            for number in range(step * count // 2, step * count // 2 + count)
        ]
        given += [FlowChanges(FlowChange.PUT, "dc2", packed(batch)) for batch in encode_batch(records)]
    assert all(is_packed(change.written) for change in given)
    few = merged(given)
    assert len(few) == 1
    assert table_after(few) == table_after(given)
    assert len(table_after(given)) == 2 * count


def test_that_a_flow_ended_is_told_also_where_it_was_written_again() -> None:
    """The deletion also removes another datacenter's older record, so it must be sent."""
    once, again = flow(1, 20), flow(1, 30)
    few = merged([*puts(once), *gone(once), *puts(again)])
    assert [change.kind for change in few] == [FlowChange.DELETE, FlowChange.PUT]
    here = driver()
    put(here, "dc1", flow(1, 10))
    assert imports(here, few, origin="dc2") == 1
    found = here.machine.flows_list(FlowFilter(), 10, b"", 0).flows
    assert [(entry.origin, times_ms(entry.value)[1]) for entry in found] == [("dc2", 30)]


def test_what_has_a_name_stays_in_its_place() -> None:
    often = [change for at in range(1, 100) for change in puts(flow(1, at))]
    named = puts(flow(1, 100, backend_name="web"))
    given = [*often, *named, *gone(flow(1, 100)), *often]
    few = merged(given)
    assert [change.kind for change in few] == [FlowChange.PUT, FlowChange.PUT, FlowChange.DELETE, FlowChange.PUT]
    assert few[1] is named[0]
    assert table_after(few) == table_after(given) == table_after(puts(flow(1, 99)))


def test_a_merged_batch_is_one_that_may_be_applied() -> None:
    """IPv6 records are the largest, so one part can contain more of them than fit in a batch."""
    count = 60_000
    keys = np.zeros(count, KEY_FIELDS[KEY_V6_BYTES])
    keys["family"], keys["a_low"], keys["b"] = 6, np.arange(count), 1
    raw = keys.view(f"V{KEY_V6_BYTES}")
    slots = np.zeros(count, f"V{WIDE_BYTES}")
    halves = [fixed_batch(raw[some], slots[some]) for some in (slice(30_000), slice(30_000, count))]
    few = merged([FlowChanges(FlowChange.PUT, "dc1", half) for half in halves])
    assert sum(read_batch(change.written).info.count for change in few) == count


def test_large_batches_stay_as_they_are_where_few_flows_can_stand_twice() -> None:
    """Coalescing them would cost more than it saves."""
    pattern = fresh(FlowPlan(batch=2_000)).pattern()
    large = [
        FlowChanges(FlowChange.PUT, "dc1", pattern.made(at, request=False).stamped(1)) for at in (0, 1_000)
    ] + gone(flow(1))
    assert merged(large, 100_000) is large
    assert merged(large, 10_000) != large
    assert merged(puts(flow(1)) * 3, 10_000) != puts(flow(1)) * 3
    plain = [change._replace(written=change.batch) for change in large]
    assert merged(plain, 100_000) != plain, "unpacked batches are still packed"
