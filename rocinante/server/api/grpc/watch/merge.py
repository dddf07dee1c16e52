"""Combines small flow writes for watches, because nodes and clients spend far more time per event than per flow."""

import struct
from collections import defaultdict
from collections.abc import Iterable
from itertools import chain, groupby
from typing import Final

from rocinante.flows.batch import PAIRS, Buffer, build_batch, peek_header
from rocinante.flows.dtypes import FIXED_KINDS
from rocinante.flows.layout import HEADER_BYTES
from rocinante.server.api.grpc import constants
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer

_KEY_IN_RECORD: Final = {
    kind: struct.Struct(f"{key_bytes}s{PAIRS[kind].size - key_bytes}x") for kind, key_bytes in FIXED_KINDS.items()
}


def merge_flow_changes(entries: Iterable[AppliedEvents]) -> list[FlowChangeEvent]:
    """Returns the flow changes of log entries, with consecutive small writes of one origin and record format combined
    into one batch. The order of the records is preserved."""
    return _merge_writes(change for entry in entries for change in entry.flows)


def group_flow_changes(entries: Iterable[AppliedEvents]) -> list[FlowChangeEvent]:
    """Returns the flow changes of log entries with the writes before the removals, and each of these combined.

    Claims and releases alternate, so combining only consecutive writes would leave batches too small to pack. A group
    ends before a write of a flow that it removes, so the changes of each flow keep their order.

    For 50 entries with both, a mirror then applies 2 events instead of 100, and receives 37 bytes per IPv4 flow and
    release instead of 107."""
    grouped: list[FlowChangeEvent] = []
    group = _ChangeGroup()
    for entry in entries:
        for change in entry.flows:
            if not group.try_add(change):
                grouped += group.combine()
                group = _ChangeGroup()
                if not group.try_add(change):
                    grouped.append(change)
    return grouped + group.combine()


class _ChangeGroup:
    """Small changes of one origin that have the same result if all writes come first."""

    def __init__(self) -> None:
        self._origin: str | None = None
        self._writes: dict[int, list[FlowChangeEvent]] = defaultdict(list)
        """By batch kind."""
        self._removals: dict[tuple[FlowChangeKind, int, bool], list[bytes]] = defaultdict(list)
        self._removed_keys: set[tuple[bytes]] = set()

    def try_add(self, change: FlowChangeEvent) -> bool:
        """Adds a change that follows the others, unless it must end the group."""
        if self._origin not in (None, change.origin):
            return False
        if change.kind is not FlowChangeKind.PUT:
            keys = change.keys
            if len(keys.packed) > constants.FLOW_WATCH_MERGE_BYTES_MAX:
                return False
            self._removals[change.kind, keys.key_bytes, change.is_expired].append(keys.packed)
            self._removed_keys.update(struct.iter_unpack(f"{keys.key_bytes}s", keys.packed))
        elif (merge_key := _get_merge_key(change)) is None or self._removes_any(change.raw_batch, merge_key[1]):
            return False
        else:
            self._writes[merge_key[1]].append(change)
        self._origin = change.origin
        return True

    def _removes_any(self, batch: Buffer, kind: int) -> bool:
        removed = self._removed_keys
        return bool(removed) and not removed.isdisjoint(_KEY_IN_RECORD[kind].iter_unpack(batch[HEADER_BYTES:]))

    def combine(self) -> list[FlowChangeEvent]:
        changes = _merge_writes(chain.from_iterable(self._writes.values()))
        for (kind, key_bytes, is_expired), parts in self._removals.items():
            keys = FlowKeyBuffer(b"".join(parts), key_bytes)
            changes.append(FlowChangeEvent(kind, self._origin or "", keys=keys, is_expired=is_expired))
        return changes


def _merge_writes(all_changes: Iterable[FlowChangeEvent]) -> list[FlowChangeEvent]:
    merged: list[FlowChangeEvent] = []
    for key, changes in groupby(all_changes, _get_merge_key):
        if key is None:
            merged += changes
            continue
        origin, kind = key
        records = b"".join([change.raw_batch[HEADER_BYTES:] for change in changes])
        record_bytes = PAIRS[kind].size
        step = constants.FLOW_WATCH_RESPONSE_BYTES_MAX // record_bytes * record_bytes or record_bytes
        for offset in range(0, len(records), step):
            part = records[offset : offset + step]
            batch = build_batch(kind, len(part) // record_bytes, (part,))
            merged.append(FlowChangeEvent(FlowChangeKind.PUT, origin, batch))
    return merged


def _get_merge_key(change: FlowChangeEvent) -> tuple[str, int] | None:
    """Returns the origin and batch kind of a small write of fixed-width records, or None for any other change."""
    if not 0 < len(change.raw_batch) <= constants.FLOW_WATCH_MERGE_BYTES_MAX:
        return None
    kind = peek_header(change.raw_batch).kind
    return (change.origin, kind) if kind in PAIRS else None
