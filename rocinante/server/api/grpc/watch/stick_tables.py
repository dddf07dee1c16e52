"""The view of a stick table watch.

A response contains complete log entries, so a client can resume on any node after the index of the last one. An
oversized entry is split across several responses. All but the last carry the index before that entry, so a client that
misses the rest receives the entry again from its start."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rocinante.pb.v1 import stick_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.view import EntryRun, ResponseBody
from rocinante.server.interfaces import NodeInterface
from rocinante.state.events import AppliedEvents
from rocinante.state.stick_tables.commands import StickTableChange


class UncommittedEntries(NamedTuple):
    table: str
    batch: pb.StickBatch


@dataclass(frozen=True, slots=True)
class StickTableView:
    """Implements `WatchView`. The fields are those of `WatchSticksRequest`."""

    table: str
    cleared: bool

    def encode_snapshot(self, node: NodeInterface, index: int) -> Iterator[ResponseBody]:
        if self.cleared:
            clears = node.state.list_stick_table_clears(self.table, node.now_ms())
            yield ResponseBody(index, _encode_batches(changes_to_batches(clears)))
        cursor = b""
        while True:
            changes, cursor = node.state.list_stick_entries(
                self.table, None, constants.STICK_LIST_ENTRIES_MAX, cursor, node.now_ms(), cleared=self.cleared
            )
            yield ResponseBody(index, _encode_batches(changes_to_batches(changes)))
            if not cursor:
                return

    def encode_changes(self, run: EntryRun, after_index: int) -> Iterator[ResponseBody]:
        entries = run.entries_after(after_index)
        if batches := [batch for entry in entries for batch in _events_to_batches(entry, self.table)]:
            *leading, last = split_batches(batches)
            for part in leading:
                yield ResponseBody(after_index, _encode_batches(part))
            yield ResponseBody(entries[-1].index, _encode_batches(last))

    def is_slow_to_encode(self, run: EntryRun) -> bool:  # noqa: ARG002  (batches are only copied)
        return False

    def encode_uncommitted(self, change: UncommittedEntries) -> Sequence[bytes]:
        return _encode_batches([change.batch]) if self.table in ("", change.table) else ()


def _encode_batches(batches: list[pb.StickBatch]) -> Sequence[bytes]:
    return (pb.WatchSticksResponse(batches=batches).SerializeToString(),)


def changes_to_batches(changes: Iterable[StickTableChange]) -> list[pb.StickBatch]:
    return [
        pb.StickBatch(definition=change.definition, source=change.source, batch=bytes(change.batch), stamp=change.stamp)
        for change in changes
    ]


def split_batches(batches: list[pb.StickBatch]) -> list[list[pb.StickBatch]]:
    """Splits batches into groups that each fit into one response. Always returns at least one group."""
    parts: list[list[pb.StickBatch]] = [[]]
    size = 0
    for batch in batches:
        if size and size + len(batch.batch) > constants.STICK_WATCH_RESPONSE_BYTES_MAX:
            parts.append([])
            size = 0
        parts[-1].append(batch)
        size += len(batch.batch)
    return parts


def _events_to_batches(events: AppliedEvents, name: str) -> list[pb.StickBatch]:
    return [
        pb.StickBatch(
            definition=change.definition,
            source=change.source,
            batch=bytes(change.batch),
            writer=change.writer,
            stamp=change.stamp,
            datacenter=change.via,
            index=events.index,
        )
        for table_change in events.sticks
        if not name or table_change.table.name == name
        for change in table_change.to_watch_changes()
    ]
