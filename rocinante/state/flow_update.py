"""Applies FLOW_UPDATE commands, which write flows conditionally or partially (cluster version 5 and later).

Each record in the batch is compared with the flow's live record: the one that a read would return, which may belong to
a linked datacenter. Records that meet the condition are written as in FLOW_PUT. If a key occurs twice, the second
occurrence sees the effect of the first.

`_FlowUpdater.apply_vectorized` handles typical batches with NumPy. `apply_sequentially` handles any batch and defines
the semantics."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from copy import copy
from enum import IntFlag
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowFilter, iter_pairs, times_ms, unpacked
from rocinante.flows.batch import (
    PAIRS,
    SLOT_BYTES,
    BatchInfo,
    BatchKind,
    Buffer,
    Mask,
    Raw,
    fixed_batch,
    joined,
    parts_of,
    validate_batch,
    values_of,
    variable_batch,
)
from rocinante.flows.field_mask import (
    ALL_FIELDS,
    WHOLE_RECORD,
    FieldMask,
    have_same_direction,
    merge_slots,
    merge_value,
)
from rocinante.flows.filter import BackendMatch, Network, backend_of
from rocinante.flows.ipv4_mapped import are_mapped
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES, plain_key, twin
from rocinante.flows.matching import matches
from rocinante.flows.record import HAS_BACKEND, U16_MAX, U64_MAX
from rocinante.flows.value import NARROW_BYTES, is_past, widened
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.state import flow_order
from rocinante.tables.events import FlowChanges
from rocinante.tables.flow_commands import read_put, read_text, write_text
from rocinante.tables.flow_lookup import IN_VARIABLE, LookUp, PackedFlows
from rocinante.tables.flow_rows import FlowEntry, later, read_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import deadlines_of

_HEADER: Final = struct.Struct(">QQQQBI")
_PORT: Final = struct.Struct(">i")
_NETWORK: Final = struct.Struct(">B16s16s")
_TIMES: Final = struct.Struct(">QQ")
_BULK_RECORDS_MIN: Final = 24
"""Minimum batch size for the vectorized path. Smaller batches are faster to apply record by record."""
_HASH_FACTOR: Final = np.uint64(0x9E3779B97F4A7C15)
_FIXED_KINDS: Final = {KEY_V4_BYTES: BatchKind.V4, KEY_V6_BYTES: BatchKind.V6}
_WIDTHS: Final = {kind: (key_bytes, SLOT_BYTES[key_bytes]) for key_bytes, kind in _FIXED_KINDS.items()}
_RECORDS_MAX, _BYTES_MAX = limits.FLOW_UPDATE_RECORDS_MAX, limits.FLOW_BATCH_BYTES_MAX


class Existence(IntFlag):
    """Update conditions that test whether a flow exists, without naming a specific backend."""

    ABSENT = 1
    PRESENT = 2
    UNASSIGNED = 4
    """The flow exists but has no backend address."""


class FlowUpdate(NamedTuple):
    """The options of a FLOW_UPDATE command. A record is written if its flow satisfies `existence` or `if_backend`."""

    existence: Existence
    if_backend: BackendMatch | None = None
    fields: FieldMask = WHOLE_RECORD
    deadline_ms: int = 0
    """Overrides the deadline of every record in the batch. With 0, each record keeps its own deadline."""
    now_ms: int = 0
    hold_ms: int = 0
    began_ms: int = 0
    """Cluster time at which the proposing node started. Together with `now_ms` and `hold_ms`, it determines which
    records have expired (`Links.now_ms`). The command carries all three because they differ between nodes."""


def encode_update(update: FlowUpdate, put_body: bytes) -> bytes:
    """Encodes the body of a FLOW_UPDATE command: `u64 deadline | u64 now | u64 hold | u64 node start | u8 existence |
    u32 fields | u16 length | backend | FLOW_PUT body`."""
    header = _HEADER.pack(*update[3:], update.existence, update.fields)
    condition = b"" if update.if_backend is None else _encode_backend(update.if_backend)
    return b"".join((header, write_text(condition), put_body))


def read_update(body: bytes | memoryview) -> tuple[FlowUpdate, memoryview]:
    """Decodes a FLOW_UPDATE body into its options and the embedded FLOW_PUT body. Raises InvalidArgument."""
    condition, end = read_text(body, _HEADER.size)
    *times, existence, fields = _HEADER.unpack_from(body)
    return FlowUpdate(*_decode_options(existence, condition, fields), *times), memoryview(body)[end:]


@lru_cache(maxsize=256)
def _decode_options(existence: int, condition: bytes, fields: int) -> tuple[Existence, BackendMatch | None, FieldMask]:
    if existence > sum(Existence) or fields > ALL_FIELDS:
        raise InvalidArgument("body", "has unknown conditions or fields")
    return Existence(existence), _decode_backend(condition) if condition else None, FieldMask(fields)


def _encode_backend(backend: BackendMatch) -> bytes:
    """Encodes a backend condition as `i32 port (-1 if unset) | u16 length | name | (u8 key width | u128 base | u128
    mask)…`."""
    networks = [
        _NETWORK.pack(each.key_bytes, each.base.to_bytes(16), each.mask.to_bytes(16)) for each in backend.networks
    ]
    return b"".join((_PORT.pack(-1 if backend.port is None else backend.port), write_text(backend.name), *networks))


def _decode_backend(encoded: bytes) -> BackendMatch:
    name, end = read_text(encoded, _PORT.size)
    (port,) = _PORT.unpack_from(encoded)
    if (len(encoded) - end) % _NETWORK.size or not -1 <= port <= U16_MAX:
        raise InvalidArgument("if_backend", "is malformed")
    networks = tuple(
        Network(key_bytes, int.from_bytes(base), int.from_bytes(mask))
        for key_bytes, base, mask in _NETWORK.iter_unpack(encoded[end:])
    )
    if any(each.key_bytes not in SLOT_BYTES or (each.base | each.mask) >> 8 * each.address_bytes for each in networks):
        raise InvalidArgument("if_backend", "has an invalid network")
    return BackendMatch(port=None if port < 0 else port, name=name, networks=networks)


def apply(tables: FlowTables, body: memoryview, now_ms: int) -> tuple[pb.UpdateFlowsResponse, list[FlowChanges]]:
    """Applies a FLOW_UPDATE command at cluster time `now_ms`. The response contains each flow's live record after the
    update."""
    update, put_body = read_update(body)
    origin, encoded = read_put(put_body)
    if not origin:
        raise InvalidArgument("origin", "is empty")
    tables.check_own(origin)
    updater = _Updater(tables, origin, update, max(now_ms, update.now_ms))
    try:
        batch = unpacked(encoded, records_max=_RECORDS_MAX, bytes_max=_BYTES_MAX)
        info = validate_batch(batch, records_max=_RECORDS_MAX, bytes_max=_BYTES_MAX)
        is_bulk = info.count >= _BULK_RECORDS_MIN and info.kind in PAIRS
        result = updater.in_bulk(encoded, batch, info) if is_bulk else None
        applied, found = result or updater.one_by_one(iter_pairs(batch, info), info)
    except FlowError as error:
        raise InvalidArgument("batch", str(error)) from error
    response = pb.UpdateFlowsResponse(records=applied.count(1), applied=applied)
    packed = response.packed
    packed.found, origins, packed.batch, packed.variable = found
    packed.origins.extend(origins)
    return response, updater.changes


class _Updater:
    """Evaluates the conditions of one FLOW_UPDATE command and writes the records that meet them."""
    def __init__(self, tables: FlowTables, origin: str, update: FlowUpdate, now_ms: int) -> None:
        self._tables, self._origin, self._update, self._now_ms = tables, origin, update, now_ms
        self._links = tables.links
        if self._links.imports:
            self._links = copy(self._links)
            self._links.hold_ms, self._links.began_ms = update.hold_ms, update.began_ms
        self._if_absent = Existence.ABSENT in update.existence
        self._if_present = Existence.PRESENT in update.existence
        self._if_unassigned = Existence.UNASSIGNED in update.existence
        self._has_ipv6 = any(KEY_V6_BYTES in table.stores for table in tables.tables.values())
        """Whether any IPv6 store exists, in which case IPv4 flows may be stored under IPv4-mapped addresses."""
        self.changes: list[FlowChanges] = []

    def one_by_one(self, pairs: Iterable[tuple[bytes, bytes]], info: BatchInfo) -> tuple[bytes, PackedFlows]:
        """Applies the update record by record, for any kind of batch. Returns one byte per record (1 if it was written)
        and the live records."""
        keys: list[bytes] = []
        live: dict[bytes, FlowEntry | None] = {}
        written: dict[bytes, bytes] = {}
        applied = bytearray()
        for given_key, given in pairs:
            keys.append(key := plain_key(given_key))
            if key not in live:
                live[key] = self._get(key)
            applied.append(passes := self._admits(live[key]))
            if passes:
                written[key] = value = self._new_value(live[key], given)
                live[key] = None if is_past(value, self._now_ms) else FlowEntry(self._origin, key, value)
        if not self._write(_batches(written)):
            live = {key: self._get(key) for key in live}
        return bytes(applied), _packed_flows(info.kind, keys, live)

    def _get(self, key: bytes) -> FlowEntry | None:
        entry = self._tables.get(key, self._now_ms, "", self._links)
        if entry is None and self._has_ipv6 and (mapped := twin(key)):
            return self._tables.get(mapped, self._now_ms, "", self._links)
        return entry

    def _admits(self, live: FlowEntry | None) -> bool:
        if live is None:
            return self._if_absent
        if self._if_unassigned and backend_of(live.value) is None:
            return True
        condition = self._update.if_backend
        return self._if_present or (condition is not None and condition.matches(live.value))

    def _new_value(self, live: FlowEntry | None, given: bytes) -> bytes:
        deadline_ms, updated_ms = times_ms(given)
        if live is not None:  # the new record must be newer, so that reads return it
            updated_ms = max(updated_ms, min(times_ms(live.value)[1] + 1, U64_MAX))
        value = _TIMES.pack(self._update.deadline_ms or deadline_ms, updated_ms) + given[_TIMES.size :]
        fields = self._update.fields
        return merge_value(fields, live.value, value) if live is not None and fields else value

    def in_bulk(self, encoded: Buffer, batch: Buffer, info: BatchInfo) -> tuple[bytes, PackedFlows] | None:
        """Applies the update to fixed-width records with NumPy, with the same result as `apply_sequentially`. `batch`
        is the unpacked form of `encoded`. Returns None without changing anything if the batch needs the sequential
        path."""
        keys, slots = parts_of(batch, info.kind)
        keys = keys.copy()
        if _may_repeat(keys) or (info.kind is BatchKind.V6 and are_mapped(keys).any()):
            return None
        update, lookup = self._update, self._look_up(keys)
        marks, stored = lookup.slots()
        is_live = marks != 0
        passes: Mask = np.where(is_live, self._if_present, self._if_absent)
        if (self._if_present or self._if_unassigned or update.if_backend) and (marks >= IN_VARIABLE).any():
            return None
        if self._if_unassigned:
            passes |= is_live & (values_of(stored)["flags"] & HAS_BACKEND == 0)
        if update.if_backend is not None:
            passes |= is_live & matches(FlowFilter(backend=update.if_backend), keys, stored)
        if not passes.any():
            return passes.tobytes(), lookup.answer()
        replaced, are_all = np.flatnonzero(passes & is_live), bool(passes.all())
        if update.deadline_ms or replaced.size or not are_all:
            if update.fields and not have_same_direction(stored[replaced], slots[replaced]):
                return None
            slots = self._new_slots(slots, replaced, stored[replaced])
            encoded = batch = fixed_batch(keys, slots) if are_all else fixed_batch(keys[passes], slots[passes])
        if self._write([encoded]) and are_all and int(deadlines_of(slots).min()) > self._now_ms:
            return passes.tobytes(), PackedFlows(passes.tobytes(), (self._origin,), bytes(batch), b"")
        return passes.tobytes(), self._look_up(keys).answer()

    def _new_slots(self, given: Raw, replaced: I64, old: Raw) -> Raw:
        """Computes the values to store for a fixed-width batch, as the vectorized form of `_compute_value`. `old`
        contains the live values of the records at the indexes `replaced`."""
        slots, update = given.copy(), self._update
        if update.deadline_ms:
            values_of(slots)["deadline_ms"] = update.deadline_ms
        if replaced.size:
            new = slots[replaced]
            updated_ms = values_of(new)["updated_ms"]
            updated_ms[:] = np.maximum(updated_ms, later(values_of(old)["updated_ms"], 1))
            slots[replaced] = merge_slots(update.fields, old, new) if update.fields else new
        return slots

    def _look_up(self, keys: Raw) -> LookUp:
        tables, lookup = self._tables.of(""), LookUp(keys, self._now_ms, self._links)
        lookup.piece(tables, 0, len(keys))
        if (twins := lookup.twins(tables)) is not None:
            places, mapped = twins
            other = LookUp(mapped, self._now_ms, self._links)
            other.piece(tables, 0, len(mapped))
            lookup.adopt(other, places)
        return lookup

    def _write(self, encoded: Sequence[Buffer]) -> bool:
        """Writes flow batches to the table. Returns False if a timestamp had to be raised, in which case the stored
        records differ from the input."""
        batches = [read_batch(batch) for batch in encoded]
        self._tables.check_room(self._origin, batches)
        is_unchanged = True
        for batch in batches:
            self.changes.append(change := flow_order.write(self._tables, self._origin, batch))
            is_unchanged &= change.written is batch.written
        return is_unchanged


def _may_repeat(keys: Raw) -> bool:
    """Returns whether any two keys have the same 64-bit hash. This detects possible duplicates much faster than sorting
    the keys."""
    hashes = np.zeros(len(keys), np.uint64)
    for words in keys.view("<u8").reshape(len(keys), -1).T:
        hashes = (hashes ^ (hashes >> np.uint64(32)) ^ words) * _HASH_FACTOR
    hashes.sort()
    return bool((hashes[1:] == hashes[:-1]).any())


def _batches(values: dict[bytes, bytes]) -> list[bytes]:
    """Encodes flow records of mixed layouts as one batch per batch kind."""
    fixed: dict[BatchKind, list[bytes]] = {}
    variable: list[tuple[bytes, bytes]] = []
    for key, value in values.items():
        if len(value) == SLOT_BYTES[len(key)]:
            fixed.setdefault(_FIXED_KINDS[len(key)], []).append(key + value)
        else:
            variable.append((key, value))
    batches = [joined(kind, len(records), records) for kind, records in fixed.items()]
    return [*batches, variable_batch(variable)] if variable else batches


def _packed_flows(kind: BatchKind, keys: list[bytes], live: dict[bytes, FlowEntry | None]) -> PackedFlows:
    """Encodes the live records for the response. Records that do not fit the fixed-width `kind` go into a
    variable-width batch."""
    origins: dict[str, int] = {}
    marks, fixed, variable = bytearray(), list[bytes](), list[tuple[bytes, bytes]]()
    widths = _WIDTHS.get(kind)
    for key in keys:
        if (entry := live[key]) is None:
            marks.append(0)
            continue
        mark, value = origins.setdefault(entry.origin, len(origins) + 1), entry.value
        if (len(key), len(value)) == widths:
            fixed.append(key + value)
        else:
            variable.append((key, widened(value) if len(value) == NARROW_BYTES else value))
            mark |= IN_VARIABLE
        marks.append(mark)
    batch = joined(kind, len(fixed), fixed) if fixed else b""
    return PackedFlows(bytes(marks), tuple(origins), batch, variable_batch(variable) if variable else b"")
