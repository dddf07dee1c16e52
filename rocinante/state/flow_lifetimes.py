"""Derives the deadline of a live flow that an update changes without naming a lifetime (cluster version 6 and later).

| The update | The deadline |
| --- | --- |
| selects `deadline_ms`, but supplies none | follows from the timeout of the resulting record |
| does not select it, and changes the state | the same, unless the flow never expires |
| does the same to a flow with an explicit deadline | is kept, unless the timeout of a closing state is shorter |
| replaces the record to move the flow, and names no new state | is kept |

Timeouts are a setting of each node, and the resulting state is known only when the command is applied. The command
therefore carries the timeouts of all states, for each zone and protocol in its batch:

    u32 records | u32 classes | records × u8 (1 if the writer supplied no deadline) | records × u16 class
    | classes × TCP states × 2 (without and with a reply) × u64 timeout (ms; 0 if timeouts are off)
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np

from rocinante.errors import InvalidArgument
from rocinante.flows import FlowFlag, TcpState, iter_pairs, times_ms, unpacked
from rocinante.flows.batch import (
    PAIRS,
    BatchInfo,
    BatchKind,
    Buffer,
    RawArray,
    peek_header,
    split_batch,
    view_key_fields,
    view_value_fields,
)
from rocinante.flows.field_mask import FieldMask
from rocinante.flows.layout import FLAGS_OFFSET, STATE_OFFSET, U64_MAX
from rocinante.flows.timeouts import TimeoutTable
from rocinante.tables.record_copies import read_deadline_ms

LIFETIME_FIELDS: Final = FieldMask.DEADLINE_MS | FieldMask.TCP_STATE | FieldMask.SEEN_REPLY
"""The fields that a flow's deadline depends on."""
_COUNTS: Final = struct.Struct(">II")
_KEY_START: Final = struct.Struct(">HxB")
"""The zone and protocol of a flow key."""
_STATE_MAX: Final = int(max(TcpState))
_CLOSING_STATES: Final = range(TcpState.FIN_WAIT, TcpState.CLOSE + 1)
_SEEN_REPLY: Final = int(FlowFlag.SEEN_REPLY)
_CLASS_DTYPE: Final = np.dtype(">u2")
_TIMEOUTS_DTYPE: Final = np.dtype((">u8", (len(TcpState), 2)))


@dataclass(frozen=True, slots=True, eq=False)
class UpdateLifetimes:
    """The timeouts of one FLOW_UPDATE command. `lacks_deadline` and `classes` have one item per record."""

    lacks_deadline: RawArray
    classes: RawArray
    timeouts_ms: RawArray
    """The timeouts by class, TCP state and whether a reply was seen."""

    @classmethod
    def for_batch(cls, valid_batch: Buffer, timeouts: TimeoutTable) -> UpdateLifetimes:
        """Collects the timeouts for a batch whose missing deadlines have not been filled in yet."""
        batch = unpacked(valid_batch)
        kind, count = peek_header(batch)
        if kind in PAIRS:
            keys, values = split_batch(batch, BatchKind(kind))
            zones = view_key_fields(keys)["zone"]
            protocols = view_key_fields(keys)["protocol"]
            lacks_deadline = view_value_fields(values)["deadline_ms"] == 0
        else:
            pairs = list(iter_pairs(batch, BatchInfo(BatchKind.VARIABLE, count)))
            zones, protocols = np.array([_KEY_START.unpack_from(key) for key, _ in pairs]).T
            lacks_deadline = np.array([not times_ms(value)[0] for _, value in pairs])
        return cls(lacks_deadline, *timeouts.classify(zones, protocols))

    def encode(self) -> bytes:
        arrays = (self.lacks_deadline, self.classes.astype(_CLASS_DTYPE), self.timeouts_ms.astype(_TIMEOUTS_DTYPE.base))
        return _COUNTS.pack(len(self.classes), len(self.timeouts_ms)) + b"".join(array.tobytes() for array in arrays)

    @classmethod
    def decode(cls, body: Buffer, offset: int) -> tuple[UpdateLifetimes, int]:
        """Decodes the timeouts at `offset`, and returns them with the next offset. Raises InvalidArgument."""
        try:
            record_count, class_count = _COUNTS.unpack_from(body, offset)
            offset += _COUNTS.size
            lacks_deadline = np.frombuffer(body, np.uint8, record_count, offset) != 0
            offset += record_count
            classes = np.frombuffer(body, _CLASS_DTYPE, record_count, offset)
            offset += classes.nbytes
            timeouts_ms = np.frombuffer(body, _TIMEOUTS_DTYPE, class_count, offset)
        except struct.error, ValueError:
            raise InvalidArgument("timeouts", "are truncated") from None
        if int(classes.max(initial=0)) >= class_count:
            raise InvalidArgument("timeouts", "lack the class of a record")
        return cls(lacks_deadline, classes, timeouts_ms), offset + timeouts_ms.nbytes

    def derive_deadline(
        self,
        fields: FieldMask,
        position: int,
        old: bytes,
        new: bytes,
        now_ms: int,
        is_explicit: bool,
        is_same_backend: Callable[[bytes, bytes], bool],
    ) -> int:
        """Returns the deadline for the value `new`, with which the record at `position` replaces `old`.
        `is_explicit` describes the deadline of `old` (`tables/explicit_deadlines.py`)."""
        changes_state = new[STATE_OFFSET] != old[STATE_OFFSET]
        if not fields:
            is_move = not is_same_backend(old, new) and not (changes_state and new[STATE_OFFSET])
            return times_ms(old if is_move and self.lacks_deadline[position] else new)[0]
        timeout_ms = self._get_timeout_ms(position, new)
        if FieldMask.DEADLINE_MS in fields:
            restarts = self.lacks_deadline[position]
        else:
            changes_state |= timeout_ms != self._get_timeout_ms(position, old)
            restarts = changes_state and read_deadline_ms(old) != U64_MAX
            if is_explicit:
                restarts &= new[STATE_OFFSET] in _CLOSING_STATES and now_ms + timeout_ms < read_deadline_ms(old)
        return min(now_ms + timeout_ms, U64_MAX) if restarts and timeout_ms else times_ms(new)[0]

    # The state machine does not validate records, so a state may be out of range.

    def _get_timeout_ms(self, position: int, value: bytes) -> int:
        seen_reply = int(value[FLAGS_OFFSET + 1] & _SEEN_REPLY != 0)
        state = min(value[STATE_OFFSET], _STATE_MAX)
        timeout_ms: int = self.timeouts_ms.item(self.classes.item(position), state, seen_reply)
        return timeout_ms
