"""Encodes and decodes the bodies of the LINK_* commands, which replicate data between datacenters. All numbers are big
endian.

    changes: (u8 kind | u32 length | payload)…       encoded by the source; LINK_IMPORT carries them unchanged
        PUT     a flow batch as stored in the source's log, packed or not
        DELETE  u8 key width | n keys | n × u64 updated_ms of the deleted record
        3 OVER  same layout; older records of these flows in other origins have ended. Used for flows that moved to
                this origin and ended before a subscriber in a full sync could receive them
        4 KEYS  writes to replicated keys (state/replicated_keys/writes.py)
        5 STICKS  writes to a stick table (state/stick_tables/link_codec.py)
        6 EXPIRED  same layout as DELETE; the deletions with these timestamps result from expiries (tables/expiries.py).
                Requires cluster version 7 at the subscriber
    LINK_IMPORT: u8 length | origin | u8 length | source | expected position | next position | u64 source time
                 | u64 local time | u8 flags | [source state] | changes
        position: u64 incarnation | u64 index | u32 part
        source state (from cluster version 5, if flag 4 is set): u64 epoch | i64 skew_ms | u32 flows_max
                 | u8 is_causal | u8 is_recovering | u8 incomplete | history
                 | u64 flow_bytes_max (from cluster version 6, if flag 8 is set)
                 | u64 key_ceiling_bytes | u8 is_repair (from cluster version 6, if flag 16 is set)
                 | u64 epoch | u64 index of the sync position (from cluster version 8, if flag 64 is set)
                 | u64 lead_ms (from cluster version 9, if flag 128 is set)
        flag 32 (from cluster version 8, with a source state): has_recovered_flows

The command that carries the data also advances the link's position, and takes effect only if the link is at the
expected position. A duplicate command, or one from a deposed leader, therefore changes nothing."""

import struct
from collections.abc import Callable, Iterable
from enum import IntEnum, IntFlag
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, check_records, validate_batch
from rocinante.flows.batch import Buffer, Mask, RawArray
from rocinante.flows.columnar import unpacked
from rocinante.flows.layout import HEADER
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.replicated_keys.writes import STAMP_MS_MAX, ReplicatedKeyFrame, encode_key_frame
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.state.stick_tables.link_codec import encode_change
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_commands import (
    KEY_LENGTHS,
    RowRange,
    decode_origin,
    decode_prefixed_bytes,
    decode_row_range,
    encode_origin,
    encode_prefixed_bytes,
    encode_row_range,
)
from rocinante.tables.mmap_array import U64
from rocinante.tables.replication_history import EpochPosition, ReplicaInfo, decode_positions, encode_positions

_CHANGE_HEADER: Final = struct.Struct(">BI")
_POSITION_LAYOUT: Final = struct.Struct(">QQI")
_IMPORT_LAYOUT: Final = struct.Struct(f">{_POSITION_LAYOUT.size}s{_POSITION_LAYOUT.size}sQQB")
_U64: Final = struct.Struct(">Q")
_SOURCE_STATE_LAYOUT: Final = struct.Struct(">QqI???")
_HAS_SOURCE_STATE: Final = 4
_HAS_FLOW_BYTES_MAX: Final = 8
_HAS_KEY_CONDITIONS: Final = 16
_HAS_RECOVERED_FLOWS: Final = 32
_HAS_SYNC_POSITION: Final = 64
_HAS_LEAD: Final = 128
_SYNC_POSITION_LAYOUT: Final = struct.Struct(">QQ")
_KEY_CONDITIONS_LAYOUT: Final = struct.Struct(">Q?")
SOURCE_TIME_LAG_MS_MAX: Final = 60_000
"""Maximum amount by which a source's time can lag its previously reported time. A larger lag means that its cluster
time was set back (`state/time_correction.py`)."""
UPDATED_BYTES: Final = 8
OVER_KIND: Final = 3
"""Change kind for flows that have ended in all origins (OVER). PUT and DELETE changes use the values of
`FlowChange`."""
KEYS_KIND: Final = 4
"""Change kind for writes to replicated keys."""
STICKS_KIND: Final = 5
"""Change kind for writes to stick tables."""
EXPIRED_KIND: Final = 6
"""Change kind for expiry notes."""
_LENGTH: Final = struct.Struct(">H")

DEADLINE_SHIFT_MS_MAX: Final = 10 * 365 * 86_400_000
"""Maximum amount by which a flow's deadline is shifted in a takeover (ten years)."""


class LinkSourceState(NamedTuple):
    """Information about the source datacenter that a LINK_IMPORT command carries from cluster version 5."""

    epoch: int = 0
    """Epoch of the link's next position, or 0 if the source has no epochs."""
    skew_ms: int = 0
    flows_max: int = 0
    """Number of flows in the cluster at which new imported flows are skipped. 0 means no limit."""
    is_causal: bool = False
    """Whether the source orders its writes causally, so that none of its live records is older than a deletion."""
    is_recovering: bool = False
    """Whether the changes are new writes from a source that has not yet recovered its flows from this replica."""
    replica: ReplicaInfo = ReplicaInfo()
    """The source's earlier epochs, if they have changed. During a recovery, the replica that is being imported."""
    flow_bytes_max: int = 0
    """Size of the cluster's flows at which new imported flows are skipped, or 0 before cluster version 6."""
    key_ceiling_bytes: int | None = None
    """See `KeyImport.ceiling_bytes`. None before cluster version 6, and in a recovery."""
    is_repair: bool = False
    """See `KeyImport.is_repair`. Requires `key_ceiling_bytes`."""
    has_recovered_flows: bool = False
    """Whether the changes may contain flows that the source has recovered. Requires cluster version 8."""
    lead_ms: int = 0
    """See `LinkImportState.lead_ms`. Requires cluster version 9."""


class LinkImportFlags(IntFlag):
    """Flags of a LINK_IMPORT command that mark the start and end of a full sync."""

    NONE = 0
    FULL_SYNC_START = 1
    """A full sync starts. All existing rows are marked for the later sweep."""
    FULL_SYNC_DONE = 2
    """The full sync is complete."""


class LinkSetAction(IntEnum):
    """The operations that a LINK_SET command can perform on a link."""

    PAUSE = 1
    RESUME = 2
    RESYNC = 3
    """Makes the link's position UNSYNCED, which forces a full sync."""
    FORGET = 4
    """Removes the link. Its flows are kept and become writable by any client."""
    DISCARD = 5
    """Like RESYNC, for a replica that is being dropped, so that its origin does not recover from it. Requires cluster
    version 5."""
    TAKEOVER = 6
    """Sets `LinkImportState.taken_over`. Requires cluster version 6."""


class FlowExportChunk(NamedTuple):
    """One chunk of a datacenter's flow table, exported to another datacenter. An empty `cursor` indicates the last
    chunk."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is not used
    """The applied log index at which the flows were read."""
    now_ms: int
    """The time against which the deadlines of these flows are checked."""
    changes: bytes
    records: int
    cursor: bytes


class LinkImportCommand(NamedTuple):
    """A decoded LINK_IMPORT command, which carries changes replicated from another datacenter."""

    origin: str
    source: str
    expected_position: LinkPosition
    next_position: LinkPosition
    source_ms: int
    local_ms: int
    flags: LinkImportFlags
    changes: memoryview
    source_state: LinkSourceState = LinkSourceState()


# --- Encoding


def encode_link_flow_changes(changes: Iterable[FlowChangeEvent]) -> tuple[bytes, int]:
    """Encodes flow writes and deletions for a link. Returns (data, number of records). Expirations are omitted, because
    each datacenter expires flows independently."""
    parts: list[bytes | memoryview] = []
    records = 0
    for change in changes:
        if change.kind is FlowChangeKind.PUT:
            parts += (_CHANGE_HEADER.pack(FlowChangeKind.PUT, len(change.raw_batch)), change.raw_batch)
            records += int(HEADER.unpack_from(change.raw_batch)[-1])
        elif change.kind is FlowChangeKind.DELETE:
            parts.append(
                _encode_deletions(
                    FlowChangeKind.DELETE, change.keys.key_bytes, change.keys.packed, change.removal_times
                )
            )
            records += len(change.keys)
    return b"".join(parts), records


def sanitize_changes(changes: bytes) -> bytes:
    """Validates changes received from the network before they are written to the log. A flow batch with an invalid
    record is replaced by an empty one, which counts as rejected when applied. For other changes, only the framing is
    read."""
    parts: list[bytes | memoryview] = []
    offset = copied_until = 0
    view = memoryview(changes)
    for kind, content in iter_changes(view):
        size = len(content) if content is not None else 0
        if content is not None and kind == FlowChangeKind.PUT and not _is_valid_batch(content):
            parts += (view[copied_until:offset], _CHANGE_HEADER.pack(kind, 0))
            copied_until = offset + _CHANGE_HEADER.size + size
        offset += _CHANGE_HEADER.size + size
    return b"".join((*parts, view[copied_until:])) if parts else changes


def _is_valid_batch(batch: memoryview) -> bool:
    bounds = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
    try:
        fixed = unpacked(batch, **bounds)
        check_records(
            fixed,
            validate_batch(fixed, **bounds),
            backend_name_bytes_max=limits.FLOW_BACKEND_NAME_BYTES_MAX,
            application_data_bytes_max=limits.FLOW_APPLICATION_DATA_BYTES_MAX,
        )
    except FlowError:
        return False
    return True


def encode_ended_flows_change(key_bytes: int, keys: bytes, updated_ms: bytes) -> bytes:
    """Encodes a replication message that tells other datacenters that these flows have ended, so that they end all
    older records of them."""
    return _encode_deletions(OVER_KIND, key_bytes, keys, updated_ms)


def insert_expiry_notes(changes: bytes, mask_expiries: Callable[[RawArray, RawArray], Mask]) -> bytes:
    """Returns valid encoded changes with expiry notes before their deletions. `mask_expiries` selects these by their
    keys and timestamps."""
    notes = []
    for kind, content in iter_changes(memoryview(changes)):
        if kind in (FlowChangeKind.DELETE, OVER_KIND) and content and (deletions := decode_deletions(content)):
            keys, ended_ms = deletions
            if (is_expiry := mask_expiries(keys, ended_ms)).any():
                times = ended_ms[is_expiry].astype(">u8").tobytes()
                notes.append(_encode_deletions(EXPIRED_KIND, keys.dtype.itemsize, keys[is_expiry].tobytes(), times))
    return b"".join((*notes, changes))


def encode_key_changes(frames: Iterable[ReplicatedKeyFrame]) -> bytes:
    """Encodes writes to replicated keys for the replication stream between datacenters."""
    return b"".join([encode_link_change(KEYS_KIND, encode_key_frame(frame)) for frame in frames])


def encode_stick_changes(changes: Iterable[StickTableChange]) -> bytes:
    """Encodes stick table writes for the replication stream between datacenters."""
    contents = map(encode_change, changes)
    return b"".join([encode_link_change(STICKS_KIND, content) for content in contents])


def encode_link_change(kind: int, content: Buffer) -> bytes:
    """Encodes one change from its kind and payload."""
    return _CHANGE_HEADER.pack(kind, len(content)) + content


def _encode_deletions(kind: int, key_bytes: int, keys: bytes, updated_ms: bytes) -> bytes:
    size = 1 + len(keys) + len(updated_ms)
    return b"".join((_CHANGE_HEADER.pack(kind, size), bytes((key_bytes,)), keys, updated_ms))


def encode_link_import(
    origin: str,
    source: str,
    expected_position: LinkPosition,
    next_position: LinkPosition,
    *,
    source_ms: int,
    local_ms: int,
    flags: LinkImportFlags,
    changes: bytes,
    source_state: LinkSourceState | None = None,
) -> bytes:
    """Encodes the body of a LINK_IMPORT command, which applies changes from another datacenter. The command returns 1,
    or 0 if the replication position was not the expected one."""
    section_flags = 0
    sections = b""
    if source_state is not None:
        section_flags |= _HAS_SOURCE_STATE
        sections += _encode_source_state(source_state)
        if source_state.flow_bytes_max:
            section_flags |= _HAS_FLOW_BYTES_MAX
            sections += _U64.pack(source_state.flow_bytes_max)
        if source_state.key_ceiling_bytes is not None:
            section_flags |= _HAS_KEY_CONDITIONS
            sections += _KEY_CONDITIONS_LAYOUT.pack(source_state.key_ceiling_bytes, source_state.is_repair)
        if source_state.has_recovered_flows:
            section_flags |= _HAS_RECOVERED_FLOWS
        if source_state.replica.sync_position is not None:
            section_flags |= _HAS_SYNC_POSITION
            sections += _SYNC_POSITION_LAYOUT.pack(*source_state.replica.sync_position)
        if source_state.lead_ms:
            section_flags |= _HAS_LEAD
            sections += _U64.pack(source_state.lead_ms)
    fixed = _IMPORT_LAYOUT.pack(
        _encode_position(expected_position), _encode_position(next_position), source_ms, local_ms, flags | section_flags
    )
    return b"".join((encode_origin(origin), encode_origin(source), fixed, sections, changes))


def _encode_position(position: LinkPosition) -> bytes:
    return _POSITION_LAYOUT.pack(position.incarnation, position.index, position.part)


def _encode_source_state(state: LinkSourceState) -> bytes:
    fixed = _SOURCE_STATE_LAYOUT.pack(
        state.epoch, state.skew_ms, state.flows_max, state.is_causal, state.is_recovering, state.replica.incomplete
    )
    return fixed + encode_positions(state.replica.history)


def encode_incarnation(incarnation: int) -> bytes:
    """Encodes the body of a LINK_INCARNATION command, which assigns the ID by which other datacenters identify this
    cluster: `u64 incarnation`. The command has no effect if the cluster already has one."""
    return _U64.pack(incarnation)


def encode_link_action(origin: str, action: LinkSetAction) -> bytes:
    """Encodes the body of a LINK_SET command, which pauses, resumes, resyncs or removes a replication link: `u8 action
    | u8 length | origin`."""
    return bytes((action,)) + encode_origin(origin)


def encode_replicated_prefixes(local_datacenter: str, prefixes: Iterable[bytes]) -> bytes:
    """Encodes the body of a LINK_KEYS command, which sets the key prefixes replicated between datacenters: `u8 length |
    local datacenter | (u16 length | prefix)…`. The prefixes must be sorted, and none may start with another."""
    return encode_origin(local_datacenter) + b"".join(map(encode_prefixed_bytes, prefixes))


def encode_key_expiry(datacenter: str, keys: Iterable[bytes]) -> bytes:
    """Encodes the body of a LINK_EXPIRE_KEYS command: `u8 length | absent datacenter | (u16 length | key)…`."""
    return encode_origin(datacenter) + b"".join(map(encode_prefixed_bytes, keys))


def encode_link_time(now_ms: int) -> bytes:
    """Encodes the body of a LINK_TIME command, which advances the clock that timestamps writes to replicated keys: `u64
    now_ms`."""
    return _U64.pack(now_ms)


def encode_link_sweep(rows: RowRange) -> bytes:
    """Encodes the body of a LINK_SWEEP command: the row range in which to delete the flows that the last full sync did
    not include."""
    return encode_row_range(rows)


def encode_link_takeover(rows: RowRange, local_origin: str, deadline_shift_ms: int = 0) -> bytes:
    """Encodes the body of a LINK_TAKE command, which takes over another datacenter's flows: `row range | u8 length |
    local origin | u64 deadline shift (ms)`.

    `deadline_shift_ms` is how far the cluster time is ahead of the origin's (`get_origin_time_ms`). Deadlines are
    advanced by it, so that no flow expires early."""
    return encode_row_range(rows) + encode_origin(local_origin) + _U64.pack(deadline_shift_ms)


# --- Decoding. Each function raises InvalidArgument for a malformed body.


def decode_link_import(body: memoryview, version: ClusterVersion = LATEST_CLUSTER_VERSION) -> LinkImportCommand:
    origin, offset = decode_origin(body, 0)
    source, offset = decode_origin(body, offset)
    if not origin or not source:
        raise InvalidArgument("origin", "the origin and the source datacenter must not be empty")
    if len(body) < offset + _IMPORT_LAYOUT.size:
        raise InvalidArgument("place", "is truncated")
    raw_expected, raw_next, source_ms, local_ms, flags = _IMPORT_LAYOUT.unpack_from(body, offset)
    expected_position = _decode_position(raw_expected)
    next_position = _decode_position(raw_next)
    offset += _IMPORT_LAYOUT.size
    source_state = LinkSourceState()
    if version.causal_links and flags & _HAS_SOURCE_STATE:
        source_state, offset = _decode_source_state(body, offset)
        flags -= _HAS_SOURCE_STATE
        if flags & _HAS_FLOW_BYTES_MAX:
            flow_bytes_max, offset = _decode_number(body, offset, "flow_bytes_max")
            source_state = source_state._replace(flow_bytes_max=flow_bytes_max)
            flags -= _HAS_FLOW_BYTES_MAX
        if version.bounded_shared_imports and flags & _HAS_KEY_CONDITIONS:
            if len(body) < offset + _KEY_CONDITIONS_LAYOUT.size:
                raise InvalidArgument("key_ceiling_bytes", "is truncated")
            ceiling_bytes, is_repair = _KEY_CONDITIONS_LAYOUT.unpack_from(body, offset)
            source_state = source_state._replace(key_ceiling_bytes=ceiling_bytes, is_repair=is_repair)
            offset += _KEY_CONDITIONS_LAYOUT.size
            flags -= _HAS_KEY_CONDITIONS
        if flags & _HAS_RECOVERED_FLOWS:
            source_state = source_state._replace(has_recovered_flows=True)
            flags -= _HAS_RECOVERED_FLOWS
        if flags & _HAS_SYNC_POSITION:
            source_state, offset = _decode_sync_position(source_state, body, offset)
            flags -= _HAS_SYNC_POSITION
        if version.relayed_clocks and flags & _HAS_LEAD:
            lead_ms, offset = _decode_number(body, offset, "lead_ms")
            source_state = source_state._replace(lead_ms=lead_ms)
            flags -= _HAS_LEAD
    if flags > LinkImportFlags.FULL_SYNC_START | LinkImportFlags.FULL_SYNC_DONE:
        raise InvalidArgument("flags", f"{flags} are not known")
    changes = body[offset:]
    if (
        next_position == expected_position
        and (changes or flags)
        and flags != LinkImportFlags.FULL_SYNC_START | LinkImportFlags.FULL_SYNC_DONE
    ):
        raise InvalidArgument("following", "equals the expected position, so the changes would be applied twice")
    return LinkImportCommand(
        origin,
        source,
        expected_position,
        next_position,
        source_ms,
        local_ms,
        LinkImportFlags(flags),
        changes,
        source_state,
    )


def _decode_number(body: memoryview, offset: int, field: str) -> tuple[int, int]:
    if len(body) < offset + _U64.size:
        raise InvalidArgument(field, "is truncated")
    return _U64.unpack_from(body, offset)[0], offset + _U64.size


def _decode_position(encoded: bytes) -> LinkPosition:
    incarnation, index, part = _POSITION_LAYOUT.unpack(encoded)
    return LinkPosition(incarnation, index, part)


def _decode_source_state(body: memoryview, offset: int) -> tuple[LinkSourceState, int]:
    history, end = decode_positions(body, offset + _SOURCE_STATE_LAYOUT.size)  # also checks the length
    epoch, skew_ms, flows_max, is_causal, is_recovering, incomplete = _SOURCE_STATE_LAYOUT.unpack_from(body, offset)
    state = LinkSourceState(
        epoch=epoch,
        skew_ms=skew_ms,
        flows_max=flows_max,
        is_causal=is_causal,
        is_recovering=is_recovering,
        replica=ReplicaInfo(history, incomplete),
    )
    return state, end


def _decode_sync_position(state: LinkSourceState, body: memoryview, offset: int) -> tuple[LinkSourceState, int]:
    end = offset + _SYNC_POSITION_LAYOUT.size
    if len(body) < end:
        raise InvalidArgument("sync_position", "is truncated")
    position = EpochPosition._make(_SYNC_POSITION_LAYOUT.unpack_from(body, offset))
    return state._replace(replica=state.replica._replace(sync_position=position)), end


def iter_changes(changes: memoryview) -> Iterable[tuple[int, memoryview | None]]:
    """Yields (kind, payload) for each encoded change. The payload is None if the remaining data is truncated."""
    offset, end = 0, len(changes)
    while offset < end:
        if offset + _CHANGE_HEADER.size > end:
            yield 0, None
            return
        kind, length = _CHANGE_HEADER.unpack_from(changes, offset)
        offset += _CHANGE_HEADER.size + length
        yield kind, changes[offset - length : offset] if offset <= end else None


def decode_deletions(content: memoryview) -> tuple[RawArray, U64] | None:
    """Decodes the keys and timestamps of a DELETE, OVER or EXPIRED change. Returns None if it is invalid."""
    width = content[0] if content else 0
    count, rest = divmod(len(content) - 1, width + UPDATED_BYTES)
    if width not in KEY_LENGTHS or rest or not 0 < count <= limits.FLOW_BATCH_RECORDS_MAX:
        return None
    updated_ms = np.frombuffer(content, ">u8", count, 1 + width * count).astype(np.uint64)
    return np.frombuffer(content, f"V{width}", count, 1), updated_ms


def decode_incarnation(body: memoryview) -> int:
    incarnation: int = _U64.unpack(body)[0] if len(body) == _U64.size else 0
    if not incarnation:
        raise InvalidArgument("incarnation", f"is not a number of {_U64.size} bytes, or is 0")
    return incarnation


def decode_link_action(body: memoryview) -> tuple[LinkSetAction, str]:
    if not body or body[0] not in LinkSetAction.__members__.values():
        raise InvalidArgument("action", "is missing or invalid")
    origin, end = decode_origin(body, 1)
    if not origin or end != len(body):
        raise InvalidArgument("origin", "is empty or has trailing bytes")
    return LinkSetAction(body[0]), origin


def decode_replicated_prefixes(body: memoryview) -> tuple[str, tuple[bytes, ...]]:
    local_datacenter, offset = decode_origin(body, 0)
    prefixes: list[bytes] = []
    while offset + _LENGTH.size <= len(body):
        (length,) = _LENGTH.unpack_from(body, offset)
        offset += _LENGTH.size + length
        prefixes.append(bytes(body[offset - length : offset]))
    if not local_datacenter or offset != len(body):
        raise InvalidArgument("own", "is empty, or the prefixes are truncated")
    if len(prefixes) > limits.LINK_PREFIXES_MAX or max(map(len, prefixes), default=0) > limits.KEY_BYTES_MAX:
        raise InvalidArgument("prefixes", "are too many, or too long")
    if any(next_prefix.startswith(prefix) or next_prefix < prefix for prefix, next_prefix in pairwise(prefixes)):
        raise InvalidArgument("prefixes", "must be sorted and must not overlap")
    return local_datacenter, tuple(prefixes)


def decode_key_expiry(body: memoryview) -> tuple[str, list[bytes]]:
    datacenter, offset = decode_origin(body, 0)
    keys: list[bytes] = []
    while offset < len(body):
        key, offset = decode_prefixed_bytes(body, offset)
        keys.append(key)
    return datacenter, keys


def decode_link_time(body: memoryview) -> int:
    now_ms: int = _U64.unpack(body)[0] if len(body) == _U64.size else STAMP_MS_MAX + 1
    if now_ms > STAMP_MS_MAX:
        raise InvalidArgument("now_ms", "is out of range")
    return now_ms


def decode_link_takeover(body: bytes | memoryview) -> tuple[RowRange, str, int]:
    rows, offset = decode_row_range(body)
    local_origin, end = decode_origin(body, offset)
    if not local_origin or local_origin == rows.origin or end + _U64.size != len(body):
        raise InvalidArgument("own", "is empty, equals the origin, or lacks the deadline extension")
    deadline_shift_ms: int = _U64.unpack_from(body, end)[0]
    if deadline_shift_ms > DEADLINE_SHIFT_MS_MAX:
        raise InvalidArgument("later_ms", f"{deadline_shift_ms}; at most {DEADLINE_SHIFT_MS_MAX}")
    return rows, local_origin, deadline_shift_ms
