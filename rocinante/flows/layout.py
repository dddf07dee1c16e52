"""The binary layout of flow keys, values and batches (docs/internals/flow-format.md).

`key.py`, `value.py` and `batch.py` encode it. The integers are also compiled into the byte loops (`compiled.py`)."""

import struct
from typing import Final

U64_MAX: Final = 0xFFFF_FFFF_FFFF_FFFF

# --- keys

KEY_V4: Final = struct.Struct(">HBB4s4sHH")
KEY_V6: Final = struct.Struct(">HBB16s16sHH")
KEY_V4_BYTES: Final = KEY_V4.size
KEY_V6_BYTES: Final = KEY_V6.size
FAMILY_OFFSET: Final = 2
PROTOCOL_OFFSET: Final = 3
ADDRESS_OFFSET: Final = 4
FAMILY_V4: Final = 4
FAMILY_V6: Final = 6

# --- values

_COMMON_FORMAT: Final = ">QQIHBBQQQQ"
NARROW_LAYOUT: Final = struct.Struct(_COMMON_FORMAT + "4sH4s4sHH")
WIDE_LAYOUT: Final = struct.Struct(_COMMON_FORMAT + "16sH16s16sHH")
NARROW_BYTES: Final = NARROW_LAYOUT.size
WIDE_BYTES: Final = WIDE_LAYOUT.size
TAIL_BYTES_MIN: Final = 3
"""Size of the two lengths in the tail of a variable-length value."""
UPDATED_OFFSET: Final = 8
MARK_OFFSET: Final = 16
FLAGS_OFFSET: Final = 20
LOW_FLAGS_OFFSET: Final = FLAGS_OFFSET + 1
"""Offset of the byte that has all flags except `REPLY_V4`."""
STATE_OFFSET: Final = 22
COUNTERS_OFFSET: Final = 24
BACKEND_OFFSET: Final = struct.calcsize(_COMMON_FORMAT)
STATE_COUNT: Final = 10
"""Number of members of `TcpState`."""

# The members of `FlowFlag` as plain integers, because each `IntFlag` operation costs about a microsecond.
REVERSED: Final = 0x1
SEEN_REPLY: Final = 0x2
ASSURED: Final = 0x4
NAT_SRC: Final = 0x8
NAT_DST: Final = 0x10
HAS_BACKEND: Final = 0x20
HAS_REPLY: Final = 0x40
BACKEND_V4: Final = 0x80
REPLY_V4: Final = 0x100
USER_FLAGS: Final = SEEN_REPLY | ASSURED | NAT_SRC | NAT_DST
"""The flags that a record's author sets. The encoder computes the others."""
KNOWN_FLAGS: Final = USER_FLAGS | REVERSED | HAS_BACKEND | HAS_REPLY | BACKEND_V4 | REPLY_V4

# --- batches

HEADER: Final = struct.Struct(">4sBBHI")
HEADER_BYTES: Final = HEADER.size
KIND_OFFSET: Final = 5
COUNT_OFFSET: Final = 8
KIND_V4: Final = 1
KIND_V6: Final = 2
KIND_VARIABLE: Final = 3
FRAME_HEADER: Final = struct.Struct(">BH")
"""Header of a record in a variable-kind batch: the key length and the value length."""
FRAME_HEADER_BYTES: Final = FRAME_HEADER.size
VARIABLE_RECORD_FLAG: Final = 0x80
"""Flag in a byte of `PackedFlows.found` that marks a variable-length record."""
