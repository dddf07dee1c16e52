"""Version stamps (timestamps and version vectors) and tombstones of the keys under one replicated prefix."""

import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from copy import copy
from itertools import chain
from typing import Final, NamedTuple
from zlib import crc32

from rocinante.state.kv.versions import FROM_KEY
from rocinante.state.replicated_keys.writes import (
    DeferredTombstones,
    VersionStamp,
    WriteId,
    decode_version_stamp,
    next_encoded_version_stamp,
    replace_writer_id,
)

SHARD_COUNT: Final = 1024


class ShardedDict:
    """Copy-on-write bytes-to-bytes dict that can be frozen in constant time. It consists of many small shards, and a
    frozen shard is copied before it is modified."""

    __slots__ = ("_frozen", "_shards", "count")

    def __init__(self) -> None:
        empty_shard: dict[bytes, bytes] = {}
        self._shards = [empty_shard] * SHARD_COUNT
        self._frozen = bytearray(b"\1" * SHARD_COUNT)
        self.count = 0

    def get(self, key: bytes) -> bytes | None:
        return self._shards[crc32(key) % SHARD_COUNT].get(key)

    def set(self, key: bytes, value: bytes) -> None:
        shard = self._get_writable_shard(crc32(key) % SHARD_COUNT)
        self.count += key not in shard
        shard[key] = value

    def pop(self, key: bytes) -> bytes | None:
        """Removes `key` and returns its value, or None if it is missing."""
        shard_index = crc32(key) % SHARD_COUNT
        if key not in self._shards[shard_index]:
            return None
        self.count -= 1
        return self._get_writable_shard(shard_index).pop(key)

    def _get_writable_shard(self, shard_index: int) -> dict[bytes, bytes]:
        if self._frozen[shard_index]:
            self._shards[shard_index] = dict(self._shards[shard_index])
            self._frozen[shard_index] = 0
        return self._shards[shard_index]

    def freeze(self) -> ShardedDict:
        """Returns an immutable copy that any thread may read."""
        self._frozen = bytearray(b"\1" * SHARD_COUNT)
        frozen = ShardedDict()
        frozen._shards, frozen.count = self._shards.copy(), self.count
        return frozen

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the items in an order that is the same on all nodes: by shard, and in each shard by key."""
        for shard in self._shards:
            for key in sorted(shard):
                yield key, shard[key]


_BYTE_MAX: Final = 0xFF
_STAMP_TIME: Final = struct.Struct(">Q")
"""The leading time field of a packed stamp."""
_SPARED_TOMBSTONES_MAX: Final = 8


class BulkTombstones:
    """The tombstones of one large deletion (`BulkDeletion`), which are discarded together."""

    __slots__ = ("count", "latest_ms", "tombstones")

    def __init__(self, count: int, latest_ms: int) -> None:
        self.count = count
        """Number of deleted keys. Keys that have since been rewritten have no tombstone here."""
        self.latest_ms = latest_ms
        """Upper bound on the time of the tombstones' stamps."""
        self.tombstones: dict[bytes, bytes] = {}


class ReplicatedPrefixState:
    """The timestamps, version vectors, tombstones and replication progress of the keys under one replicated prefix.

    Every live key has a stamp. A key with no stored stamp existed before its prefix was replicated, and is older than
    every write since."""

    __slots__ = (
        "bulk_tombstones",
        "floor",
        "initial_sequence",
        "live_stamps",
        "prefix",
        "seen",
        "stop",
        "tombstones",
        "writer",
    )

    def __init__(self, prefix: bytes, writer: int, initial_sequence: int) -> None:
        self.prefix = prefix
        self.stop = prefix_range_end(prefix)
        self.writer = writer
        """Writer of all keys with no stored stamp. `initial_sequence` is the sequence number of their write."""
        self.initial_sequence = initial_sequence
        self.floor = 0
        """The latest stamp time of any discarded tombstone."""
        self.seen: dict[int, int] = {}
        """For each other writer, the sequence number up to which all of its writes have been merged. A key that was
        written up to that point and is missing locally has been deleted."""
        self.live_stamps = ShardedDict()
        self.tombstones: dict[bytes, bytes] = {}
        """Stamps of deleted keys, in deletion order."""
        self.bulk_tombstones: list[BulkTombstones] = []
        """Tombstones of large deletions, oldest first."""

    def get_version_stamp(self, key: bytes, *, is_live: bool) -> VersionStamp | None:
        if is_live:
            return self.get_live_version_stamp(key)
        packed = self._find_tombstone_dict(key).get(key)
        return None if packed is None else decode_version_stamp(packed)

    def get_live_version_stamp(self, key: bytes) -> VersionStamp:
        packed = self.live_stamps.get(key)
        return self.default_version_stamp if packed is None else decode_version_stamp(packed)

    @property
    def default_version_stamp(self) -> VersionStamp:
        """Returns the default timestamp and version vector, shared by all live keys that have none stored."""
        return VersionStamp(0, self.writer, self.initial_sequence)

    def _find_tombstone_dict(self, key: bytes) -> dict[bytes, bytes]:
        """Returns the dict that holds the tombstone of `key`, defaulting to `tombstones`."""
        return next((bulk.tombstones for bulk in self.bulk_tombstones if key in bulk.tombstones), self.tombstones)

    def put(self, key: bytes, stamp: VersionStamp) -> None:
        self.live_stamps.set(key, stamp.pack())
        self._find_tombstone_dict(key).pop(key, None)

    def add_tombstone(self, key: bytes, stamp: VersionStamp, tombstones_max: int) -> None:
        """Records a tombstone for `key`, discarding the oldest one if there are more than `tombstones_max`.

        A tombstone is temporarily spared if its deletion has seen a write that may still arrive here."""
        self.live_stamps.pop(key)
        self._find_tombstone_dict(key).pop(key, None)
        self.tombstones[key] = stamp.pack()
        spares_left = _SPARED_TOMBSTONES_MAX
        while len(self.tombstones) > tombstones_max:
            oldest = next(iter(self.tombstones))
            packed = self.tombstones.pop(oldest)
            oldest_stamp = decode_version_stamp(packed)
            if spares_left and any(
                self.seen.get(writer, sequence) < sequence for writer, sequence in oldest_stamp.seen_writes
            ):
                self.tombstones[oldest] = packed
                spares_left -= 1
            else:
                self.floor = max(self.floor, oldest_stamp.ms)

    def begin_bulk_deletion(self, count: int, latest_ms: int, tombstones_max: int) -> BulkTombstones:
        """Creates the tombstone group for a large deletion. The oldest group is discarded, regardless of its size, once
        the later groups total `tombstones_max` keys."""
        bulk = BulkTombstones(count, latest_ms)
        self.bulk_tombstones.append(bulk)
        while (
            len(self.bulk_tombstones) > 1 and sum([later.count for later in self.bulk_tombstones[1:]]) >= tombstones_max
        ):
            self.floor = max(self.floor, self.bulk_tombstones.pop(0).latest_ms)
        return bulk

    def add_bulk_tombstone(self, bulk: BulkTombstones, key: bytes, stamp: VersionStamp) -> None:
        """Records a tombstone for `key` as part of a large deletion."""
        self.live_stamps.pop(key)
        self._find_tombstone_dict(key).pop(key, None)
        bulk.tombstones[key] = stamp.pack()

    def update_version_stamp(self, key: bytes, stamp: VersionStamp, *, is_live: bool) -> None:
        """Replaces the version stamp of a key with one for the same write whose version vector includes more writes."""
        if is_live:
            self.live_stamps.set(key, stamp.pack())
        else:
            self._find_tombstone_dict(key)[key] = stamp.pack()

    def rename_writer(self, old: int, new: int) -> None:
        """Replaces the cluster ID `old` with `new` in the version vectors of all keys."""
        if self.writer == old:
            self.writer = new
        self.transform_version_stamps(lambda stamp: replace_writer_id(stamp, old, new))

    def transform_version_stamps(self, transform: Callable[[VersionStamp], VersionStamp]) -> None:
        """Replaces every key's version stamp (timestamp and version vector) with the result of `transform`."""
        for key, packed in self.live_stamps.freeze().items():
            stamp = decode_version_stamp(packed)
            if stamp != (new_stamp := transform(stamp)):
                self.live_stamps.set(key, new_stamp.pack())
        for tombstones in (self.tombstones, *(bulk.tombstones for bulk in self.bulk_tombstones)):
            tombstones.update(
                {key: transform(decode_version_stamp(packed)).pack() for key, packed in tombstones.items()}
            )

    def max_timestamp_ms(self) -> int:
        """Returns the latest write timestamp of the live keys and individual tombstones."""
        stamps = chain(self.live_stamps.items(), self.tombstones.items())
        return max([_STAMP_TIME.unpack_from(packed)[0] for _, packed in stamps], default=0)

    def freeze(self) -> ReplicatedPrefixState:
        """Returns an immutable copy that any thread may read."""
        frozen = copy(self)
        frozen.seen = dict(self.seen)
        frozen.live_stamps = self.live_stamps.freeze()
        frozen.tombstones = dict(self.tombstones)
        frozen.bulk_tombstones = list(map(copy, self.bulk_tombstones))
        for bulk in frozen.bulk_tombstones:
            bulk.tombstones = dict(bulk.tombstones)
        return frozen

    def contains_range(self, start: bytes, stop: bytes) -> bool:
        """Returns whether a key range lies entirely within this prefix."""
        is_open = self.stop == FROM_KEY
        return self.prefix <= start and (stop == self.stop or (stop != FROM_KEY and (is_open or stop <= self.stop)))


def prefix_range_end(prefix: bytes) -> bytes:
    """Returns the range end that covers all keys with `prefix`, computed as in etcd clients."""
    stripped = prefix.rstrip(bytes((_BYTE_MAX,)))
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else FROM_KEY


class BulkDeletionPart(NamedTuple):
    """The part of a large deletion that falls under one replicated prefix."""

    prefix_state: ReplicatedPrefixState
    bulk: BulkTombstones
    exported: DeferredTombstones


class BulkDeletion:
    """Generates the tombstones of a large deletion, with their timestamps and version vectors, incrementally after the
    deletion has been acknowledged. Each takes a few microseconds, so generating 100,000 at once would block all writers
    for a second.

    Each step of the store's deferred deletion (`state/kv/lazy_delete.py`) also stamps the keys that it deletes. Nodes
    run their steps at different times but still have the same state after each log entry, because:

    - A stamp depends only on the entry that deleted the key and on the key's previous stamp.
    - If the stamp of a key is needed before its step, it is generated on demand (`tombstone_key`) and the step skips
      that key.
    - The tombstones of a large deletion are stored separately and discarded together (`BulkTombstones`). When this
      happens depends only on the numbers of deleted keys, which are known up front.
    - Snapshots, and anything else that needs all stamps, complete the remaining steps first.
    """

    def __init__(
        self, write_id: WriteId, now_ms: int, parts: Mapping[bytes, BulkDeletionPart], settled: Iterable[bytes]
    ) -> None:
        """Initializes the bulk deletion. `settled` lists keys that the same revision also changed directly, which
        already have their timestamps and version vectors."""
        self._write_id = write_id
        self._now_ms = now_ms
        self._parts = parts
        self._stamped_keys = set(settled)

    def tombstone_key(self, key: bytes) -> None:
        """Generates the tombstone (timestamp and version vector) of one key before the incremental deletion reaches
        that key."""
        if key not in self._stamped_keys:
            self._stamped_keys.add(key)
            for prefix, part in self._parts.items():
                if key.startswith(prefix):
                    self._add_tombstones(part, [key])

    def tombstone_deleted_keys(self, keys: Collection[bytes]) -> None:
        """Generates the tombstones (timestamps and version vectors) of the keys that one batch of the incremental
        deletion has removed."""
        for prefix, part in self._parts.items():
            self._add_tombstones(
                part, [key for key in keys if key.startswith(prefix) and key not in self._stamped_keys]
            )

    def _add_tombstones(self, part: BulkDeletionPart, keys: Collection[bytes]) -> None:
        prefix_state, bulk, exported = part
        pop_live = prefix_state.live_stamps.pop
        initial_stamp = prefix_state.default_version_stamp.pack()
        now_ms = self._now_ms
        (writer, sequence) = self._write_id
        stamps = [
            (key, next_encoded_version_stamp(pop_live(key) or initial_stamp, now_ms, writer, sequence)) for key in keys
        ]
        bulk.tombstones.update(stamps)
        exported.stamps += stamps

    def mark_complete(self) -> None:
        """Records that all tombstones of the deletion have been generated."""
        for part in self._parts.values():
            part.exported.is_complete = True
