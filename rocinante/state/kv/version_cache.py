"""What a node remembers of keys that are only on its disk, and how it reads keys back into memory after a start."""

from __future__ import annotations

import secrets
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from rocinante import native
from rocinante.native.ordered_store import KeyStore
from rocinante.state import bounds
from rocinante.state.kv.overlay import Overlay
from rocinante.state.kv.records import Records
from rocinante.state.kv.versions import FROM_KEY, UNREAD, Change, Pair, Span, Version

_SECRET_BYTES: Final = 16


class Heads(Records):
    """The records, and in memory the newest version of each key, without its value.

    A put needs the version before it, and a read needs the place of the value. Looking them up in LevelDB takes a good
    part of the time in which a node applies a put. So the compiled module remembers these versions, with 28 bytes for
    each key. When its memory is full, it forgets the oldest ones, and LevelDB is asked for them. After a start it knows
    none, until `Recall` has told it of all. Without the module, LevelDB is always asked.

    The owner calls `note` with each change, so a remembered version is never out of date."""

    def __init__(self, stored: KeyStore, bytes_max: int) -> None:
        """An empty store. It may take `bytes_max` of the memory."""
        super().__init__(stored)
        self._bytes_max = bytes_max
        self.begin(is_empty=True)

    def begin(self, *, is_empty: bool) -> None:
        """Forgets everything. `is_empty` says that the disk has no keys yet. Then a key that was never noted does not
        exist."""
        secret = secrets.token_bytes(_SECRET_BYTES)
        known = self._known = native.compiled.NativeVersionCache(
            self._bytes_max, secret, Version, UNREAD, is_complete=is_empty
        )
        self.note, self.doubt = known.update, known.invalidate
        self.learn, self.learned_all = known.preload, known.mark_complete

    @property
    def may_wait(self) -> bool:
        return not self.stored.is_quick

    def prepare(self, keys: Sequence[bytes], written: int) -> None:
        """Has the system read what `newest` needs from the disk for these keys, if that may take long. For any
        thread."""
        if not self.may_wait:
            return
        _, unknown = self._known.lookup(keys)
        if unknown:
            self.heads_of([keys[number] for number in unknown], written)

    def newest(self, keys: Sequence[bytes], written: int) -> list[Version | None]:
        """The newest version of each key, without its value. None: the key does not exist, or was deleted. The disk
        must have all changes of these keys, up to the revision `written`. The caller holds the machine's lock."""
        found, unknown = self._known.lookup(keys)
        if unknown:
            asked = [keys[number] for number in unknown]
            read = self.heads_of(asked, written)
            self.note([(key, version) for key, version in zip(asked, read, strict=True) if version is not None])
            for number, version in zip(unknown, read, strict=True):
                found[number] = version
        return found


class Recalled(NamedTuple):
    """The newest versions of some keys, as they were at a revision."""

    revision: int
    pairs: list[Pair]
    rest: Span | None
    """The keys that are left."""


class Recall:
    """Tells `Heads` of all keys on the disk again after a start, while the node serves. Until then, each write of a key
    looks up its last version on the disk."""

    def __init__(self, heads: Heads) -> None:
        self._heads = heads
        self._rest: Span | None = Span(b"", FROM_KEY)

    @property
    def is_done(self) -> bool:
        return self._rest is None

    def read(self, written: int) -> Recalled:
        """Reads the next keys. `written` is the last revision on the disk."""
        assert self._rest is not None
        pairs, is_all = self._heads.heads(self._rest, written, bounds.KV_RECALL_KEYS)
        return Recalled(written, pairs, None if is_all else Span(pairs[-1][0], FROM_KEY, includes_start=False))

    def take(self, found: Recalled, known_from: int, changed: Container[bytes]) -> None:
        """Notes what was read. Nobody may change keys meanwhile. `changed` has each key that has changed since
        `known_from`, among others: `heads` has heard of these changes."""
        if found.revision < known_from:
            return  # a key may have been deleted since; the next call of `read` reads the same keys again
        if not self._heads.learn([pair for pair in found.pairs if pair[0] not in changed]):
            self._rest = None
            return
        self._rest = found.rest
        if self.is_done:
            self._heads.learned_all()


class Refill:
    """Reads all keys of a small table back from the disk into memory, while the node serves: after a start, or when a
    large table has become small."""

    def __init__(self, records: Records, compacted: int) -> None:
        """`compacted` is the last compaction that was carried out on the disk. There must be none until the end."""
        self.near = Overlay()
        self.near.swept = compacted
        self._records = records
        self._done = self._last = 0
        """`near` has everything up to the first revision, and is being filled up to the second one."""
        self._walk: Iterator[tuple[bytes, Version]] = iter(())

    def step(self, written: int) -> bool:
        """Reads some more. `written` is the last revision on the disk. Returns whether anything up to there is left."""
        some = list(islice(self._walk, bounds.KV_SWEEP_CHANGES))
        for key, version in some:
            self._add(key, version)
        if not some:
            self._done, self._last = self._last, written
            self._walk = self._records.everything(self._done + 1, written)
        return self._done < written

    def finish(self, waiting: Iterable[tuple[int, list[Change], int]], written: int) -> bool:
        """Adds the changes that still wait to be written, as they were before `written` was read. Nobody may change
        keys meanwhile. Returns False if some were written since the last step: then more steps are needed."""
        if self._done < written:
            return False
        for revision, changes, _ in waiting:
            if revision > self._done:
                for key, version, _ in changes:
                    self._add(key, version)
        return True

    def _add(self, key: bytes, version: Version) -> None:
        self.near.extend([Change(key, version, self.near.index.at(key, version.main - 1))])
