"""Stores the versions of keys in an ordered store. Their records form four groups by the first letter of the key:

    "r" | main | sub                  → create | version | lease | place of the value before | u16 length | key | value
    "k" | key | 0 0 | ~main | ~sub    → create | version | lease | u32 length of the value
    "g" | main | sub                  → place of the version that this change replaced | u8 is a deletion | key
    "m" …                             → figures of the store itself

`main` is a revision and `sub` the number of a change in it (u64 and u32, big endian). Together they are the *place* of
a change (0: none). The records "r" have the values, in the order in which they are written, so LevelDB has next to
nothing to merge. The records "k" serve reads of ranges: they are in order of the keys, and the newest version of each
key comes first. In them, a NUL in a key is written as 0 255. The records "g" tell a compaction what to remove.

The record of a place always has the same content, also when entries of the log are applied and written again after a
restart. So a read at a given revision is right whatever the store has of later revisions: all records, none, or some of
them after a power cut.
"""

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
"""Makes named tuples without a call of Python code for each."""
_KEY_BYTES: Final = struct.Struct(">H")
_KEY_BYTES_AT: Final = RECORD.size - _KEY_BYTES.size
_NUMBER: Final = struct.Struct(">Q")
_FREED: Final = b"mfreed"
_SWEPT: Final = (b"mswept", b"rswept")
"""The last compaction that removed something is noted beside the keys and beside the values: after a power cut, either
removal may be there without the other."""
_MARK: Final = b"mmark"
"""The revision up to which the records beside the values were synced …"""
_VALUES_MARK: Final = b"rmark"
"""… and the one up to which the values were."""
_HAS_BOTH: Final = b"mmarks"
"""The last revision at which both marks were written. Version 0.3.0 writes only the first one, also after a later
version has written both."""
BYTES_BESIDE: Final = 100
"""The bytes that a version takes on the disk beside its value and twice its key."""
_TOGETHER: Final = 1000
_VALUES_TOGETHER: Final = 16
"""The most values that are read at once. A reader that stops early has read no more than twice what it needed."""
_RECLAIMED_TOGETHER: Final = 100_000
"""The revisions whose disk space is given back in one step …"""
_RECLAIM_STEPS_MAX: Final = 10_000
"""… unless there would be more steps than this. A restored cluster may have left out any number of revisions."""
_JUMP_ENTRIES: Final = 16
"""Records that a scan reads beyond the requested number. So it can pass over this many older versions without another
look-up."""


def size_on_disk(key: bytes, value_bytes: int) -> int:
    """The approximate size of one version on the disk."""
    return BYTES_BESIDE + 2 * len(key) + value_bytes


def encoded(changes: Sequence[Change], changes_max: int) -> Iterator[list[Item]]:
    """Yields the items of these changes, of `changes_max` at a time. It needs all changes of a revision, in order."""
    latest: dict[bytes, Version] = {}
    for at in range(0, len(changes), changes_max):
        yield native.compiled.encode_changes(changes[at : at + changes_max], latest)


def _bounds(span: Span) -> tuple[bytes, bytes]:
    start = b"k" + span.start.replace(b"\0", b"\0\xff") if span.includes_start else _behind(name_of(span.start))
    return start, b"l" if span.end == FROM_KEY else b"k" + span.end.replace(b"\0", b"\0\xff")


def _behind(name: bytes) -> bytes:
    """The beginning of the next key."""
    return name[:-1] + b"\1"


def newest_heads(items: list[Item], limit: bytes, last: bytes, keys_max: int) -> list[Pair]:
    """Of these records "k", the first one of each key whose place is not before `limit`, as (key, version). Leaves out
    the key with the name `last`."""
    return native.compiled.decode_newest_versions(items, limit, last, keys_max, Version, UNREAD)


class Records:
    """Reads and writes the records of one store."""

    def __init__(self, stored: KeyStore) -> None:
        self.stored = stored
        self.compacted = 0
        """Versions that only reads before this revision can see may be missing. `write_behind.py` sets it."""

    # --- single keys

    def heads_of(self, keys: Sequence[bytes], revision: int) -> list[Version | None]:
        """For each key the version that was valid at this revision, without its value. None: the key did not exist, or
        was deleted."""
        names, limit = list(map(name_of, keys)), inverse(revision)
        items = self.stored.seek_all([name + limit for name in names], list(map(_behind, names)))
        found = dict(newest_heads([item for item in items if item is not None], limit, b"", len(keys)))
        return [None if (head := found.get(key)) is None or head.value is None else head for key in keys]

    def read_all(self, keys: Sequence[bytes], versions: Sequence[Version]) -> list[Version | None]:
        """The whole version of each key at its place. None: a compaction has removed it. Raises StorageError if the
        value of a version is missing that a reader may still need, or if another key is at its place."""
        records = self.stored.get_all([b"r" + PLACE.pack(*version[:2]) for version in versions])
        try:
            return [
                _whole(key, version, record) if record is not None or self._may_need(key, version) else None
                for key, version, record in zip(keys, versions, records, strict=True)
            ]
        except ValueError as error:
            raise self.stored.damaged(str(error)) from error

    def _may_need(self, key: bytes, version: Version) -> bool:
        """Whether reads may still see this version, so that no compaction can have removed it."""
        if version.main > self.compacted:
            return True
        (kept,) = self.heads_of([key], self.compacted)
        return kept is not None and kept[:2] == version[:2]

    def read(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        """These versions with their values. None stays None, and stands for a version that a compaction has removed."""
        unread = [(key, version) for key, version in pairs if version is not None and version.value is UNREAD]
        read = iter(self.read_all([key for key, _ in unread], [version for _, version in unread]) if unread else ())
        return [next(read) if version is not None and version.value is UNREAD else version for _, version in pairs]

    def whole(self, pairs: Iterable[Pair]) -> Iterator[Pair]:
        """Yields these versions with their values, and reads a few at a time. Leaves out those that a compaction has
        removed."""
        rest, together = iter(pairs), 1
        while some := list(islice(rest, together)):
            together = min(2 * together, _VALUES_TOGETHER)
            for (key, _), version in zip(some, self.read(some), strict=True):
                if version is not None:
                    yield key, version

    # --- ranges

    def heads(self, span: Span, revision: int, keys_max: int) -> tuple[list[Pair], bool]:
        """The newest version of each key at this revision, including deletions, and whether these are all."""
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
        """All versions of each key that reads at `compacted` to `revision` can see, oldest first, without values."""
        (start, stop), limit = _bounds(span), inverse(revision)
        if start >= stop:
            return [], True
        items, is_all = self.stored.scan(start, stop, keys_max)
        some = newest_heads(items, limit, b"", keys_max)
        if len(some) == len(items) and (is_all or len(some) > 1):
            # Each record is another key's, as mostly. The last key may have more of them.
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
        """Returns (revision, its changes) from `first` to `last`, and whether these are all. Each revision is
        complete."""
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
        """All versions of these revisions, in the order in which they were written."""
        return ((key, version) for key, version, _ in self._in_order(first, last, _TOGETHER))

    def _in_order(self, first: int, last: int, together: int) -> Iterator[Change]:
        """The changes of these revisions. It reads so many at a time."""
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
        """Removes some of the versions that only reads before `compacted` could see, beginning at the record `start`.
        Returns where to continue; empty: the sweep is complete.

        All that was replaced before `buried` must have been removed durably by earlier sweeps. Only now the records "g"
        of these changes go, and the deletions among them. Otherwise a power cut might undo the removal of a value, but
        not that of the deletion that hides it, and the key would exist again.
        """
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
            # If a crash has undone only this removal, the value would be read back into memory as one that counts.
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
        """The record at which the next sweep begins."""
        return b"g" + PLACE.pack(buried, 0)

    def reclaim(self, compacted: int, names: Sequence[bytes]) -> Iterator[None]:
        """Gives back disk space after a sweep that removed much, in steps of some seconds at most. `names` are keys in
        order, with some thousands of other keys between two of them."""
        steps = [(b"g", b"g" + PLACE.pack(compacted, 0))]
        stops = [name_of(name) for name in names]
        steps += zip([b"k", *stops], [*stops, b"l"], strict=True)
        together = max(_RECLAIMED_TOGETHER, compacted // _RECLAIM_STEPS_MAX)
        mains = [*range(0, compacted, together), compacted]
        steps += [(b"r" + PLACE.pack(first, 0), b"r" + PLACE.pack(last, 0)) for first, last in pairwise(mains)]
        for step in steps:
            self.stored.reclaim(*step)
            yield

    # --- figures

    def freed_bytes(self) -> int:
        """The bytes that all compactions have removed."""
        return self._figure(_FREED)

    def swept(self) -> int:
        """The last compaction that removed something."""
        return max(map(self._figure, _SWEPT))

    def end(self) -> int:
        """The revision up to which the store is known to have everything, beside the values and of them."""
        end, values = self._figure(_MARK), self._figure(_VALUES_MARK)
        return end if values >= self._figure(_HAS_BOTH) else min(end, values)

    def settle(self, revision: int) -> None:
        """Returns when everything up to this revision is synced."""
        number = _NUMBER.pack(revision)
        self.stored.settle([(_VALUES_MARK, number), (_MARK, number), (_HAS_BOTH, number)])

    def _figure(self, name: bytes) -> int:
        found = self.stored.get(name)
        return 0 if found is None else int(_NUMBER.unpack(found)[0])


def _kept(version: Version, compacted: int) -> list[Version]:
    """Does the same as `retained` for a key with one version."""
    return [version] if version.value is not None or version.main >= compacted else []


def _whole(key: bytes, version: Version, record: bytes | None) -> Version:
    main, sub, create, number, _, lease = version
    if record is None:
        raise ValueError(f"the value of the change {main}.{sub} is missing")
    begins = RECORD.size + len(key)
    if record[_KEY_BYTES_AT:begins] != _KEY_BYTES.pack(len(key)) + key:
        raise ValueError(f"the change {main}.{sub} is not of the key {key!r}")
    if not number:  # it is not known whether this is a deletion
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
    """The key up to which both parts of a range were read. None: up to its end."""
    ends = [names[-1]] if len(names) == keys_max else []
    if not is_all:
        ends.append(on_disk[-1][0])
    return min(ends) if ends else None
