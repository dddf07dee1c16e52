"""Helpers that create state machines at the latest cluster version and apply link commands to them."""

import sys
from collections.abc import Iterable, Iterator

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch, times_ms, unpack_record
from rocinante.flows.batch import encode_single_batch
from rocinante.server.api.handlers.flow_updates import list_live_entries
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.command import AppliedEntry, CommandKind
from rocinante.state.datacenter_links.commands import (
    FlowExportChunk,
    LinkImportFlags,
    LinkSourceState,
    encode_incarnation,
    encode_link_flow_changes,
    encode_link_import,
    encode_link_sweep,
)
from rocinante.state.datacenter_links.export import coalesce_flow_changes
from rocinante.state.delete_by_filter import FilteredFlowDeletion
from rocinante.state.events import AppliedEvents
from rocinante.state.flow_update import encode_flow_update
from rocinante.state.machine import StateMachine
from rocinante.tables.datacenter_links import FULL_SYNC_PART_MAX, LinkImportState, LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import RowRange, encode_delete, encode_expire, encode_flow_end, encode_put
from tests.unit.state.harness import Driver


class Cluster(Driver):
    """Driver that records the events of its entries, like the bounded event history of a node."""

    def __init__(self, machine: StateMachine | None = None) -> None:
        super().__init__(machine)
        self.history: list[AppliedEvents] = []

    def apply_entry(self, *commands: bytes) -> AppliedEntry:
        applied = super().apply_entry(*commands)
        if applied.events is not None:
            self.history.append(applied.events)
        return applied

    def changes_since(self, index: int, origin: str, until: int = sys.maxsize) -> list[FlowChangeEvent]:
        events = [events for events in self.history if index < events.index <= until]
        return [change for applied in events for change in applied.flows if change.origin == origin]

    def encode_changes_between(self, index: int, until: int, origin: str) -> bytes:
        """Encodes the changes after log index `index` and up to `until`, as another datacenter would receive them."""
        return encode_link_flow_changes(coalesce_flow_changes(self.changes_since(index, origin, until)))[0]

    def export_chunks(self, origin: str, since: int = 0) -> Iterator[tuple[bytes, FlowExportChunk]]:
        """Yields the export chunks of the full table, or of the changes since a log index.

        Each chunk is preceded by the changes up to the index at which it was read."""
        cursor, sent_index = b"", self.machine.position.index
        while True:
            chunk = self.machine.export_flow_chunk(origin, cursor, 0, since)
            changes, sent_index, cursor = (
                self.encode_changes_between(sent_index, chunk.index, origin) + chunk.changes,
                chunk.index,
                chunk.cursor,
            )
            yield changes, chunk
            if not cursor:
                return


def new_cluster() -> Cluster:
    cluster = Cluster()
    cluster.machine.upgrade_cluster_version(
        next(cluster._indexes), 1, encode_cluster_version(LATEST_CLUSTER_VERSION.number)
    )
    return cluster


def linked_cluster(incarnation: int = 7) -> Cluster:
    """Returns a cluster that tracks flow changes, so that other datacenters can request them."""
    cluster = new_cluster()
    assert cluster.do(CommandKind.LINK_INCARNATION, encode_incarnation(incarnation)) == 1
    return cluster


def flow(number: int, updated_ms: int = 1, deadline_ms: int = 0, **fields: str) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"10.0.{number >> 8}.{number & 255}:1000", "192.0.2.1:80")
    if number % 10 == 7:
        original = FlowTuple.from_text("udp", f"[2001:db8::{number:x}]:1000", "[2001:db8::]:53")
    return FlowRecord(original, updated_ms=updated_ms, deadline_ms=deadline_ms, **fields)  # type: ignore[arg-type]


def put(target: Driver, origin: str, *flows: FlowRecord) -> None:
    for batch in encode_batch(flows):
        target.do(CommandKind.FLOW_PUT, encode_put(origin, batch))


def apply_update(cluster, options, records, origin="dc2"):
    """Applies a flow update and returns (applied, origin, record) for each record."""
    batch = records if isinstance(records, bytes) else encode_single_batch(records)
    response = cluster.do(CommandKind.FLOW_UPDATE, encode_flow_update(options, encode_put(origin, batch)))
    return [
        (bool(applied), entry and entry.origin, entry and unpack_record(entry.key, entry.value))
        for applied, entry in zip(response.applied, list_live_entries(response), strict=True)
    ]


def delete(target: Driver, origin: str, *flows: FlowRecord) -> None:
    target.do(CommandKind.FLOW_DELETE, encode_delete(origin, [flow.key for flow in flows]))


def delete_where(target: Driver, flow_filter: FlowFilter) -> FilteredFlowDeletion:
    """Deletes the matching flows by applying one row range after another, as a leader does."""
    deletion = FilteredFlowDeletion(target.machine, flow_filter)
    while not deletion.complete:
        body = deletion.next_command()
        if body is not None:
            deleted = target.do(CommandKind.FLOW_DELETE_WHERE, body)
            assert isinstance(deleted, int)
            deletion.record_applied(1, deleted)
    return deletion


def put_changes(*flows: FlowRecord, origin: str = "dc1") -> list[FlowChangeEvent]:
    return [FlowChangeEvent(FlowChangeKind.PUT, origin, batch) for batch in encode_batch(flows)]


def delete_changes(*flows: FlowRecord, origin: str = "dc1") -> list[FlowChangeEvent]:
    return [
        FlowChangeEvent(
            FlowChangeKind.DELETE,
            origin,
            keys=FlowKeyBuffer(record.key, len(record.key)),
            removal_times=record.updated_ms.to_bytes(8),
        )
        for record in flows
    ]


def link_position(target: Driver, origin: str = "dc1") -> LinkPosition:
    return target.machine.imports.get(origin, LinkImportState()).link_position


def import_changes(
    target: Driver,
    changes: Iterable[FlowChangeEvent] | bytes = (),
    next_position: LinkPosition | None = None,
    *,
    origin: str = "dc1",
    source: str = "",
    flags: LinkImportFlags = LinkImportFlags.NONE,
    source_ms: int = 0,
    local_ms: int = 0,
    source_state: LinkSourceState | None = None,
) -> object:
    """Applies an import from the current link position to `next_position` (by default, the next index of the source).

    `source` is the datacenter that sends the changes, if it is not their origin."""
    expected = link_position(target, origin)
    next_position = next_position or LinkPosition(7, expected.index + 1)
    encoded = changes if isinstance(changes, bytes) else encode_link_flow_changes(changes)[0]
    body = encode_link_import(
        origin,
        source or origin,
        expected,
        next_position,
        source_ms=source_ms,
        local_ms=local_ms,
        flags=flags,
        changes=encoded,
        source_state=source_state,
    )
    return target.do(CommandKind.LINK_IMPORT, body)


def dump_flows(machine: StateMachine, origin: str = "dc1") -> dict[bytes, bytes]:
    """Returns all flows of an origin, including those past their deadline."""
    flows: dict[bytes, bytes] = {}
    for store in machine._state.tables.tables[origin].stores.values() if origin in machine._state.tables.tables else ():
        for row in store.find_live(0, store.used).tolist():
            flows[store.keys[row].tobytes()] = store.get_value(row)
    return flows


class FlowLink:
    """Simulated link that imports the flows of one cluster into another, as a leader does."""

    def __init__(self, source: Cluster, replica: Cluster, origin: str, incarnation: int = 7) -> None:
        self.source, self.replica, self.origin, self.incarnation = source, replica, origin, incarnation
        self.syncs = self.records = 0

    def import_live_changes(self) -> None:
        """Imports all changes in the source's history after the current link position."""
        position, head = link_position(self.replica, self.origin), self.source.machine.position.index
        assert not position.part
        if head > position.index:
            self._import(
                self.source.encode_changes_between(position.index, head, self.origin),
                LinkPosition(self.incarnation, head),
            )

    def _import(
        self, changes: bytes, next_position: LinkPosition, flags: LinkImportFlags = LinkImportFlags.NONE
    ) -> None:
        assert import_changes(self.replica, changes, next_position, origin=self.origin, flags=flags) == 1

    def full_sync(self) -> Iterator[None]:
        """Imports the full table, yielding after each part."""
        self.syncs += 1
        for part, (changes, chunk) in enumerate(self.source.export_chunks(self.origin), 1):
            flags = LinkImportFlags.FULL_SYNC_START if part == 1 else LinkImportFlags.NONE
            next_position = LinkPosition(self.replica.machine.prefixes_changed_index, 1 << 60 | self.syncs, part)
            if not chunk.cursor:
                flags, next_position = (
                    flags | LinkImportFlags.FULL_SYNC_DONE,
                    LinkPosition(self.incarnation, chunk.index),
                )
            self._import(changes, next_position, flags)
            yield

    def incremental_sync(self) -> Iterator[None]:
        """Imports the changes since the link position, yielding after each part. Counts their records in `records`."""
        start = link_position(self.replica, self.origin)
        assert self.source.machine.has_changes_since(self.origin, start.index)
        for part, (changes, chunk) in enumerate(
            self.source.export_chunks(self.origin, start.index), FULL_SYNC_PART_MAX + 1
        ):
            self.records += chunk.records
            self._import(
                changes, start._replace(part=part) if chunk.cursor else LinkPosition(self.incarnation, chunk.index)
            )
            yield

    def sweep(self) -> None:
        """Applies sweep commands, as a leader does, until no marked rows remain."""
        while self.replica.machine.imports[self.origin].sweeping:
            page = self.replica.machine.next_stale_rows(self.origin)
            assert page.rows is not None
            assert page.flow_count > 0
            self.replica.do(CommandKind.LINK_SWEEP, encode_link_sweep(page.rows))
        assert self.replica.machine.next_stale_rows(self.origin).rows is None


def all_rows(origin: str) -> RowRange:
    """Returns the row range of all IPv4 flows in a small table."""
    return RowRange(origin, 16, 0, 100)


def visible_timestamps(cluster: Driver, now_ms: int = 0) -> dict[int, int]:
    """Looks up the flows 0 to 9, and returns the timestamp of each one that exists."""
    entries = [cluster.machine.get_flows([flow(number).key], now_ms)[0] for number in range(10)]
    return {number: times_ms(entry.value)[1] for number, entry in enumerate(entries) if entry}


def end_flows(cluster: Driver, now_ms: int, *numbers: int) -> None:
    """Deletes flows in all origins, as a client's deletion by key does."""
    cluster.do(CommandKind.FLOW_END, encode_flow_end(now_ms, "", [flow(number).key for number in numbers]))


def expire_flows(cluster: Driver, origin: str, now_ms: int) -> None:
    cluster.do(CommandKind.FLOW_EXPIRE, encode_expire(now_ms, all_rows(origin)))


def run_full_sync(source: Cluster, subscriber: Cluster, origin: str) -> None:
    link = FlowLink(source, subscriber, origin)
    list(link.full_sync())
    link.sweep()
