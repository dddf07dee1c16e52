"""Encodes and decodes the snapshot sections for replicated keys. Their layouts are documented in
`state/snapshot/format.py`."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from rocinante.state import bounds
from rocinante.state.replicated_keys.keys import Conflict, LinkedKeys, Side
from rocinante.state.replicated_keys.prefix import Bulk, Region
from rocinante.state.replicated_keys.writes import unpack
from rocinante.state.snapshot.format import Tag
from rocinante.state.versions import Rules
from rocinante.tables.flow_commands import read_origin, read_text, write_origin, write_text

_HEAD: Final = struct.Struct(">QQQ")
_PAIR: Final = struct.Struct(">QQ")
_NUMBER: Final = struct.Struct(">Q")
_SIDE: Final = struct.Struct(">QqI")
_PIECE_RECORDS: Final = 4096


def key_sections(frozen: LinkedKeys, rules: Rules) -> Iterator[tuple[int, bytes]]:
    if not frozen.own:
        return
    names = [_NUMBER.pack(writer) + write_origin(name) for writer, name in sorted(frozen.names.items())]
    head = _HEAD.pack(frozen.now_ms, frozen.count, frozen.since)
    yield Tag.LINKED_KEYS, b"".join((write_origin(frozen.own), head, *names))
    if rules.stamps_in_steps:
        yield Tag.LATEST, _NUMBER.pack(frozen.latest_ms)
    for region in frozen.regions.values():
        seen = [_PAIR.pack(*pair) for pair in sorted(region.seen.items())]
        yield (
            Tag.REGION,
            write_text(region.prefix) + _HEAD.pack(region.writer, region.since, region.floor) + b"".join(seen),
        )
        yield from _records(Tag.STAMPS, region.live.items())
        yield from _records(Tag.DELETIONS, region.dead.items())
        for bulk in region.bulks:
            yield Tag.BULK, _PAIR.pack(bulk.count, bulk.latest_ms)
            yield from _records(Tag.BULK_DELETIONS, sorted(bulk.dead.items()))
    for conflict in frozen.conflicts:
        sides = _encode_side(conflict.won) + _encode_side(conflict.lost)
        yield Tag.CONFLICT, write_text(conflict.key) + _NUMBER.pack(conflict.seen_ms) + sides
    if frozen.conflict_counts:
        counts = sorted(frozen.conflict_counts.items())
        yield Tag.COUNTS, b"".join([_NUMBER.pack(count) + write_origin(name) for name, count in counts])


def _records(tag: int, records: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[int, bytes]]:
    parts: list[bytes] = []
    for key, stamp in records:
        parts.append(write_text(key) + bytes((len(stamp),)) + stamp)
        if len(parts) == _PIECE_RECORDS:
            yield tag, b"".join(parts)
            parts = []
    if parts:
        yield tag, b"".join(parts)


def _encode_side(side: Side) -> bytes:
    return write_origin(side.datacenter) + _SIDE.pack(side.ms, side.size, len(side.value)) + side.value


class KeysLoader:
    """Loads the replicated-key sections of a snapshot, in order (`sections.takers`). An invalid section raises
    struct.error, ValueError or InvalidArgument."""

    def __init__(self, keys: LinkedKeys) -> None:
        self._keys = keys
        self._region: Region | None = None

    def take_linked_keys(self, payload: bytes) -> None:
        keys = self._keys
        if keys.own:
            raise ValueError("duplicate replicated keys section")
        keys.own, at = read_origin(payload, 0)
        keys.now_ms, keys.count, keys.since = _HEAD.unpack_from(payload, at)
        at += _HEAD.size
        keys.names.update(_read_names(payload, at))

    def take_region(self, payload: bytes) -> None:
        prefix, at = read_text(payload, 0)
        writer, since, floor = _HEAD.unpack_from(payload, at)
        self._region = region = Region(prefix, writer, since)
        region.floor = floor
        region.seen = dict(_PAIR.iter_unpack(payload[at + _HEAD.size :]))
        keys = self._keys
        if not keys.own or (keys.prefixes and prefix <= keys.prefixes[-1]):
            raise ValueError("replicated prefix is out of order")
        keys.regions[prefix] = region
        keys.prefixes = tuple(keys.regions)

    def _due(self) -> Region:
        if self._region is None:
            raise ValueError("section is not preceded by a replicated prefix")
        return self._region

    def take_stamps(self, payload: bytes) -> None:
        live = self._due().live
        for key, stamp in _read_records(payload):
            live.set(key, stamp)

    def take_deletions(self, payload: bytes) -> None:
        self._due().dead.update(_read_records(payload))

    def take_latest(self, payload: bytes) -> None:
        (self._keys.latest_ms,) = _NUMBER.unpack(payload)

    def take_bulk(self, payload: bytes) -> None:
        self._due().bulks.append(Bulk(*_PAIR.unpack(payload)))

    def take_bulk_deletions(self, payload: bytes) -> None:
        if not (bulks := self._due().bulks):
            raise ValueError("bulk tombstones are not preceded by their bulk deletion section")
        bulks[-1].dead.update(_read_records(payload))

    def take_conflict(self, payload: bytes) -> None:
        key, at = read_text(payload, 0)
        (seen_ms,) = _NUMBER.unpack_from(payload, at)
        won, at = _read_side(payload, at + _NUMBER.size)
        lost, at = _read_side(payload, at)
        if at != len(payload) or len(self._keys.conflicts) == bounds.LINK_CONFLICTS_MAX:
            raise ValueError("conflict record has an invalid length, or there are too many conflicts")
        self._keys.conflicts.append(Conflict(key, seen_ms, won, lost))

    def take_counts(self, payload: bytes) -> None:
        self._keys.conflict_counts = {name: count for count, name in _read_names(payload, 0)}


def _read_names(payload: bytes, at: int) -> Iterator[tuple[int, str]]:
    while at < len(payload):
        (number,) = _NUMBER.unpack_from(payload, at)
        name, at = read_origin(payload, at + _NUMBER.size)
        yield number, name


def _read_records(payload: bytes) -> Iterator[tuple[bytes, bytes]]:
    at = 0
    while at < len(payload):
        key, at = read_text(payload, at)
        end = at + 1 + payload[at]
        stamp = payload[at + 1 : end]
        if unpack(stamp).pack() != stamp:
            raise ValueError("write stamp is truncated")
        yield key, stamp
        at = end


def _read_side(payload: bytes, at: int) -> tuple[Side, int]:
    name, at = read_origin(payload, at)
    ms, size, length = _SIDE.unpack_from(payload, at)
    at += _SIDE.size + length
    if at > len(payload):
        raise ValueError("conflict value is truncated")
    return Side(name, ms, payload[at - length : at], size), at
