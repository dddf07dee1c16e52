"""Write stamps and tombstones of the keys under one replicated prefix."""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from copy import copy
from itertools import chain
from typing import Final, NamedTuple
from zlib import crc32

from rocinante.state.kv.versions import FROM_KEY
from rocinante.state.replicated_keys.writes import LateDeletions, Name, Stamp, packed_over, renamed, unpack

SHARDS: Final = 1024


class Shards:
    """Copy-on-write bytes-to-bytes dict that can be frozen in constant time. It consists of many small shards, and a
    frozen shard is copied before it is modified."""

    __slots__ = ("_frozen", "_shards", "count")

    def __init__(self) -> None:
        nothing: dict[bytes, bytes] = {}
        self._shards = [nothing] * SHARDS
        self._frozen = bytearray(b"\1" * SHARDS)
        self.count = 0

    def get(self, key: bytes) -> bytes | None:
        return self._shards[crc32(key) % SHARDS].get(key)

    def set(self, key: bytes, value: bytes) -> None:
        shard = self._own(crc32(key) % SHARDS)
        self.count += key not in shard
        shard[key] = value

    def drop(self, key: bytes) -> bytes | None:
        """Removes `key` and returns its value, or None if it is missing."""
        number = crc32(key) % SHARDS
        if key not in self._shards[number]:
            return None
        self.count -= 1
        return self._own(number).pop(key)

    def _own(self, number: int) -> dict[bytes, bytes]:
        if self._frozen[number]:
            self._shards[number] = dict(self._shards[number])
            self._frozen[number] = 0
        return self._shards[number]

    def freeze(self) -> Shards:
        """Returns an immutable copy that any thread may read."""
        self._frozen = bytearray(b"\1" * SHARDS)
        made = Shards()
        made._shards, made.count = self._shards.copy(), self.count
        return made

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the items in an order that is the same on all nodes: by shard, and in each shard by key."""
        for shard in self._shards:
            for key in sorted(shard):
                yield key, shard[key]


_LAST: Final = 0xFF
_MS: Final = struct.Struct(">Q")
"""The leading time field of a packed stamp."""
_SPARED: Final = 8


class Bulk:
    """The tombstones of one large deletion (`BulkDeletion`), which are discarded together."""

    __slots__ = ("count", "dead", "latest_ms")

    def __init__(self, count: int, latest_ms: int) -> None:
        self.count = count
        """Number of deleted keys. Keys that have since been rewritten have no tombstone here."""
        self.latest_ms = latest_ms
        """Upper bound on the time of the tombstones' stamps."""
        self.dead: dict[bytes, bytes] = {}


class Region:
    """Stamps, tombstones and per-writer progress of one replicated prefix.

    Every live key has a stamp. A key with no stored stamp existed before its prefix was replicated, and is older than
    every write since."""

    __slots__ = ("bulks", "dead", "floor", "live", "prefix", "seen", "since", "stop", "writer")

    def __init__(self, prefix: bytes, writer: int, since: int) -> None:
        self.prefix = prefix
        self.stop = end_of(prefix)
        self.writer = writer
        """Writer of all keys with no stored stamp. `initial_sequence` is the sequence number of their write."""
        self.since = since
        self.floor = 0
        """The latest stamp time of any discarded tombstone."""
        self.seen: dict[int, int] = {}
        """For each other writer, the sequence number up to which all of its writes have been merged. A key that was
        written up to that point and is missing locally has been deleted."""
        self.live = Shards()
        self.dead: dict[bytes, bytes] = {}
        """Stamps of deleted keys, in deletion order."""
        self.bulks: list[Bulk] = []
        """Tombstones of large deletions, oldest first."""

    def stamp_of(self, key: bytes, *, is_live: bool) -> Stamp | None:
        if is_live:
            return self.live_stamp(key)
        packed = self._holder(key).get(key)
        return None if packed is None else unpack(packed)

    def live_stamp(self, key: bytes) -> Stamp:
        packed = self.live.get(key)
        return self.first if packed is None else unpack(packed)

    @property
    def first(self) -> Stamp:
        """Returns the stamp shared by all live keys that have no stored stamp."""
        return Stamp(0, self.writer, self.since)

    def _holder(self, key: bytes) -> dict[bytes, bytes]:
        """Returns the dict that holds the tombstone of `key`, defaulting to `tombstones`."""
        return next((bulk.dead for bulk in self.bulks if key in bulk.dead), self.dead)

    def put(self, key: bytes, stamp: Stamp) -> None:
        self.live.set(key, stamp.pack())
        self._holder(key).pop(key, None)

    def bury(self, key: bytes, stamp: Stamp, most: int) -> None:
        """Records a tombstone for `key`, discarding the oldest one if there are more than `tombstones_max`.

        A tombstone is temporarily spared if its deletion has seen a write that may still arrive here."""
        self.live.drop(key)
        self._holder(key).pop(key, None)
        self.dead[key] = stamp.pack()
        tries = _SPARED
        while len(self.dead) > most:
            oldest = next(iter(self.dead))
            packed = self.dead.pop(oldest)
            gone = unpack(packed)
            if tries and any(self.seen.get(writer, number) < number for writer, number in gone.saw):
                self.dead[oldest] = packed
                tries -= 1
            else:
                self.floor = max(self.floor, gone.ms)

    def begin_bulk(self, count: int, latest_ms: int, most: int) -> Bulk:
        """Creates the tombstone group for a large deletion. The oldest group is discarded, regardless of its size, once
        the later groups total `tombstones_max` keys."""
        bulk = Bulk(count, latest_ms)
        self.bulks.append(bulk)
        while len(self.bulks) > 1 and sum([later.count for later in self.bulks[1:]]) >= most:
            self.floor = max(self.floor, self.bulks.pop(0).latest_ms)
        return bulk

    def bury_in(self, bulk: Bulk, key: bytes, stamp: Stamp) -> None:
        """Records a tombstone for `key` as part of a large deletion."""
        self.live.drop(key)
        self._holder(key).pop(key, None)
        bulk.dead[key] = stamp.pack()

    def amend(self, key: bytes, stamp: Stamp, *, is_live: bool) -> None:
        """Replaces the stamp of a key with one for the same write that has seen more writes."""
        if is_live:
            self.live.set(key, stamp.pack())
        else:
            self._holder(key)[key] = stamp.pack()

    def rename(self, old: int, new: int) -> None:
        """Replaces writer ID `old` with `new` in all stamps."""
        if self.writer == old:
            self.writer = new
        self.restamp(lambda stamp: renamed(stamp, old, new))

    def restamp(self, change: Callable[[Stamp], Stamp]) -> None:
        """Replaces every stamp with the result of `transform`."""
        for key, packed in self.live.freeze().items():
            stamp = unpack(packed)
            if stamp != (other := change(stamp)):
                self.live.set(key, other.pack())
        for dead in (self.dead, *(bulk.dead for bulk in self.bulks)):
            dead.update({key: change(unpack(packed)).pack() for key, packed in dead.items()})

    def latest_ms(self) -> int:
        """Returns the latest time in the stamps of live keys and individual tombstones."""
        stamps = chain(self.live.items(), self.dead.items())
        return max([_MS.unpack_from(packed)[0] for _, packed in stamps], default=0)

    def freeze(self) -> Region:
        """Returns an immutable copy that any thread may read."""
        made = copy(self)
        made.seen, made.live, made.dead = dict(self.seen), self.live.freeze(), dict(self.dead)
        made.bulks = list(map(copy, self.bulks))
        for bulk in made.bulks:
            bulk.dead = dict(bulk.dead)
        return made

    def has(self, first: bytes, stop: bytes) -> bool:
        """Returns whether a key range lies entirely within this prefix."""
        is_open = self.stop == FROM_KEY
        return self.prefix <= first and (stop == self.stop or (stop != FROM_KEY and (is_open or stop <= self.stop)))


def end_of(prefix: bytes) -> bytes:
    """Returns the range end that covers all keys with `prefix`, computed as in etcd clients."""
    kept = prefix.rstrip(bytes((_LAST,)))
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else FROM_KEY


class Part(NamedTuple):
    """The part of a large deletion that falls under one replicated prefix."""

    region: Region
    bulk: Bulk
    told: LateDeletions


class BulkDeletion:
    """Generates the stamps of a large deletion incrementally, after the deletion has been acknowledged. Each stamp
    takes a few microseconds, so generating 100,000 at once would block all writers for a second.

    Each step of the store's deferred deletion (`state/kv/lazy_delete.py`) also stamps the keys that it deletes. Nodes
    run their steps at different times but still have the same state after each log entry, because:

    - A stamp depends only on the entry that deleted the key and on the key's previous stamp.
    - If the stamp of a key is needed before its step, it is generated on demand (`stamp_key`) and the step skips that
      key.
    - The tombstones of a large deletion are stored separately and discarded together (`BulkTombstones`). When this
      happens depends only on the numbers of deleted keys, which are known up front.
    - Snapshots, and anything else that needs all stamps, complete the remaining steps first.
    """

    def __init__(self, name: Name, now_ms: int, parts: Mapping[bytes, Part], settled: Iterable[bytes]) -> None:
        """Initializes the deletion. `settled` lists keys that the same revision also changed directly, which already
        have their stamps."""
        self._name, self._now_ms, self._parts = name, now_ms, parts
        self._settled = set(settled)

    def settle(self, key: bytes) -> None:
        """Generates the deletion stamp of one key ahead of its step."""
        if key not in self._settled:
            self._settled.add(key)
            for prefix, part in self._parts.items():
                if key.startswith(prefix):
                    self._bury(part, [key])

    def bury(self, keys: Collection[bytes]) -> None:
        """Generates the stamps of the keys that a step has deleted."""
        for prefix, part in self._parts.items():
            self._bury(part, [key for key in keys if key.startswith(prefix) and key not in self._settled])

    def _bury(self, part: Part, keys: Collection[bytes]) -> None:
        region, bulk, told = part
        drop, first, now_ms, (writer, number) = region.live.drop, region.first.pack(), self._now_ms, self._name
        made = [(key, packed_over(drop(key) or first, now_ms, writer, number)) for key in keys]
        bulk.dead.update(made)
        told.made += made

    def end(self) -> None:
        """Marks the deletion's stamps as complete after the last step."""
        for part in self._parts.values():
            part.told.is_complete = True
