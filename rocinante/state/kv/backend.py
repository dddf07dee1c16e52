"""The store for keys: the versions of each key, and the changes of each revision. `mvcc.py` builds etcd's semantics on
it.

The latest changes are in memory (`overlay.py`), above a store that has the versions before them. For `storage: memory`
they are all keys, and nothing is below. `DiskKeys` has the disk there."""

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
    """The store below an overlay that has all keys. It answers as `Heads` does."""

    may_wait = False

    def prepare(self, keys: Sequence[bytes], written: int) -> None:
        """Does nothing."""

    def newest(self, keys: Sequence[bytes], _written: int) -> list[Version | None]:
        return [None] * len(keys)

    heads_of = newest

    def heads(self, *_range: object) -> tuple[list[Pair], bool]:
        return [], True

    def histories(self, *_range: object) -> tuple[list[tuple[bytes, list[Version]]], bool]:
        return [], True


NOTHING: Final = Nothing()


class Keys:
    """A version never changes. Each read names a revision, so that writes in the meantime do not change its result. A
    method with a parameter `lock` takes the machine's lock for moments only. The caller of any other method holds it
    already. One thread writes."""

    def __init__(self, records: Heads | Nothing = NOTHING) -> None:
        self.near = Overlay()
        self._records = records
        self._below: Heads | Nothing = NOTHING
        """The store below `near`. It is `_records`, unless `near` has all keys."""
        self._counted: KeyIndex | Fences = self.near.index
        """Has the number of keys in any range."""
        self._known_from = -1
        """`near` has all changes after this revision."""

    @property
    def written(self) -> int:
        """The store below has all changes up to this revision."""
        return 1

    @property
    def size_bytes(self) -> int:
        """The approximate size of all versions."""
        return self.near.size_bytes

    @property
    def history_size(self) -> int:
        """The approximate number of changes that are kept for reads at older revisions."""
        return len(self.near.history)

    def __len__(self) -> int:
        """The number of keys that exist now."""
        return len(self._counted)

    # --- reading

    @property
    def may_wait(self) -> bool:
        """Whether a read may have to wait for the disk now."""
        return self._below.may_wait

    def newest_all(self, keys: Sequence[bytes], *, heads: bool = False) -> list[Version | None]:
        """The newest version of each key; None if the key does not exist or was deleted. With `heads`, the values may
        be UNREAD."""
        near = self.near.index
        others = [key for key in keys if key not in near.versions]
        if not others:
            return list(map(near.newest, keys))
        read = self._below.newest(others, self.written)
        found = iter(read if heads else self.read(list(zip(others, read, strict=True))))
        return [near.newest(key) if key in near.versions else next(found) for key in keys]

    def read(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        """Returns these versions with their values, and reads those that are UNREAD. None stays None, and stands for a
        version that a compaction has removed. For any thread."""
        return [version for _, version in pairs]

    def whole(self, pairs: Iterable[Pair]) -> Iterator[Pair]:
        """Does the same for many versions, a few at a time: together they may be larger than the memory. Leaves out
        those that are gone."""
        return iter(pairs)

    def prepare(self, keys: Sequence[bytes]) -> None:
        """Has the system read what is needed to look up these keys, if that may take long. Call it before the lock is
        taken for that, so that nobody waits for the disk with the lock."""
        self._below.prepare(keys, self.written)

    def at(self, key: bytes, revision: int, lock: Lock, *, heads: bool = False) -> Version | None:
        """The version that a key had at this revision. With `heads`, its value may be UNREAD."""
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
        """The first keys of a range as they were at this revision, in order, and the rest of the range. With `heads`,
        their values may be UNREAD. It looks at no more than `keys_max` keys, including deleted ones (0:
        KV_PIECE_KEYS)."""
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
        """Does the same as `piece`, with all versions of each key that are still needed at this revision after a
        compaction at `compacted`. The values may be UNREAD."""
        keys_max = bounds.KV_PIECE_KEYS
        with lock:
            # A compaction may remove a deletion from memory before it is written, and the disk still has the key then.
            # But only the disk has all versions that an older compaction has left.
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
        """Walks over all keys that hold up nobody. None: not everything up to this revision is on a disk."""
        return None

    def in_order(self, found: Located, chosen: NDArray[np.bool_] | None) -> InOrder:
        """Puts the chosen ones (None: all) of these versions in order of revision. A store on the disk has them until a
        compaction removes them. This one holds on to the versions themselves."""
        order = order_of(found, chosen)
        return InOrder(Places(found, order), lambda: (found.pairs[at] for at in order))

    def count(self, span: Span, revision: int, lock: Lock) -> int | None:
        """The number of keys that a range had at this revision. None: the caller has to walk over them."""
        with lock:
            total, blocks, outside = self._counted.about(span)
            since = None if revision < self._known_from else self.near.born_since(blocks, revision)
        if since is None:
            return None
        # Not as they are now: the revision of a deferred deletion grows while the lock is free.
        return total - since - sum([self._walked(part, revision, lock) for part in outside])

    def _walked(self, part: Span, revision: int, lock: Lock) -> int:
        rest: Span | None = part
        found = 0
        while rest is not None:
            pairs, rest = self.piece(rest, revision, lock, heads=True)
            found += len(pairs)
        return found

    def count_at_most(self, span: Span) -> int:
        """The number of keys in a range now, or a little more. It reads nothing."""
        return self._counted.about(span)[0]

    def changes(self, revision: int, changes_max: int, lock: Lock) -> tuple[list[tuple[int, list[Change]]], bool]:
        """Returns (revision, its changes) for this revision and later ones, and whether more may follow. After
        `changes_max` changes, it begins no further revision."""
        with lock:
            return self.near.changes(revision, changes_max)

    # --- writing

    def extend(self, changes: list[Change]) -> None:
        """Adds changes to the present write."""
        self.near.extend(changes)

    def commit(self, revision: int, changes: list[Change]) -> None:
        """Ends the present write, whose changes have this revision or the next ones. In memory there is nothing to
        do."""

    def rollback(self, changes: Sequence[Change]) -> None:
        """Undoes everything since the last commit."""
        self.near.rollback(changes)

    # --- compaction

    def compact(self, before: int, revision: int) -> None:
        """Begins to remove the versions that only reads before `revision` can see. `before` is the last compaction."""
        self.near.compact(before, revision)

    def allow(self, compacted: int) -> None:
        """Allows the compaction at this revision on the disk, too. Neither a reader nor a restart needs older versions
        any more."""

    def step(self, changes_max: int, *, pinned: bool) -> bool:
        """Does a part of the outstanding work between two writes. Returns whether there is more. `pinned` says that
        somebody reads at an older revision, so that no version may be removed."""
        return self.near.step(changes_max, pinned=pinned)

    # --- snapshots

    def load(self, key: bytes, versions: list[Version], compacted: int) -> None:
        """Adds a key with its versions, oldest first, to a store that is being filled in order of the keys."""
        self.near.load(key, versions, compacted)

    def loaded(self, revision: int, compacted: int) -> None:
        """Called after the last `load`."""
        self.near.loaded(revision, compacted)

    def recoverable(self) -> Recoverable | None:
        """The data with which a snapshot may refer to the versions. None: the snapshot has to contain them."""
        return None


class Recoverable(NamedTuple):
    """The data with which a snapshot refers to the versions that are on the disk already."""

    name: str
    """The name of the ordered store."""
    size_bytes: int
    counts: Counts


class KeySource(Protocol):
    """Makes the key stores of a state machine: one at the start, and another one for each snapshot that it loads."""

    def fresh(self) -> Keys:
        """Makes an empty store."""

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:
        """Opens the store that a snapshot refers to, as it was at that moment. Raises ValueError."""

    def forget(self, keys: Keys) -> None:
        """Called when a store is no longer used."""


def all_kept(keys: Keys, compacted: int, revision: int, lock: Lock) -> Iterator[tuple[bytes, list[Version]]]:
    """Each key with the versions that are still needed at this revision after a compaction at `compacted`. The values
    may be UNREAD."""
    span: Span | None = Span(b"\0", FROM_KEY)
    while span is not None:
        found, span = keys.kept(span, compacted, revision, lock)
        yield from found


def all_whole(keys: Keys, compacted: int, revision: int, lock: Lock) -> Iterator[Pair]:
    """The same versions one by one, with their values."""
    return keys.whole((key, version) for key, kept in all_kept(keys, compacted, revision, lock) for version in kept)


class InMemory:
    """Implements `KeySource`."""

    def fresh(self) -> Keys:
        return Keys()

    def found(self, stored: Recoverable, revision: int, compacted: int) -> Keys:  # noqa: ARG002  (whatever it is)
        raise ValueError(f"its keys are in {stored.name}, beside it: only their node can read it")

    def forget(self, keys: Keys) -> None:
        """Does nothing: the memory is freed with the last reference."""


IN_MEMORY: Final = InMemory()


class PassingKeys(Keys):
    """Nothing is found in it."""

    def __init__(self) -> None:
        super().__init__()
        self._live = 0

    def __len__(self) -> int:
        return self._live

    def load(self, key: bytes, versions: list[Version], compacted: int) -> None:  # noqa: ARG002  (they go)
        self._live += versions[-1].value is not None


class Passing(InMemory):
    """Implements `KeySource`."""

    def fresh(self) -> Keys:
        return PassingKeys()


PASSING: Final = Passing()
