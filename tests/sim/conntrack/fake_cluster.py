"""An idealized cluster of one datacenter: a single ordered history of flows in virtual time. Performs no I/O.

Raft is not modeled; tests/sim/cluster covers it. The model has only what agents observe: latency, outages, watch
restarts, expiry by the cluster's clock, and delayed flows from other datacenters."""

from collections.abc import Callable
from typing import Final, Protocol

from rocinante.client import EventKind, FlowChange
from rocinante.flows import BatchInfo, BatchKind, iter_pairs, validate_batch
from rocinante.flows.batch import build_batch, frame_key_value
from rocinante.flows.layout import NARROW_BYTES, WIDE_BYTES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX
from tests.sim.scheduler import EPOCH_NS, Scheduler

EXPIRY_INTERVAL_S: Final = 1.0
_BATCH_KIND_BY_SIZE: Final = {NARROW_BYTES: BatchKind.V4, WIDE_BYTES: BatchKind.V6}
FlowTable = dict[bytes, bytes]


class Subscriber(Protocol):
    def notify_changed(self) -> None:
        """Signals that the cluster has new changes or that its availability has changed."""

    def notify_uncommitted(self, change: FlowChange) -> None:
        """Delivers a batch that is not committed yet."""


class FakeFlowCluster:
    """The flow tables and change history of one datacenter. `clock_skew_ms` is the error of the cluster's clock."""

    def __init__(self, scheduler: Scheduler, name: str, clock_skew_ms: int) -> None:
        self.scheduler, self.name, self._clock_skew_ms = scheduler, name, clock_skew_ms
        self.tables: dict[str, FlowTable] = {name: {}}
        """Origin datacenter → the flows that it wrote."""
        self.stored_since: dict[bytes, float] = {}
        """Key of a live flow → time since which the cluster has had it."""
        self.history: list[FlowChange] = []
        self.up = True
        """Whether the cluster has a leader."""
        self.up_since = 0.0
        self.links: list[tuple[FakeFlowCluster, float]] = []
        """The datacenters that replicate this one's flows, each with its link latency in seconds."""
        self.subscribers: dict[Subscriber, None] = {}
        self.on_write: Callable[[FakeFlowCluster, bytes, bytes | None, bytes, float], None] = lambda *_: None
        """Callback for each written record. It also receives the record that is replaced."""
        scheduler.schedule(EXPIRY_INTERVAL_S, None, "expire", self._expire_flows)

    def now_ms(self) -> int:
        """Returns the time on the cluster's clock."""
        return EPOCH_NS // 1_000_000 + int(self.scheduler.now * 1000) + self._clock_skew_ms

    def get(self, key: bytes) -> bytes | None:
        """Returns the newest record of a flow, or None if it is missing or has expired. Ties go to the datacenter whose
        name sorts first, as in `tables/flows.py`."""
        records = [table[key] for _, table in sorted(self.tables.items()) if key in table]
        newest = max(records, key=read_updated_ms, default=None)
        return None if newest is None or read_deadline_ms(newest) <= self.now_ms() else newest

    def put(self, origin: str, batch: bytes, synced_until: float = 0.0) -> int:
        """Applies a batch and returns its index. `synced_until` is the time up to which its writer has received other
        agents' writes."""
        table = self.tables.setdefault(origin, {})
        for key, value in decode_batch(batch):
            self.on_write(self, key, table.get(key), value, synced_until)
            table[key] = value
            if read_deadline_ms(value) <= self.now_ms():
                self.stored_since.pop(key, None)
            else:
                self.stored_since.setdefault(key, self.scheduler.now)
        return self._append_change(EventKind.PUT, origin, batch=batch)

    def forward_uncommitted(self, writer: Subscriber, batch: bytes) -> None:
        """Forwards a batch to the other subscribers before it is committed. It may never be committed."""
        change = FlowChange(EventKind.PUT, len(self.history), self.name, batch=batch, is_uncommitted=True)
        for each in self.subscribers:
            if each is not writer:
                each.notify_uncommitted(change)

    def delete(self, keys: tuple[bytes, ...]) -> None:
        """Deletes flows as `flow del` does."""
        for origin in list(self.tables):
            self._remove_flows(EventKind.DELETE, origin, keys)

    def set_up(self, up: bool) -> None:
        self.up, self.up_since = up, self.scheduler.now
        self.scheduler.record_trace(f"the cluster of {self.name} {'takes requests again' if up else 'has no leader'}")
        self._notify_subscribers()

    def snapshot(self) -> list[FlowChange]:
        """Returns the changes of a full sync, with which every watch starts."""
        index = len(self.history)
        changes = [FlowChange(EventKind.RESET, index)]
        for origin, table in self.tables.items():
            changes += (
                FlowChange(EventKind.PUT, index, origin, batch=batch) for batch in encode_batches(table).values()
            )
        return [*changes, FlowChange(EventKind.SYNCED, index)]

    def _expire_flows(self) -> None:
        now_ms = self.now_ms()
        if self.up:
            for origin, table in list(self.tables.items()):
                expired_keys = tuple(key for key, value in table.items() if read_deadline_ms(value) <= now_ms)
                self._remove_flows(EventKind.EXPIRE, origin, expired_keys)
        self.scheduler.schedule(EXPIRY_INTERVAL_S, None, "expire", self._expire_flows)

    def _remove_flows(self, kind: EventKind, origin: str, keys: tuple[bytes, ...]) -> None:
        table = self.tables[origin]
        removed = {key: read_updated_ms(table.pop(key)) for key in keys if key in table}
        for key in removed:
            self.stored_since.pop(key, None)
        if removed:
            self._append_change(kind, origin, keys=tuple(removed))
            self._remove_older_records(origin, removed)

    def _remove_older_records(self, origin: str, removed: dict[bytes, int]) -> None:
        """Deletes older records of the removed flows that other datacenters wrote."""
        for name, table in self.tables.items():
            older = tuple(key for key, at_ms in removed.items() if key in table and read_updated_ms(table[key]) < at_ms)
            if name != origin and older:
                self._remove_flows(EventKind.DELETE, name, older)

    def _append_change(self, kind: EventKind, origin: str, batch: bytes = b"", keys: tuple[bytes, ...] = ()) -> int:
        index = len(self.history) + 1
        self.history.append(FlowChange(kind, index, origin, batch=batch, keys=keys))
        self._notify_subscribers()
        if origin == self.name:
            for other, delay_s in self.links:
                replicate = (
                    (lambda site=other: site.put(origin, batch))
                    if batch
                    else (lambda site=other: site._remove_replicated_flows(kind, origin, keys))
                )
                self.scheduler.schedule(delay_s, None, "link", replicate)
        return index

    def _notify_subscribers(self) -> None:
        for each in self.subscribers:
            each.notify_changed()

    def _remove_replicated_flows(self, kind: EventKind, origin: str, keys: tuple[bytes, ...]) -> None:
        self.tables.setdefault(origin, {})
        self._remove_flows(kind, origin, keys)


def parse_batch_info(batch: bytes) -> BatchInfo:
    return validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)


def decode_batch(batch: bytes) -> list[tuple[bytes, bytes]]:
    return list(iter_pairs(batch, parse_batch_info(batch)))


def encode_batches(table: FlowTable) -> dict[BatchKind, bytes]:
    """Encodes the flows as one batch for each kind that occurs."""
    parts: dict[BatchKind, list[bytes]] = {}
    for key, value in table.items():
        kind = _BATCH_KIND_BY_SIZE.get(len(value), BatchKind.VARIABLE)
        parts.setdefault(kind, []).append(frame_key_value(key, value) if kind is BatchKind.VARIABLE else key + value)
    return {kind: build_batch(kind, len(records), records) for kind, records in parts.items()}


def read_deadline_ms(value: bytes) -> int:
    return int.from_bytes(value[:8])


def read_updated_ms(value: bytes) -> int:
    return int.from_bytes(value[8:16])
