"""On-disk layout of key versions in the ordered store. The first byte of a record's key selects one of four record
types:

    "r" | main | sub                  → create | version | lease | position of the previous value | u16 length | key
                                        | value
    "k" | key | 0 0 | ~main | ~sub    → create | version | lease | u32 value length
    "g" | main | sub                  → position of the version that this change replaced | u8 is deletion | key
    "m" …                             → store metadata

`main` is a revision and `sub` is the index of a change within it (u64 and u32, big endian). Together they form the
*position* of a change (0 means none).

- "r" records hold the values in write order, so LevelDB has almost nothing to merge.
- "k" records serve range reads. They are sorted by key, with the newest version of each key first. A NUL byte in a key
  is escaped as 0 255.
- "g" records tell compaction what to remove.

The record at a given position always has the same content, even when log entries are reapplied and rewritten after a
restart. A read at a given revision is therefore correct whether the store has all, none or (after a power failure) some
of the records of later revisions."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, pairwise
from typing import Any, Final

from rocinante import native
from rocinante.native.ordered_store import Item, KeyStore
from rocinante.native.records import HEAD, PLACE, RECORD, REPLACED, fields_of, inverse, key_of, name_of
from rocinante.state import bounds
from rocinante.state.kv.versions import FROM_KEY, UNREAD, Change, Pair, Span, Version, retained

_TUPLE: Final[Any] = tuple.__new__
"""Constructs named tuples without running Python code for each one."""
_KEY_BYTES: Final = struct.Struct(">H")
_KEY_BYTES_AT: Final = RECORD.size - _KEY_BYTES.size
_NUMBER: Final = struct.Struct(">Q")
_FREED: Final = b"mfreed"
_SWEPT: Final = (b"mswept", b"rswept")
"""The last compaction that removed something is recorded with both the index records and the values, because after a
power failure either removal may have persisted without the other."""
_MARK: Final = b"mmark"
"""Metadata key for the revision up to which all records other than the values were synced."""
_VALUES_MARK: Final = b"rmark"
"""Metadata key for the revision up to which the values were synced."""
_HAS_BOTH: Final = b"mmarks"
"""Metadata key for the last revision at which both sync marks were written. Version 0.3.0 writes only the index mark,
even after a later version has written both."""
BYTES_BESIDE: Final = 100
"""On-disk overhead of one version, in addition to its value and two copies of its key."""
_TOGETHER: Final = 1000
_VALUES_TOGETHER: Final = 16
"""Maximum number of values read in one batch. A reader that stops early has read at most twice as many as it needed."""
_RECLAIMED_TOGETHER: Final = 100_000
"""Number of revisions whose disk space is reclaimed in one step, subject to `_RECLAIM_STEPS_MAX`."""
_RECLAIM_STEPS_MAX: Final = 10_000
"""Maximum number of steps for reclaiming the space of values. A restored cluster may have skipped any number of
revisions."""
_JUMP_ENTRIES: Final = 16
"""Extra records that a scan reads beyond the requested count, so that it can skip this many older versions without
another seek."""


def size_on_disk(key: bytes, value_bytes: int) -> int:
    """Returns the approximate size of one version on disk."""
    return BYTES_BESIDE + 2 * len(key) + value_bytes


def encoded(changes: Sequence[Change], changes_max: int) -> Iterator[list[Item]]:
    """Encodes changes as ordered store items, yielding one batch per `changes_max` changes. `changes` must contain
    complete revisions, in order."""
    latest: dict[bytes, Version] = {}
    for at in range(0, len(changes), changes_max):
        yield native.compiled.encode_changes(changes[at : at + changes_max], latest)


def _bounds(span: Span) -> tuple[bytes, bytes]:
    start = b"k" + span.start.replace(b"\0", b"\0\xff") if span.includes_start else _behind(name_of(span.start))
    return start, b"l" if span.end == FROM_KEY else b"k" + span.end.replace(b"\0", b"\0\xff")


def _behind(name: bytes) -> bytes:
    """Returns the smallest record key that sorts after all versions of the encoded key `name`."""
    return name[:-1] + b"\1"


def newest_heads(items: list[Item], limit: bytes, last: bytes, keys_max: int) -> list[Pair]:
    """Decodes "k" records into (key, version) pairs, taking the first record of each key whose encoded position is not
    before `limit`. Skips the key whose encoded name is `last`."""
    return native.compiled.decode_newest_versions(items, limit, last, keys_max, Version, UNREAD)


class Records:
    """Reads and writes key versions as records in an on-disk ordered store."""

    def __init__(self, stored: KeyStore) -> None:
        self.stored = stored
        self.compacted = 0
        """Versions visible only to reads before this revision may be missing. Set by `write_behind.py`."""

    # --- single keys

    def heads_of(self, keys: Sequence[bytes], revision: int) -> list[Version | None]:
        """Returns the version of each key at `revision`, without its value, or None if the key did not exist or was
        deleted."""
        names, limit = list(map(name_of, keys)), inverse(revision)
        items = self.stored.seek_all([name + limit for name in names], list(map(_behind, names)))
        found = dict(newest_heads([item for item in items if item is not None], limit, b"", len(keys)))
        return [None if (head := found.get(key)) is None or head.value is None else head for key in keys]

    def read_all(self, keys: Sequence[bytes], versions: Sequence[Version]) -> list[Version | None]:
        """Reads the value of each given version from disk. The result is None for versions removed by a compaction.

        Raises StorageError if a value that readers may still need is missing, or if its position holds a different
        key."""
        records = self.stored.get_all([b"r" + PLACE.pack(*version[:2]) for version in versions])
        try:
            return [
                _whole(key, version, record) if record is not None or self._may_need(key, version) else None
                for key, version, record in zip(keys, versions, records, strict=True)
            ]
        except ValueError as error:
            raise self.stored.damaged(str(error)) from error

    def _may_need(self, key: bytes, version: Version) -> bool:
        """Returns whether reads may still see `version`, in which case no compaction can have removed it."""
        if version.main > self.compacted:
            return True
        (kept,) = self.heads_of([key], self.compacted)
        return kept is not None and kept[:2] == version[:2]

    def read(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        """Returns the given versions with their values loaded. The result is None where the input is None or a
        compaction has removed the version."""
        unread = [(key, version) for key, version in pairs if version is not None and version.value is UNREAD]
        read = iter(self.read_all([key for key, _ in unread], [version for _, version in unread]) if unread else ())
        return [next(read) if version is not None and version.value is UNREAD else version for _, version in pairs]

    def whole(self, pairs: Iterable[Pair]) -> Iterator[Pair]:
        """Yields the given key-version pairs with their values, reading a few at a time. Skips versions removed by a
        compaction."""
        rest, together = iter(pairs), 1
        while some := list(islice(rest, together)):
            together = min(2 * together, _VALUES_TOGETHER)
            for (key, _), version in zip(some, self.read(some), strict=True):
                if version is not None:
                    yield key, version

    # --- ranges

    def heads(self, span: Span, revision: int, keys_max: int) -> tuple[list[Pair], bool]:
        """Returns the latest version at `revision` of up to `keys_max` keys in a range, including tombstones, and
        whether the end of the range was reached."""
        found: list[Pair] = []
        (start, stop), limit, last = _bounds(span), inverse(revision), b""
        while len(found) < keys_max and start < stop:
            items, is_all = self.stored.scan(start, stop, keys_max - len(found) + _JUMP_ENTRIES)
            if some := newest_heads(items, limit, last, keys_max - len(found)):
                found += some
                last = name_of(some[-1][0])
            if len(found) == keys_max:
                return found, False
            if is_all:
                return found, True
            name = items[-1][0][: -PLACE.size]
            start = _behind(name) if name == last else name + limit
        return found, start >= stop

    def histories(
        self, span: Span, compacted: int, revision: int, keys_max: int
    ) -> tuple[list[tuple[bytes, list[Version]]], bool]:
        """Returns, for up to `keys_max` keys in a range, all versions visible to reads from `compacted` to `revision`,
        and whether the end of the range was reached. Versions are oldest first and have no values."""
        (start, stop), limit = _bounds(span), inverse(revision)
        if start >= stop:
            return [], True
        items, is_all = self.stored.scan(start, stop, keys_max)
        some = newest_heads(items, limit, b"", keys_max)
        if len(some) == len(items) and (is_all or len(some) > 1):
            # Common case: every record belongs to a different key. The last key may have more records.
            return [(key, _kept(version, compacted)) for key, version in (some if is_all else some[:-1])], is_all
        found: list[tuple[bytes, list[Version]]] = []
        name, versions, is_done = b"", list[Version](), False
        while True:
            for entry, head in items:
                if entry[: -PLACE.size] != name:
                    if versions:
                        found.append((key_of(name), retained(versions[::-1], compacted, revision)))
                        if len(found) == keys_max:
                            return found, False
                    name, versions, is_done = entry[: -PLACE.size], [], False
                if not is_done and entry[-PLACE.size :] >= limit:
                    versions.append(Version._make(fields_of(entry, head, UNREAD)))
                    is_done = versions[-1].main <= compacted
            if is_all:
                break
            start = _behind(name) if is_done else items[-1][0] + b"\0"
            if start >= stop:
                break
            items, is_all = self.stored.scan(start, stop, keys_max)
        if versions:
            found.append((key_of(name), retained(versions[::-1], compacted, revision)))
        return found, True

    # --- by revision

    def changes(self, first: int, last: int, changes_max: int) -> tuple[list[tuple[int, list[Change]]], bool]:
        """Returns (revision, changes) pairs for the revisions from `first` to `last`, and whether all of them were
        read. Never splits a revision."""
        found: list[tuple[int, list[Change]]] = []
        size = 0
        for count, change in enumerate(self._in_order(first, last, changes_max)):
            key, (main, *_, value, _), _ = change
            if not found or found[-1][0] != main:
                if count >= changes_max or size > bounds.KV_PIECE_BYTES:
                    return found, False
                found.append((main, []))
            found[-1][1].append(change)
            size += size_on_disk(key, len(value or b""))
        return found, True

    def everything(self, first: int, last: int) -> Iterator[tuple[bytes, Version]]:
        """Iterates over all versions of the revisions from `first` to `last`, in write order."""
        return ((key, version) for key, version, _ in self._in_order(first, last, _TOGETHER))

    def _in_order(self, first: int, last: int, together: int) -> Iterator[Change]:
        """Yields the changes of the revisions from `first` to `last`, reading `batch_size` records at a time."""
        start, stop = b"r" + PLACE.pack(first, 0), b"r" + PLACE.pack(last + 1, 0)
        is_all = False
        while not is_all:
            items, is_all = self.stored.scan(start, stop, together)
            for entry, record in items:
                main, sub = PLACE.unpack(entry[1:])
                yield _decode(main, sub, record)
            start = items[-1][0] + b"\0" if items else stop

    # --- compaction

    def sweep(self, start: bytes, compacted: int, buried: int, changes_max: int) -> bytes:
        """Removes one batch of the versions that are visible only to reads before `compacted`, beginning at the record
        key `start`. Returns the key to continue from, or an empty key if the pass is complete.

        Earlier passes must have durably removed every version replaced before `purge_before`. Only then are the "g"
        records and tombstones of those changes removed. Otherwise, a power failure could undo the removal of a value
        but not of the tombstone that hides it, and the key would reappear."""
        items, is_all = self.stored.scan(start, b"g" + PLACE.pack(compacted + 1, 0), changes_max)
        removed: list[bytes] = []
        gone: list[tuple[bytes, int, int]] = []
        for entry, value in items:
            replaced_main, replaced_sub, is_deletion = REPLACED.unpack_from(value)
            key = value[REPLACED.size :]
            main, sub = PLACE.unpack(entry[1:])
            if main >= buried:
                if replaced_main:
                    gone.append((key, replaced_main, replaced_sub))
                continue
            removed.append(entry)
            if is_deletion:
                gone.append((key, main, sub))
        names = [name_of(key) + inverse(main, sub) for key, main, sub in gone]
        freed = 0
        for (key, *place), name, head in zip(gone, names, self.stored.get_all(names), strict=True):
            # Remove the value even without its "k" record: if a crash undid only this removal, a reload would treat the
            # value as live.
            removed.append(b"r" + PLACE.pack(*place))
            if head is not None:
                freed += size_on_disk(key, HEAD.unpack(head)[3])
                removed.append(name)
        if removed:
            figures = [(_FREED, _NUMBER.pack(self.freed_bytes() + freed))]
            figures += [(name, _NUMBER.pack(compacted)) for name in _SWEPT]
            self.stored.write(figures, removed)
        return b"" if is_all else items[-1][0] + b"\0"

    @staticmethod
    def sweep_start(buried: int) -> bytes:
        """Returns the record key at which the next compaction pass starts."""
        return b"g" + PLACE.pack(buried, 0)

    def reclaim(self, compacted: int, names: Sequence[bytes]) -> Iterator[None]:
        """Frees disk space after a large compaction, in steps of at most a few seconds. `boundary_keys` are sorted keys
        that lie a few thousand keys apart."""
        steps = [(b"g", b"g" + PLACE.pack(compacted, 0))]
        stops = [name_of(name) for name in names]
        steps += zip([b"k", *stops], [*stops, b"l"], strict=True)
        together = max(_RECLAIMED_TOGETHER, compacted // _RECLAIM_STEPS_MAX)
        mains = [*range(0, compacted, together), compacted]
        steps += [(b"r" + PLACE.pack(first, 0), b"r" + PLACE.pack(last, 0)) for first, last in pairwise(mains)]
        for step in steps:
            self.stored.reclaim(*step)
            yield

    # --- metadata

    def freed_bytes(self) -> int:
        """Returns the total number of bytes removed by all compactions."""
        return self._figure(_FREED)

    def swept(self) -> int:
        """Returns the revision of the last compaction that removed something."""
        return max(map(self._figure, _SWEPT))

    def end(self) -> int:
        """Returns the revision up to which both the index records and the values are known to be on disk."""
        end, values = self._figure(_MARK), self._figure(_VALUES_MARK)
        return end if values >= self._figure(_HAS_BOTH) else min(end, values)

    def settle(self, revision: int) -> None:
        """Blocks until all changes up to `revision` are synced to disk, and records that in the sync marks."""
        number = _NUMBER.pack(revision)
        self.stored.settle([(_VALUES_MARK, number), (_MARK, number), (_HAS_BOTH, number)])

    def _figure(self, name: bytes) -> int:
        found = self.stored.get(name)
        return 0 if found is None else int(_NUMBER.unpack(found)[0])


def _kept(version: Version, compacted: int) -> list[Version]:
    """Returns `[version]`, or an empty list for a tombstone before `compacted`. Fast path of `retained_versions` for a
    key with one version."""
    return [version] if version.value is not None or version.main >= compacted else []


def _whole(key: bytes, version: Version, record: bytes | None) -> Version:
    main, sub, create, number, _, lease = version
    if record is None:
        raise ValueError(f"the value of the change {main}.{sub} is missing")
    begins = RECORD.size + len(key)
    if record[_KEY_BYTES_AT:begins] != _KEY_BYTES.pack(len(key)) + key:
        raise ValueError(f"the record of change {main}.{sub} does not belong to key {key!r}")
    if not number:  # unknown whether this is a tombstone
        return _decode(main, sub, record).version
    whole: Version = _TUPLE(Version, (main, sub, create, number, record[begins:], lease))
    return whole


def _decode(main: int, sub: int, record: bytes) -> Change:
    create, number, lease, before_main, before_sub, key_bytes = RECORD.unpack_from(record)
    begins = RECORD.size + key_bytes
    found = record[RECORD.size : begins]
    previous = Version(before_main, before_sub, 0, 0, UNREAD, 0) if before_main else None
    return Change(found, Version(main, sub, create, number, record[begins:] if number else None, lease), previous)


def last_known(
    names: list[bytes], on_disk: Sequence[tuple[bytes, object]], keys_max: int, *, is_all: bool
) -> bytes | None:
    """Returns the last key covered by both the in-memory and the on-disk scan of a range, or None if both reached the
    end of the range."""
    ends = [names[-1]] if len(names) == keys_max else []
    if not is_all:
        ends.append(on_disk[-1][0])
    return min(ends) if ends else None
