"""Encodes and decodes the snapshot sections for replicated keys. Their layouts are documented in
`state/snapshot/format.py`."""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from rocinante.state import constants
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.replicated_keys.keys import ConflictingWrite, ReplicatedKeys, WriteConflict
from rocinante.state.replicated_keys.prefix_versions import BulkTombstones, ReplicatedPrefixState
from rocinante.state.replicated_keys.writes import decode_version_stamp
from rocinante.state.snapshot.format import Tag
from rocinante.tables.flow_commands import decode_origin, decode_prefixed_bytes, encode_origin, encode_prefixed_bytes

_HEADER: Final = struct.Struct(">QQQ")
_U64_PAIR: Final = struct.Struct(">QQ")
_U64: Final = struct.Struct(">Q")
_CONFLICT_SIDE: Final = struct.Struct(">QqI")
_SECTION_RECORDS: Final = 4096


def encode_key_sections(frozen: ReplicatedKeys, cluster_version: ClusterVersion) -> Iterator[tuple[int, bytes]]:
    if not frozen.local_datacenter:
        return
    names = [_U64.pack(writer) + encode_origin(name) for writer, name in sorted(frozen.writer_datacenters.items())]
    header = _HEADER.pack(frozen.now_ms, frozen.write_sequence, frozen.prefixes_changed_index)
    yield Tag.LINKED_KEYS, b"".join((encode_origin(frozen.local_datacenter), header, *names))
    if cluster_version.incremental_stamps:
        yield Tag.LATEST, _U64.pack(frozen.latest_ms)
    if frozen.imported_bytes:
        yield Tag.IMPORTED_BYTES, _U64.pack(frozen.imported_bytes)
    for prefix_state in frozen.prefix_states.values():
        seen = [_U64_PAIR.pack(*pair) for pair in sorted(prefix_state.seen.items())]
        yield (
            Tag.KEY_PREFIX,
            encode_prefixed_bytes(prefix_state.prefix)
            + _HEADER.pack(prefix_state.writer, prefix_state.initial_sequence, prefix_state.floor)
            + b"".join(seen),
        )
        yield from _encode_version_stamp_sections(Tag.STAMPS, prefix_state.live_stamps.items())
        yield from _encode_version_stamp_sections(Tag.DELETIONS, prefix_state.tombstones.items())
        for bulk in prefix_state.bulk_tombstones:
            yield Tag.BULK, _U64_PAIR.pack(bulk.count, bulk.latest_ms)
            yield from _encode_version_stamp_sections(Tag.BULK_DELETIONS, sorted(bulk.tombstones.items()))
    for conflict in frozen.conflicts:
        sides = _encode_conflicting_write(conflict.won) + _encode_conflicting_write(conflict.lost)
        yield Tag.CONFLICT, encode_prefixed_bytes(conflict.key) + _U64.pack(conflict.seen_ms) + sides
    if frozen.conflict_counts:
        counts = sorted(frozen.conflict_counts.items())
        yield Tag.COUNTS, b"".join([_U64.pack(count) + encode_origin(name) for name, count in counts])


def _encode_version_stamp_sections(tag: int, records: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[int, bytes]]:
    parts: list[bytes] = []
    for key, stamp in records:
        parts.append(encode_prefixed_bytes(key) + bytes((len(stamp),)) + stamp)
        if len(parts) == _SECTION_RECORDS:
            yield tag, b"".join(parts)
            parts = []
    if parts:
        yield tag, b"".join(parts)


def _encode_conflicting_write(side: ConflictingWrite) -> bytes:
    return encode_origin(side.datacenter) + _CONFLICT_SIDE.pack(side.ms, side.size, len(side.value)) + side.value


class ReplicatedKeysLoader:
    """Loads the replicated-key sections of a snapshot, in order. An invalid section raises
    struct.error, ValueError or InvalidArgument."""

    def __init__(self, keys: ReplicatedKeys) -> None:
        self._keys = keys
        self._prefix_state: ReplicatedPrefixState | None = None

    def load_linked_keys(self, payload: bytes) -> None:
        keys = self._keys
        if keys.local_datacenter:
            raise ValueError("duplicate replicated keys section")
        keys.local_datacenter, offset = decode_origin(payload, 0)
        keys.now_ms, keys.write_sequence, keys.prefixes_changed_index = _HEADER.unpack_from(payload, offset)
        offset += _HEADER.size
        keys.writer_datacenters.update(_read_names(payload, offset))

    def load_key_prefix(self, payload: bytes) -> None:
        prefix, offset = decode_prefixed_bytes(payload, 0)
        writer, since, floor = _HEADER.unpack_from(payload, offset)
        self._prefix_state = prefix_state = ReplicatedPrefixState(prefix, writer, since)
        prefix_state.floor = floor
        prefix_state.seen = dict(_U64_PAIR.iter_unpack(payload[offset + _HEADER.size :]))
        keys = self._keys
        if not keys.local_datacenter or (keys.prefixes and prefix <= keys.prefixes[-1]):
            raise ValueError("replicated prefix is out of order")
        keys.prefix_states[prefix] = prefix_state
        keys.prefixes = tuple(keys.prefix_states)

    def _require_prefix_state(self) -> ReplicatedPrefixState:
        if self._prefix_state is None:
            raise ValueError("section is not preceded by a replicated prefix")
        return self._prefix_state

    def load_stamps(self, payload: bytes) -> None:
        live = self._require_prefix_state().live_stamps
        for key, stamp in _read_version_stamps(payload):
            live.set(key, stamp)

    def load_deletions(self, payload: bytes) -> None:
        self._require_prefix_state().tombstones.update(_read_version_stamps(payload))

    def load_latest(self, payload: bytes) -> None:
        (self._keys.latest_ms,) = _U64.unpack(payload)

    def load_imported_bytes(self, payload: bytes) -> None:
        (self._keys.imported_bytes,) = _U64.unpack(payload)

    def load_bulk(self, payload: bytes) -> None:
        self._require_prefix_state().bulk_tombstones.append(BulkTombstones(*_U64_PAIR.unpack(payload)))

    def load_bulk_deletions(self, payload: bytes) -> None:
        if not (bulks := self._require_prefix_state().bulk_tombstones):
            raise ValueError("bulk tombstones are not preceded by their bulk deletion section")
        bulks[-1].tombstones.update(_read_version_stamps(payload))

    def load_conflict(self, payload: bytes) -> None:
        key, offset = decode_prefixed_bytes(payload, 0)
        (seen_ms,) = _U64.unpack_from(payload, offset)
        won, offset = _read_conflicting_write(payload, offset + _U64.size)
        lost, offset = _read_conflicting_write(payload, offset)
        if offset != len(payload) or len(self._keys.conflicts) == constants.LINK_CONFLICTS_MAX:
            raise ValueError("conflict record has an invalid length, or there are too many conflicts")
        self._keys.conflicts.append(WriteConflict(key, seen_ms, won, lost))

    def load_counts(self, payload: bytes) -> None:
        self._keys.conflict_counts = {name: count for count, name in _read_names(payload, 0)}


def _read_names(payload: bytes, offset: int) -> Iterator[tuple[int, str]]:
    while offset < len(payload):
        (number,) = _U64.unpack_from(payload, offset)
        name, offset = decode_origin(payload, offset + _U64.size)
        yield number, name


def _read_version_stamps(payload: bytes) -> Iterator[tuple[bytes, bytes]]:
    offset = 0
    while offset < len(payload):
        key, offset = decode_prefixed_bytes(payload, offset)
        end = offset + 1 + payload[offset]
        stamp = payload[offset + 1 : end]
        if decode_version_stamp(stamp).pack() != stamp:
            raise ValueError("write stamp is truncated")
        yield key, stamp
        offset = end


def _read_conflicting_write(payload: bytes, offset: int) -> tuple[ConflictingWrite, int]:
    name, offset = decode_origin(payload, offset)
    ms, size, length = _CONFLICT_SIDE.unpack_from(payload, offset)
    offset += _CONFLICT_SIDE.size + length
    if offset > len(payload):
        raise ValueError("conflict value is truncated")
    return ConflictingWrite(name, ms, payload[offset - length : offset], size), offset
