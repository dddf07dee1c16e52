"""The writes and deletions that are remembered under one linked prefix."""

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
    """A dict of bytes that can be frozen at once, however large it is. It consists of many small dicts, and copies a
    frozen one before it changes."""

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
        """Returns the value that the key had."""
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
        """A copy, for any thread, that nobody changes."""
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
"""A stamp begins with its time."""
_SPARED: Final = 8


class Bulk:
    """The records of a large deletion (`BulkDeletion`)."""

    __slots__ = ("count", "dead", "latest_ms")

    def __init__(self, count: int, latest_ms: int) -> None:
        self.count = count
        """The number of keys that were deleted. Some may have been written again since, and have no record here."""
        self.latest_ms = latest_ms
        """No stamp has a later time."""
        self.dead: dict[bytes, bytes] = {}


class Region:
    """Every live key has a stamp. A key without a record existed before its prefix was linked, and is older than every
    write since."""

    __slots__ = ("bulks", "dead", "floor", "live", "prefix", "seen", "since", "stop", "writer")

    def __init__(self, prefix: bytes, writer: int, since: int) -> None:
        self.prefix = prefix
        self.stop = end_of(prefix)
        self.writer = writer
        """The writer of all keys without a record, and `since` is the number of their write."""
        self.since = since
        self.floor = 0
        """The latest time in the stamp of a deletion that went off the record."""
        self.seen: dict[int, int] = {}
        """For each other writer, the number of its last write up to which all were compared with those here. A key that
        was written up to there, and is missing here, was deleted."""
        self.live = Shards()
        self.dead: dict[bytes, bytes] = {}
        """The deleted keys, in the order of their deletion."""
        self.bulks: list[Bulk] = []
        """The records of large deletions, the oldest first."""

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
        """The stamp of all live keys without a record."""
        return Stamp(0, self.writer, self.since)

    def _holder(self, key: bytes) -> dict[bytes, bytes]:
        """The records among which the one of a deleted key is, if there is any."""
        return next((bulk.dead for bulk in self.bulks if key in bulk.dead), self.dead)

    def put(self, key: bytes, stamp: Stamp) -> None:
        self.live.set(key, stamp.pack())
        self._holder(key).pop(key, None)

    def bury(self, key: bytes, stamp: Stamp, most: int) -> None:
        """Records a deletion. Beyond `most` records, the oldest is dropped. A record is spared for a while if its
        deletion has seen a write that may still arrive here."""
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
        """Makes room for the records of a large deletion. The oldest such records are dropped, however many they are,
        once there are `most` later ones."""
        bulk = Bulk(count, latest_ms)
        self.bulks.append(bulk)
        while len(self.bulks) > 1 and sum([later.count for later in self.bulks[1:]]) >= most:
            self.floor = max(self.floor, self.bulks.pop(0).latest_ms)
        return bulk

    def bury_in(self, bulk: Bulk, key: bytes, stamp: Stamp) -> None:
        """Records a deletion among those of a large one."""
        self.live.drop(key)
        self._holder(key).pop(key, None)
        bulk.dead[key] = stamp.pack()

    def amend(self, key: bytes, stamp: Stamp, *, is_live: bool) -> None:
        """Replaces the stamp of a write by one that has seen more."""
        if is_live:
            self.live.set(key, stamp.pack())
        else:
            self._holder(key)[key] = stamp.pack()

    def rename(self, old: int, new: int) -> None:
        """Replaces the number of a writer in all stamps."""
        if self.writer == old:
            self.writer = new
        self.restamp(lambda stamp: renamed(stamp, old, new))

    def restamp(self, change: Callable[[Stamp], Stamp]) -> None:
        """Replaces each stamp by the result of `change`."""
        for key, packed in self.live.freeze().items():
            stamp = unpack(packed)
            if stamp != (other := change(stamp)):
                self.live.set(key, other.pack())
        for dead in (self.dead, *(bulk.dead for bulk in self.bulks)):
            dead.update({key: change(unpack(packed)).pack() for key, packed in dead.items()})

    def latest_ms(self) -> int:
        """The latest time in any stamp that is here."""
        stamps = chain(self.live.items(), self.dead.items())
        return max([_MS.unpack_from(packed)[0] for _, packed in stamps], default=0)

    def freeze(self) -> Region:
        """A copy, for any thread, that nobody changes."""
        made = copy(self)
        made.seen, made.live, made.dead = dict(self.seen), self.live.freeze(), dict(self.dead)
        made.bulks = list(map(copy, self.bulks))
        for bulk in made.bulks:
            bulk.dead = dict(bulk.dead)
        return made

    def has(self, first: bytes, stop: bytes) -> bool:
        """Whether a range lies within the region."""
        is_open = self.stop == FROM_KEY
        return self.prefix <= first and (stop == self.stop or (stop != FROM_KEY and (is_open or stop <= self.stop)))


def end_of(prefix: bytes) -> bytes:
    """The end of the range with all keys that have this prefix, as etcd's clients compute it."""
    kept = prefix.rstrip(bytes((_LAST,)))
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else FROM_KEY


class Part(NamedTuple):
    """The part of a large deletion under one prefix."""

    region: Region
    bulk: Bulk
    told: LateDeletions


class BulkDeletion:
    """A large deletion whose stamps are being made. Each stamp takes some microseconds. To make 100,000 of them at once
    would hold up all writers for a second, so they are made in steps, after the deletion was answered.

    A step of the store (`state/kv/lazy_delete.py`) also makes the stamps of the keys that it deletes. The nodes of a
    cluster carry out their steps at different moments, and still have the same state after each entry of the log:

    - A stamp depends only on the entry that deleted the key, and on the key's stamp before.
    - Before anything looks at the stamp of a key that waits for its step, this one stamp is made, and the step leaves
      it out (`settle`).
    - The records of a large deletion are kept apart from all others, and are forgotten together (`Bulk`). When that
      happens depends on the numbers of deleted keys, which are known at the beginning.
    - A snapshot, and everything else that needs all stamps, completes the steps first."""

    def __init__(self, name: Name, now_ms: int, parts: Mapping[bytes, Part], settled: Iterable[bytes]) -> None:
        """`settled` are keys that the same revision has changed otherwise, too. They have their stamps."""
        self._name, self._now_ms, self._parts = name, now_ms, parts
        self._settled = set(settled)

    def settle(self, key: bytes) -> None:
        """Makes the stamp of one key before its step comes."""
        if key not in self._settled:
            self._settled.add(key)
            for prefix, part in self._parts.items():
                if key.startswith(prefix):
                    self._bury(part, [key])

    def bury(self, keys: Collection[bytes]) -> None:
        """Makes the stamps of the keys that a step has deleted."""
        for prefix, part in self._parts.items():
            self._bury(part, [key for key in keys if key.startswith(prefix) and key not in self._settled])

    def _bury(self, part: Part, keys: Collection[bytes]) -> None:
        region, bulk, told = part
        drop, first, now_ms, (writer, number) = region.live.drop, region.first.pack(), self._now_ms, self._name
        made = [(key, packed_over(drop(key) or first, now_ms, writer, number)) for key in keys]
        bulk.dead.update(made)
        told.made += made

    def end(self) -> None:
        """Called after the last step."""
        for part in self._parts.values():
            part.told.is_complete = True
