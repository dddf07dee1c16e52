"""Storage backend of the key-value store: the versions of each key and the changes of each revision. `mvcc.py`
implements etcd's semantics on top of it.

The latest changes are kept in an in-memory overlay (`overlay.py`) on top of a base store that holds the earlier
versions. With `storage: memory`, the overlay holds all keys and the base store is empty. `DiskBackend` uses the disk as
its base store."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from rocinante.state import constants
from rocinante.state.kv.disk_layout import get_common_scan_end
from rocinante.state.kv.index import BlockKeyCounter, BlockKeyCounts, KeyIndex
from rocinante.state.kv.overlay import KeyOverlay
from rocinante.state.kv.revision_scan import (
    RevisionOrderedVersions,
    SortedVersionPositions,
    VersionPositions,
    argsort_by_revision,
)
from rocinante.state.kv.version_cache import CachedRecordStore
from rocinante.state.kv.versions import (
    FROM_KEY,
    NO_LOCK,
    KeySpan,
    StateLock,
    Version,
    VersionChange,
    VersionPair,
    merge_storage_layers,
    retained_versions,
    version_at,
    versions_between,
)


class EmptyBaseStore:
    """Empty stand-in for the on-disk store, used below an in-memory overlay that holds all keys. Has the read interface
    of `CachedRecordStore`."""

    may_block = False

    def prefetch(self, keys: Sequence[bytes], flushed_revision: int) -> None:
        """Does nothing, because there is no disk to prefetch from."""

    def get_latest(self, keys: Sequence[bytes], _flushed_revision: int) -> list[Version | None]:
        return [None] * len(keys)

    get_versions_at = get_latest

    def scan_versions(self, *_range: object) -> tuple[list[VersionPair], bool]:
        return [], True

    def scan_histories(self, *_range: object) -> tuple[list[tuple[bytes, list[Version]]], bool]:
        return [], True


EMPTY_BASE: Final = EmptyBaseStore()


class KeyBackend:
    """In-memory storage for key versions, and the base class of the disk backend.

    Versions are immutable and every read specifies a revision, so concurrent writes do not affect its result. Methods
    with a `lock` parameter acquire the state machine lock only briefly. All other methods require the caller to hold
    it. Only one thread writes."""

    def __init__(self, records: CachedRecordStore | EmptyBaseStore = EMPTY_BASE) -> None:
        self.overlay = KeyOverlay()
        self._records = records
        self._base: CachedRecordStore | EmptyBaseStore = EMPTY_BASE
        """The base store under `overlay`: `_records`, or the empty store if `overlay` holds all keys."""
        self._key_counter: KeyIndex | BlockKeyCounter = self.overlay.index
        """Counts the live keys in any range."""
        self._base_revision = -1
        """`overlay` holds all changes after this revision."""

    @property
    def flushed_revision(self) -> int:
        """Returns the revision up to which all key changes have been flushed to the underlying store."""
        return 1

    @property
    def size_bytes(self) -> int:
        """Returns the approximate total size of all key versions."""
        return self.overlay.size_bytes

    @property
    def history_size(self) -> int:
        """Returns the approximate number of changes retained for reads at older revisions."""
        return len(self.overlay.history)

    def __len__(self) -> int:
        """Returns the number of live keys."""
        return len(self._key_counter)

    # --- reading

    @property
    def may_block(self) -> bool:
        """Returns whether a read may currently block on disk I/O."""
        return self._base.may_block

    def get_latest_many(self, keys: Sequence[bytes], *, skip_values: bool = False) -> list[Version | None]:
        """Returns the latest version of each key, or None for a missing or deleted key. With `skip_values`, values may
        be `UNREAD`."""
        overlay = self.overlay.index
        base_keys = [key for key in keys if key not in overlay.versions]
        if not base_keys:
            return list(map(overlay.get_latest, keys))
        base_versions = self._base.get_latest(base_keys, self.flushed_revision)
        base_iter = iter(
            base_versions if skip_values else self.load_values(list(zip(base_keys, base_versions, strict=True)))
        )
        return [overlay.get_latest(key) if key in overlay.versions else next(base_iter) for key in keys]

    def load_values(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        """Returns the given versions with their `UNREAD` values loaded from disk.

        The result is None where the input is None or a compaction has removed the version. Thread-safe."""
        return [version for _, version in pairs]

    def iter_with_values(self, pairs: Iterable[VersionPair]) -> Iterator[VersionPair]:
        """Yields the given key-version pairs with their values loaded, skipping versions removed by a compaction. Loads
        a few at a time, because all values together may not fit in memory."""
        return iter(pairs)

    def prefetch(self, keys: Sequence[bytes]) -> None:
        """Warms the OS page cache for a lookup of `keys` if disk reads may be slow. Call it before acquiring the lock,
        so that the lock is not held during disk I/O."""
        self._base.prefetch(keys, self.flushed_revision)

    def get_at(self, key: bytes, revision: int, lock: StateLock, *, skip_values: bool = False) -> Version | None:
        """Returns the version of `key` at `revision`. With `skip_values`, its value may be `UNREAD`."""
        if lock is not NO_LOCK:
            self.prefetch([key])
        version: Version | None = None
        with lock:
            versions = self.overlay.index.versions.get(key)
            if versions is not None and versions[0].main <= revision:
                return version_at(versions, revision)
            below, flushed_revision = self._base, self.flushed_revision
            if versions is None:
                (version,) = below.get_latest([key], flushed_revision)
            is_resolved = versions is None and revision >= (
                self.overlay.last_revision if version is None else version.main
            )
        if not is_resolved:
            (version,) = below.get_versions_at([key], min(revision, flushed_revision))
        return version if skip_values else self.load_values([(key, version)])[0]

    def get_chunk(
        self, span: KeySpan, revision: int, lock: StateLock, *, skip_values: bool = False, keys_max: int = 0
    ) -> tuple[list[VersionPair], KeySpan | None]:
        """Returns the first keys of a range at `revision`, in key order, and the remaining range.

        With `skip_values`, values may be `UNREAD`. Scans at most `keys_max` keys, including deleted ones (0 means
        `KV_CHUNK_KEYS`)."""
        keys_max = keys_max or constants.KV_CHUNK_KEYS
        with lock:
            recent, last_key = self.overlay.read_chunk(span, revision, keys_max)
            below, flushed_revision = self._base, self.flushed_revision
        older, is_complete = below.scan_versions(span, min(revision, flushed_revision), keys_max)
        if not is_complete:
            last_key = min(last_key or older[-1][0], older[-1][0])
        pairs = merge_storage_layers(older, recent, last_key)
        if older and not skip_values:
            value_bytes, loaded_pairs = 0, self.iter_with_values(pairs)
            pairs = []
            for pair in loaded_pairs:
                pairs.append(pair)
                value_bytes += len(pair[1].value or b"")
                if value_bytes > constants.KV_CHUNK_BYTES:
                    last_key = pair[0]
                    break
        return pairs, None if last_key is None else KeySpan(last_key, span.end, includes_start=False)

    def read_retained_chunk(
        self, span: KeySpan, compacted: int, revision: int, lock: StateLock
    ) -> tuple[list[tuple[bytes, list[Version]]], KeySpan | None]:
        """Returns the first keys of a range, each with all versions that are still needed at `revision` after a
        compaction at `compacted`, and the remaining range. Values may be `UNREAD`."""
        keys_max = constants.KV_CHUNK_KEYS
        with lock:
            # A compaction may remove a tombstone from memory before it is flushed, in which case the disk still has the
            # key. However, only the disk has all versions that an older compaction retained.
            below = self._base if self.overlay.removed_before <= compacted else self._records
            flushed_revision = self.flushed_revision if below is not EMPTY_BASE else 1
            versions = self.overlay.index.versions
            is_on_disk = below is not EMPTY_BASE and revision <= flushed_revision
            recent_keys = [] if is_on_disk else list(islice(self.overlay.index.iter_all_keys(*span), keys_max))
            recent = {key: versions_between(versions[key], flushed_revision, revision) for key in recent_keys}
        older, is_complete = below.scan_histories(span, compacted, min(revision, flushed_revision), keys_max)
        last_key = get_common_scan_end(recent_keys, older, keys_max, is_complete=is_complete)
        histories = older
        if recent:
            versions_by_key = dict(older)
            for key, newer in recent.items():
                if newer:
                    versions_by_key[key] = retained_versions(versions_by_key.get(key, []) + newer, compacted, revision)
            histories = sorted([item for item in versions_by_key.items() if last_key is None or item[0] <= last_key])
        return histories, None if last_key is None else KeySpan(last_key, span.end, includes_start=False)

    def sort_by_revision(self, positions: VersionPositions, mask: NDArray[np.bool_] | None) -> RevisionOrderedVersions:
        """Sorts the versions selected by `mask` (None selects all) by revision.

        A disk backend keeps the versions until a compaction removes them. This backend holds references to them
        instead."""
        order = argsort_by_revision(positions, mask)
        return RevisionOrderedVersions(
            SortedVersionPositions(positions, order), lambda: (positions.pairs[index] for index in order)
        )

    def count(self, span: KeySpan, revision: int, lock: StateLock) -> int | None:
        """Returns the number of keys in a range at `revision`, or None if the caller must scan the range to count
        them."""
        with lock:
            total, blocks, outside = self._key_counter.count_blocks(span)
            net_created = (
                None if revision < self._base_revision else self.overlay.count_net_created_since(blocks, revision)
            )
        if net_created is None:
            return None
        # Count at `revision`, not in the current state: the revision of a deferred deletion gains changes while the
        # lock is released.
        return total - net_created - sum([self._count_by_scan(part, revision, lock) for part in outside])

    def _count_by_scan(self, span: KeySpan, revision: int, lock: StateLock) -> int:
        rest: KeySpan | None = span
        count = 0
        while rest is not None:
            pairs, rest = self.get_chunk(rest, revision, lock, skip_values=True)
            count += len(pairs)
        return count

    def count_upper_bound(self, span: KeySpan) -> int:
        """Returns a close upper bound on the current number of keys in a range, without reading any of them."""
        return self._key_counter.count_blocks(span)[0]

    def read_changes(
        self, revision: int, changes_max: int, lock: StateLock
    ) -> tuple[list[tuple[int, list[VersionChange]]], bool]:
        """Returns (revision, changes) pairs from `revision` on, and whether more may follow. Stops at the first
        revision boundary after `changes_max` changes."""
        with lock:
            return self.overlay.read_changes(revision, changes_max)

    # --- writing

    def extend(self, changes: list[VersionChange]) -> None:
        """Adds changes to the current write transaction."""
        self.overlay.extend(changes)

    def commit(self, revision: int, changes: list[VersionChange]) -> None:
        """Commits the current write transaction, whose changes have `revision` or later revisions. A no-op for the
        in-memory backend."""

    def rollback(self, changes: Sequence[VersionChange]) -> None:
        """Undoes all changes since the last commit."""
        self.overlay.rollback(changes)

    # --- compaction

    def compact(self, previous_revision: int, revision: int) -> None:
        """Starts removing the versions that are visible only to reads before `revision`. `previous_revision` is the
        revision of the previous compaction."""
        self.overlay.compact(previous_revision, revision)

    def allow_compaction(self, compacted: int) -> None:
        """Allows the compaction at revision `compacted` to run on disk as well, because neither readers nor crash
        recovery need older versions anymore."""

    def run_maintenance(self, changes_max: int, *, pinned: bool) -> bool:
        """Runs one step of pending maintenance between two writes, and returns whether more remains. `pinned` means
        that a reader is using an older revision, so no version may be removed."""
        return self.overlay.run_maintenance(changes_max, pinned=pinned)

    # --- snapshots

    def load_key(self, key: bytes, versions: list[Version], compacted: int) -> None:
        """Adds a key and its versions (oldest first) from a snapshot. Keys must be loaded in sorted order."""
        self.overlay.load_key(key, versions, compacted)

    def finish_load(self, revision: int, compacted: int) -> None:
        """Completes loading a snapshot after the last `load_key` call."""
        self.overlay.finish_load(revision, compacted)

    def get_disk_reference(self) -> DiskReference | None:
        """Returns a reference to the on-disk versions that a snapshot can store in their place, or None if the snapshot
        must contain the versions."""
        return None


class DiskReference(NamedTuple):
    """Reference from a snapshot to key versions that are already on disk."""

    name: str
    """The name of the on-disk ordered store."""
    size_bytes: int
    counts: BlockKeyCounts


class BackendFactory(Protocol):
    """Creates the key backends of a state machine: one at startup and one for each snapshot that it loads."""

    def create_empty(self) -> KeyBackend:
        """Creates an empty key backend."""

    def open_existing(self, reference: DiskReference, revision: int, compacted: int) -> KeyBackend:
        """Opens the backend that a snapshot refers to, in its state at the time of the snapshot. Raises ValueError on
        failure."""

    def release(self, backend: KeyBackend) -> None:
        """Releases a key backend that is no longer in use."""


def iter_retained_versions(
    backend: KeyBackend, compacted: int, revision: int, lock: StateLock
) -> Iterator[tuple[bytes, list[Version]]]:
    """Yields each key with the versions that are still needed at `revision` after a compaction at `compacted`. Values
    may be `UNREAD`."""
    span: KeySpan | None = KeySpan(b"\0", FROM_KEY)
    while span is not None:
        chunk, span = backend.read_retained_chunk(span, compacted, revision, lock)
        yield from chunk


def iter_retained_with_values(
    backend: KeyBackend, compacted: int, revision: int, lock: StateLock
) -> Iterator[VersionPair]:
    """Yields each version that is still needed at `revision` after a compaction at `compacted`, with its key and
    value."""
    return backend.iter_with_values(
        (key, version)
        for key, versions in iter_retained_versions(backend, compacted, revision, lock)
        for version in versions
    )


class MemoryBackendFactory:
    """`BackendFactory` that creates in-memory backends."""

    def create_empty(self) -> KeyBackend:
        return KeyBackend()

    # (always fails).
    def open_existing(self, reference: DiskReference, revision: int, compacted: int) -> KeyBackend:  # noqa: ARG002
        raise ValueError(
            f"its keys are stored separately in {reference.name}, so only the node that wrote it can load it"
        )

    def release(self, backend: KeyBackend) -> None:
        """Does nothing, because the memory is freed when the last reference is dropped."""


IN_MEMORY: Final = MemoryBackendFactory()


class CountingBackend(KeyBackend):
    """Key backend that counts the live keys of a snapshot without storing them."""

    def __init__(self) -> None:
        super().__init__()
        self._live_count = 0

    def __len__(self) -> int:
        return self._live_count

    # (keys are discarded).
    def load_key(self, key: bytes, versions: list[Version], compacted: int) -> None:  # noqa: ARG002
        self._live_count += versions[-1].value is not None


class CountingBackendFactory(MemoryBackendFactory):
    """`BackendFactory` whose backends only count keys, for inspecting a snapshot."""

    def create_empty(self) -> KeyBackend:
        return CountingBackend()


COUNT_ONLY: Final = CountingBackendFactory()
