"""Keeps delayed flow writes and deletions from overriding later decisions (cluster version 7 and later).

Each flow of such a command has two times. The command skips a flow that was assigned or deleted after the first, and
otherwise stamps it with the second, so that the linked datacenters order it in the same way. These are the rules W1 to
W4 of docs/internals/links.md.

    u32 flows | flows × (u64 decided_ms | u64 stamp_ms)
"""

import struct
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument
from rocinante.flows.batch import Buffer
from rocinante.flows.layout import U64_MAX
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import decode_delete, decode_origin, encode_delete
from rocinante.tables.flow_rows import add_saturating, find_live_rows, group_by_key_length
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import U64
from rocinante.tables.rows import RawArray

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


def find_release_times(tables: FlowTables, decided_ms: Mapping[bytes, int]) -> dict[bytes, int]:
    """Returns the timestamp of the latest deletion of each flow that has a tombstone. Expiries are omitted. So may be
    a deletion that does not follow the flow's time in `decided_ms`."""
    released: dict[bytes, int] = {}
    tombstones = tables.tombstones
    for key_bytes, group in group_by_key_length(decided_ms).items():
        keys = np.frombuffer(b"".join(group), f"V{key_bytes}")
        for origin, positions, ended_ms in tombstones.find(keys, 0, lambda _origin: True):
            found = keys[positions]
            is_expiry = tombstones.mask_expiries(found, ended_ms)
            # If the origin still has a record, the tombstone may only show that its deadline was shortened.
            is_release = ~is_expiry
            is_release[find_live_rows(tables.get_store(origin, key_bytes), found)[0]] = False
            _merge_latest(released, found[is_release], ended_ms[is_release])
            # A later session has expired. Only a writer that has missed it can have missed a release before it.
            may_hide = is_expiry & (ended_ms > np.array([decided_ms[key] for key in found.tolist()], np.uint64))
            if tables.unhides_releases and may_hide.any():
                earlier, earlier_ms = tombstones.find_all(origin, found[may_hide])
                is_release = ~tombstones.mask_expiries(earlier, earlier_ms)
                _merge_latest(released, earlier[is_release], earlier_ms[is_release])
    return released


def _merge_latest(latest_ms: dict[bytes, int], keys: RawArray, times_ms: U64) -> None:
    for key, time_ms in zip(keys.tolist(), times_ms.tolist(), strict=True):
        latest_ms[key] = max(latest_ms.get(key, 0), time_ms)


def apply_flow_release(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_RELEASE command. Returns (number of deleted flows, change events)."""
    return _release_flows(tables, body, "")


def apply_flow_release_any(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_RELEASE_ANY command. Returns (number of deleted flows, change events)."""
    local_origin, offset = decode_origin(body, 0)
    tables.check_origin_writable(local_origin)
    return _release_flows(tables, body[offset:], local_origin)


def _release_flows(tables: FlowTables, body: bytes, local_origin: str) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a FLOW_RELEASE body. With `local_origin`, the flows without a record get tombstones there."""
    decisions, offset = decode_decisions(body, 0)
    origin, requested_keys = decode_delete(body[offset:])
    check_decision_count(len(decisions), len(requested_keys))
    tables.check_origin_writable(origin)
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
        if local_origin:
            changes += _release_absent_flows(tables, local_origin, keys[~exists], stamp_ms[~exists])
    if not origin:
        return len(released), changes
    count, deletions = tables.delete(encode_delete(origin, released))
    return count, changes + deletions


def _release_absent_flows(tables: FlowTables, origin: str, keys: RawArray, ended_ms: U64) -> list[FlowChangeEvent]:
    """Leaves tombstones for flows whose records have expired or were lost, because a balancer may still write them
    back. Returns the event for watches and links, unless the flows have been released since."""
    times_ms = dict(zip(keys.tolist(), ended_ms.tolist(), strict=True))
    released_ms = find_release_times(tables, times_ms)
    is_new = np.array([released_ms.get(key, 0) < time_ms for key, time_ms in times_ms.items()], np.bool_)
    if not is_new.any():
        return []
    keys = keys[is_new]
    ended_ms = ended_ms[is_new]
    store = tables.get_store(origin, keys.dtype.itemsize)
    tables.tombstones.add_deletions(origin, keys, ended_ms, tables.entry, 0 if store is None else store.live)
    deleted = FlowKeyBuffer(keys.tobytes(), keys.dtype.itemsize)
    return [
        FlowChangeEvent(FlowChangeKind.DELETE, origin, keys=deleted, removal_times=ended_ms.astype(">u8").tobytes())
    ]
