"""Tests that the changes of a linked origin are imported exactly once and in order, even if they are resent, and that
its flows expire by the source's clock on every read path.

Several leaders, including deposed ones, can pull the same flows concurrently, and their commands can be lost, delayed
or duplicated. These tests model the log by applying some of the commands, in any order and more than once. The replica
must only ever contain records that the source had, and a final puller must bring it fully up to date."""

import random
from collections.abc import Iterator

import pytest

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, ResourceExhausted, RocinanteError
from rocinante.flows import FlowFilter, encode_batch, packed, times_ms
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    encode_incarnation,
    encode_link_flow_changes,
    encode_link_import,
    sanitize_changes,
)
from rocinante.state.machine import StateMachine
from rocinante.tables.datacenter_links import FULL_SYNC_PART_MAX, LinkImportState, LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_commands import RowRange, encode_expire, encode_put
from tests.unit.state.harness import Driver, snapshot_chunks, state_digest
from tests.unit.state.link_helpers import (
    Cluster,
    FlowLink,
    delete,
    delete_changes,
    dump_flows,
    flow,
    import_changes,
    link_position,
    linked_cluster,
    new_cluster,
    put,
    put_changes,
)


def test_packed_batch_is_imported_and_published() -> None:
    local = new_cluster()
    (batch,) = encode_batch([flow(number * 10, updated_ms=number << 28) for number in range(200)])
    written = bytes(packed(batch))
    assert len(written) < len(batch) / 2
    assert import_changes(local, [FlowChangeEvent(FlowChangeKind.PUT, "dc1", written)]) == 1
    assert local.events is not None
    assert local.events.flows[0].batch == batch
    assert local.machine.flow_records_written == 200


def test_imported_deletion_reports_record_timestamps() -> None:
    local = new_cluster()
    import_changes(local, put_changes(flow(1, updated_ms=5), flow(2, updated_ms=6)))
    import_changes(local, delete_changes(flow(2, updated_ms=6), flow(3, updated_ms=9)))
    assert local.events is not None
    assert local.events.flows == tuple(delete_changes(flow(2, updated_ms=6)))
    assert list(dump_flows(local.machine)) == [flow(1).key]


def test_replayed_import_is_ignored() -> None:
    local = new_cluster()
    changes, _ = encode_link_flow_changes(put_changes(flow(1)))
    body = encode_link_import(
        "dc1",
        "dc1",
        LinkPosition(),
        LinkPosition(7, 5),
        source_ms=9,
        local_ms=8,
        flags=LinkImportFlags.NONE,
        changes=changes,
    )
    assert local.do(CommandKind.LINK_IMPORT, body) == 1
    source_deletion = delete_changes(flow(1))
    assert import_changes(local, source_deletion) == 1
    before = local.machine.imports
    assert local.do(CommandKind.LINK_IMPORT, body) == 0
    assert not local.has_events()
    assert local.machine.imports == before
    assert local.machine.count_flow_records() == 0


def test_empty_import_advances_source_time_monotonically() -> None:
    local = new_cluster()
    import_changes(local, put_changes(flow(1)), source_ms=1000, local_ms=50)
    assert import_changes(local, (), link_position(local), source_ms=2000, local_ms=60) == 1
    assert import_changes(local, (), link_position(local), source_ms=1500, local_ms=70) == 1
    assert (local.machine.imports["dc1"].source_ms, local.machine.imports["dc1"].local_ms) == (2000, 70)
    with pytest.raises(InvalidArgument, match="twice"):
        import_changes(local, put_changes(flow(1)), link_position(local))


def test_malformed_change_is_skipped_and_counted() -> None:
    local = new_cluster()
    good, _ = encode_link_flow_changes(put_changes(flow(1)))
    also_good, _ = encode_link_flow_changes(put_changes(flow(2)))
    bad = [
        good[:5] + b"X" + good[6:],  # not a batch
        b"\x02" + good[1:],  # expirations are not replicated
        b"\x01\0\0\0\x03\x10ab",  # truncated key
        b"\x01\0\0\0\0",
        b"\0\0\0\0\0",
    ]
    assert import_changes(local, b"".join([good, *bad, also_good]) + also_good[:-1]) == 1
    assert local.machine.imports["dc1"].rejected == len(bad) + 1
    assert sorted(dump_flows(local.machine)) == sorted([flow(1).key, flow(2).key])


def test_received_changes_are_validated_per_record() -> None:
    local = new_cluster()
    records = [flow(number * 10, updated_ms=number << 28) for number in range(200)]
    good = encode_link_flow_changes(
        [*put_changes(flow(1), flow(7)), *delete_changes(flow(1)), *put_changes(flow(2, backend_name="web"))]
    )[0]
    (batch,) = encode_batch(records)
    bad = bytearray(batch)
    bad[12 + 90 * 5 + 16 + 22] = 99  # the sixth record's TCP state
    fixed, packed_changes = (
        [FlowChangeEvent(FlowChangeKind.PUT, "dc1", bytes(data))] for data in (bad, packed(bytes(bad)))
    )
    assert sanitize_changes(good) is good
    assert (
        import_changes(
            local, sanitize_changes(good + encode_link_flow_changes([*fixed, *packed_changes])[0] + good + good[:20])
        )
        == 1
    )
    assert local.machine.imports["dc1"].rejected == 3
    assert sorted(dump_flows(local.machine)) == sorted([flow(2).key, flow(7).key])


def test_import_over_capacity_is_rejected_entirely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 10)
    local = new_cluster()
    before = state_digest(local.machine)
    with pytest.raises(ResourceExhausted, match="at most 10"):
        import_changes(local, [*put_changes(flow(1)), *put_changes(*(flow(number) for number in range(10)))])
    assert not local.has_events()
    assert local.machine.imports == {}
    assert local.machine.count_flow_records() == 0
    assert state_digest(local.machine) != before, "the log position still advances"


def test_local_write_to_linked_origin_is_rejected() -> None:
    local = new_cluster()
    put(local, "dc1", flow(1))
    assert "dc1" not in local.machine.imports
    import_changes(local, put_changes(flow(2)))
    assert "dc1" in local.machine.imports
    with pytest.raises(FailedPrecondition, match="dc1"):
        local.do(CommandKind.FLOW_PUT, encode_put("dc1", encode_batch([flow(3)])[0]))
    put(local, "dc2", flow(3))


def test_cluster_incarnation_is_set_only_once() -> None:
    local = new_cluster()
    assert local.machine.incarnation == 0
    assert local.do(CommandKind.LINK_INCARNATION, encode_incarnation(99)) == 1
    assert local.do(CommandKind.LINK_INCARNATION, encode_incarnation(100)) == 0
    assert local.machine.incarnation == 99
    with pytest.raises(InvalidArgument, match="incarnation"):
        local.do(CommandKind.LINK_INCARNATION, encode_incarnation(0))


@pytest.mark.parametrize("kind", [kind for kind in CommandKind if kind >= CommandKind.LINK_INCARNATION])
def test_cluster_version_1_rejects_link_commands(kind: CommandKind) -> None:
    old_driver = Driver()
    with pytest.raises(InvalidArgument, match=f"{int(kind)} is not a command that this version knows"):
        old_driver.do(kind, encode_incarnation(1))


def test_table_is_exported_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 16)
    monkeypatch.setattr("rocinante.state.datacenter_links.export.EXPORT_OVERFLOW_BYTES", 400)
    source, local = new_cluster(), new_cluster()
    put(source, "dc1", *(flow(number) for number in range(100)))
    put(source, "dc1", *(flow(number, backend_name="x" * 50) for number in range(30, 50)))
    put(source, "dc2", flow(1))
    delete(source, "dc1", *(flow(number) for number in range(0, 100, 7)))
    cursor, chunk_count, records = b"", 0, 0
    while True:
        chunk = source.machine.export_flow_chunk("dc1", cursor, now_ms=5)
        assert (chunk.index, chunk.now_ms) == (source.machine.position.index, 5)
        assert import_changes(local, chunk.changes) == 1
        chunk_count, records, cursor = chunk_count + 1, records + chunk.records, chunk.cursor
        if not cursor:
            break
    assert chunk_count > 8
    assert dump_flows(local.machine) == dump_flows(source.machine)
    assert records == len(dump_flows(local.machine))
    assert source.machine.export_flow_chunk("dc9", subscriber="dc1").cursor == b""


def test_index_that_replicas_must_reach_is_last_write_of_origin() -> None:
    source = new_cluster()
    put(source, "dc1", flow(1, deadline_ms=5))
    write_index = source.machine.position.index
    source.put(b"name", b"value")
    put(source, "dc2", flow(1))
    last_index = source.machine.position.index
    assert source.machine.required_import_index("dc1", last_index) == write_index
    assert source.machine.required_import_index("dc1", write_index - 1) == write_index - 1
    assert source.machine.required_import_index("dc1", last_index + 1) == last_index + 1, (
        "the content of a future entry is unknown"
    )
    source.do(CommandKind.FLOW_EXPIRE, encode_expire(9, RowRange("dc1", 16, 0, 9)))
    assert dump_flows(source.machine) == {}
    assert source.machine.required_import_index("dc1", source.machine.position.index) == write_index, (
        "expiry is not replicated, since every datacenter expires flows itself"
    )
    delete(source, "dc2", flow(1))
    last_index = source.machine.position.index
    source.machine.restore(snapshot_chunks(source.machine))
    assert source.machine.required_import_index("dc2", last_index) == last_index, (
        "a snapshot does not store the index of the last change"
    )


HOUR = 3_600_000
NOW = 10 * HOUR
"""Current time of the local cluster. The source's clock is one hour behind."""


@pytest.fixture
def local() -> Cluster:
    """Returns a cluster in which local flow 1 and dc1's flow 2 expire in 30 s, each by its origin's clock. dc1's flow
    12 never expires."""
    cluster = new_cluster()
    cluster.machine.links.hold_ms = 120_000
    put(cluster, "dc2", flow(1, 5, NOW + 30_000))
    import_changes(
        cluster, put_changes(flow(2, 5, NOW - HOUR + 30_000), flow(12, 5)), source_ms=NOW - HOUR, local_ms=NOW
    )
    return cluster


def visible_flows(machine: StateMachine, now_ms: int) -> set[int]:
    """Returns the numbers of the visible flows, and checks that all read paths agree."""
    numbers = (1, 2, 12)
    keys = [flow(number).key for number in numbers]
    all_flows = FlowFilter()
    single = [machine.get_flows([key], now_ms)[0] for key in keys]
    batched = machine.get_flows(keys * 4, now_ms)[:3]
    packed = machine.lookup_packed_flows(b"".join(keys), now_ms)
    visible = {number for number, entry in zip(numbers, single, strict=True) if entry}
    assert [bool(entry) for entry in batched] == [bool(entry) for entry in single]
    assert [bool(byte) for byte in packed.found] == [bool(entry) for entry in single]
    assert len(machine.list_flows(all_flows, 100, b"", now_ms).flows) == len(visible)
    assert machine.count_flows_by_group(all_flows, now_ms).total() == len(visible)
    assert len(machine.get_top_flows(all_flows, "updated", 10, now_ms)) == len(visible)
    exported, cursor = 0, b""
    while True:
        _, page_batches, cursor = machine.export_flow_batches(all_flows, cursor, now_ms)
        exported += sum(int.from_bytes(batch[8:12]) for batch in page_batches)
        if not cursor:
            break
    assert exported == len(visible)
    return visible


def test_imported_flows_get_expiry_grace_period_if_source_is_unresponsive(local: Cluster) -> None:
    machine = local.machine
    assert visible_flows(machine, NOW) == {1, 2, 12}
    assert visible_flows(machine, NOW + 60_000) == {2, 12}
    assert visible_flows(machine, NOW + 149_999) == {2, 12}, "30 s of lifetime plus 120 s of hold time"
    assert visible_flows(machine, NOW + 150_000) == {12}
    assert visible_flows(machine, 0) == {1, 2, 12}, "time 0 disables deadline checks"
    assert machine.origin_now_ms("dc1", NOW + 121_000) == NOW - HOUR + 1_000
    assert machine.origin_now_ms("dc2", NOW) == NOW


def test_import_advances_origin_clock(local: Cluster) -> None:
    import_changes(local, (), link_position(local), source_ms=NOW - HOUR + 30_000, local_ms=NOW + 1)
    assert visible_flows(local.machine, NOW + 1) == {1, 12}


def test_expiry_scan_uses_origin_clock(local: Cluster) -> None:
    machine = local.machine
    assert machine.scan_expired_flows(NOW + 149_999, origin="dc1").flow_count == 0
    page = machine.scan_expired_flows(NOW + 150_000, origin="dc1")
    assert page.flow_count == 1
    assert page.rows is not None
    assert local.do(CommandKind.FLOW_EXPIRE, encode_expire(machine.origin_now_ms("dc1", NOW + 150_000), page.rows)) == 1
    assert local.events is not None
    assert [change.kind for change in local.events.flows] == [FlowChangeKind.EXPIRE]
    assert visible_flows(machine, 0) == {1, 12}


def test_local_downtime_does_not_consume_expiry_grace_period(local: Cluster) -> None:
    """All nodes were down and restarted with a clock that is one hour ahead."""
    machine = local.machine
    machine.links.started_ms = NOW + HOUR
    assert machine.origin_now_ms("dc1", NOW + HOUR) == NOW - HOUR
    assert machine.scan_expired_flows(NOW + HOUR + 149_999, origin="dc1").flow_count == 0
    assert machine.scan_expired_flows(NOW + HOUR + 150_000, origin="dc1").flow_count == 1
    with machine.freeze() as frozen:
        snapshot = list(frozen.chunks())
    machine.restore(snapshot)
    assert machine.origin_now_ms("dc1", NOW + HOUR) == NOW - HOUR, "the start time is node-local and survives a restore"


INCARNATION = 7


class Puller:
    """Simulated leader that generates consecutive import commands from its initial link position, whether or not they
    are applied."""

    def __init__(self, source: Cluster, local: Cluster, rng: random.Random) -> None:
        self._source, self._rng = source, rng
        self._position = local.machine.imports.get("dc1", LinkImportState()).link_position
        self._steps = self._pull()

    def next(self) -> bytes:
        return next(self._steps)

    def _pull(self) -> Iterator[bytes]:
        history = self._source.history
        first_index = history[0].index if history else self._source.machine.position.index + 1
        if self._position.part or self._position.incarnation != INCARNATION or self._position.index < first_index - 1:
            can_sync_incrementally = self._position.incarnation == INCARNATION and not self._position.is_full_sync
            yield from self._incremental_sync() if can_sync_incrementally else self._full_sync()
        while True:
            next_index = self._source.machine.position.index
            if next_index > self._position.index:
                next_index = self._rng.randint(self._position.index + 1, next_index)
            yield self._encode_import(
                LinkPosition(INCARNATION, next_index),
                self._source.encode_changes_between(self._position.index, next_index, "dc1"),
            )

    def _full_sync(self) -> Iterator[bytes]:
        yield self._encode_import(LinkPosition(0, self._rng.getrandbits(62), 1), b"", LinkImportFlags.FULL_SYNC_START)
        for changes, chunk in self._source.export_chunks("dc1"):
            if chunk.cursor:
                yield self._encode_import(self._position._replace(part=self._position.part + 1), changes)
            else:
                yield self._encode_import(
                    LinkPosition(INCARNATION, chunk.index), changes, LinkImportFlags.FULL_SYNC_DONE
                )

    def _incremental_sync(self) -> Iterator[bytes]:
        since = self._position
        for changes, chunk in self._source.export_chunks("dc1", since.index):
            part = self._rng.randint(FULL_SYNC_PART_MAX + 1, 2 * FULL_SYNC_PART_MAX - 1)
            yield self._encode_import(
                since._replace(part=part) if chunk.cursor else LinkPosition(INCARNATION, chunk.index), changes
            )

    def _encode_import(
        self, next_position: LinkPosition, changes: bytes, flags: LinkImportFlags = LinkImportFlags.NONE
    ) -> bytes:
        expected, self._position = self._position, next_position
        return encode_link_import(
            "dc1", "dc1", expected, next_position, source_ms=1, local_ms=1, flags=flags, changes=changes
        )


@pytest.mark.parametrize("seed", range(4))
def test_replica_converges_despite_lost_and_duplicated_imports(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 8)
    rng, source, local = random.Random(seed), linked_cluster(INCARNATION), new_cluster()
    pullers: list[Puller] = []
    wire: list[bytes] = []
    applied = 0
    for now_ms in range(1, 500):
        if rng.random() < 0.4:
            put(source, "dc1", *(flow(rng.randrange(60), now_ms) for _ in range(rng.randint(1, 8))))
        if rng.random() < 0.2:
            delete(source, "dc1", *(flow(rng.randrange(60)) for _ in range(6)))
        if rng.random() < 0.01:
            source.history.clear()
            pullers.clear()
        if rng.random() < 0.15 or not pullers:
            pullers = [*pullers[-2:], Puller(source, local, rng)]
        wire.append(rng.choice(pullers).next())
        if rng.random() < 0.9:
            body = rng.choice(wire[-3:])
            applied += local.outcome(CommandKind.LINK_IMPORT, body) == 1
        if rng.random() < 0.1 and local.machine.imports.get("dc1", LinkImportState()).sweeping:
            FlowLink(source, local, "dc1").sweep()
        if not link_position(local).part:
            assert newer_than_source(local, source) == []
    rng.shuffle(wire)
    for body in wire:
        outcome = local.outcome(CommandKind.LINK_IMPORT, body)
        assert not isinstance(outcome, RocinanteError)
    last = Puller(source, local, rng)
    while link_position(local) != LinkPosition(INCARNATION, source.machine.position.index):
        assert local.do(CommandKind.LINK_IMPORT, last.next()) == 1
    FlowLink(source, local, "dc1").sweep()
    assert dump_flows(local.machine) == dump_flows(source.machine)
    assert applied > 50


def newer_than_source(local: Cluster, source: Cluster) -> list[bytes]:
    """Returns the keys whose local record is newer than the source's. There must be none."""
    source_flows = dump_flows(source.machine)
    return [
        key
        for key, value in dump_flows(local.machine).items()
        if key in source_flows and times_ms(value)[1] > times_ms(source_flows[key])[1]
    ]


def test_chunks_of_concurrent_incremental_syncs_are_never_mixed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The slow puller's first part has an older version of a flow, so the other puller's remaining parts must not
    continue it."""
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 1)
    rng, source, local = random.Random(1), linked_cluster(INCARNATION), new_cluster()
    link = FlowLink(source, local, "dc1")
    put(source, "dc1", *map(flow, range(6)))
    link.import_live_changes()
    put(source, "dc1", *(flow(number, 2) for number in range(6)))
    source.history.clear()
    late = Puller(source, local, rng).next()
    put(source, "dc1", flow(0, 3))
    other = Puller(source, local, rng)
    applied = [local.outcome(CommandKind.LINK_IMPORT, body) for body in (late, *(other.next() for _ in range(9)))]
    assert applied == [1] + [0] * 9
    for _ in link.incremental_sync():
        pass
    assert dump_flows(local.machine) == dump_flows(source.machine)
