"""Clusters with links that can fail. The comments name the rules of docs/internals/links.md."""

from collections.abc import Iterable
from math import inf
from typing import Final, NamedTuple

from rocinante.client import EventKind
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from tests.sim.conntrack.fake_cluster import (
    EXPIRY_INTERVAL_S,
    FakeFlowCluster,
    decode_batch,
    encode_batches,
    read_deadline_ms,
    read_updated_ms,
)
from tests.sim.scheduler import Scheduler

HOLD_S: Final = 120.0


class Tombstone(NamedTuple):
    ended_ms: int
    kind: EventKind


class Message(NamedTuple):
    key: bytes
    content: bytes | Tombstone
    is_notification: bool = False
    """Whether it reports the end of the subscriber's record (F4), and not a change of the source's."""


class Link:
    """Copies the changes of `source` to `subscriber`. After an outage, it sends only the last change of each flow."""

    def __init__(self, source: LinkedCluster, subscriber: LinkedCluster, latency_s: float) -> None:
        self._source = source
        self._subscriber = subscriber
        self._latency_s = latency_s
        self._scheduler = source.scheduler
        self._queue: list[tuple[float, Message]] = []
        self.live_since = 0.0
        """Infinite while the link is down."""
        self._down_since = 0.0
        source.outgoing[subscriber.name] = subscriber.incoming[source.name] = self

    @property
    def is_live(self) -> bool:
        return self.live_since < inf

    @property
    def clock_lag_s(self) -> float:
        """The time by which the replica's clock is behind (E1)."""
        return self._latency_s + (0.0 if self.is_live else min(self._scheduler.now - self._down_since, HOLD_S))

    def set_live(self, is_live: bool) -> None:
        if is_live == self.is_live:
            return
        now = self._scheduler.now
        self.live_since, self._down_since = now if is_live else inf, now
        if is_live:
            latest = {(message.key, message.is_notification): message for _, message in self._queue}
            self._queue = [(now, message) for message in latest.values()]
            self._deliver()

    def send(self, messages: Iterable[Message]) -> None:
        self._queue += ((self._scheduler.now + self._latency_s, message) for message in messages)
        if self.is_live:
            self._scheduler.schedule(self._latency_s, None, "link", self._deliver)

    def record_expiry(self, key: bytes, tombstone: Tombstone | None) -> None:
        """Expiries are not replicated (E3), but the sync after an outage has the tombstone in place of the record."""
        if not self.is_live:
            self._queue = [item for item in self._queue if item[1].key != key or isinstance(item[1].content, Tombstone)]
            self.send([Message(key, tombstone)] if tombstone else [])

    def _deliver(self) -> None:
        if self.is_live and (due := [message for due_at, message in self._queue if due_at <= self._scheduler.now]):
            del self._queue[: len(due)]
            self._subscriber.import_changes(self._source.name, due)


class LinkedCluster(FakeFlowCluster):
    """A cluster that keeps a replica of each other one."""

    def __init__(self, scheduler: Scheduler, name: str) -> None:
        super().__init__(scheduler, name, 0)
        self.outgoing: dict[str, Link] = {}
        self.incoming: dict[str, Link] = {}
        self._tombstones: dict[bytes, Tombstone] = {}
        self._shortened: set[tuple[str, bytes]] = set()
        """The origin and key of each record whose deadline a write has shortened."""

    def find_newest(self, key: bytes) -> tuple[str, bytes] | None:
        """Returns the origin and value of a flow's newest record, unless that has expired (F1)."""
        records = [(origin, table[key]) for origin, table in sorted(self.tables.items()) if key in table]
        newest = max(records, key=lambda record: read_updated_ms(record[1]), default=None)
        return newest if newest and read_deadline_ms(newest[1]) > self._get_origin_time_ms(newest[0]) else None

    def get(self, key: bytes) -> bytes | None:
        newest = self.find_newest(key)
        return newest and newest[1]

    def put(self, origin: str, batch: bytes, synced_until: float = 0.0) -> int:
        self.write(decode_batch(batch))
        return len(self.history)

    def write(self, records: Iterable[tuple[bytes, bytes]]) -> None:
        stamped = {key: self._stamp(key, value) for key, value in records}
        self._store(self.name, stamped)
        for link in self.outgoing.values():
            link.send(Message(key, value) for key, value in stamped.items())

    def delete(self, keys: tuple[bytes, ...]) -> None:
        for key in keys:
            if (value := self.get(key)) is not None:  # F3
                self._end_older_records(
                    key, Tombstone(max(self.now_ms(), read_updated_ms(value) + 2), EventKind.DELETE)
                )

    def import_changes(self, origin: str, messages: Iterable[Message]) -> None:
        records: dict[bytes, bytes] = {}
        for key, content, is_notification in messages:
            if isinstance(content, Tombstone):
                self._store(origin, records)
                records = {}
                if not is_notification:
                    self._remove(origin, key, content.kind)
                self._end_older_records(key, content)
            elif (tombstone := self._tombstones.get(key)) and read_updated_ms(content) < tombstone.ended_ms:  # F5
                self.outgoing[origin].send([Message(key, tombstone, is_notification=True)])
            else:
                records[key] = content
        self._store(origin, records)

    def _get_origin_time_ms(self, origin: str) -> int:
        return self.now_ms() - (int(1000 * link.clock_lag_s) if (link := self.incoming.get(origin)) else 0)

    def _stamp(self, key: bytes, value: bytes) -> bytes:
        """Returns the value with a timestamp after all that the cluster knows of the flow (F2)."""
        times = [
            read_updated_ms(table[key]) + 1 for name, table in self.tables.items() if name != self.name and key in table
        ]
        times += [self._tombstones[key].ended_ms] if key in self._tombstones else []
        return value[:8] + max([read_updated_ms(value), *times]).to_bytes(8) + value[16:]

    def _store(self, origin: str, records: dict[bytes, bytes]) -> None:
        table = self.tables.setdefault(origin, {})
        for key, value in records.items():
            self.on_write(self, key, table.get(key), value, 0.0)
            if key in table and read_deadline_ms(value) < read_deadline_ms(table[key]):
                self._shortened.add((origin, key))
            table[key] = value
        self._publish_records(origin, records)

    def _publish_records(self, origin: str, records: dict[bytes, bytes]) -> None:
        for batch in encode_batches(records).values():
            self._append_change(EventKind.PUT, origin, batch=batch)

    def _publish_removal(self, origin: str, key: bytes, kind: EventKind) -> None:
        self._append_change(kind, origin, keys=(key,))

    def _remove(self, origin: str, key: bytes, kind: EventKind) -> None:
        if self.tables.get(origin, {}).pop(key, None) is not None:
            self._shortened.discard((origin, key))
            self._publish_removal(origin, key, kind)

    def _end_older_records(self, key: bytes, tombstone: Tombstone) -> None:
        """Applies F4. The events have the kind of the end that causes them (E4)."""
        self._tombstones[key] = max(tombstone, self._tombstones.get(key, tombstone), key=lambda item: item.ended_ms)
        for origin, table in self.tables.items():
            if key in table and read_updated_ms(table[key]) < tombstone.ended_ms:
                self._remove(origin, key, tombstone.kind)
                for name, link in self.outgoing.items():
                    if origin in (self.name, name):
                        link.send([Message(key, tombstone, is_notification=origin == name)])

    def _expire_flows(self) -> None:
        for origin, table in self.tables.items() if self.up else ():
            now = self._get_origin_time_ms(origin).to_bytes(8)
            for key in [key for key, value in table.items() if value[:8] <= now]:
                self._expire_record(origin, key, table[key])
        self.scheduler.schedule(EXPIRY_INTERVAL_S, None, "expire", self._expire_flows)

    def _expire_record(self, origin: str, key: bytes, value: bytes) -> None:
        has_tombstone = (  # E3
            (origin, key) in self._shortened
            or sum(key in table for table in self.tables.values()) > 1
            or (value[STATE_OFFSET] in CLOSED_STATES and not all(link.is_live for link in self.incoming.values()))
        )
        tombstone = Tombstone(read_updated_ms(value), EventKind.EXPIRE) if has_tombstone else None
        self._remove(origin, key, EventKind.EXPIRE)
        if tombstone:
            self._end_older_records(key, tombstone)
        for link in self.outgoing.values() if origin == self.name else ():
            link.record_expiry(key, tombstone)
