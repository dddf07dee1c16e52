"""Selects the changes in the applied log that the source of a link sends to one subscriber."""

from dataclasses import dataclass, field
from typing import Final

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.interfaces import NodeWatch
from rocinante.state.replicated_keys.writes import ReplicatedKeyWrites
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.tables.events import FlowChangeEvent

BATCH_BYTES_MAX: Final = 4 << 20
"""Approximate maximum size of the changes collected for one message. Only the last change of each flow is sent."""


@dataclass(slots=True)
class ChangeBatch:
    """The flow, key and stick table changes collected for one replication message to another datacenter."""

    flows: list[FlowChangeEvent] = field(default_factory=list)
    invalidated: list[FlowChangeEvent] = field(default_factory=list)
    """Changes of any origin that invalidate the older records of their flows in all datacenters
    (`FlowChangeEvent.superseded_times`)."""
    keys: list[ReplicatedKeyWrites] = field(default_factory=list)
    sticks: list[StickTableChange] = field(default_factory=list)
    lost_sticks: list[StickTableChange] = field(default_factory=list)
    """Stick table changes that the subscribing datacenter wrote in an earlier incarnation and has lost."""
    size: int = 0
    """The approximate size in bytes."""

    def __bool__(self) -> bool:
        return bool(self.flows or self.invalidated or self.keys or self.sticks or self.lost_sticks)


class ChangeCollector:
    """Collects the changes that belong to the stream which `request` has opened. `is_owner` means that the requested
    origin is this datacenter."""

    def __init__(self, request: pb.PullRequest, *, is_owner: bool) -> None:
        self._origin = request.origin
        self._stick_origin = "" if is_owner else request.origin
        self._subscriber_datacenter = request.datacenter if is_owner and request.HasField("incarnation") else ""
        """The name of the subscribing datacenter, if this stream also returns the keys and stick table entries that it
        wrote and then lost. It does not request them from any other source."""
        self._subscriber_incarnation = request.incarnation
        self.last_change_index = 0
        """The index of the last log entry read from the history."""

    def collect(self, watch: NodeWatch, last_index: int, *, with_keys: bool, new_writes_only: bool) -> ChangeBatch:
        """Collects the next changes to replicate from the watch on applied log entries, in log order. `last_index` is
        the last entry to read, or 0 for no limit."""
        batch = ChangeBatch()
        while batch.size < BATCH_BYTES_MAX and (not last_index or watch.index < last_index):
            events = watch.get(0.0)
            if events is None:
                break
            self.last_change_index = events.index
            flows = [change for change in events.flows if change.origin == self._origin]
            if new_writes_only:
                flows = [change for change in flows if not change.is_recovered]
            invalidated = [change for change in events.flows if change.superseded_times]
            keys = (
                [selected for writes in events.keys if (selected := self._select_key_writes(writes))]
                if with_keys
                else []
            )
            sticks = [change for change in events.sticks if change.export_origin == self._stick_origin]
            lost_sticks = [
                change
                for change in events.sticks
                if self._is_write_lost_by_subscriber(change.export_origin, change.incarnation)
            ]
            batch.flows += flows
            batch.invalidated += invalidated
            batch.keys += keys
            batch.sticks += sticks
            batch.lost_sticks += lost_sticks
            batch.size += sum(len(change.raw_batch) + len(change.keys.packed) for change in (*flows, *invalidated))
            batch.size += sum(writes.size_bytes for writes in keys)
            batch.size += sum(change.size_bytes for change in (*sticks, *lost_sticks))
        return batch

    def _select_key_writes(self, writes: ReplicatedKeyWrites) -> ReplicatedKeyWrites | None:
        if writes.origin == self._origin:
            return writes
        entries = [
            entry for entry in writes.entries if self._is_write_lost_by_subscriber(writes.origin, entry.stamp.writer)
        ]
        seen = {
            writer: progress
            for writer, progress in writes.seen.items()
            if self._is_write_lost_by_subscriber(writes.origin, writer)
        }
        return writes._replace(entries=entries, seen=seen) if entries or seen else None

    def _is_write_lost_by_subscriber(self, datacenter: str, incarnation: int) -> bool:
        """Returns whether the subscriber made this write itself before it was restored from a backup or
        restarted without data."""
        return (
            bool(self._subscriber_datacenter)
            and datacenter == self._subscriber_datacenter
            and incarnation != self._subscriber_incarnation
        )
