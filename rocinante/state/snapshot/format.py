"""The sections of a snapshot's content, each with a checksum of its own.

    "RSTATE" | u16 version | section…     section = u8 tag | u32 length | payload | u32 CRC-32 of tag, length and
    payload

Big endian. The content depends only on the state, not on its division into chunks. So equal states have equal digests.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from typing import Final

from rocinante.native import crc32
from rocinante.state import bounds

MAGIC: Final = b"RSTATE"
VERSION: Final = 3
"""The present version. A cluster that still applies its first rules writes the version before, which older software can
read."""
VERSION_OLDEST: Final = 2
_START: Final = struct.Struct(">6sH")
_HEADER: Final = struct.Struct(">BI")
_CRC: Final = struct.Struct(">I")


class Tag(IntEnum):
    """The sections of a snapshot, in their order. The text under each is its layout; numbers are big endian. A section
    of items (…) ends at some size, and another one with the same tag follows."""

    META = 1
    """u64 index | u64 term | u64 now_ms | i64 revision | i64 compacted revision"""
    RULES = 10
    """u32 number; missing for the first rules"""
    LINKS = 11
    """u64 incarnation | (u8 length | origin | u8 length | source | place | u64 source_ms | u64 here_ms | u8 flags
    | u64 refused)…  place: u64 incarnation | u64 index | u32 part; flags: 1 paused, 2 sweeping; in order of origin;
    missing if nothing is linked"""
    HISTORY = 34
    """u64 present epoch | inherited positions | (u64 epoch | u64 last | u64 writer | u64 key writes | u8 is local)…
    with positions: u16 count | (u64 epoch | u64 last)…  missing if the log has no epochs"""
    COPY = 35
    """u8 length | origin | u64 epoch | u64 last | i64 skew_ms | u64 skipped | u8 incomplete | positions  from rules 5
    on, one for each link"""
    CHANGES = 23
    """u64 since | u64 latest tombstone (missing if 0); only if the cluster has an incarnation or epochs"""
    TRACES = 24
    """u8 length | origin | u8 key width | u64 since | u64 last | (key | u64 updated_ms | u32 changed)…  in order of
    origin and width; an empty trail has one without records"""
    LINKED_KEYS = 13
    """u8 length | own datacenter | u64 now_ms | u64 writes | u64 since | (u64 writer | u8 length | datacenter)…  in
    order of writer; this one and those up to COUNTS are missing if no prefix was ever linked"""
    LATEST = 31
    """u64 latest time of any stamp; from rules 3 on"""
    REGION = 14
    """u16 length | prefix | u64 writer | u64 since | u64 floor | (u64 writer | u64 seen)…  in order of the prefixes;
    its stamps and deletions follow"""
    STAMPS = 15
    """(u16 length | key | u8 length | stamp)…  in the order of `Shards.items`"""
    DELETIONS = 16
    """the same, in the order of their deletion"""
    BULK = 32
    """u64 deleted keys | u64 latest time: a large deletion, the oldest first; its own deletions follow"""
    BULK_DELETIONS = 33
    """the same as DELETIONS, in order of the keys"""
    CONFLICT = 17
    """u16 length | key | u64 seen_ms | won | lost  with u8 length | datacenter | u64 ms | i64 size | u32 length | value
    for each side"""
    COUNTS = 18
    """(u64 conflicts | u8 length | datacenter)…  sorted by datacenter"""
    LEASES = 20
    """(i64 lease | i64 time to live (s) | u64 end (ms))…  in order of the lease; the end is 2^64 - 1 if it is not known
    yet"""
    PAUSES = 25
    """u64 term | (u64 end (ms) | u64 how long (ms))…  by rules 2: when nobody could renew the leases"""
    UPTIME = 26
    """u64 uptime (ms); from rules 3 on"""
    RENEWED = 27
    """(i64 lease | u64 index)…  leases without an end, in order of the index"""
    TIME_CORRECTIONS = 40
    """u64 corrections of the cluster's time; missing if there was none"""
    ETCD_ALARMS = 41
    """(u64 member | u8 alarm type)…  sorted; missing if none is active"""
    ACCESS = 21
    """u8 authentication is on | u64 revision; missing if there never was a user or a role"""
    ACCOUNTS = 22
    """(u8 is a role | u32 length | authpb.User or authpb.Role)…  users, then roles, by name"""
    VERSIONS = 2
    """(u16 key length | key | i64 main | u32 sub | i64 create | i64 version | i64 lease | u8 is value | u32 length
    | value)…  in order of the keys, then of the revisions; without versions that a compaction made unreachable"""
    STORED = 28
    """u8 length | name of the ordered store | u64 bytes that the keys take; this one and the next two stand instead of
    the versions if a node has its keys on the disk (encode.py)"""
    BLOCKS = 29
    """(u16 length | first key of a block | u32 live keys in it)…"""
    LEASED = 30
    """(i64 lease | u16 length | key)…  some of the keys may have another lease by now, or be deleted"""
    SESSIONS = 3
    """(u64 session | u64 used_ms | u64 floor)…  the one unused for longest first"""
    OUTCOMES = 4
    """(u64 session | u64 seq | u32 length | outcome)…  in the order in which they were applied"""
    TABLE = 5
    """u8 length | origin | u8 stores  one for each origin, sorted by name; its stores follow"""
    STORE = 6
    """u8 key width | u32 slot width | u64 rows used | u64 rows with a flow | u64 free rows  narrow keys first; its rows
    follow"""
    ROWS = 7
    """u64 first row | u32 n | n × u8 state | keys | slots | (u32 length | value)…  keys and slots of the rows with a
    flow, values of those whose value does not fit its slot; if there is a section CHANGES, n × u32 follows: when the
    rows with a flow changed last (tables/mmap_array.py)"""
    FREE_ROWS = 8
    """u32 row…  the row that was freed last is the last"""
    MARKS = 12
    """u64 first row | bits, eight a byte, the first one highest; only if rows are marked, because a whole table is
    being transferred"""
    STICK = 19
    """u32 stick tables that follow this one | u64 stamp | u64 cleared | u64 written_ms | u64 rows used | u64 rows with
    an entry | u16 length | definition | source  in order; its rows follow in the same sections as those of flows"""
    END = 9
    """u64 versions | u64 sessions | u64 outcomes | u64 tables"""


def takers(*loaders: object) -> dict[int, Callable[[bytes], None]]:
    """For each tag, the method that takes its sections: `take_` and the tag's name."""
    names = {tag: f"take_{tag.name.lower()}" for tag in Tag}
    return {tag: getattr(loader, names[tag]) for tag in Tag for loader in loaders if hasattr(loader, names[tag])}


class SnapshotError(ValueError):
    """The content of a snapshot is damaged, or has an unknown version."""


def frame(version: int, sections: Iterable[tuple[int, bytes]]) -> Iterator[bytes]:
    """The content in parts, in order."""
    yield _START.pack(MAGIC, version)
    for tag, payload in sections:
        header = _HEADER.pack(tag, len(payload))
        yield header
        yield payload
        yield _CRC.pack(crc32(payload, crc32(header)))


def rechunk(parts: Iterable[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Joins the parts, and divides them into chunks of exactly this size; only the last one may be shorter."""
    if chunk_bytes <= 0:
        raise ValueError(f"chunk_bytes: {chunk_bytes} is not positive")
    buffer = bytearray()
    for part in parts:
        buffer += part
        if len(buffer) >= chunk_bytes:
            at = 0
            while len(buffer) - at >= chunk_bytes:
                yield bytes(buffer[at : at + chunk_bytes])
                at += chunk_bytes
            del buffer[:at]
    if buffer:
        yield bytes(buffer)


def unframe(chunks: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yields (tag, payload) of each section after checking it. Raises SnapshotError."""
    check = FrameCheck()
    for chunk in chunks:
        yield from check.feed(chunk)
    check.end()


class FrameCheck:
    """Reads and checks content that arrives piece by piece. `feed` and `end` raise SnapshotError."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        """The received part of the present section."""
        self._begun = False
        self._sections = 0

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Returns (tag, payload) of each section that is complete now. The payloads are not decoded."""
        buffer, found, at = self._buffer, list[tuple[int, bytes]](), 0
        buffer += data
        if not self._begun:
            if len(buffer) < _START.size:
                return found
            _check_start(buffer)
            self._begun, at = True, _START.size
        while len(buffer) - at >= _HEADER.size:
            where = f"section {self._sections}"
            header = bytes(buffer[at : at + _HEADER.size])
            length = _section_length(header, where)
            begin, end = at + _HEADER.size, at + _HEADER.size + length
            if len(buffer) < end + _CRC.size:
                break
            payload = bytes(buffer[begin:end])
            if _CRC.unpack_from(buffer, end)[0] != crc32(payload, crc32(header)):
                raise SnapshotError(
                    f"snapshot: {where} (tag {header[0]}, {length} bytes) is damaged: its checksum is wrong"
                )
            found.append((header[0], payload))
            self._sections += 1
            at = end + _CRC.size
        del buffer[:at]
        return found

    def end(self) -> None:
        if self._buffer or not self._sections:
            raise SnapshotError(f"snapshot: ends within section {self._sections}")


def _check_start(content: bytearray) -> None:
    magic, version = _START.unpack_from(content)
    if magic != MAGIC:
        raise SnapshotError(f"snapshot: begins with {magic!r}, {MAGIC!r} is expected")
    if not VERSION_OLDEST <= version <= VERSION:
        raise SnapshotError(f"snapshot: version {version}; this software reads {VERSION_OLDEST} to {VERSION}")


def _section_length(header: bytes, where: str) -> int:
    length: int = _HEADER.unpack(header)[1]
    if length > bounds.STATE_SECTION_BYTES_MAX:
        raise SnapshotError(f"snapshot: {where} is damaged: its length says {length} bytes")
    return length
