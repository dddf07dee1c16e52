"""Exports replicated keys to other datacenters, either as incremental changes or as a full sync of a prefix."""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from rocinante.state import constants
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import NO_LOCK, KeySpan, StateLock
from rocinante.state.replicated_keys.keys import ReplicatedKeys
from rocinante.state.replicated_keys.writes import (
    ENTRY_OVERHEAD_BYTES,
    ReplicatedKeyEntry,
    ReplicatedKeyFrame,
    ReplicatedKeyFrameKind,
    ReplicatedKeyWrites,
    VersionStamp,
    decode_version_stamp,
)

SYNC_CHUNK_BYTES: Final = 1024 * 1024
"""A full-sync chunk ends after the key that takes it past this size."""
WriterProgress = dict[bytes, dict[int, int]]
"""For each prefix and writer, the sequence number up to which all writes have been sent."""


class KeySyncChunk(NamedTuple):
    """One chunk of a full sync of replicated keys."""

    index: int  # type: ignore[assignment]  # shadows the unused tuple.index
    """The applied log index at which the chunk was read."""
    frame: ReplicatedKeyFrame


class DeletionBacklog:
    """Queue of large key deletions that are sent to another datacenter in small batches, interleaved with later
    changes.

    Sending them all at once would delay later changes, and would block all writers in the receiving datacenter, which
    applies each message in one step."""

    def __init__(self) -> None:
        self._pending: deque[Iterator[ReplicatedKeyFrame]] = deque()

    def __bool__(self) -> bool:
        """Returns whether any deletions may still be queued."""
        return bool(self._pending)

    def add(self, frames: Iterator[ReplicatedKeyFrame]) -> None:
        self._pending.append(frames)

    def pop_frame(self) -> ReplicatedKeyFrame | None:
        """Returns the next frame of deletions, or None if the backlog is empty. Raises OutOfRange if they are no longer
        available on this node."""
        while self._pending:
            if (frame := next(self._pending[0], None)) is not None:
                return frame
            self._pending.popleft()
        return None


def build_write_frames(
    writes: Iterable[ReplicatedKeyWrites],
    prefixes: Collection[bytes],
    seen: WriterProgress,
    writers: Mapping[int, str],
    backlog: DeletionBacklog,
) -> list[ReplicatedKeyFrame]:
    """Builds the replication messages for the key writes under `prefixes`. `writers` maps the ID of each writing
    cluster to its datacenter.

    Large deletions are added to `backlog` instead. The progress implied by the writes is merged into `seen`, and must
    not be sent until all earlier writes and the backlog have been sent."""
    frames: list[ReplicatedKeyFrame] = []
    for _, prefix, entries, sequences, floor, deferred in writes:
        if prefix not in prefixes:
            continue
        frame = ReplicatedKeyFrame(ReplicatedKeyFrameKind.WRITES, prefix, entries, writers, floor=floor)
        if len(entries) > constants.LINK_DELETE_BATCH_KEYS and all(entry.value is None for entry in entries):
            backlog.add(map(partial(_frame_with_entries, frame), _split_entries(entries)))
        elif entries:
            frames.append(_frame_with_entries(frame, entries))
        if deferred is not None:
            backlog.add(
                map(partial(_frame_with_entries, frame), deferred.iter_batches(constants.LINK_DELETE_BATCH_KEYS))
            )
        merge_writer_progress(seen, {prefix: sequences})
    return frames


def _split_entries(entries: Sequence[ReplicatedKeyEntry]) -> Iterator[Sequence[ReplicatedKeyEntry]]:
    for start in range(0, len(entries), constants.LINK_DELETE_BATCH_KEYS):
        yield entries[start : start + constants.LINK_DELETE_BATCH_KEYS]


def _frame_with_entries(frame: ReplicatedKeyFrame, entries: Sequence[ReplicatedKeyEntry]) -> ReplicatedKeyFrame:
    """Returns a copy of a replication message with the given key writes, and only the datacenter names of the clusters
    that wrote them."""
    names = {writer: frame.names[writer] for writer in _iter_named_writers(entries)}
    return frame._replace(entries=entries, names=names)


def _iter_named_writers(entries: Iterable[ReplicatedKeyEntry]) -> Iterator[int]:
    return (writer for entry in entries for writer in entry.stamp.named_writers)


def merge_writer_progress(seen: WriterProgress, update: Mapping[bytes, Mapping[int, int]]) -> None:
    for prefix, sequences in update.items():
        merged = seen.setdefault(prefix, {})
        for writer, sequence in sequences.items():
            merged[writer] = max(sequence, merged.get(writer, 0))


def build_progress_frames(seen: WriterProgress, keys: ReplicatedKeys) -> list[ReplicatedKeyFrame]:
    return [
        ReplicatedKeyFrame(ReplicatedKeyFrameKind.SEEN, prefix, names=keys.get_datacenters(sequences), seen=sequences)
        for prefix, sequences in seen.items()
        if sequences
    ]


class PrefixSyncReader:
    """Reads all keys under one prefix in chunks for a full sync. The caller must hold the state machine lock.

    Tombstones come first, then the live keys in order. Each chunk of keys records how far each writer's writes were
    known when it was read, so a key that was written before that point and is missing from the chunk has been
    deleted."""

    def __init__(self, store: KvStore, keys: ReplicatedKeys, prefix: bytes) -> None:
        self._store, self._keys = store, keys
        self._prefix_state = keys.prefix_states[prefix]
        self.seen = self._get_progress()
        """For each writer, the sequence number up to which the full sync is complete."""
        self._tombstones = [
            *self._prefix_state.tombstones.items(),
            *(item for bulk in self._prefix_state.bulk_tombstones for item in bulk.tombstones.items()),
        ]
        self._next_key: bytes | None = prefix

    def _get_progress(self) -> dict[int, int]:
        return self._prefix_state.seen | {self._keys.writer: self._keys.write_sequence}

    def prefetch_chunk(self, lock: StateLock) -> None:
        """Warms the OS page cache with the next keys so that `read_chunk` does not block on disk I/O. Must be called
        without the lock."""
        if self._tombstones or self._next_key is None:
            return
        backend, size = self._store.keys, 0
        pairs, _ = backend.get_chunk(
            KeySpan(self._next_key, self._prefix_state.stop), self._store.revision, lock, skip_values=True
        )
        for key, version in backend.iter_with_values(pairs):
            size += ENTRY_OVERHEAD_BYTES + len(key) + len(version.value or b"")
            if size >= SYNC_CHUNK_BYTES:
                break

    def get_chunk(self, index: int) -> KeySyncChunk | None:
        """Returns the next chunk of the full sync, or None at the end. `index` is the last applied log index."""
        prefix_state = self._prefix_state
        if self._tombstones:
            batch = self._tombstones[: constants.KV_CHUNK_KEYS]
            self._tombstones = self._tombstones[constants.KV_CHUNK_KEYS :]
            deletions = [ReplicatedKeyEntry(key, decode_version_stamp(packed), None) for key, packed in batch]
            names = self._keys.get_datacenters(_iter_named_writers(deletions))
            return KeySyncChunk(
                index,
                ReplicatedKeyFrame(
                    ReplicatedKeyFrameKind.WRITES, prefix_state.prefix, deletions, names, floor=prefix_state.floor
                ),
            )
        if self._next_key is None:
            return None
        start_key = self._next_key
        size = 0
        entries = list[ReplicatedKeyEntry]()
        store = self._store
        pairs, rest = store.keys.get_chunk(
            KeySpan(start_key, prefix_state.stop), store.revision, NO_LOCK, skip_values=True
        )
        for key, head in pairs:
            version = store.keys.load_values([(key, head)])[0] or head
            stamp = prefix_state.get_version_stamp(key, is_live=True) or VersionStamp(
                0, prefix_state.writer, prefix_state.initial_sequence
            )
            entries.append(ReplicatedKeyEntry(key, stamp, version.value))
            size += ENTRY_OVERHEAD_BYTES + len(key) + len(version.value or b"")
            if size >= SYNC_CHUNK_BYTES:
                break
        stop = prefix_state.stop
        if len(entries) < len(pairs):
            stop = entries[-1].key + b"\0"
        elif rest is not None:
            stop = rest.start + b"\0"
        self._next_key = None if stop == prefix_state.stop else stop
        seen = self._get_progress()
        names = self._keys.get_datacenters((*seen, *_iter_named_writers(entries)))
        frame = ReplicatedKeyFrame(
            ReplicatedKeyFrameKind.LISTING,
            prefix_state.prefix,
            entries,
            names,
            seen,
            prefix_state.floor,
            start_key,
            stop,
        )
        return KeySyncChunk(index, frame)
