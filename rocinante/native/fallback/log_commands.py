"""Python fallback for the loops over the commands of a log entry."""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any, Final

import numpy as np

_FRAME_HEADER: Final = struct.Struct(">IBQQQ")
_COMMAND_HEADER_BYTES: Final = 25
_COUNT_BYTES: Final = 4
_COUNT_OUTCOME: Final = struct.Struct(">BQ")
_RUN_KEYS_MAX: Final = 8192
_ROW_SUPERSEDED: Final = 3


def frame_commands(commands: Iterable[tuple[int, int, int, int, bytes]]) -> list[bytes]:
    pack = _FRAME_HEADER.pack
    return [
        pack(_COMMAND_HEADER_BYTES + len(body), kind, session, seq, ack) + body
        for kind, session, seq, ack, body in commands
    ]


def unframe_commands(*_arguments: object) -> None:
    """Leaves every entry to `unpack_commands`."""


def cache_new_outcomes(
    commands: Sequence[Any],
    outcomes: Sequence[bytes],
    cached: list[Any],
    sessions: OrderedDict[int, Any],
    stored: dict[tuple[int, int], bytes],
    now_ms: int,
    window_max: int,
    overhead_bytes: int,
    outcome_type: type[Any],
) -> int:
    added_bytes = 0
    for position in range(len(cached), len(commands)):
        _, session, seq, ack, _ = commands[position]
        outcome = outcomes[position]
        if session:
            entry = sessions.get(session)
            if entry is None or seq < entry.floor or seq < ack:
                break
            seqs = entry.seqs
            if (seqs and seq <= seqs[-1]) or len(seqs) >= window_max:
                break
            entry.used_ms = now_ms
            sessions.move_to_end(session)
            if ack > entry.floor:
                entry.floor = ack
                while seqs and seqs[0] < ack:
                    added_bytes -= len(stored.pop((session, seqs.pop(0)))) + overhead_bytes
            stored[session, seq] = outcome
            seqs.append(seq)
            added_bytes += len(outcome) + overhead_bytes
        cached.append(tuple.__new__(outcome_type, (session, seq, outcome)))
    return added_bytes


def evaluate_flow_deletions(
    commands: Sequence[Any], first: int, kind: int, prefix: bytes, key_bytes: int, stores: Iterable[Any]
) -> tuple[list[bytes], list[bytes]]:
    start = len(prefix) + _COUNT_BYTES
    length, stride = bytes((key_bytes,)), 1 + key_bytes
    key_lists, offsets = [], []
    total = 0
    for position in range(first, len(commands)):
        other_kind, _, _, _, view = commands[position]
        count, excess = divmod(len(view) - start, stride)
        if other_kind != kind or excess or not 0 < count <= _RUN_KEYS_MAX - total:
            break
        other = bytes(view)
        if other[:start] != prefix + count.to_bytes(_COUNT_BYTES) or other[start::stride] != length * count:
            break
        key_lists.append(other[start:])
        offsets.append(total)
        total += count
    if not key_lists:
        return [], []
    keys = np.frombuffer(b"".join(key_lists), [("length", "u1"), ("key", f"V{key_bytes}")])["key"].copy()
    is_deleted, rows = np.zeros(total, np.int64), np.empty(total, np.int64)
    for index, _, states in stores:
        index.find(keys, rows)
        positions = np.flatnonzero(rows >= 0)
        positions = positions[states[rows[positions]] != _ROW_SUPERSEDED]
        is_deleted[positions[np.unique(rows[positions], return_index=True)[1]]] = 1
    return [_COUNT_OUTCOME.pack(1, count) for count in np.add.reduceat(is_deleted, offsets).tolist()], key_lists
