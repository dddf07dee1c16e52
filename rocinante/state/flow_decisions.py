"""Keeps delayed flow writes and deletions from overriding later decisions (cluster version 7 and later).

Each flow of such a command has two times. The command skips a flow that was assigned or deleted after the first, and
otherwise stamps it with the second, so that the linked datacenters order it in the same way. These are the rules W1 to
W4 of docs/internals/links.md.

    u32 flows | flows × (u64 decided_ms | u64 stamp_ms)
"""

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument
from rocinante.flows.batch import Buffer
from rocinante.flows.layout import U64_MAX
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_commands import decode_delete, encode_delete
from rocinante.tables.flow_rows import add_saturating, find_live_rows, group_by_key_length
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import U64

_COUNT: Final = struct.Struct(">I")
_TIMES: Final = struct.Struct(">QQ")


class DecisionTimes(NamedTuple):
    """The times of one flow in a delayed command."""

    decided_ms: int
    """The latest timestamp that the command may override."""
    stamp_ms: int
    """The timestamp to write, unless it must be raised to replace an earlier record."""


def date_decision(decided_ms: int, known_ms: int, stamp_ms_max: int = U64_MAX) -> DecisionTimes:
    """Returns the times for a `FlowDecision` (flow.proto). `stamp_ms_max` backdates a guess."""
    if not decided_ms:
        return DecisionTimes(known_ms, known_ms)
    stamp_ms = max(min(decided_ms, stamp_ms_max), min(known_ms + 1, U64_MAX))
    return DecisionTimes(max(decided_ms, known_ms), stamp_ms)


def encode_decisions(decisions: Sequence[DecisionTimes]) -> bytes:
    return _COUNT.pack(len(decisions)) + b"".join([_TIMES.pack(*times) for times in decisions])


def decode_decisions(body: Buffer, offset: int) -> tuple[list[DecisionTimes], int]:
    """Decodes the decisions at `offset`, and returns them with the next offset. Raises InvalidArgument."""
    start = offset + _COUNT.size
    end = start + int.from_bytes(body[offset:start]) * _TIMES.size
    if end > len(body):
        raise InvalidArgument("decisions", "are truncated")
    return list(map(DecisionTimes._make, _TIMES.iter_unpack(body[start:end]))), end


def check_decision_count(decision_count: int, flow_count: int) -> None:
    """Raises InvalidArgument unless there is one decision per flow."""
    if decision_count != flow_count:
        raise InvalidArgument("decisions", f"must have one item per flow ({flow_count}), not {decision_count}")


def find_release_times(tables: FlowTables, flow_keys: Iterable[bytes]) -> dict[bytes, int]:
    """Returns the timestamp of the latest deletion of each flow that has a tombstone. Expiries are omitted."""
    released: dict[bytes, int] = {}
    for key_bytes, group in group_by_key_length(dict.fromkeys(flow_keys)).items():
        keys = np.frombuffer(b"".join(group), f"V{key_bytes}")
        for origin, positions, ended_ms in tables.tombstones.find(keys, 0, lambda _origin: True):
            is_release = ~tables.tombstones.mask_expiries(keys[positions], ended_ms)
            # If the origin still has a record, the tombstone may only show that its deadline was shortened.
            is_release[find_live_rows(tables.get_store(origin, key_bytes), keys[positions])[0]] = False
            for key, time_ms in zip(keys[positions[is_release]].tolist(), ended_ms[is_release].tolist(), strict=True):
                released[key] = max(released.get(key, 0), time_ms)
    return released


def apply_flow_release(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_RELEASE command. Returns (number of deleted flows, change events)."""
    decisions, offset = decode_decisions(body, 0)
    origin, requested_keys = decode_delete(body[offset:])
    check_decision_count(len(decisions), len(requested_keys))
    by_key = dict(zip(requested_keys, decisions, strict=True))
    released: list[bytes] = []
    changes: list[FlowChangeEvent] = []
    for key_bytes, group in group_by_key_length(by_key).items():
        keys = np.frombuffer(b"".join(group), f"V{key_bytes}")
        decided_ms, stamp_ms = np.array([by_key[key] for key in group], np.uint64).T
        exists = np.zeros(len(keys), np.bool_)
        newest_ms: U64 = np.zeros(len(keys), np.uint64)
        for table in tables.select_tables(origin):
            if (store := table.stores.get(key_bytes)) is not None:
                positions, rows = find_live_rows(store, keys)
                exists[positions] = True
                newest_ms[positions] = np.maximum(newest_ms[positions], store.get_updated_ms(rows))
        ends = exists & (newest_ms <= decided_ms)
        released += keys[ends].tolist()
        if not origin:
            # A concurrent takeover rewrites the record one millisecond later, and that record must end too.
            ended_ms = np.maximum(stamp_ms, add_saturating(newest_ms, 2))
            tables.end_older_records("", keys[ends], ended_ms[ends], changes)
    return tables.delete(encode_delete(origin, released)) if origin else (len(released), changes)
