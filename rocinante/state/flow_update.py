"""Applies FLOW_UPDATE commands, which write flows conditionally or partially (cluster version 5 and later).

Each record in the batch is compared with the flow's live record: the one that a read would return, which may belong to
a linked datacenter. Records that meet the condition are written as in FLOW_PUT. If a key occurs twice, the second
occurrence sees the effect of the first. From cluster version 6, a *renewal*, which selects only the deadline, keeps the
timestamp of a live record (`tables/record_copies.py`).

`_FlowUpdater.apply_vectorized` handles typical batches with NumPy. `apply_sequentially` handles any batch and defines
the semantics. Most small commands are evaluated by the C extension instead (`flow_write_runs.py`)."""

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
    RawArray,
    build_batch,
    build_fixed_width_batch,
    build_variable_length_batch,
    split_batch,
    validate_batch,
    view_value_fields,
)
from rocinante.flows.field_mask import (
    ALL_FIELDS,
    WHOLE_RECORD,
    FieldMask,
    have_same_direction,
    merge_value,
    merge_value_arrays,
)
from rocinante.flows.filter import BackendMatch, NetworkPrefix, unpack_backend
from rocinante.flows.ipv4_mapped import find_mapped_keys
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES, alternate_key, unmap_key
from rocinante.flows.matching import match_records
from rocinante.flows.record import HAS_BACKEND, U16_MAX, U64_MAX
from rocinante.flows.value import NARROW_BYTES, is_past, widen_value
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.state import flow_causal_order
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.flow_decisions import (
    DecisionTimes,
    check_decision_count,
    decode_decisions,
    encode_decisions,
    find_release_times,
)
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.explicit_deadlines import (
    EXPLICIT,
    expand_sources,
)
from rocinante.tables.flow_commands import (
    decode_deadline_sources,
    decode_prefixed_bytes,
    decode_put,
    encode_prefixed_bytes,
)
from rocinante.tables.flow_lookup import VARIABLE_RECORD_FLAG, BulkFlowLookup, BulkLookupResult, look_up_flows
from rocinante.tables.flow_rows import StoredFlow, add_saturating, parse_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import I64
from rocinante.tables.reassignments import write_batch
from rocinante.tables.record_copies import DEADLINE_BYTES
from rocinante.tables.rows import get_slot_deadlines

UPDATE_TIMES: Final = struct.Struct(">QQQQ")
"""The start of a FLOW_UPDATE body: `deadline_ms`, `now_ms`, `hold_ms` and `node_start_ms`."""
_RULES_LAYOUT: Final = struct.Struct(">BI")
_HEADER: Final = struct.Struct(">QQQQBI")
_HAS_LIFETIMES: Final = 0x80
"""Flag in the existence byte: `UpdateLifetimes` follow the backend condition. Requires cluster version 6."""
_HAS_DECISIONS: Final = 0x40
"""Flag in the existence byte: decisions precede the FLOW_PUT body. Requires cluster version 7."""
_PORT_LAYOUT: Final = struct.Struct(">i")
_NETWORK_LAYOUT: Final = struct.Struct(">B16s16s")
_TIMESTAMPS_LAYOUT: Final = struct.Struct(">QQ")
_BULK_RECORDS_MIN: Final = 24
"""Minimum batch size for the vectorized path. Smaller batches are faster to apply record by record. The two paths
number the origins of a response differently, so this value and `native/flow_writes.c` must agree on all nodes."""
_HASH_FACTOR: Final = np.uint64(0x9E3779B97F4A7C15)
_FIXED_KINDS: Final = {KEY_V4_BYTES: BatchKind.V4, KEY_V6_BYTES: BatchKind.V6}
_WIDTHS_BY_KIND: Final = {kind: (key_bytes, SLOT_BYTES[key_bytes]) for key_bytes, kind in _FIXED_KINDS.items()}
_RECORDS_MAX, _BYTES_MAX = limits.FLOW_UPDATE_RECORDS_MAX, limits.FLOW_BATCH_BYTES_MAX
_BatchWrite = tuple[Buffer, bytes]
"""A batch and the sources of its deadlines (`tables/explicit_deadlines.py`)."""


class ExistenceCondition(IntFlag):
    """Update conditions that test whether a flow exists, without naming a specific backend."""

    ABSENT = 1
    PRESENT = 2
    UNASSIGNED = 4
    """The flow exists but has no backend address."""


class FlowUpdateOptions(NamedTuple):
    """The options of a FLOW_UPDATE command. A record is written if its flow satisfies `existence` or `if_backend`."""

    existence: ExistenceCondition
    if_backend: BackendMatch | None = None
    fields: FieldMask = WHOLE_RECORD
    deadline_ms: int = 0
    """Overrides the deadline of every record in the batch. With 0, each record keeps its own deadline."""
    now_ms: int = 0
    hold_ms: int = 0
    node_start_ms: int = 0
    """The proposing node's `LinkRegistry.started_ms`. Together with `now_ms` and `hold_ms`, it determines which records
    have expired (`get_origin_time_ms`). The command carries all three because they differ between nodes."""
    lifetimes: UpdateLifetimes | None = None
    decisions: Sequence[DecisionTimes] = ()
    """The times of each record of a delayed write (`flow_decisions.py`)."""


def encode_flow_update(update: FlowUpdateOptions, put_body: bytes) -> bytes:
    """Encodes the body of a FLOW_UPDATE command: `u64 deadline | u64 now | u64 hold | u64 node start | u8 existence |
    u32 fields | u16 length | backend | lifetimes, if any | decisions, if any | FLOW_PUT body`."""
    times = UPDATE_TIMES.pack(update.deadline_ms, update.now_ms, update.hold_ms, update.node_start_ms)
    return b"".join((times, encode_update_rules(update), put_body))


def encode_update_rules(update: FlowUpdateOptions) -> bytes:
    """Encodes the conditions and fields of an update, which follow `UPDATE_TIMES` in its body."""
    condition = b"" if update.if_backend is None else _encode_backend_condition(update.if_backend)
    lifetimes = b"" if update.lifetimes is None else update.lifetimes.encode()
    decisions = encode_decisions(update.decisions) if update.decisions else b""
    existence = int(update.existence) | (_HAS_LIFETIMES if lifetimes else 0) | (_HAS_DECISIONS if decisions else 0)
    return _RULES_LAYOUT.pack(existence, update.fields) + encode_prefixed_bytes(condition) + lifetimes + decisions


def decode_flow_update(
    body: bytes | memoryview, version: ClusterVersion = LATEST_CLUSTER_VERSION
) -> tuple[FlowUpdateOptions, memoryview]:
    """Decodes a FLOW_UPDATE body into its options and the embedded FLOW_PUT body. Raises InvalidArgument."""
    condition, end = decode_prefixed_bytes(body, _HEADER.size)
    deadline_ms, now_ms, hold_ms, node_start_ms, existence, fields = _HEADER.unpack_from(body)
    lifetimes = None
    if version.neutral_renewals and existence & _HAS_LIFETIMES:
        existence ^= _HAS_LIFETIMES
        lifetimes, end = UpdateLifetimes.decode(body, end)
    decisions: Sequence[DecisionTimes] = ()
    if existence & _HAS_DECISIONS:
        existence ^= _HAS_DECISIONS
        decisions, end = decode_decisions(body, end)
    existence_condition, if_backend, field_mask = _decode_options(existence, condition, fields)
    update = FlowUpdateOptions(
        existence_condition, if_backend, field_mask, deadline_ms, now_ms, hold_ms, node_start_ms, lifetimes, decisions
    )
    return update, memoryview(body)[end:]


@lru_cache(maxsize=256)
def _decode_options(
    existence: int, condition: bytes, fields: int
) -> tuple[ExistenceCondition, BackendMatch | None, FieldMask]:
    if existence > sum(ExistenceCondition) or fields > ALL_FIELDS:
        raise InvalidArgument("body", "has unknown conditions or fields")
    return ExistenceCondition(existence), _decode_backend_condition(condition) if condition else None, FieldMask(fields)


def _encode_backend_condition(backend: BackendMatch) -> bytes:
    """Encodes a backend condition as `i32 port (-1 if unset) | u16 length | name | (u8 key width | u128 base | u128
    mask)…`."""
    networks = [
        _NETWORK_LAYOUT.pack(network.key_bytes, network.base.to_bytes(16), network.mask.to_bytes(16))
        for network in backend.networks
    ]
    return b"".join(
        (
            _PORT_LAYOUT.pack(-1 if backend.port is None else backend.port),
            encode_prefixed_bytes(backend.name),
            *networks,
        )
    )


def _decode_backend_condition(encoded: bytes) -> BackendMatch:
    name, end = decode_prefixed_bytes(encoded, _PORT_LAYOUT.size)
    (port,) = _PORT_LAYOUT.unpack_from(encoded)
    if (len(encoded) - end) % _NETWORK_LAYOUT.size or not -1 <= port <= U16_MAX:
        raise InvalidArgument("if_backend", "is malformed")
    networks = tuple(
        NetworkPrefix(key_bytes, int.from_bytes(base), int.from_bytes(mask))
        for key_bytes, base, mask in _NETWORK_LAYOUT.iter_unpack(encoded[end:])
    )
    if any(
        network.key_bytes not in SLOT_BYTES or (network.base | network.mask) >> 8 * network.address_bytes
        for network in networks
    ):
        raise InvalidArgument("if_backend", "has an invalid network")
    return BackendMatch(port=None if port < 0 else port, name=name, networks=networks)


def apply_flow_update(
    tables: FlowTables, body: memoryview, now_ms: int, version: ClusterVersion
) -> tuple[pb.UpdateFlowsResponse, list[FlowChangeEvent]]:
    """Applies a FLOW_UPDATE command at cluster time `now_ms`. The response contains each flow's live record after the
    update."""
    update, put_body = decode_flow_update(body, version)
    origin, encoded = decode_put(put_body)
    if not origin:
        raise InvalidArgument("origin", "is empty")
    tables.check_origin_writable(origin)
    updater = _FlowUpdater(tables, origin, update, max(now_ms, update.now_ms))
    try:
        batch = unpacked(encoded, records_max=_RECORDS_MAX, bytes_max=_BYTES_MAX)
        info = validate_batch(batch, records_max=_RECORDS_MAX, bytes_max=_BYTES_MAX)
        if update.lifetimes is not None and len(update.lifetimes.classes) != info.count:
            raise InvalidArgument("timeouts", "do not match the number of records")
        if update.decisions:
            check_decision_count(len(update.decisions), info.count)
        sources = expand_sources(decode_deadline_sources(put_body, info.count), info.count)
        is_bulk = info.count >= _BULK_RECORDS_MIN and info.kind in PAIRS and not update.decisions
        result = updater.apply_vectorized(encoded, batch, info, sources) if is_bulk else None
        applied, live_records = result or updater.apply_sequentially(iter_pairs(batch, info), info, sources)
    except FlowError as error:
        raise InvalidArgument("batch", str(error)) from error
    response = pb.UpdateFlowsResponse(
        records=applied.count(1), applied=applied, decisions_checked=bool(update.decisions)
    )
    packed = response.packed
    packed.found, origins, packed.batch, packed.variable = live_records
    packed.origins.extend(origins)
    return response, updater.changes


class _FlowUpdater:
    """Evaluates the conditions of one FLOW_UPDATE command and writes the records that meet them."""

    def __init__(self, tables: FlowTables, origin: str, update: FlowUpdateOptions, now_ms: int) -> None:
        self._tables = tables
        self._origin = origin
        self._update = update
        self._now_ms = now_ms
        self._links = tables.links
        if self._links.imports:
            self._links = copy(self._links)
            self._links.hold_ms, self._links.started_ms = update.hold_ms, update.node_start_ms
        self._if_absent = ExistenceCondition.ABSENT in update.existence
        self._if_present = ExistenceCondition.PRESENT in update.existence
        self._if_unassigned = ExistenceCondition.UNASSIGNED in update.existence
        self._is_renewal = tables.links.neutral_renewals and update.fields == FieldMask.DEADLINE_MS
        self._writes_deadline = not update.fields or FieldMask.DEADLINE_MS in update.fields
        self._has_ipv6 = any(KEY_V6_BYTES in table.stores for table in tables.tables.values())
        """Whether any IPv6 store exists, in which case IPv4 flows may be stored under IPv4-mapped addresses."""
        self.changes: list[FlowChangeEvent] = []

    def apply_sequentially(
        self, pairs: Iterable[tuple[bytes, bytes]], info: BatchInfo, sources: bytes
    ) -> tuple[bytes, BulkLookupResult]:
        """Applies the update record by record, for any kind of batch. Returns one byte per record (1 if it was written)
        and the live records."""
        records = [(unmap_key(key), value) for key, value in pairs]
        keys = [key for key, _ in records]
        decisions = self._update.decisions
        released_ms = find_release_times(self._tables, keys) if decisions else {}
        live: dict[bytes, StoredFlow | None] = {}
        written: dict[bytes, bytes] = {}
        renewed: dict[bytes, bytes] = {}
        explicit: dict[bytes, bool] = {}
        applied = bytearray()
        for position, (key, requested) in enumerate(records):
            if key not in live:
                live[key] = self._get_live_record(key)
            new_value = requested if self._meets_condition(live[key]) else None
            if decisions and new_value is not None:
                new_value = _date_value(new_value, decisions[position], live[key], released_ms.get(key, 0))
            applied.append(new_value is not None)
            if new_value is not None:
                old = live[key]
                was_explicit = explicit[key] if key in explicit else self._has_explicit_deadline(old)
                value = self._compute_stored_value(position, old, new_value, is_explicit=was_explicit)
                keeps_deadline = old is not None and old.value[:DEADLINE_BYTES] == value[:DEADLINE_BYTES]
                explicit[key] = sources[position] == EXPLICIT and (old is None or self._writes_deadline)
                explicit[key] |= was_explicit and keeps_deadline
                is_renewed = self._is_renewal and live[key] is not None and key not in written
                (renewed if is_renewed else written)[key] = value
                live[key] = None if is_past(value, self._now_ms) else StoredFlow(self._origin, key, value)
        is_live_as_written = self._write_batches(_encode_batches(written, explicit), _encode_batches(renewed, explicit))
        # A record that is written with a past deadline can uncover another origin's.
        if not is_live_as_written or not all(map(live.get, explicit)):
            live = {key: self._get_live_record(key) for key in live}
        return bytes(applied), _pack_live_records(info.kind, keys, live)

    def _get_live_record(self, key: bytes) -> StoredFlow | None:
        entry = self._tables.get(key, self._now_ms, "", self._links)
        if entry is None and self._has_ipv6 and (mapped := alternate_key(key)):
            return self._tables.get(mapped, self._now_ms, "", self._links)
        return entry

    def _has_explicit_deadline(self, live: StoredFlow | None) -> bool:
        if live is None or live.origin != self._origin:
            return False
        store = self._tables.tables[self._origin].stores[len(live.key)]
        return bool(store.explicit_deadlines.read(np.array([store.find_one(live.key)]))[0])

    def _mask_explicit_deadlines(self, keys: RawArray, lookup: BulkFlowLookup) -> Mask:
        """Checks the live records, as the vectorized form of `_has_explicit_deadline`."""
        is_explicit = np.zeros(len(keys), np.bool_)
        if (store := self._tables.get_store(self._origin, keys.dtype.itemsize)) is not None:
            is_own = lookup.mask_origin(self._origin)
            is_explicit[is_own] = store.explicit_deadlines.read(store.find(keys[is_own]))
        return is_explicit

    def _meets_condition(self, live: StoredFlow | None) -> bool:
        if live is None:
            return self._if_absent
        if self._if_unassigned and unpack_backend(live.value) is None:
            return True
        condition = self._update.if_backend
        return self._if_present or (condition is not None and condition.matches(live.value))

    def _compute_stored_value(
        self, position: int, live: StoredFlow | None, new_value: bytes, *, is_explicit: bool
    ) -> bytes:
        update = self._update
        deadline_ms, updated_ms = times_ms(new_value)
        deadline_ms = update.deadline_ms or deadline_ms
        if live is None:
            return _with_deadline(new_value, deadline_ms)
        live_deadline_ms, live_updated_ms = times_ms(live.value)
        if self._is_renewal:
            value = _with_deadline(live.value, deadline_ms)
        else:
            # The new record must be newer, so that reads return it.
            updated_ms = max(updated_ms, min(live_updated_ms + 1, U64_MAX))
            value = _TIMESTAMPS_LAYOUT.pack(deadline_ms, updated_ms) + new_value[_TIMESTAMPS_LAYOUT.size :]
            if update.fields:
                value = merge_value(update.fields, live.value, value)
        if update.lifetimes is not None:
            deadline_ms = update.lifetimes.derive_deadline(
                update.fields, position, live.value, value, self._now_ms, is_explicit=is_explicit
            )
            value = _with_deadline(value, deadline_ms)
        if (
            0 < live_deadline_ms <= self._now_ms
            and times_ms(value)[0] == live_deadline_ms
            and self._may_keep_held_deadline()
        ):
            remaining_ms = live_deadline_ms - self._links.get_origin_time_ms(live.origin, self._now_ms)
            value = _with_deadline(value, min(self._now_ms + remaining_ms, U64_MAX))
        return value

    def _may_keep_held_deadline(self) -> bool:
        """Returns whether the update may keep the deadline of a record that is live only because its origin's clock is
        held or behind. Such a deadline is converted to the local clock, or the write would end the flow."""
        links = self._links
        return links.neutral_renewals and bool(links.imports) and not (self._update.deadline_ms or self._is_renewal)

    def apply_vectorized(
        self, encoded: Buffer, batch: Buffer, info: BatchInfo, sources: bytes
    ) -> tuple[bytes, BulkLookupResult] | None:
        """Applies the update to fixed-width flow records with NumPy, with the same result as `apply_sequentially`.
        `batch` is the decompressed, row-wise form of `encoded`. Returns None without changing anything if the batch
        needs the sequential path."""
        keys, slots = split_batch(batch, info.kind)
        keys = keys.copy()
        if self._is_renewal and self._if_absent:
            return None
        if _may_have_duplicates(keys) or (info.kind is BatchKind.V6 and find_mapped_keys(keys).any()):
            return None
        update, lookup = self._update, self._look_up_live_records(keys)
        marks, stored = lookup.get_statuses_and_values()
        is_live = marks != 0
        passes: Mask = np.where(is_live, self._if_present, self._if_absent)
        if (self._if_present or self._if_unassigned or update.if_backend) and (marks >= VARIABLE_RECORD_FLAG).any():
            return None
        if self._if_unassigned:
            passes |= is_live & (view_value_fields(stored)["flags"] & HAS_BACKEND == 0)
        if update.if_backend is not None:
            passes |= is_live & match_records(FlowFilter(backend=update.if_backend), keys, stored)
        if not passes.any():
            return passes.tobytes(), lookup.build_result()
        replaced, all_pass = np.flatnonzero(passes & is_live), bool(passes.all())
        is_explicit = np.frombuffer(sources, np.bool_) & (~is_live | self._writes_deadline)
        if update.deadline_ms or replaced.size or not all_pass:
            if update.fields and not self._is_renewal and not have_same_direction(stored[replaced], slots[replaced]):
                return None
            # The previous flags do not matter if every record gets an explicit deadline, as in a renewal.
            was_explicit = (is_explicit if is_explicit.all() else self._mask_explicit_deadlines(keys, lookup))[replaced]
            slots = self._compute_stored_values(slots, replaced, stored[replaced], was_explicit)
            is_explicit[replaced] |= was_explicit & (get_slot_deadlines(slots) == get_slot_deadlines(stored))[replaced]
            if self._may_keep_held_deadline() and (get_slot_deadlines(slots)[replaced] <= self._now_ms).any():
                return None
            encoded = batch = (
                build_fixed_width_batch(keys, slots)
                if all_pass
                else build_fixed_width_batch(keys[passes], slots[passes])
            )
        writes = [(encoded, is_explicit[passes].tobytes())]
        is_live_as_written = self._write_batches([], writes) if self._is_renewal else self._write_batches(writes, [])
        if is_live_as_written and all_pass and int(get_slot_deadlines(slots).min()) > self._now_ms:
            return passes.tobytes(), BulkLookupResult(passes.tobytes(), (self._origin,), bytes(batch), b"")
        return passes.tobytes(), self._look_up_live_records(keys).build_result()

    def _compute_stored_values(self, new_slots: RawArray, replaced: I64, old: RawArray, is_explicit: Mask) -> RawArray:
        """Computes the values to store for a fixed-width batch, as the vectorized form of `_compute_stored_value`.
        `old` contains the live values of the records at the indexes `replaced`."""
        slots, update = new_slots.copy(), self._update
        if update.deadline_ms:
            view_value_fields(slots)["deadline_ms"] = update.deadline_ms
        if replaced.size:
            new = slots[replaced]
            old_ms = view_value_fields(old)["updated_ms"]
            updated_ms = view_value_fields(new)["updated_ms"]
            updated_ms[:] = old_ms if self._is_renewal else np.maximum(updated_ms, add_saturating(old_ms, 1))
            if update.fields:
                new = merge_value_arrays(update.fields, old, new)
            if update.lifetimes is not None:
                deadlines = update.lifetimes.derive_deadlines(
                    update.fields, replaced, old, new, self._now_ms, is_explicit
                )
                view_value_fields(new)["deadline_ms"] = deadlines
            slots[replaced] = new
        return slots

    def _look_up_live_records(self, keys: RawArray) -> BulkFlowLookup:
        return look_up_flows(self._tables.select_tables(""), keys, self._now_ms, self._links)

    def _write_batches(self, decided: Sequence[_BatchWrite], renewed: Sequence[_BatchWrite]) -> bool:
        """Writes flow batches to the table. Returns False if reads may return other records than these, because a
        timestamp had to be raised or another origin may have a longer-lived copy."""
        batches = [(parse_batch(batch), sources) for batch, sources in decided]
        renewals = [(parse_batch(batch), sources) for batch, sources in renewed]
        self._tables.check_capacity(self._origin, [batch for batch, _ in batches + renewals])
        self.changes += [
            write_batch(self._tables, self._origin, batch, self._now_ms, sources) for batch, sources in renewals
        ]
        is_unchanged = not renewals or len(self._tables.tables) == 1
        for batch, sources in batches:
            change = flow_causal_order.write_local_batch(self._tables, self._origin, batch, self._now_ms, sources)
            self.changes.append(change)
            is_unchanged &= change.raw_batch is batch.raw_batch
        return is_unchanged


def _date_value(value: bytes, times: DecisionTimes, live: StoredFlow | None, released_ms: int) -> bytes | None:
    """Returns the value of a delayed write with its timestamp, or None if the flow was assigned or released later."""
    latest_ms = times_ms(live.value)[1] if live is not None and unpack_backend(live.value) else released_ms
    if latest_ms > times.decided_ms:
        return None
    stamp_ms = max(times.stamp_ms, min(released_ms + 1, times.decided_ms))
    return _TIMESTAMPS_LAYOUT.pack(times_ms(value)[0], stamp_ms) + value[_TIMESTAMPS_LAYOUT.size :]


def _with_deadline(value: bytes, deadline_ms: int) -> bytes:
    return deadline_ms.to_bytes(DEADLINE_BYTES) + value[DEADLINE_BYTES:]


def _may_have_duplicates(keys: RawArray) -> bool:
    """Returns whether any two keys have the same 64-bit hash. This detects possible duplicates much faster than sorting
    the keys."""
    hashes = np.zeros(len(keys), np.uint64)
    for words in keys.view("<u8").reshape(len(keys), -1).T:
        hashes = (hashes ^ (hashes >> np.uint64(32)) ^ words) * _HASH_FACTOR
    hashes.sort()
    return bool((hashes[1:] == hashes[:-1]).any())


def _encode_batches(values: dict[bytes, bytes], explicit: dict[bytes, bool]) -> list[_BatchWrite]:
    """Encodes flow records as one batch per record layout."""
    fixed: dict[BatchKind, list[bytes]] = {}
    variable: list[tuple[bytes, bytes]] = []
    for key, value in values.items():
        if len(value) == SLOT_BYTES[len(key)]:
            fixed.setdefault(_FIXED_KINDS[len(key)], []).append(key)
        else:
            variable.append((key, value))
    batches: list[_BatchWrite] = [
        (build_batch(kind, len(keys), [key + values[key] for key in keys]), bytes([explicit[key] for key in keys]))
        for kind, keys in fixed.items()
    ]
    if variable:
        batches.append((build_variable_length_batch(variable), bytes([explicit[key] for key, _ in variable])))
    return batches


def _pack_live_records(kind: BatchKind, keys: list[bytes], live: dict[bytes, StoredFlow | None]) -> BulkLookupResult:
    """Encodes the live records for the response. Records that do not fit the fixed-width `kind` go into a
    variable-width batch."""
    origins: dict[str, int] = {}
    marks = bytearray()
    fixed = list[bytes]()
    variable = list[tuple[bytes, bytes]]()
    widths = _WIDTHS_BY_KIND.get(kind)
    for key in keys:
        if (entry := live[key]) is None:
            marks.append(0)
            continue
        mark, value = origins.setdefault(entry.origin, len(origins) + 1), entry.value
        if (len(key), len(value)) == widths:
            fixed.append(key + value)
        else:
            variable.append((key, widen_value(value) if len(value) == NARROW_BYTES else value))
            mark |= VARIABLE_RECORD_FLAG
        marks.append(mark)
    batch = build_batch(kind, len(fixed), fixed) if fixed else b""
    return BulkLookupResult(
        bytes(marks), tuple(origins), batch, build_variable_length_batch(variable) if variable else b""
    )
