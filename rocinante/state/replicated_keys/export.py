"""Exports replicated keys to other datacenters, either as incremental changes or as a full sync of a prefix."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from rocinante.state import bounds
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import NO_LOCK, Lock, Span
from rocinante.state.replicated_keys.keys import LinkedKeys
from rocinante.state.replicated_keys.writes import ENTRY_BYTES_BESIDE, Frame, KeyEntry, KeyWrites, Stamp, Told, unpack

PIECE_BYTES: Final = 1024 * 1024
"""A full-sync chunk ends after the key that takes it past this size."""
Seen = dict[bytes, dict[int, int]]
"""For each prefix and writer, the sequence number up to which all writes have been sent."""


class KeyPiece(NamedTuple):
    """One chunk of a full sync of replicated keys."""
    index: int  # type: ignore[assignment]  # shadows the unused tuple.index
    """The applied log index at which the chunk was read."""
    frame: Frame


class Rest:
    """Queue of large deletions that are sent in small batches, interleaved with later changes.

    Sending them all at once would delay later changes, and would block all writers in the receiving datacenter, which
    applies each message in one step."""

    def __init__(self) -> None:
        self._left: deque[Iterator[Frame]] = deque()

    def __bool__(self) -> bool:
        """Returns whether any deletions may still be queued."""
        return bool(self._left)

    def add(self, frames: Iterator[Frame]) -> None:
        self._left.append(frames)

    def take(self) -> Frame | None:
        """Returns the next frame of deletions, or None if the backlog is empty. Raises OutOfRange if they are no longer
        available on this node."""
        while self._left:
            if (frame := next(self._left[0], None)) is not None:
                return frame
            self._left.popleft()
        return None


def frames_of(
    writes: Iterable[KeyWrites], prefixes: Collection[bytes], seen: Seen, writers: Mapping[int, str], rest: Rest
) -> list[Frame]:
    """Builds the frames for the writes under `prefixes`. `writers` maps each writer to its datacenter.

    Large deletions are added to `backlog` instead. The progress implied by the writes is merged into `seen`, and must
    not be sent until all earlier writes and the backlog have been sent."""
    frames: list[Frame] = []
    for _, prefix, entries, known, floor, late in writes:
        if prefix not in prefixes:
            continue
        made = Frame(Told.WRITES, prefix, entries, writers, floor=floor)
        if len(entries) > bounds.LINK_TOLD_KEYS and all(entry.value is None for entry in entries):
            rest.add(map(partial(_named, made), _divided(entries)))
        elif entries:
            frames.append(_named(made, entries))
        if late is not None:
            rest.add(map(partial(_named, made), late.parts(bounds.LINK_TOLD_KEYS)))
        merge_seen(seen, {prefix: known})
    return frames


def _divided(entries: Sequence[KeyEntry]) -> Iterator[Sequence[KeyEntry]]:
    for at in range(0, len(entries), bounds.LINK_TOLD_KEYS):
        yield entries[at : at + bounds.LINK_TOLD_KEYS]


def _named(frame: Frame, entries: Sequence[KeyEntry]) -> Frame:
    """Returns a copy of `frame` with the given entries and only their writers' datacenter names."""
    names = {entry.stamp.writer: frame.names[entry.stamp.writer] for entry in entries}
    return frame._replace(entries=entries, names=names)


def merge_seen(seen: Seen, more: Mapping[bytes, Mapping[int, int]]) -> None:
    for prefix, known in more.items():
        up_to = seen.setdefault(prefix, {})
        for writer, number in known.items():
            up_to[writer] = max(number, up_to.get(writer, 0))


def seen_frames(seen: Seen, keys: LinkedKeys) -> list[Frame]:
    return [Frame(Told.SEEN, prefix, names=keys.names_of(known), seen=known) for prefix, known in seen.items() if known]


class KeyTable:
    """Reads all keys under one prefix in chunks for a full sync. The caller must hold the state machine lock.

    Tombstones come first, then the live keys in order. Each chunk of keys records how far each writer's writes were
    known when it was read, so a key that was written before that point and is missing from the chunk has been
    deleted."""

    def __init__(self, store: KvStore, keys: LinkedKeys, prefix: bytes) -> None:
        self._store, self._keys = store, keys
        self._region = keys.regions[prefix]
        self.seen = self._seen()
        """For each writer, the sequence number up to which the full sync is complete."""
        self._gone = [*self._region.dead.items(), *(item for bulk in self._region.bulks for item in bulk.dead.items())]
        self._first: bytes | None = prefix

    def _seen(self) -> dict[int, int]:
        return self._region.seen | {self._keys.writer: self._keys.count}

    def read_ahead(self, lock: Lock) -> None:
        """Warms the OS page cache with the next keys so that `read_chunk` does not block on disk I/O. Must be called
        without the lock."""
        if self._gone or self._first is None:
            return
        keys, size = self._store.keys, 0
        found, _ = keys.piece(Span(self._first, self._region.stop), self._store.revision, lock, heads=True)
        for key, version in keys.whole(found):
            size += ENTRY_BYTES_BESIDE + len(key) + len(version.value or b"")
            if size >= PIECE_BYTES:
                break

    def piece(self, index: int) -> KeyPiece | None:
        """Returns the next chunk of the full sync, or None at the end. `index` is the last applied log index."""
        region = self._region
        if self._gone:
            some, self._gone = self._gone[: bounds.KV_PIECE_KEYS], self._gone[bounds.KV_PIECE_KEYS :]
            gone = [KeyEntry(key, unpack(packed), None) for key, packed in some]
            names = self._keys.names_of(entry.stamp.writer for entry in gone)
            return KeyPiece(index, Frame(Told.WRITES, region.prefix, gone, names, floor=region.floor))
        if self._first is None:
            return None
        first, size, entries = self._first, 0, list[KeyEntry]()
        store = self._store
        found, rest = store.keys.piece(Span(first, region.stop), store.revision, NO_LOCK, heads=True)
        for key, head in found:
            version = store.keys.read([(key, head)])[0] or head
            stamp = region.stamp_of(key, is_live=True) or Stamp(0, region.writer, region.since)
            entries.append(KeyEntry(key, stamp, version.value))
            size += ENTRY_BYTES_BESIDE + len(key) + len(version.value or b"")
            if size >= PIECE_BYTES:
                break
        stop = region.stop
        if len(entries) < len(found):
            stop = entries[-1].key + b"\0"
        elif rest is not None:
            stop = rest.start + b"\0"
        self._first = None if stop == region.stop else stop
        seen = self._seen()
        names = self._keys.names_of((*seen, *(entry.stamp.writer for entry in entries)))
        frame = Frame(Told.LISTING, region.prefix, entries, names, seen, region.floor, first, stop)
        return KeyPiece(index, frame)
