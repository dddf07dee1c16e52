"""Corrects a wrong cluster time, forward or backward (cluster version 5 and later).

A correction shifts everything that was stamped with the wrong time, so flows and stick entries keep their remaining
lifetime. Writers may have set timestamps from their own correct clocks, so a timestamp is shifted only if it is closer
to the wrong time than to the new one. Leases and sessions expire by uptime, which is not affected.

Flows from linked datacenters use their source's time and are not shifted. Neither are the stamps of replicated keys, or
of stick entries in a linked cluster: other datacenters already have them, and a later write must exceed them there.

Corrections are numbered. A command that advances the time or expires entries by it could be proposed before a
correction and committed after it. After the first correction, such a command therefore takes effect only inside a
CLOCK_FENCE with the current correction number."""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.state.command import Kind, Result
from rocinante.state.state import State
from rocinante.state.sticks.bounds import NOW_MS_MAX, STAMP_MAX
from rocinante.state.sticks.rows import CLEAR_US, US
from rocinante.tables.mmap_array import U64
from rocinante.tables.rows import NEVER, RowStore

RULES: Final = 5
"""First cluster version that supports time corrections."""
_FENCED: Final = frozenset({Kind.CLOCK, Kind.FLOW_EXPIRE, Kind.STICK_EXPIRE})
_CORRECTION: Final = struct.Struct(">QQQ")
_FENCE: Final = struct.Struct(">QB")
_PIECE_ROWS: Final = 65_536

_Handlers = Mapping[int, tuple[int, Callable[[memoryview], Result | bytes]]]


class TimeCorrection(NamedTuple):
    """The body of a CLOCK_SET command, which changes the cluster time from `wrong_ms` to `correct_ms`."""

    corrections: int
    """Number of previous corrections. If the cluster's count differs, `wrong_ms` is stale and the command is
    rejected."""
    wrong_ms: int
    correct_ms: int

    def encode(self) -> bytes:
        return _CORRECTION.pack(*self)

    @classmethod
    def decode(cls, body: bytes | memoryview) -> TimeCorrection:
        """Decodes the body of a CLOCK_SET command. Raises InvalidArgument."""
        if len(body) != _CORRECTION.size:
            raise InvalidArgument("body", f"{len(body)} bytes; {_CORRECTION.size} are expected")
        correction = cls(*_CORRECTION.unpack(body))
        if not (0 < correction.wrong_ms <= NOW_MS_MAX and 0 < correction.correct_ms <= NOW_MS_MAX):
            raise InvalidArgument("now", "is out of range")
        return correction

    @property
    def step_ms(self) -> int:
        return self.correct_ms - self.wrong_ms

    def corrected(self, times_ms: U64) -> U64:
        """Shifts the timestamps that are closer to the wrong time than to the correct one. 0 and `NEVER` mean "not set"
        and are left unchanged."""
        middle_ms = np.uint64((self.wrong_ms + self.correct_ms) // 2)
        is_wrong = times_ms < middle_ms if self.step_ms > 0 else times_ms > middle_ms
        return np.where(is_wrong & (times_ms != 0) & (times_ms != NEVER), _shifted(times_ms, self.step_ms), times_ms)


def fenced(corrections: int, kind: Kind, body: bytes) -> tuple[Kind, bytes]:
    """Wraps a time-dependent command in a CLOCK_FENCE with the current number of corrections. Returns the command
    unchanged if it needs no fence."""
    if corrections and kind in _FENCED:
        return Kind.CLOCK_FENCE, _FENCE.pack(corrections, kind) + body
    return kind, body


def read_fence(body: bytes | memoryview) -> tuple[int, Kind, memoryview]:
    """Decodes a CLOCK_FENCE body into (corrections, inner kind, inner body). Raises InvalidArgument."""
    if len(body) < _FENCE.size or body[_FENCE.size - 1] not in _FENCED:
        raise InvalidArgument("body", "is not a command with a time")
    corrections, kind = _FENCE.unpack_from(body)
    return corrections, Kind(kind), memoryview(body)[_FENCE.size :]


def handlers(state: State, known: _Handlers) -> _Handlers:
    """Returns the command handlers for CLOCK_SET and CLOCK_FENCE, and fenced replacements for the time-dependent
    handlers in `base_handlers`."""
    plain = {kind: known[kind][1] for kind in _FENCED}

    def run(corrections: int, kind: Kind, body: memoryview) -> Result | bytes:
        if corrections != state.time_corrections:
            return 0
        result = plain[kind](body)
        if corrections and kind is Kind.CLOCK:  # a LINK_TIME created before the correction may be applied after it
            state.keys.now_ms = min(state.keys.now_ms, state.now_ms)
        return result

    return {
        **{kind: (known[kind][0], partial(run, 0, kind)) for kind in _FENCED},
        Kind.CLOCK_FENCE: (RULES, lambda body: run(*read_fence(body))),
        Kind.CLOCK_SET: (RULES, lambda body: _correct(state, TimeCorrection.decode(body))),
    }


def _correct(state: State, correction: TimeCorrection) -> int:
    """Applies a time correction to the state, and returns the new number of corrections."""
    if correction.corrections != state.time_corrections:
        raise FailedPrecondition("the cluster's time was set by a concurrent request")
    state.time_corrections += 1
    state.now_ms = correction.correct_ms
    state.keys.now_ms = min(state.keys.now_ms, state.now_ms)
    _correct_flows(state, correction)
    _correct_sticks(state, correction)
    links, step_ms = state.tables.links, correction.step_ms
    for origin, imported in links.imports.items():
        if imported.here_ms:
            here_ms = max(1, min(imported.here_ms + step_ms, state.now_ms))
            links.set(origin, imported._replace(here_ms=here_ms, skew_ms=0))  # the link measures the skew again
    if links.tracks_changes:  # forces other datacenters to do a full sync
        state.tables.traces.clear()
        state.tables.traces.since = state.entry.index
    return state.time_corrections


def _correct_flows(state: State, correction: TimeCorrection) -> None:
    def updated(times_ms: U64) -> U64:
        moved = correction.corrected(times_ms)
        return np.minimum(moved, np.uint64(correction.correct_ms)) if correction.step_ms < 0 else moved

    for origin in state.tables.tables.keys() - state.tables.links.imports.keys():
        for store in state.tables.stores(origin):
            _rewrite(store, correction.corrected, updated)


def _correct_sticks(state: State, correction: TimeCorrection) -> None:
    links = state.tables.links
    # The stamps of clear operations must remain multiples of `CLEAR_US`.
    step_us = 0 if links.incarnation or links.imports else min(0, correction.step_ms * US // CLEAR_US * CLEAR_US)
    for store in state.sticks.stores.values():
        # Nodes set all stick entry deadlines, so none of them comes from a client's clock.
        _rewrite(store.rows, partial(_shifted_deadlines, by=correction.step_ms), partial(_shifted, by=step_us))
        store.stamp, store.cleared = max(0, store.stamp + step_us), max(0, store.cleared + step_us)
        store.written_ms, store.ahead = correction.correct_ms, STAMP_MAX


def _rewrite(store: RowStore, deadlines: Callable[[U64], U64], updated: Callable[[U64], U64]) -> None:
    for first in range(0, store.used, _PIECE_ROWS):
        rows = np.flatnonzero(store.states[first : min(first + _PIECE_ROWS, store.used)]) + first
        store.map_times(rows, deadlines, updated)


def _shifted_deadlines(times_ms: U64, by: int) -> U64:
    return np.where((times_ms == 0) | (times_ms == NEVER), times_ms, _shifted(times_ms, by))


def _shifted(times: U64, by: int) -> U64:
    """Adds a signed offset to timestamps, clamping the results between 1 and `NEVER`."""
    distance = np.uint64(abs(by))
    if by >= 0:
        return np.minimum(times, NEVER - distance) + distance
    return np.maximum(times, distance + np.uint64(1)) - distance
