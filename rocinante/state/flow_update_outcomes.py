"""Evaluates one FLOW_UPDATE command with its rules (`flow_update_rules.py`), and encodes its outcome.

Sessions cache the outcome, so its bytes are replicated state, and they depend on whether the command is a *bulk*
update. A bulk update reads its live records as a packed lookup does (`tables/flow_lookup.py`): a flow that is stored
under IPv4-mapped addresses is converted to IPv4, and the response numbers all origins. Any other update lists only the
origins of its records, in order of appearance. Only a new cluster version could change which updates are bulk."""

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Final

import numpy as np

from rocinante.flows.batch import BatchKind, build_batch, build_variable_length_batch
from rocinante.flows.dtypes import FIXED_KINDS, SLOT_BYTES
from rocinante.flows.key import unmap_key
from rocinante.flows.layout import (
    BACKEND_OFFSET,
    BACKEND_V4,
    HAS_BACKEND,
    HEADER_BYTES,
    LOW_FLAGS_OFFSET,
    NARROW_BYTES,
    REVERSED,
    VARIABLE_RECORD_FLAG,
)
from rocinante.flows.value import widen_value
from rocinante.formats.protobuf_wire import encode_tag, encode_varint
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.state.command import UPDATE_OUTCOME_TAG
from rocinante.state.flow_update_rules import LiveRecords, UpdateEffect, UpdateRules
from rocinante.tables.flow_lookup import BulkFlowLookup, look_up_flows
from rocinante.tables.flows import FlowTables

BULK_RECORDS_MIN: Final = 24
_WIDTHS: Final = {kind: (key_bytes, SLOT_BYTES[key_bytes]) for kind, key_bytes in FIXED_KINDS.items()}
_PACKED_TAG: Final = encode_tag(pb.UpdateFlowsResponse, "packed")
_BATCH_TAG: Final = encode_tag(pb.PackedFlows, "batch")
_VARIABLE_TAG: Final = encode_tag(pb.PackedFlows, "variable")
_DECISIONS_CHECKED: Final = pb.UpdateFlowsResponse(decisions_checked=True).SerializeToString()


class EvaluatedUpdate:
    """A FLOW_UPDATE command or a group of them that has been evaluated, and whose records have yet to be written."""

    __slots__ = ("_counts", "_is_bulk", "_keys", "_kind", "_rules", "_tables", "effect")

    def __init__(
        self,
        tables: FlowTables,
        rules: UpdateRules,
        kind: BatchKind,
        counts: list[int],
        keys: list[bytes],
        records: list[tuple[bytes, bytes]],
        sources: bytes,
    ) -> None:
        """`counts` has the number of records of each command. `keys` are those of the records, with IPv4-mapped
        addresses converted to IPv4 (`unmap_keys`)."""
        self._tables = tables
        self._rules = rules
        self._kind = kind
        self._counts = counts
        self._keys = keys
        effect = self._decide_in_bulk(records, sources) if counts[0] >= BULK_RECORDS_MIN else None
        self._is_bulk = effect is not None
        self.effect = effect or rules.decide(records, sources, rules.read(keys))

    def _decide_in_bulk(self, records: list[tuple[bytes, bytes]], sources: bytes) -> UpdateEffect | None:
        """Returns the effect of a bulk update, or None if the command is not one."""
        rules, keys = self._rules, self._keys
        if self._kind not in FIXED_KINDS or rules.options.decisions or (rules.is_renewal and rules.if_absent):
            return None
        old: LiveRecords = dict.fromkeys(keys)
        if len(old) < len(keys) or set(map(len, keys)) != {FIXED_KINDS[self._kind]}:
            return None
        lookup = self._look_up()
        if rules.can_replace and lookup.has_variable_records:
            return None
        old.update(lookup.iter_flows())
        effect = rules.decide(records, sources, old.copy(), _have_same_backend_bytes)
        if rules.options.fields and not rules.is_renewal:
            for (key, value), is_applied in zip(records, effect.applied, strict=True):
                flow = old[key]
                if is_applied and flow and (flow[2][LOW_FLAGS_OFFSET] ^ value[LOW_FLAGS_OFFSET]) & REVERSED:
                    return None
        return None if effect.has_held_deadline else effect

    def _look_up(self) -> BulkFlowLookup:
        keys = np.frombuffer(b"".join(self._keys), f"V{FIXED_KINDS[self._kind]}")
        return look_up_flows(self._tables.select_tables(""), keys, self._rules.now_ms, self._rules.links)

    def encode_outcomes(self, has_raised_timestamps: bool) -> list[bytes]:
        """Returns the encoded UpdateFlowsResponse of each command. Call it after the records are written."""
        applied, renewed, _, _, live, has_expired, _ = self.effect
        may_have_copies = renewed and len(self._tables.tables) > 1
        is_live_as_written = not (has_raised_timestamps or has_expired or may_have_copies)
        if self._is_bulk and not (is_live_as_written and 0 not in applied):
            return [self._encode(applied, *self._look_up().build_result())]
        keys, counts = self._keys, self._counts
        if not is_live_as_written:
            live = self._rules.read(keys)
        found, origins, batch, variable = self._pack(keys, live)
        if len(counts) == 1:
            return [self._encode(applied, found, origins, batch, variable)]
        parts = pairwise(accumulate(counts, initial=0))
        if 0 in applied or found.count(1) < len(keys):
            return [self._encode(applied[start:stop], *self._pack(keys[start:stop], live)) for start, stop in parts]
        # Outcomes of the same size differ only in their records, with which they end.
        records = batch[HEADER_BYTES:]
        width = len(records) // len(keys)
        heads = {}
        for count in set(counts):
            own = build_batch(self._kind, count, [records[: count * width]])
            heads[count] = self._encode(applied[:count], found[:count], origins, own, b"")[: -count * width]
        return [heads[stop - start] + records[start * width : stop * width] for start, stop in parts]

    def _encode(self, applied: bytes, found: bytes, origins: tuple[str, ...], batch: bytes, variable: bytes) -> bytes:
        outcome = _encode_start(applied, found, origins, len(batch), len(variable)) + batch
        if variable:
            outcome += _encode_field_start(_VARIABLE_TAG, len(variable)) + variable
        return outcome + _DECISIONS_CHECKED if self._rules.options.decisions else outcome

    def _pack(self, keys: list[bytes], live: LiveRecords) -> tuple[bytes, tuple[str, ...], bytes, bytes]:
        """Returns the fields of PackedFlows. Records that do not fit the command's batch kind are variable."""
        origins: dict[str, int] = {}
        found = bytearray()
        fixed: list[bytes] = []
        variable: list[tuple[bytes, bytes]] = []
        widths = _WIDTHS.get(self._kind)
        for key in keys:
            if (flow := live[key]) is None:
                found.append(0)
                continue
            origin, _, value = flow
            number = origins.setdefault(origin, len(origins) + 1)
            if (len(key), len(value)) == widths:
                fixed.append(key + value)
            else:
                variable.append((key, widen_value(value) if len(value) == NARROW_BYTES else value))
                number |= VARIABLE_RECORD_FLAG
            found.append(number)
        batch = build_batch(self._kind, len(fixed), fixed) if fixed else b""
        return bytes(found), tuple(origins), batch, build_variable_length_batch(variable) if variable else b""


def unmap_keys(records: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Converts the keys that have IPv4-mapped addresses to IPv4."""
    return [(unmap_key(key), value) for key, value in records]


def _have_same_backend_bytes(first: bytes, second: bytes) -> bool:
    """Compares the backends of two fixed-width values, without converting IPv4-mapped addresses."""
    backend = slice(BACKEND_OFFSET, BACKEND_OFFSET + (6 if len(first) == NARROW_BYTES else 18))
    flags = first[LOW_FLAGS_OFFSET] ^ second[LOW_FLAGS_OFFSET]
    return first[backend] == second[backend] and not flags & (HAS_BACKEND | BACKEND_V4)


@lru_cache(maxsize=256)  # most claims have the same result
def _encode_start(
    applied: bytes, found: bytes, origins: tuple[str, ...], batch_bytes: int, variable_bytes: int
) -> bytes:
    """Returns an outcome up to the content of `packed.batch`."""
    packed = pb.PackedFlows(found=found, origins=origins).SerializeToString()
    packed += _encode_field_start(_BATCH_TAG, batch_bytes)
    size = len(packed) + batch_bytes + len(_encode_field_start(_VARIABLE_TAG, variable_bytes)) + variable_bytes
    response = pb.UpdateFlowsResponse(records=applied.count(1), applied=applied).SerializeToString()
    return bytes((UPDATE_OUTCOME_TAG,)) + response + _encode_field_start(_PACKED_TAG, size) + packed


def _encode_field_start(tag: bytes, size: int) -> bytes:
    return tag + encode_varint(size) if size else b""
