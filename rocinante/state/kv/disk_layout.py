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

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise, starmap
from typing import Final

from rocinante.state import constants
from rocinante.state.kv.ordered_store import Item, OrderedKeyValueStore
from rocinante.state.kv.records import (
    INDEX_RECORD,
    POSITION,
    REPLACED_RECORD_HEADER,
    VALUE_RECORD_HEADER,
    decode_index_key_prefix,
    decode_latest_versions,
    decode_version,
    encode_changes,
    encode_descending_position,
    encode_index_key_prefix,
)
from rocinante.state.kv.versions import (
    FROM_KEY,
    UNREAD,
    KeySpan,
    Version,
    VersionChange,
    VersionPair,
    new_tuple,
)

_KEY_LENGTH: Final = struct.Struct(">H")
_KEY_OFFSET: Final = VALUE_RECORD_HEADER.size
_KEY_LENGTH_OFFSET: Final = _KEY_OFFSET - _KEY_LENGTH.size
_PREFIX_END: Final = -POSITION.size
_U64: Final = struct.Struct(">Q")
_FREED_BYTES_KEY: Final = b"mfreed"
_COMPACTED_KEYS: Final = (b"mswept", b"rswept")
"""The last compaction that removed something is recorded with both the index records and the values, because after a
power failure either removal may have persisted without the other."""
_INDEX_SYNC_MARK: Final = b"mmark"
"""Metadata key for the revision up to which all records other than the values were synced."""
_VALUES_SYNC_MARK: Final = b"rmark"
"""Metadata key for the revision up to which the values were synced."""
_BOTH_SYNC_MARKS: Final = b"mmarks"
"""Metadata key for the last revision at which both sync marks were written. Version 0.3.0 writes only the index mark,
even after a later version has written both."""
DISK_OVERHEAD_BYTES: Final = 100
"""On-disk overhead of one version, in addition to its value and two copies of its key."""
_SCAN_BATCH_CHANGES: Final = 1000
_VALUE_BATCH_MAX: Final = 16
"""Maximum number of values read in one batch. A reader that stops early has read at most twice as many as it needed."""
_RECLAIM_STEP_REVISIONS: Final = 100_000
"""Number of revisions whose disk space is reclaimed in one step, subject to `_RECLAIM_STEPS_MAX`."""
_RECLAIM_STEPS_MAX: Final = 10_000
"""Maximum number of steps for reclaiming the space of values. A restored cluster may have skipped any number of
revisions."""
_SCAN_LOOKAHEAD_RECORDS: Final = 16
"""Extra records that a scan reads beyond the requested count, so that it can skip this many older versions without
another seek."""


def size_on_disk(key: bytes, value_bytes: int) -> int:
    """Returns the approximate size of one version on disk."""
    return DISK_OVERHEAD_BYTES + 2 * len(key) + value_bytes


def encode_batches(changes: Sequence[VersionChange], changes_max: int) -> Iterator[list[Item]]:
    """Encodes changes as ordered store items, yielding one batch per `changes_max` changes. `changes` must contain
    complete revisions, in order."""
    latest: dict[bytes, Version] = {}
    for start in range(0, len(changes), changes_max):
        yield encode_changes(changes[start : start + changes_max], latest)


def _get_scan_bounds(span: KeySpan) -> tuple[bytes, bytes]:
    start = (
        b"k" + span.start.replace(b"\0", b"\0\xff")
        if span.includes_start
        else _next_key_prefix(encode_index_key_prefix(span.start))
    )
    return start, b"l" if span.end == FROM_KEY else b"k" + span.end.replace(b"\0", b"\0\xff")


def _next_key_prefix(name: bytes) -> bytes:
    """Returns the smallest record key that sorts after all versions of the encoded key `name`."""
    return name[:-1] + b"\1"


class RecordStore:
    """Reads and writes key versions as records in an on-disk ordered store."""

    def __init__(self, store: OrderedKeyValueStore) -> None:
        self.store = store
        self.compacted = 0
        """Versions visible only to reads before this revision may be missing. Set by `write_behind.py`."""

    # --- single keys

    def get_versions_at(self, keys: Sequence[bytes], revision: int) -> list[Version | None]:
        """Returns the version of each key at `revision`, without its value, or None if the key did not exist or was
        deleted."""
        names, limit = list(map(encode_index_key_prefix, keys)), encode_descending_position(revision)
        items = self.store.seek_all([name + limit for name in names], list(map(_next_key_prefix, names)))
        versions = [item and decode_version(*item) for item in items]
        return [version if version and version.value is not None else None for version in versions]

    def read_versions(self, keys: Sequence[bytes], versions: Sequence[Version]) -> list[Version | None]:
        """Reads the value of each given version from disk. The result is None for versions removed by a compaction.

        Raises StorageError if a value that readers may still need is missing, or if its position holds a different
        key."""
        records = self.store.get_all([b"r" + POSITION.pack(version.main, version.sub) for version in versions])
        try:
            return [
                _version_with_value(key, version, record)
                if record is not None or self._is_still_visible(key, version)
                else None
                for key, version, record in zip(keys, versions, records, strict=True)
            ]
        except ValueError as error:
            raise self.store.corruption_error(str(error)) from error

    def _is_still_visible(self, key: bytes, version: Version) -> bool:
        """Returns whether reads may still see `version`, in which case no compaction can have removed it."""
        if version.main > self.compacted:
            return True
        (visible,) = self.get_versions_at([key], self.compacted)
        return visible is not None and visible[:2] == version[:2]

    def load_values(self, pairs: Sequence[tuple[bytes, Version | None]]) -> list[Version | None]:
        """Returns the given versions with their values loaded. The result is None where the input is None or a
        compaction has removed the version."""
        unread = [(key, version) for key, version in pairs if version is not None and version.value is UNREAD]
        loaded = iter(
            self.read_versions([key for key, _ in unread], [version for _, version in unread]) if unread else ()
        )
        return [next(loaded) if version is not None and version.value is UNREAD else version for _, version in pairs]

    def iter_with_values(self, pairs: Iterable[VersionPair]) -> Iterator[VersionPair]:
        """Yields the given key-version pairs with their values, reading a few at a time. Skips versions removed by a
        compaction."""
        rest, batch_size = iter(pairs), 1
        while batch := list(islice(rest, batch_size)):
            batch_size = min(2 * batch_size, _VALUE_BATCH_MAX)
            for (key, _), version in zip(batch, self.load_values(batch), strict=True):
                if version is not None:
                    yield key, version

    # --- ranges

    def scan_versions(self, span: KeySpan, revision: int, keys_max: int) -> tuple[list[VersionPair], bool]:
        """Returns the latest version at `revision` of up to `keys_max` keys in a range, including tombstones, and
        whether the end of the range was reached."""
        pairs: list[VersionPair] = []
        (start, stop) = _get_scan_bounds(span)
        limit = encode_descending_position(revision)
        last = b""
        while len(pairs) < keys_max and start < stop:
            items, is_complete = self.store.scan(start, stop, keys_max - len(pairs) + _SCAN_LOOKAHEAD_RECORDS)
            if batch := decode_latest_versions(items, limit, last)[: keys_max - len(pairs)]:
                pairs += batch
                last = encode_index_key_prefix(batch[-1][0])
            if len(pairs) == keys_max:
                return pairs, False
            if is_complete:
                return pairs, True
            name = items[-1][0][:_PREFIX_END]
            start = _next_key_prefix(name) if name == last else name + limit
        return pairs, start >= stop

    def scan_histories(
        self, span: KeySpan, compacted: int, revision: int, keys_max: int
    ) -> tuple[list[tuple[bytes, list[Version]]], bool]:
        """Returns, for up to `keys_max` keys in a range, all versions visible to reads from `compacted` to `revision`,
        and whether the end of the range was reached. Versions are oldest first and have no values."""
        start, stop = _get_scan_bounds(span)
        histories: list[tuple[bytes, list[Version]]] = []
        versions: list[Version] = []  # of the key with the record prefix `name`, newest first
        name, is_done = b"", False
        while start < stop:
            items, is_complete = self.store.scan(start, stop, keys_max + _SCAN_LOOKAHEAD_RECORDS)
            for entry, head in items:
                if (prefix := entry[:_PREFIX_END]) != name:
                    versions.reverse()
                    if len(histories) == keys_max:
                        return histories, False
                    name, is_done = prefix, False
                    histories.append((decode_index_key_prefix(name), versions := []))
                if not is_done and (version := decode_version(entry, head))[0] <= revision:
                    is_done = version[0] <= compacted
                    if version[0] >= compacted or version.value is not None:
                        versions.append(version)
            if is_complete:
                break
            start = _next_key_prefix(name) if is_done else items[-1][0] + b"\0"
        versions.reverse()
        return histories, True

    # --- by revision

    def read_changes(
        self, first: int, last: int, changes_max: int
    ) -> tuple[list[tuple[int, list[VersionChange]]], bool]:
        """Returns (revision, changes) pairs for the revisions from `first` to `last`, and whether all of them were
        read. Never splits a revision."""
        revisions: list[tuple[int, list[VersionChange]]] = []
        size = 0
        items = chain.from_iterable(self._scan_values(first, last, changes_max))
        for count, change in enumerate(starmap(_decode_change, items)):
            key, (main, *_, value, _), _ = change
            if not revisions or revisions[-1][0] != main:
                if count >= changes_max or size > constants.KV_CHUNK_BYTES:
                    return revisions, False
                revisions.append((main, []))
            revisions[-1][1].append(change)
            size += size_on_disk(key, len(value or b""))
        return revisions, True

    def iter_versions(self, first: int, last: int) -> Iterator[tuple[bytes, Version]]:
        """Iterates over all versions of the revisions from `first` to `last`, in write order."""
        for items in self._scan_values(first, last, _SCAN_BATCH_CHANGES):
            yield from [_decode_value_record(entry, record) for entry, record in items]

    def _scan_values(self, first: int, last: int, batch_size: int) -> Iterator[list[Item]]:
        """Yields the "r" records of the revisions from `first` to `last` in batches."""
        start, stop = b"r" + POSITION.pack(first, 0), b"r" + POSITION.pack(last + 1, 0)
        is_complete = False
        while not is_complete:
            items, is_complete = self.store.scan(start, stop, batch_size)
            yield items
            start = items[-1][0] + b"\0" if items else stop

    # --- compaction

    def compact_batch(self, start: bytes, compacted: int, purge_before: int, changes_max: int) -> bytes:
        """Removes one batch of the versions that are visible only to reads before `compacted`, beginning at the record
        key `start`. Returns the key to continue from, or an empty key if the pass is complete.

        Earlier passes must have durably removed every version replaced before `purge_before`. Only then are the "g"
        records and tombstones of those changes removed. Otherwise, a power failure could undo the removal of a value
        but not of the tombstone that hides it, and the key would reappear."""
        items, is_complete = self.store.scan(start, b"g" + POSITION.pack(compacted + 1, 0), changes_max)
        removed: list[bytes] = []
        obsolete: list[tuple[bytes, int, int]] = []
        for entry, value in items:
            replaced_main, replaced_sub, is_deletion = REPLACED_RECORD_HEADER.unpack_from(value)
            key = value[REPLACED_RECORD_HEADER.size :]
            main, sub = POSITION.unpack(entry[1:])
            if main >= purge_before:
                if replaced_main:
                    obsolete.append((key, replaced_main, replaced_sub))
                continue
            removed.append(entry)
            if is_deletion:
                obsolete.append((key, main, sub))
        names = [encode_index_key_prefix(key) + encode_descending_position(main, sub) for key, main, sub in obsolete]
        freed = 0
        for (key, *position), name, head in zip(obsolete, names, self.store.get_all(names), strict=True):
            # Remove the value even without its "k" record: if a crash undid only this removal, a reload would treat the
            # value as live.
            removed.append(b"r" + POSITION.pack(*position))
            if head is not None:
                freed += size_on_disk(key, INDEX_RECORD.unpack(head)[3])
                removed.append(name)
        if removed:
            metadata = [(_FREED_BYTES_KEY, _U64.pack(self.read_freed_bytes() + freed))]
            metadata += [(name, _U64.pack(compacted)) for name in _COMPACTED_KEYS]
            self.store.write(metadata, removed)
        return b"" if is_complete else items[-1][0] + b"\0"

    @staticmethod
    def get_compaction_start(purge_before: int) -> bytes:
        """Returns the record key at which the next compaction pass starts."""
        return b"g" + POSITION.pack(purge_before, 0)

    def reclaim_space(self, compacted: int, boundary_keys: Sequence[bytes]) -> Iterator[None]:
        """Frees disk space after a large compaction, in steps of at most a few seconds. `boundary_keys` are sorted keys
        that lie a few thousand keys apart."""
        steps = [(b"g", b"g" + POSITION.pack(compacted, 0))]
        stops = [encode_index_key_prefix(name) for name in boundary_keys]
        steps += zip([b"k", *stops], [*stops, b"l"], strict=True)
        batch_size = max(_RECLAIM_STEP_REVISIONS, compacted // _RECLAIM_STEPS_MAX)
        revisions = [*range(0, compacted, batch_size), compacted]
        steps += [
            (b"r" + POSITION.pack(first, 0), b"r" + POSITION.pack(last, 0)) for first, last in pairwise(revisions)
        ]
        for step in steps:
            self.store.reclaim_space(*step)
            yield

    # --- metadata

    def read_freed_bytes(self) -> int:
        """Returns the total number of bytes removed by all compactions."""
        return self._read_metadata(_FREED_BYTES_KEY)

    def read_compacted_revision(self) -> int:
        """Returns the revision of the last compaction that removed something."""
        return max(map(self._read_metadata, _COMPACTED_KEYS))

    def read_synced_revision(self) -> int:
        """Returns the revision up to which both the index records and the values are known to be on disk."""
        index_revision, values_revision = self._read_metadata(_INDEX_SYNC_MARK), self._read_metadata(_VALUES_SYNC_MARK)
        return (
            index_revision
            if values_revision >= self._read_metadata(_BOTH_SYNC_MARKS)
            else min(index_revision, values_revision)
        )

    def has_revisions_after(self, revision: int) -> bool:
        """Returns whether the store contains a later revision. Misses only the creation of a key that was not synced
        and whose value is absent, because finding that would require a scan of all keys."""
        first = POSITION.pack(revision + 1, 0)
        values, _ = self.store.scan(b"r" + first, _VALUES_SYNC_MARK, 1)  # the metadata sorts after the values
        replacements, _ = self.store.scan(b"g" + first, b"h", 1)
        return bool(values or replacements) or self._read_metadata(_INDEX_SYNC_MARK) > revision

    def sync_revision(self, revision: int) -> None:
        """Blocks until all changes up to `revision` are synced to disk, and records that revision as durable."""
        number = _U64.pack(revision)
        self.store.sync([(_VALUES_SYNC_MARK, number), (_INDEX_SYNC_MARK, number), (_BOTH_SYNC_MARKS, number)])

    def _read_metadata(self, name: bytes) -> int:
        value = self.store.get(name)
        return 0 if value is None else int(_U64.unpack(value)[0])


def _version_with_value(key: bytes, version: Version, record: bytes | None) -> Version:
    main, sub, create, number, _, lease = version
    if record is None:
        raise ValueError(f"the value of the change {main}.{sub} is missing")
    value_start = _KEY_OFFSET + len(key)
    if record[_KEY_LENGTH_OFFSET:value_start] != _KEY_LENGTH.pack(len(key)) + key:
        raise ValueError(f"the record of change {main}.{sub} does not belong to key {key!r}")
    if not number:  # unknown whether this is a tombstone
        return _decode_value_record(b"r" + POSITION.pack(main, sub), record)[1]
    loaded: Version = new_tuple(Version, (main, sub, create, number, record[value_start:], lease))
    return loaded


def _decode_value_record(entry: bytes, record: bytes) -> VersionPair:
    main, sub = POSITION.unpack_from(entry, 1)
    create, number, lease, _, _, key_bytes = VALUE_RECORD_HEADER.unpack_from(record)
    value_start = _KEY_OFFSET + key_bytes
    fields = main, sub, create, number, record[value_start:] if number else None, lease
    return record[_KEY_OFFSET:value_start], new_tuple(Version, fields)


def _decode_change(entry: bytes, record: bytes) -> VersionChange:
    main, sub = VALUE_RECORD_HEADER.unpack_from(record)[3:5]
    return VersionChange(*_decode_value_record(entry, record), Version(main, sub, 0, 0, UNREAD, 0) if main else None)


def get_common_scan_end(
    in_memory: list[bytes], on_disk: Sequence[tuple[bytes, object]], keys_max: int, *, is_complete: bool
) -> bytes | None:
    """Returns the last key covered by both the in-memory and the on-disk scan of a range, or None if both reached the
    end of the range."""
    ends = [in_memory[-1]] if len(in_memory) == keys_max else []
    if not is_complete:
        ends.append(on_disk[-1][0])
    return min(ends) if ends else None
