"""An idealized cluster of one datacenter: a single ordered history of flows in virtual time. Performs no I/O.

Raft is not modeled; tests/sim/cluster covers it. The model has only what agents observe: latency, outages, watch
restarts, expiry by the cluster's clock, and delayed flows from other datacenters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from rocinante.client import EventKind, FlowChange
from rocinante.flows import BatchInfo, BatchKind, iter_pairs, validate_batch
from rocinante.flows.batch import framed, joined
from rocinante.flows.value import NARROW_BYTES, WIDE_BYTES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX
from tests.sim.scheduler import EPOCH_NS, World

EXPIRES_EVERY_S: Final = 1.0
_KINDS: Final = {NARROW_BYTES: BatchKind.V4, WIDE_BYTES: BatchKind.V6}
Table = dict[bytes, bytes]


class Follower(Protocol):
    def told(self) -> None:
        """Signals that the cluster has new changes or that its availability has changed."""

    def told_early(self, change: FlowChange) -> None:
        """Delivers a batch that is not committed yet."""


class Site:
    """The flow tables and change history of one datacenter. `clock_skew_ms` is the error of the cluster's clock."""

    def __init__(self, world: World, name: str, clock_ms: int) -> None:
        self.world, self.name, self._clock_ms = world, name, clock_ms
        self.tables: dict[str, Table] = {name: {}}
        """Origin datacenter → the flows that it wrote."""
        self.since: dict[bytes, float] = {}
        """Key of a live flow → time since which the cluster has had it."""
        self.history: list[FlowChange] = []
        self.up = True
        """Whether the cluster has a leader."""
        self.up_since = 0.0
        self.linked: list[tuple[Site, float]] = []
        """The datacenters that replicate this one's flows, each with its link latency in seconds."""
        self.followers: dict[Follower, None] = {}
        self.written: Callable[[Site, bytes, bytes | None, bytes, float], None] = lambda *_: None
        """Callback for each written record. It also receives the record that is replaced."""
        world.at(EXPIRES_EVERY_S, None, "expire", self._expire)

    def now_ms(self) -> int:
        """Returns the time on the cluster's clock."""
        return EPOCH_NS // 1_000_000 + int(self.world.now * 1000) + self._clock_ms

    def get(self, key: bytes) -> bytes | None:
        """Returns the newest record of a flow, or None if it is missing or has expired. Ties go to the datacenter whose
        name sorts first, as in `tables/flows.py`."""
        found = [table[key] for _, table in sorted(self.tables.items()) if key in table]
        newest = max(found, key=updated_ms, default=None)
        return None if newest is None or deadline_ms(newest) <= self.now_ms() else newest

    def put(self, origin: str, batch: bytes, known_until: float = 0.0) -> int:
        """Applies a batch and returns its index. `synced_until` is the time up to which its writer has received other
        agents' writes."""
        table = self.tables.setdefault(origin, {})
        for key, value in pairs(batch):
            self.written(self, key, table.get(key), value, known_until)
            table[key] = value
            if deadline_ms(value) <= self.now_ms():
                self.since.pop(key, None)
            else:
                self.since.setdefault(key, self.world.now)
        return self._add(EventKind.PUT, origin, batch=batch)

    def tell_early(self, writer: Follower, batch: bytes) -> None:
        """Forwards a batch to the other subscribers before it is committed. It may never be committed."""
        change = FlowChange(EventKind.PUT, len(self.history), self.name, batch=batch, is_early=True)
        for each in self.followers:
            if each is not writer:
                each.told_early(change)

    def delete(self, keys: tuple[bytes, ...]) -> None:
        """Deletes flows as `flow del` does."""
        for origin in list(self.tables):
            self._drop(EventKind.DELETE, origin, keys)

    def set_up(self, up: bool) -> None:
        self.up, self.up_since = up, self.world.now
        self.world.note(f"the cluster of {self.name} {'takes requests again' if up else 'has no leader'}")
        self._tell()

    def snapshot(self) -> list[FlowChange]:
        """Returns the changes of a full sync, with which every watch starts."""
        index = len(self.history)
        changes = [FlowChange(EventKind.RESET, index)]
        for origin, table in self.tables.items():
            changes += (FlowChange(EventKind.PUT, index, origin, batch=batch) for batch in batches_of(table).values())
        return [*changes, FlowChange(EventKind.SYNCED, index)]

    def _expire(self) -> None:
        now_ms = self.now_ms()
        if self.up:
            for origin, table in list(self.tables.items()):
                due = tuple(key for key, value in table.items() if deadline_ms(value) <= now_ms)
                self._drop(EventKind.EXPIRE, origin, due)
        self.world.at(EXPIRES_EVERY_S, None, "expire", self._expire)

    def _drop(self, kind: EventKind, origin: str, keys: tuple[bytes, ...]) -> None:
        table = self.tables[origin]
        gone = {key: updated_ms(table.pop(key)) for key in keys if key in table}
        for key in gone:
            self.since.pop(key, None)
        if gone:
            self._add(kind, origin, keys=tuple(gone))
            self._end_older(origin, gone)

    def _end_older(self, origin: str, gone: dict[bytes, int]) -> None:
        """Deletes older records of the removed flows that other datacenters wrote."""
        for name, table in self.tables.items():
            older = tuple(key for key, at_ms in gone.items() if key in table and updated_ms(table[key]) < at_ms)
            if name != origin and older:
                self._drop(EventKind.DELETE, name, older)

    def _add(self, kind: EventKind, origin: str, batch: bytes = b"", keys: tuple[bytes, ...] = ()) -> int:
        index = len(self.history) + 1
        self.history.append(FlowChange(kind, index, origin, batch=batch, keys=keys))
        self._tell()
        if origin == self.name:
            for other, delay_s in self.linked:
                act = (
                    (lambda site=other: site.put(origin, batch))
                    if batch
                    else (lambda site=other: site._remove_replicated_flows(kind, origin, keys))
                )
                self.world.at(delay_s, None, "link", act)
        return index

    def _tell(self) -> None:
        for each in self.followers:
            each.told()

    def _drop_linked(self, kind: EventKind, origin: str, keys: tuple[bytes, ...]) -> None:
        self.tables.setdefault(origin, {})
        self._drop(kind, origin, keys)


def info_of(batch: bytes) -> BatchInfo:
    return validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)


def pairs(batch: bytes) -> list[tuple[bytes, bytes]]:
    return list(iter_pairs(batch, info_of(batch)))


def batches_of(table: Table) -> dict[BatchKind, bytes]:
    """Encodes the flows as one batch for each kind that occurs."""
    parts: dict[BatchKind, list[bytes]] = {}
    for key, value in table.items():
        kind = _KINDS.get(len(value), BatchKind.VARIABLE)
        parts.setdefault(kind, []).append(framed(key, value) if kind is BatchKind.VARIABLE else key + value)
    return {kind: joined(kind, len(records), records) for kind, records in parts.items()}


def deadline_ms(value: bytes) -> int:
    return int.from_bytes(value[:8])


def updated_ms(value: bytes) -> int:
    return int.from_bytes(value[8:16])
