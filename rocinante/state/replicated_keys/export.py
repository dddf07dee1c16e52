"""Collects the linked keys for other datacenters: their changes, or everything under a prefix."""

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
"""A piece ends after the key with which it passes this size."""
Seen = dict[bytes, dict[int, int]]
"""For each prefix and writer, up to which of its writes everything was sent."""


class KeyPiece(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    """The applied log index at which the piece was read."""
    frame: Frame


class Rest:
    """Many deletions, which are sent a few at a time beside all later changes. Otherwise these would have to wait, and
    so would all writers of the other datacenter, which applies a message at once."""

    def __init__(self) -> None:
        self._left: deque[Iterator[Frame]] = deque()

    def __bool__(self) -> bool:
        """Whether some of them may be left."""
        return bool(self._left)

    def add(self, frames: Iterator[Frame]) -> None:
        self._left.append(frames)

    def take(self) -> Frame | None:
        """The next ones. None: there are no more. Raises OutOfRange if this node no longer knows them."""
        while self._left:
            if (frame := next(self._left[0], None)) is not None:
                return frame
            self._left.popleft()
        return None


def frames_of(
    writes: Iterable[KeyWrites], prefixes: Collection[bytes], seen: Seen, writers: Mapping[int, str], rest: Rest
) -> list[Frame]:
    """Frames with the writes under these prefixes. `writers` has the datacenter of each writer. Many deletions are
    added to `rest` instead. The progress that the writes imply is added to `seen`; it may be sent only after all writes
    before it, and after the rest."""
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
    """A frame with these entries, and with the names of their writers only."""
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
    """Reads all keys under one prefix, piece by piece. The caller holds the machine's lock.

    First come the recorded deletions, then the keys in order. Each piece of keys says up to where each writer's writes
    were known here when it was read. So a key that was written before that, and is missing in the piece, was
    deleted."""

    def __init__(self, store: KvStore, keys: LinkedKeys, prefix: bytes) -> None:
        self._store, self._keys = store, keys
        self._region = keys.regions[prefix]
        self.seen = self._seen()
        """Up to which write of each writer the whole table is complete."""
        self._gone = [*self._region.dead.items(), *(item for bulk in self._region.bulks for item in bulk.dead.items())]
        self._first: bytes | None = prefix

    def _seen(self) -> dict[int, int]:
        return self._region.seen | {self._keys.writer: self._keys.count}

    def read_ahead(self, lock: Lock) -> None:
        """Has the system read the next keys from the disk, so that `piece` need not wait for it. Called without the
        lock."""
        if self._gone or self._first is None:
            return
        keys, size = self._store.keys, 0
        found, _ = keys.piece(Span(self._first, self._region.stop), self._store.revision, lock, heads=True)
        for key, version in keys.whole(found):
            size += ENTRY_BYTES_BESIDE + len(key) + len(version.value or b"")
            if size >= PIECE_BYTES:
                break

    def piece(self, index: int) -> KeyPiece | None:
        """The next piece. None: nothing follows. `index` is the last applied one."""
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
