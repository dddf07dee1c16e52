"""Storage backend of the key-value store: the versions of each key and the changes of each revision. `mvcc.py`
implements etcd's semantics on top of it.

The latest changes are kept in an in-memory overlay (`overlay.py`) on top of a base store that holds the earlier
versions. With `storage: memory`, the overlay holds all keys and the base store is empty. `DiskBackend` uses the disk as
its base store."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from rocinante.native.ordered_store import Walks
from rocinante.state import bounds
from rocinante.state.kv.index import Counts, Fences, KeyIndex
from rocinante.state.kv.overlay import Overlay
from rocinante.state.kv.records import last_known
from rocinante.state.kv.revision_scan import InOrder, Located, Places, order_of
from rocinante.state.kv.version_cache import Heads
from rocinante.state.kv.versions import (
    FROM_KEY,
    NO_LOCK,
    Change,
    Lock,
    Pair,
    Span,
    Version,
    laid_over,
    retained,
    version_at,
    versions_between,
)


class Nothing:
    """Null base store for an overlay that holds all keys. Has the read interface of `CachedRecordStore`."""

    may_wait = False

    def prepare(self, keys: Sequence[bytes], written: int) -> None:
        """Does nothing, because there is no disk to prefetch from."""

    def newest(self, keys: Sequence[bytes], _written: int) -> list[Version | None]:
        return [None] * len(keys)

    heads_of = newest

    def heads(self, *_range: object) -> tuple[list[Pair], bool]:
        return [], True

    def histories(self, *_range: object) -> tuple[list[tuple[bytes, list[Version]]], bool]:
        return [], True


NOTHING: Final = Nothing()


class Keys:
    """In-memory storage for key versions, and the base class of the disk backend.

    Versions are immutable and every read specifies a revision, so concurrent writes do not affect its result. Methods
    with a `lock` parameter acquire the state machine lock only briefly. All other methods require the caller to hold
    it. Only one thread writes."""

    def __init__(self, records: Heads | Nothing = NOTHING) -> None:
        self.near = Overlay()
        self._records = records
        self._below: Heads | Nothing = NOTHING
        """The base store under `overlay`: `_records`, or the empty store if `overlay` holds all keys."""
        self._counted: KeyIndex | Fences = self.near.index
        """Counts the live keys in any range."""
        self._known_from = -1
        """`overlay` holds all changes after this revision."""

    @property
    def written(self) -> int:
        """Returns the revision up to which all changes have been flushed to the base store."""
        return 1

    @property
    def size_bytes(self) -> int:
        """Returns the approximate total size of all key versions."""
        return self.near.size_bytes

    @property
    def history_size(self) -> int:
        """Returns the approximate number of changes retained for reads at older revisions."""
        return len(self.near.history)

    def __len__(self) -> int:
        """Returns the number of live keys."""
        return len(self._counted)

    # --- reading

    @property
    def may_wait(self) -> bool:
        """Returns whether a read may currently block on disk I/O."""
        return self._below.may_wait

    def newest_all(self, keys: Sequence[bytes], *, heads: bool = False) -> list[Version | None]:
        """Returns the latest version of each key, or None for a missing or deleted key. With `skip_values`, values may
        be `UNREAD`."""
        near = self.near.index
        others = [key for key in keys if key not in near.versions]
        if not others:
            return list(map(near.newest, keys))
        read = self._below.newest(others, self.written)
        found = iter(read if heads else self.read(list(zip(others, read, strict=True))))
        return [near.newest(key) if key in near.versions else next(found) for key in keys]

    def read(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        """Returns the given versions with their `UNREAD` values loaded from disk.

        The result is None where the input is None or a compaction has removed the version. Thread-safe."""
        return [version for _, version in pairs]

    def whole(self, pairs: Iterable[Pair]) -> Iterator[Pair]:
        """Yields the given key-version pairs with their values loaded, skipping versions removed by a compaction. Loads
        a few at a time, because all values together may not fit in memory."""
        return iter(pairs)

    def prepare(self, keys: Sequence[bytes]) -> None:
        """Warms the OS page cache for a lookup of `keys` if disk reads may be slow. Call it before acquiring the lock,
        so that the lock is not held during disk I/O."""
        self._below.prepare(keys, self.written)

    def at(self, key: bytes, revision: int, lock: Lock, *, heads: bool = False) -> Version | None:
        """Returns the version of `key` at `revision`. With `skip_values`, its value may be `UNREAD`."""
        if lock is not NO_LOCK:
            self.prepare([key])
        head: Version | None = None
        with lock:
            versions = self.near.index.versions.get(key)
            if versions is not None and versions[0].main <= revision:
                return version_at(versions, revision)
            below, written = self._below, self.written
            if versions is None:
                (head,) = below.newest([key], written)
            is_known = versions is None and revision >= (self.near.changed if head is None else head.main)
        if not is_known:
            (head,) = below.heads_of([key], min(revision, written))
        return head if heads else self.read([(key, head)])[0]

    def piece(
        self, span: Span, revision: int, lock: Lock, *, heads: bool = False, keys_max: int = 0
    ) -> tuple[list[Pair], Span | None]:
        """Returns the first keys of a range at `revision`, in key order, and the remaining range.

        With `skip_values`, values may be `UNREAD`. Scans at most `keys_max` keys, including deleted ones (0 means
        `KV_PIECE_KEYS`)."""
        keys_max = keys_max or bounds.KV_PIECE_KEYS
        with lock:
            recent, last = self.near.first(span, revision, keys_max)
            below, written = self._below, self.written
        older, is_all = below.heads(span, min(revision, written), keys_max)
        if not is_all:
            last = min(last or older[-1][0], older[-1][0])
        pairs = laid_over(older, recent, last)
        if older and not heads:
            found_bytes, whole = 0, self.whole(pairs)
            pairs = []
            for pair in whole:
                pairs.append(pair)
                found_bytes += len(pair[1].value or b"")
                if found_bytes > bounds.KV_PIECE_BYTES:
                    last = pair[0]
                    break
        return pairs, None if last is None else Span(last, span.end, includes_start=False)

    def kept(
        self, span: Span, compacted: int, revision: int, lock: Lock
    ) -> tuple[list[tuple[bytes, list[Version]]], Span | None]:
        """Returns the first keys of a range, each with all versions that are still needed at `revision` after a
        compaction at `compacted`, and the remaining range. Values may be `UNREAD`."""
        keys_max = bounds.KV_PIECE_KEYS
        with lock:
            # A compaction may remove a tombstone from memory before it is flushed, in which case the disk still has the
            # key. However, only the disk has all versions that an older compaction retained.
            below = self._below if self.near.swept <= compacted else self._records
            written = self.written if below is not NOTHING else 1
            versions = self.near.index.versions
            names = list(islice(self.near.index.walk_all(*span), keys_max))
            recent = {name: versions_between(versions[name], written, revision) for name in names}
        older, is_all = below.histories(span, compacted, min(revision, written), keys_max)
        last = last_known(names, older, keys_max, is_all=is_all)
        found = dict(older)
        for name, some in recent.items():
            if some:
                found[name] = retained(found.get(name, []) + some, compacted, revision)
        kept = [(name, found[name]) for name in sorted(found) if last is None or name <= last]
        return kept, None if last is None else Span(last, span.end, includes_start=False)

    def walks(self, revision: int) -> Walks | None:  # noqa: ARG002  (there is no disk)
        """Returns scanners that read all keys from disk without blocking other threads, or None if some changes up to
        `revision` are not on disk."""
        return None

    def in_order(self, found: Located, chosen: NDArray[np.bool_] | None) -> InOrder:
        """Sorts the versions selected by `mask` (None selects all) by revision.

        A disk backend keeps the versions until a compaction removes them. This backend holds references to them
        instead."""
        order = order_of(found, chosen)
        return InOrder(Places(found, order), lambda: (found.pairs[at] for at in order))

    def count(self, span: Span, revision: int, lock: Lock) -> int | None:
        """Returns the number of keys in a range at `revision`, or None if the caller must scan the range to count
        them."""
        with lock:
            total, blocks, outside = self._counted.about(span)
            since = None if revision < self._known_from else self.near.born_since(blocks, revision)
        if since is None:
            return None
        # Count at `revision`, not in the current state: the revision of a deferred deletion gains changes while the
        # lock is released.
        return total - since - sum([self._walked(part, revision, lock) for part in outside])

    def _walked(self, part: Span, revision: int, lock: Lock) -> int:
        rest: Span | None = part
        found = 0
        while rest is not None:
            pairs, rest = self.piece(rest, revision, lock, heads=True)
            found += len(pairs)
        return found

    def count_at_most(self, span: Span) -> int:
        """Returns a close upper bound on the current number of keys in a range, without reading any of them."""
        return self._counted.about(span)[0]

    def changes(self, revision: int, changes_max: int, lock: Lock) -> tuple[list[tuple[int, list[Change]]], bool]:
        """Returns (revision, changes) pairs from `revision` on, and whether more may follow. Stops at the first
        revision boundary after `changes_max` changes."""
        with lock:
            return self.near.changes(revision, changes_max)

    # --- writing

    def extend(self, changes: list[Change]) -> None:
        """Adds changes to the current write transaction."""
        self.near.extend(changes)

    def commit(self, revision: int, changes: list[Change]) -> None:
        """Commits the current write transaction, whose changes have `revision` or later revisions. A no-op for the
        in-memory backend."""

    def rollback(self, changes: Sequence[Change]) -> None:
        """Undoes all changes since the last commit."""
        self.near.rollback(changes)

    # --- compaction

    def compact(self, before: int, revision: int) -> None:
        """Starts removing the versions that are visible only to reads before `revision`. `previous_revision` is the
        revision of the previous compaction."""
        self.near.compact(before, revision)

    def allow(self, compacted: int) -> None:
        """Allows the compaction at revision `compacted` to run on disk as well, because neither readers nor crash
        recovery need older versions anymore."""

    def step(self, changes_max: int, *, pinned: bool) -> bool:
        """Runs one step of pending maintenance between two writes, and returns whether more remains. `pinned` means
        that a reader is using an older revision, so no version may be removed."""
        return self.near.step(changes_max, pinned=pinned)

    # --- snapshots

    def load(self, key: bytes, versions: list[Version], compacted: int) -> None:
        """Adds a key and its versions (oldest first) from a snapshot. Keys must be loaded in sorted order."""
        self.near.load(key, versions, compacted)

    def loaded(self, revision: int, compacted: int) -> None:
        """Completes loading a snapshot after the last `load_key` call."""
        self.near.loaded(revision, compacted)

    def recoverable(self) -> Recoverable | None:
        """Returns a reference to the on-disk versions that a snapshot can store in their place, or None if the snapshot
        must contain the versions."""
        return None


class Recoverable(NamedTuple):
    """Reference from a snapshot to key versions that are already on disk."""

    name: str
    """The name of the on-disk ordered store."""
    size_bytes: int
    counts: Counts


class KeySource(Protocol):
    """Creates the key backends of a state machine: one at startup and one for each snapshot that it loads."""

    def fresh(self) -> Keys:
        """Creates an empty key backend."""

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:
        """Opens the backend that a snapshot refers to, in its state at the time of the snapshot. Raises ValueError on
        failure."""

    def forget(self, keys: Keys) -> None:
        """Releases a key backend that is no longer in use."""


def all_kept(keys: Keys, compacted: int, revision: int, lock: Lock) -> Iterator[tuple[bytes, list[Version]]]:
    """Yields each key with the versions that are still needed at `revision` after a compaction at `compacted`. Values
    may be `UNREAD`."""
    span: Span | None = Span(b"\0", FROM_KEY)
    while span is not None:
        found, span = keys.kept(span, compacted, revision, lock)
        yield from found


def all_whole(keys: Keys, compacted: int, revision: int, lock: Lock) -> Iterator[Pair]:
    """Yields each version that is still needed at `revision` after a compaction at `compacted`, with its key and
    value."""
    return keys.whole((key, version) for key, kept in all_kept(keys, compacted, revision, lock) for version in kept)


class InMemory:
    """`BackendFactory` that creates in-memory backends."""

    def fresh(self) -> Keys:
        return Keys()

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:  # noqa: ARG002  (always fails)
        raise ValueError(f"its keys are stored separately in {stored.name}, so only the node that wrote it can load it")

    def forget(self, keys: Keys) -> None:
        """Does nothing, because the memory is freed when the last reference is dropped."""


IN_MEMORY: Final = InMemory()


class PassingKeys(Keys):
    """Key backend that counts the live keys of a snapshot without storing them."""

    def __init__(self) -> None:
        super().__init__()
        self._live = 0

    def __len__(self) -> int:
        return self._live

    def load(self, key: bytes, versions: list[Version], compacted: int) -> None:  # noqa: ARG002  (keys are discarded)
        self._live += versions[-1].value is not None


class Passing(InMemory):
    """`BackendFactory` whose backends only count keys, for inspecting a snapshot."""

    def fresh(self) -> Keys:
        return PassingKeys()


PASSING: Final = Passing()
