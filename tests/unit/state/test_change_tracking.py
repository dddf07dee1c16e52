"""Tests for flow change tracking, which lets a disconnected datacenter catch up incrementally."""

import random

import numpy as np
import pytest

from rocinante import limits
from rocinante.errors import OutOfRange
from rocinante.flows import times_ms
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.tables import constants
from rocinante.tables.flow_commands import RowRange, encode_expire
from rocinante.tables.mmap_array import changed_since
from tests.unit.state.harness import copy_machine, snapshot_chunks, state_digest
from tests.unit.state.link_helpers import (
    Cluster,
    FlowLink,
    delete,
    dump_flows,
    flow,
    link_position,
    linked_cluster,
    new_cluster,
    put,
)


def apply_random_changes(cluster: Cluster, rng: random.Random, entries: int) -> None:
    for time_ms in range(entries):
        flows = [flow(rng.randrange(300), time_ms, rng.choice((0, 50, 90))) for _ in range(rng.choice((1, 40)))]
        (delete if rng.random() < 0.3 else put)(cluster, "dc1", *flows)


@pytest.mark.parametrize(
    ("change_index", "position", "index", "expected"),
    [
        (8, 7, 9, True),
        (7, 7, 9, False),
        (9, 9, 9, False),
        ((1 << 32) - 1, (1 << 32) - 2, (1 << 32) + 5, True),
        ((1 << 32) - 1, (1 << 32) - 1, (1 << 32) + 5, False),
        ((1 << 32) + 5, (1 << 32) - 1, (1 << 32) + 5, True),
    ],
)
def test_rows_changed_since_index_are_detected_across_wraparound(
    change_index: int, position: int, index: int, expected: bool
) -> None:
    """Includes positions at which the 32-bit indexes wrap around."""
    rows = np.array([change_index & 0xFFFFFFFF], np.uint32)
    assert changed_since(rows, position, index).tolist() == [expected]


def test_change_tracking_is_identical_after_snapshot_restore() -> None:
    cluster, rng = linked_cluster(), random.Random(4)
    apply_random_changes(cluster, rng, 40)
    other = StateMachine()
    other.restore(snapshot_chunks(cluster.machine))
    assert state_digest(other) == state_digest(cluster.machine)
    with cluster.machine.freeze() as frozen:
        expected, log_length = state_digest(cluster.machine), len(cluster.log)
        apply_random_changes(cluster, rng, 40)
        assert frozen.digest() == expected
    for number, data in enumerate(cluster.log[log_length:], other.position.index + 1):
        other.apply(number, 1, data)
    assert state_digest(other) == state_digest(cluster.machine) == state_digest(copy_machine(cluster.machine))


def test_change_indexes_are_stored_only_with_links_and_reset_on_restore() -> None:
    unlinked, cluster = new_cluster(), linked_cluster()
    for target in (unlinked, cluster):
        apply_random_changes(target, random.Random(4), 9)
    assert len(b"".join(snapshot_chunks(unlinked.machine))) < len(b"".join(snapshot_chunks(cluster.machine)))
    cluster.machine.advance_index_and_revision(1000, 1000)
    assert state_digest(copy_machine(cluster.machine)) == state_digest(cluster.machine)
    for store in cluster.machine._state.tables.get_all_stores():
        assert not store.change_indexes[: store.used].any()


# --- catching up after a disconnect


def synced_clusters(*numbers: int) -> tuple[Cluster, Cluster, FlowLink]:
    """Returns a source cluster with these flows, a replica that has imported them, and the link between the two."""
    source, replica = linked_cluster(), new_cluster()
    link = FlowLink(source, replica, "dc1")
    put(source, "dc1", *(flow(number, 1, 1000) for number in numbers or range(100)))
    link.import_live_changes()
    return source, replica, link


def catch_up(link: FlowLink) -> None:
    link.source.history.clear()
    for _ in link.incremental_sync():
        pass


def test_incremental_sync_sends_changes_once_including_deletions() -> None:
    source, replica, link = synced_clusters()
    for time_ms in range(2, 1002):
        put(source, "dc1", flow(3, time_ms, 2000))
    delete(source, "dc1", flow(1), flow(7), flow(2))
    put(source, "dc1", flow(2, 5, 1000), flow(200, 5))
    catch_up(link)
    assert dump_flows(replica.machine) == dump_flows(source.machine)
    assert link.records == 3 + 2, "expected three live flows and two tombstones"
    assert link_position(replica) == (7, source.machine.position.index, 0)


def test_incremental_sync_reports_expiry_after_shortened_deadline() -> None:
    """A flow that expired at the deadline known to the replica is not sent, because the replica expires it too."""
    source, replica, link = synced_clusters()
    put(source, "dc1", flow(1, 2, 50), flow(7, 2, 50), flow(4, 2, 60), flow(5, 3, 50))
    put(source, "dc1", flow(4, 3, 2000), flow(5, 4, 70))
    for key_bytes in (16, 40):
        source.do(CommandKind.FLOW_EXPIRE, encode_expire(70, RowRange("dc1", key_bytes, 0, 100)))
    catch_up(link)
    assert dump_flows(replica.machine) == dump_flows(source.machine)
    assert link.records == 1 + 3
    source.do(CommandKind.FLOW_EXPIRE, encode_expire(1000, RowRange("dc1", 16, 0, 100)))
    link.records = 0
    catch_up(link)
    assert link.records == 0


def test_changes_are_unavailable_beyond_tombstone_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "TOMBSTONES_MIN", 30)
    monkeypatch.setattr(constants, "TOMBSTONE_CHUNK_BYTES", 10)
    source, _, link = synced_clusters()
    machine, start_index = source.machine, link_position(link.replica).index
    for number in range(40):
        delete(source, "dc1", flow(number))
        put(source, "dc1", flow(number, 2))
    last_index = machine.position.index
    assert not machine.has_changes_since("dc1", start_index)
    assert machine.has_changes_since("dc1", last_index - 40)
    assert machine.has_changes_since("dc2", start_index), "each origin has its own tombstones"
    assert not machine.has_changes_since("dc1", last_index + 1)
    with pytest.raises(OutOfRange, match=r"deletions of origin .* are no longer available"):
        machine.export_flow_chunk("dc1", b"", 0, start_index)
    assert copy_machine(machine).has_changes_since("dc1", last_index - 40)
    assert not copy_machine(machine).has_changes_since("dc1", start_index)


@pytest.mark.parametrize("seed", range(4))
def test_incremental_sync_converges_under_concurrent_writes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 8)
    monkeypatch.setattr(constants, "TOMBSTONE_CHUNK_BYTES", 900)
    rng, now_ms = random.Random(seed), 0
    source, replica, link = synced_clusters(*range(150))

    def write() -> None:
        nonlocal now_ms
        now_ms += rng.randrange(20)
        deadlines = rng.choices((0, now_ms + 5, now_ms + 40, now_ms + 2000), k=20)
        put(source, "dc1", *(flow(rng.randrange(200), now_ms, deadline) for deadline in deadlines))
        put(source, "dc1", flow(rng.randrange(200), now_ms, now_ms + 30, backend_name="x" * 9))
        if rng.random() < 0.4:
            delete(source, "dc1", *(flow(rng.randrange(200)) for _ in range(9)))
        for key_bytes in (16, 40):
            source.do(CommandKind.FLOW_EXPIRE, encode_expire(now_ms, RowRange("dc1", key_bytes, 0, 400)))

    def unexpired_flows(cluster: Cluster) -> dict[bytes, bytes]:
        flows = dump_flows(cluster.machine)
        return {key: value for key, value in flows.items() if not 0 < times_ms(value)[0] <= now_ms}

    for _ in range(6):
        for _ in range(rng.randrange(8)):
            write()
        source.history.clear()
        for _ in link.incremental_sync():
            if rng.random() < 0.1:
                write()
            if rng.random() < 0.02:
                break  # the next sync restarts from the previous position
        else:
            link.import_live_changes()
            assert unexpired_flows(replica) == unexpired_flows(source)
    for _ in link.incremental_sync():
        pass
    assert unexpired_flows(replica) == unexpired_flows(source)
