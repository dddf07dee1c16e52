"""Tests that coalesced flow changes produce the same table as applying the original changes in order."""

import random
from collections.abc import Sequence

import numpy as np
import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch, packed, times_ms
from rocinante.flows.batch import build_fixed_width_batch
from rocinante.flows.columnar import is_columnar
from rocinante.flows.dtypes import KEY_DTYPES
from rocinante.flows.layout import KEY_V6_BYTES, WIDE_BYTES
from rocinante.state.datacenter_links.export import coalesce_flow_changes
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_rows import parse_batch
from rocinante.tools.bench.flows import FlowLoadPlan, with_current_times
from tests.unit.state.link_helpers import (
    delete_changes,
    dump_flows,
    flow,
    import_changes,
    new_cluster,
    put,
    put_changes,
)


def random_changes(seed: int, width: int) -> list[FlowChangeEvent]:
    """Returns many puts and deletes of a small set of flows."""
    rng = random.Random(seed)
    result = []
    for step in range(1, 40):
        numbers = [rng.randrange(30) for _ in range(rng.randrange(1, 12))]
        if rng.random() < 0.7:
            records = [
                FlowRecord(
                    FlowTuple(0, 17, bytes(width - 1) + bytes((n + 1,)), 9, b"\x07" * width, 53), updated_ms=step
                )
                for n in numbers
            ]
            result += [FlowChangeEvent(FlowChangeKind.PUT, "dc2", batch) for batch in encode_batch(records)]
        else:
            keys = sorted(
                {FlowTuple(0, 17, bytes(width - 1) + bytes((n + 1,)), 9, b"\x07" * width, 53).key() for n in numbers}
            )
            updated = b"".join(step.to_bytes(8) for _ in keys)
            packed_keys = FlowKeyBuffer(b"".join(keys), len(keys[0]))
            result.append(FlowChangeEvent(FlowChangeKind.DELETE, "dc2", keys=packed_keys, removal_times=updated))
    return result


def table_after(flow_changes: Sequence[FlowChangeEvent]) -> dict[bytes, bytes]:
    cluster = new_cluster()
    assert import_changes(cluster, flow_changes, origin="dc2") == 1
    return dump_flows(cluster.machine, "dc2")


@pytest.mark.parametrize("width", [4, 16])
@pytest.mark.parametrize("seed", range(5))
def test_coalesced_changes_produce_same_table(seed: int, width: int) -> None:
    original = random_changes(seed, width)
    coalesced = coalesce_flow_changes(original)
    assert len(coalesced) <= 2
    assert table_after(coalesced) == table_after(original)


@pytest.mark.parametrize("width", [4, 16])
@pytest.mark.parametrize("count", [600, 3000])
def test_large_overlapping_batches_are_coalesced(count: int, width: int) -> None:
    """Large batches are packed when they are written."""
    original = []
    for step in range(3):
        records = [
            FlowRecord(
                FlowTuple(0, 6, bytes(width - 2) + (number + 1).to_bytes(2), number, b"\x07" * width, 53),
                updated_ms=step * count + number,
                bytes_original=number * number,
            )
            for number in range(step * count // 2, step * count // 2 + count)
        ]
        original += [FlowChangeEvent(FlowChangeKind.PUT, "dc2", packed(batch)) for batch in encode_batch(records)]
    assert all(is_columnar(change.raw_batch) for change in original)
    coalesced = coalesce_flow_changes(original)
    assert len(coalesced) == 1
    assert table_after(coalesced) == table_after(original)
    assert len(table_after(original)) == 2 * count


def test_deletion_is_kept_when_flow_is_rewritten() -> None:
    """The deletion also removes another datacenter's older record, so it must be sent."""
    first, second = flow(1, 20), flow(1, 30)
    coalesced = coalesce_flow_changes([*put_changes(first), *delete_changes(first), *put_changes(second)])
    assert [change.kind for change in coalesced] == [FlowChangeKind.DELETE, FlowChangeKind.PUT]
    cluster = new_cluster()
    put(cluster, "dc1", flow(1, 10))
    assert import_changes(cluster, coalesced, origin="dc2") == 1
    entries = cluster.machine.list_flows(FlowFilter(), 10, b"", 0).flows
    assert [(entry.origin, times_ms(entry.value)[1]) for entry in entries] == [("dc2", 30)]


def test_coalescing_does_not_reorder_record_with_backend_name() -> None:
    updates = [change for updated_ms in range(1, 100) for change in put_changes(flow(1, updated_ms))]
    named = put_changes(flow(1, 100, backend_name="web"))
    original = [*updates, *named, *delete_changes(flow(1, 100)), *updates]
    coalesced = coalesce_flow_changes(original)
    assert [change.kind for change in coalesced] == [
        FlowChangeKind.PUT,
        FlowChangeKind.PUT,
        FlowChangeKind.DELETE,
        FlowChangeKind.PUT,
    ]
    assert coalesced[1] is named[0]
    assert table_after(coalesced) == table_after(original) == table_after(put_changes(flow(1, 99)))


def test_coalesced_batches_respect_size_limit() -> None:
    """IPv6 records are the largest, so one part can contain more of them than fit in a batch."""
    count = 60_000
    keys = np.zeros(count, KEY_DTYPES[KEY_V6_BYTES])
    keys["family"], keys["a_low"], keys["b"] = 6, np.arange(count), 1
    raw = keys.view(f"V{KEY_V6_BYTES}")
    slots = np.zeros(count, f"V{WIDE_BYTES}")
    halves = [build_fixed_width_batch(raw[rows], slots[rows]) for rows in (slice(30_000), slice(30_000, count))]
    coalesced = coalesce_flow_changes([FlowChangeEvent(FlowChangeKind.PUT, "dc1", half) for half in halves])
    assert sum(parse_batch(change.raw_batch).info.count for change in coalesced) == count


def test_coalescing_skips_large_batches_with_few_duplicates() -> None:
    """Coalescing them would cost more than it saves."""
    generator = with_current_times(FlowLoadPlan(batch=2_000)).create_batch_generator()
    large = [
        FlowChangeEvent(FlowChangeKind.PUT, "dc1", generator.build_template(offset, request=False).with_write_marker(1))
        for offset in (0, 1_000)
    ] + delete_changes(flow(1))
    assert coalesce_flow_changes(large, 100_000) is large
    assert coalesce_flow_changes(large, 10_000) != large
    assert coalesce_flow_changes(put_changes(flow(1)) * 3, 10_000) != put_changes(flow(1)) * 3
    unpacked = [change._replace(raw_batch=change.batch) for change in large]
    assert coalesce_flow_changes(unpacked, 100_000) != unpacked, "unpacked batches are still packed"
