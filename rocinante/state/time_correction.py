"""Corrects a wrong cluster time, forward or backward (cluster version 5 and later).

A correction shifts everything that was stamped with the wrong time, so flows and stick entries keep their remaining
lifetime. Writers may have set timestamps from their own correct clocks, so a timestamp is shifted only if it is closer
to the wrong time than to the new one. From cluster version 9, a step forward of up to 60 days shifts the deadlines of
all flows. Leases and sessions expire by uptime, which is not affected.

Flows from linked datacenters use their source's time and are not shifted. Neither are the stamps of replicated keys, or
of stick entries in a linked cluster: other datacenters already have them, and a later write must exceed them there.

Corrections are numbered. A command that advances the time or expires entries by it could be proposed before a
correction and committed after it. After the first correction, such a command therefore takes effect only inside a
CLOCK_FENCE with the current correction number."""

import struct
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.state.command import CommandKind, CommandValue
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.stick_tables.constants import NOW_MS_MAX, STAMP_MAX
from rocinante.state.stick_tables.rows import CLEAR_STAMP_STEP_US, US_PER_MS
from rocinante.tables.mmap_array import U64
from rocinante.tables.rows import NEVER, RowStore

_FENCED_KINDS: Final = frozenset({CommandKind.CLOCK, CommandKind.FLOW_EXPIRE, CommandKind.STICK_EXPIRE})
_CORRECTION_LAYOUT: Final = struct.Struct(">QQQ")
_FENCE_LAYOUT: Final = struct.Struct(">QB")
_CHUNK_ROWS: Final = 65_536

_Handlers = Mapping[int, Callable[[memoryview], CommandValue | bytes]]
_AMBIGUOUS_STEP_MS_MAX: Final = 60 * 86_400_000
"""Half of a larger step exceeds any plausible lifetime, so a deadline beyond it comes from a correct clock."""


class TimeCorrection(NamedTuple):
    """The body of a CLOCK_SET command, which changes the cluster time from `wrong_ms` to `correct_ms`."""

    corrections: int
    """Number of previous corrections. If the cluster's count differs, `wrong_ms` is stale and the command is
    rejected."""
    wrong_ms: int
    correct_ms: int

    def encode(self) -> bytes:
        return _CORRECTION_LAYOUT.pack(*self)

    @classmethod
    def decode(cls, body: bytes | memoryview) -> TimeCorrection:
        """Decodes the body of a CLOCK_SET command. Raises InvalidArgument."""
        if len(body) != _CORRECTION_LAYOUT.size:
            raise InvalidArgument("body", f"{len(body)} bytes; {_CORRECTION_LAYOUT.size} are expected")
        correction = cls(*_CORRECTION_LAYOUT.unpack(body))
        if not (0 < correction.wrong_ms <= NOW_MS_MAX and 0 < correction.correct_ms <= NOW_MS_MAX):
            raise InvalidArgument("now", "is out of range")
        return correction

    @property
    def offset_ms(self) -> int:
        return self.correct_ms - self.wrong_ms

    def correct_timestamps(self, times_ms: U64) -> U64:
        """Shifts the timestamps that are closer to the wrong time than to the correct one. 0 and `NEVER` mean "not set"
        and are left unchanged."""
        middle_ms = np.uint64((self.wrong_ms + self.correct_ms) // 2)
        is_wrong = times_ms < middle_ms if self.offset_ms > 0 else times_ms > middle_ms
        return np.where(
            is_wrong & (times_ms != 0) & (times_ms != NEVER), _shift_timestamps(times_ms, self.offset_ms), times_ms
        )


def wrap_in_clock_fence(corrections: int, kind: CommandKind, body: bytes) -> tuple[CommandKind, bytes]:
    """Wraps a time-dependent command in a CLOCK_FENCE command, which guards it against a correction of the cluster time
    by recording the current number of corrections. Returns the command unchanged if it needs no such guard."""
    if corrections and kind in _FENCED_KINDS:
        return CommandKind.CLOCK_FENCE, _FENCE_LAYOUT.pack(corrections, kind) + body
    return kind, body


def decode_clock_fence(body: bytes | memoryview) -> tuple[int, CommandKind, memoryview]:
    """Decodes a CLOCK_FENCE body into (corrections, inner kind, inner body). Raises InvalidArgument."""
    if len(body) < _FENCE_LAYOUT.size or body[_FENCE_LAYOUT.size - 1] not in _FENCED_KINDS:
        raise InvalidArgument("body", "is not a command with a time")
    corrections, kind = _FENCE_LAYOUT.unpack_from(body)
    return corrections, CommandKind(kind), memoryview(body)[_FENCE_LAYOUT.size :]


def build_clock_handlers(state: ReplicatedState, base_handlers: _Handlers) -> _Handlers:
    """Returns the command handlers for cluster time corrections (CLOCK_SET and CLOCK_FENCE), and versions of the
    time-dependent handlers in `base_handlers` that are guarded against such corrections."""
    unfenced = {kind: base_handlers[kind] for kind in _FENCED_KINDS}

    def run_unless_time_corrected(corrections: int, kind: CommandKind, body: memoryview) -> CommandValue | bytes:
        if corrections != state.time_corrections:
            return 0
        result = unfenced[kind](body)
        # A LINK_TIME created before the correction may be applied after it.
        if corrections and kind is CommandKind.CLOCK:
            state.replicated_keys.now_ms = min(state.replicated_keys.now_ms, state.now_ms)
        return result

    return {
        **{kind: partial(run_unless_time_corrected, 0, kind) for kind in _FENCED_KINDS},
        CommandKind.CLOCK_FENCE: lambda body: run_unless_time_corrected(*decode_clock_fence(body)),
        CommandKind.CLOCK_SET: lambda body: _apply_correction(state, TimeCorrection.decode(body)),
    }


def _apply_correction(state: ReplicatedState, correction: TimeCorrection) -> int:
    """Applies a time correction to the state, and returns the new number of corrections."""
    if correction.corrections != state.time_corrections:
        raise FailedPrecondition("the cluster's time was set by a concurrent request")
    state.time_corrections += 1
    state.now_ms = correction.correct_ms
    state.replicated_keys.now_ms = min(state.replicated_keys.now_ms, state.now_ms)
    _correct_flow_timestamps(state, correction)
    _correct_stick_timestamps(state, correction)
    links, step_ms = state.tables.links, correction.offset_ms
    for origin, imported in links.imports.items():
        if imported.local_ms:
            here_ms = max(1, min(imported.local_ms + step_ms, state.now_ms))
            # The link measures the skew again.
            links.set(origin, imported._replace(local_ms=here_ms, skew_ms=0, lead_ms=0))
    if links.tracks_changes or state.cluster_version.universal_tombstones:  # other datacenters then do a full sync
        state.tables.tombstones.clear()
        state.tables.tombstones.since = state.entry.index
    return state.time_corrections


def _correct_flow_timestamps(state: ReplicatedState, correction: TimeCorrection) -> None:
    def correct_update_times(times_ms: U64) -> U64:
        shifted = correction.correct_timestamps(times_ms)
        return np.minimum(shifted, np.uint64(correction.correct_ms)) if correction.offset_ms < 0 else shifted

    # A deadline beyond the middle of a forward step can come from a client's correct clock, or from a long lifetime.
    # The first kind then expires late, which loses nothing.
    shifts_all = state.cluster_version.lossless_time_steps and 0 < correction.offset_ms <= _AMBIGUOUS_STEP_MS_MAX
    shift_deadlines = partial(_shift_deadlines, offset=correction.offset_ms)
    correct_deadlines = shift_deadlines if shifts_all else correction.correct_timestamps
    for origin in state.tables.tables.keys() - state.tables.links.imports.keys():
        for store in state.tables.get_stores(origin):
            _rewrite_timestamps(store, correct_deadlines, correct_update_times)


def _correct_stick_timestamps(state: ReplicatedState, correction: TimeCorrection) -> None:
    links = state.tables.links
    # The stamps of clear operations must remain multiples of `CLEAR_STAMP_STEP_US`.
    step_us = (
        0
        if links.incarnation or links.imports
        else min(0, correction.offset_ms * US_PER_MS // CLEAR_STAMP_STEP_US * CLEAR_STAMP_STEP_US)
    )
    state.sticks.new_entries.clear()  # their times can no longer be compared with those of clears
    for store in state.sticks.stores.values():
        # Nodes set all stick entry deadlines, so none of them comes from a client's clock.
        _rewrite_timestamps(
            store.rows,
            partial(_shift_deadlines, offset=correction.offset_ms),
            partial(_shift_timestamps, offset=step_us),
        )
        store.stamp, store.clear_stamp = max(0, store.stamp + step_us), max(0, store.clear_stamp + step_us)
        store.written_ms, store.stamp_upper_bound = correction.correct_ms, STAMP_MAX


def _rewrite_timestamps(
    store: RowStore, map_deadlines: Callable[[U64], U64], map_updated: Callable[[U64], U64]
) -> None:
    for first in range(0, store.used, _CHUNK_ROWS):
        rows = np.flatnonzero(store.states[first : min(first + _CHUNK_ROWS, store.used)]) + first
        store.transform_timestamps(rows, map_deadlines, map_updated)


def _shift_deadlines(times_ms: U64, offset: int) -> U64:
    return np.where((times_ms == 0) | (times_ms == NEVER), times_ms, _shift_timestamps(times_ms, offset))


def _shift_timestamps(times: U64, offset: int) -> U64:
    """Adds a signed offset to timestamps, clamping the results between 1 and `NEVER`."""
    distance = np.uint64(abs(offset))
    if offset >= 0:
        return np.minimum(times, NEVER - distance) + distance
    return np.maximum(times, distance + np.uint64(1)) - distance
