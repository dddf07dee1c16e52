"""The binary format of snapshot content: a header followed by tagged sections, each with its own checksum.

    content = "RSTATE" | u16 version | section…
    section = u8 tag | u32 length | payload | u32 CRC-32 of tag, length and payload

All numbers are big endian. The content depends only on the state and not on how it is split into chunks, so equal
states have equal digests."""

import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final

from zlib_ng.zlib_ng import crc32

from rocinante.state import constants

MAGIC: Final = b"RSTATE"
VERSION: Final = 3
"""The current snapshot format version. A cluster that is still at cluster version 1 writes the previous format, which
older releases can read."""
VERSION_OLDEST: Final = 2
_CONTENT_HEADER: Final = struct.Struct(">6sH")
_SECTION_HEADER: Final = struct.Struct(">BI")
_CRC: Final = struct.Struct(">I")


class Tag(IntEnum):
    """The types of snapshot sections, in the order in which they appear. Each member's docstring gives the payload
    layout (big endian). A list of records (…) is split into several sections with the same tag when it grows large."""

    META = 1
    """Log position, cluster time and revisions: `u64 index | u64 term | u64 now_ms | i64 revision | i64 compacted
    revision`."""
    RULES = 10
    """The cluster version: `u32 number`. Omitted for version 1."""
    LINKS = 11
    """The state of the links, sorted by origin. Omitted if nothing is linked.

    Layout: `u64 incarnation | (u8 length | origin | u8 length | source | position | u64 source time | u64 local time |
    u8 flags | u64 rejected)…`. A position is `u64 incarnation | u64 index | u32 part`. The flags are 1 (paused) and 2
    (sweeping)."""
    HISTORY = 34
    """The epoch history of the log. Omitted if the log has no epochs.

    Layout: `u64 current epoch | inherited positions | (u64 epoch | u64 last | u64 writer | u64 key writes | u8
    is_local)…`. Positions are `u16 count | (u64 epoch | u64 last)…`."""
    REPLICA = 35
    """The replica state of one link, from cluster version 5: `u8 length | origin | u64 epoch | u64 last | i64 skew_ms |
    u64 skipped | u8 incomplete | positions`."""
    SKIPPED = 45
    """What a link has skipped besides flows, if any: `u8 length | origin | u64 key bytes | u64 stick entries |
    u8 awaits skipped data`."""
    SYNC_POSITION = 49
    """The position of an unfinished sync, from cluster version 8: `u8 length | origin | u64 epoch | u64 last`."""
    CLOCK_LEAD = 50
    """`LinkImportState.lead_ms`, if it is not 0: `u8 length | origin | u64 lead_ms`."""
    NEW_STICKS = 46
    """The recent new entries of one stick table: `u16 length | definition | u16 length | source | (key | i64 ms)…`."""
    CHANGES = 23
    """The log index since which changes are tracked: `u64 since | u64 latest tombstone (omitted if 0)`. Before cluster
    version 9, present only if the cluster has an incarnation or epochs."""
    FLOW_TOMBSTONES = 24
    """Flow tombstones, sorted by origin and key width: `u8 length | origin | u8 key width | u64 since | u64 last | (key
    | u64 updated_ms | u32 changed)…`. An empty tombstone log has one section without records."""
    LINKED_KEYS = 13
    """Metadata of the replicated keys: `u8 length | local datacenter | u64 now_ms | u64 writes | u64 since | (u64
    writer | u8 length | datacenter)…`, sorted by writer. This section and the following ones up to COUNTS are omitted
    if no prefix was ever replicated."""
    LATEST = 31
    """The latest time of any replicated key stamp, as a `u64`. Present from cluster version 3."""
    IMPORTED_BYTES = 47
    """`ReplicatedKeys.imported_bytes` as a `u64`. Omitted if 0."""
    KEY_PREFIX = 14
    """One replicated prefix, in prefix order and followed by its stamps and tombstones: `u16 length | prefix | u64
    writer | u64 since | u64 floor | (u64 writer | u64 seen)…`."""
    STAMPS = 15
    """The stamps of a prefix's keys, in the order of `ShardedDict.items`: `(u16 length | key | u8 length | stamp)…`."""
    DELETIONS = 16
    """The tombstones of a prefix's keys, in deletion order. The layout is that of STAMPS."""
    BULK = 32
    """The header of one bulk deletion, oldest first and followed by its tombstones: `u64 deleted keys | u64 latest
    time`."""
    BULK_DELETIONS = 33
    """The tombstones of a bulk deletion, in key order. The layout is that of DELETIONS."""
    CONFLICT = 17
    """One write conflict on a replicated key: `u16 length | key | u64 seen_ms | winner | loser`. Each side is `u8
    length | datacenter | u64 ms | i64 size | u32 length | value`."""
    COUNTS = 18
    """The number of write conflicts per datacenter, sorted by name: `(u64 conflicts | u8 length | datacenter)…`."""
    LEASES = 20
    """The leases, sorted by ID: `(i64 lease | i64 TTL (s) | u64 expiry (ms))…`. The expiry is 2^64 - 1 if it is not
    known yet."""
    PAUSES = 25
    """The leader outages during which leases could not be renewed (cluster version 2): `u64 term | (u64 end (ms) | u64
    duration (ms))…`."""
    UPTIME = 26
    """The cluster uptime: `u64 uptime (ms)`. Present from cluster version 3."""
    RENEWED = 27
    """The leases whose expiry is not known yet, sorted by the log index of their renewal: `(i64 lease | u64
    index)…`."""
    TIME_CORRECTIONS = 40
    """The number of cluster time corrections, as a `u64`. Omitted if there have been none."""
    LOG_EPOCHS = 42
    """The epochs of the log, from cluster version 6: `(u64 id | u64 first index | u64 term | u8 trigger)…`."""
    ETCD_ALARMS = 41
    """The active etcd alarms, sorted: `(u64 member | u8 alarm type)…`. Omitted if there are none."""
    ACCESS = 21
    """The auth store header: `u8 auth enabled | u64 auth revision`. Omitted if no user or role ever existed."""
    ACCOUNTS = 22
    """The users and then the roles, sorted by name: `(u8 is_role | u32 length | authpb.User or authpb.Role)…`."""
    VERSIONS = 2
    """The key versions, sorted by key and revision, without those that a compaction made unreachable: `(u16 key length
    | key | i64 main | u32 sub | i64 create | i64 version | i64 lease | u8 has value | u32 length | value)…`."""
    STORED = 28
    """A reference to the on-disk key store: `u8 length | store name | u64 size of the keys in bytes`. STORED, BLOCKS
    and LEASED replace VERSIONS if the node keeps its keys on disk (`encode.py`)."""
    BLOCKS = 29
    """The live key count of each block in the on-disk key store: `(u16 length | first key of the block | u32 live
    keys)…`."""
    LEASED = 30
    """The keys attached to leases: `(i64 lease | u16 length | key)…`. Some of the keys may since have been deleted or
    attached to another lease."""
    SESSIONS = 3
    """The client sessions, least recently used first: `(u64 session | u64 used_ms | u64 floor)…`."""
    OUTCOMES = 4
    """The cached command outcomes, in the order applied: `(u64 session | u64 seq | u32 length | outcome)…`."""
    TABLE = 5
    """The header of one origin's flow table, sorted by origin and followed by its stores: `u8 length | origin | u8
    store count`."""
    STORE = 6
    """The header of one row store, narrowest keys first and followed by its rows: `u8 key width | u32 slot width | u64
    used rows | u64 live rows | u64 free rows`."""
    ROWS = 7
    """A range of rows: `u64 first row | u32 n | n × u8 state | keys | slots | (u32 length | value)…`.

    Keys and slots are present only for live rows, and values only for rows whose value does not fit its slot. If the
    cluster has an incarnation or epochs, one u32 per live row follows, recording when the row last changed
    (`tables/mmap_array.py`)."""
    FREE_ROWS = 8
    """The free list of a row store, most recently freed row last: `u32 row…`."""
    STALE_FLAGS = 12
    """A bitmap of marked rows, most significant bit first: `u64 first row | bits`. Present only if rows are marked
    because a full sync is in progress."""
    EXPLICIT_DEADLINES = 48
    """A bitmap of the flow rows with explicit deadlines, laid out like STALE_FLAGS. Requires cluster version 7."""
    STICK = 19
    """The header of one stick table, in sorted order: `u32 remaining stick tables | u64 stamp | u64 cleared | u64
    written_ms | u64 used rows | u64 live rows | u16 length | definition | source`. Its rows follow in the same section
    types as flow rows."""
    END = 9
    """The last section, with totals for verification: `u64 versions | u64 sessions | u64 outcomes | u64 tables`."""


class SnapshotError(ValueError):
    """Raised when snapshot content is corrupt or has an unsupported format version."""


def frame_sections(version: int, sections: Iterable[tuple[int, bytes]]) -> Iterator[bytes]:
    """Yields the byte strings that make up the snapshot content: the header, and each section with its length and
    checksum."""
    yield _CONTENT_HEADER.pack(MAGIC, version)
    for tag, payload in sections:
        header = _SECTION_HEADER.pack(tag, len(payload))
        yield header
        yield payload
        yield _CRC.pack(crc32(payload, crc32(header)))


def rechunk(parts: Iterable[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Regroups byte strings into chunks of exactly `chunk_bytes`. Only the last chunk may be shorter."""
    if chunk_bytes <= 0:
        raise ValueError(f"chunk_bytes: must be positive, got {chunk_bytes}")
    buffer = bytearray()
    for part in parts:
        buffer += part
        if len(buffer) >= chunk_bytes:
            offset = 0
            while len(buffer) - offset >= chunk_bytes:
                yield bytes(buffer[offset : offset + chunk_bytes])
                offset += chunk_bytes
            del buffer[:offset]
    if buffer:
        yield bytes(buffer)


def parse_sections(chunks: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yields (tag, payload) for each snapshot section after verifying its checksum. Raises `SnapshotError`."""
    parser = SnapshotSectionParser()
    for chunk in chunks:
        yield from parser.feed(chunk)
    parser.finish()


class SnapshotSectionParser:
    """An incremental parser that splits snapshot content into sections and verifies their checksums. `feed` and
    `finish` raise `SnapshotError`."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        """The bytes received so far of the current, incomplete section."""
        self._has_header = False
        self._section_count = 0

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Consumes more content, and returns (tag, payload) for each section that is now complete. Payloads are not
        decoded."""
        buffer = self._buffer
        sections = list[tuple[int, bytes]]()
        offset = 0
        buffer += data
        if not self._has_header:
            if len(buffer) < _CONTENT_HEADER.size:
                return sections
            _check_content_header(buffer)
            self._has_header, offset = True, _CONTENT_HEADER.size
        while len(buffer) - offset >= _SECTION_HEADER.size:
            section_label = f"section {self._section_count}"
            header = bytes(buffer[offset : offset + _SECTION_HEADER.size])
            length = _parse_section_length(header, section_label)
            begin, end = offset + _SECTION_HEADER.size, offset + _SECTION_HEADER.size + length
            if len(buffer) < end + _CRC.size:
                break
            payload = bytes(buffer[begin:end])
            if _CRC.unpack_from(buffer, end)[0] != crc32(payload, crc32(header)):
                raise SnapshotError(
                    f"snapshot: {section_label} (tag {header[0]}, {length} bytes) is corrupt: its checksum is wrong"
                )
            sections.append((header[0], payload))
            self._section_count += 1
            offset = end + _CRC.size
        del buffer[:offset]
        return sections

    def finish(self) -> None:
        if self._buffer or not self._section_count:
            raise SnapshotError(f"snapshot: the content is truncated, it ends within section {self._section_count}")


def _check_content_header(content: bytearray) -> None:
    magic, version = _CONTENT_HEADER.unpack_from(content)
    if magic != MAGIC:
        raise SnapshotError(f"snapshot: invalid magic bytes {magic!r}, expected {MAGIC!r}")
    if not VERSION_OLDEST <= version <= VERSION:
        raise SnapshotError(
            f"snapshot: unsupported format version {version}; this software reads {VERSION_OLDEST} to {VERSION}"
        )


def _parse_section_length(header: bytes, section_label: str) -> int:
    length: int = _SECTION_HEADER.unpack(header)[1]
    if length > constants.STATE_SECTION_BYTES_MAX:
        raise SnapshotError(f"snapshot: {section_label} is corrupt: its length of {length} bytes exceeds the limit")
    return length
