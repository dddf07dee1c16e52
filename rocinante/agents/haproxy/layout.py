"""Constants of the updates in HAProxy's peers protocol. They are also compiled into `update_codec.py`."""

from typing import Final

CLASS_STICK_TABLE: Final = 10
UPDATE: Final = 0x80
INCREMENTAL_UPDATE: Final = 0x81
TIMED_UPDATE: Final = 0x85
INCREMENTAL_TIMED_UPDATE: Final = 0x86
U32_MAX: Final = 0xFFFF_FFFF
"""Highest update ID. IDs wrap around to 0 after it."""

# The bytes of `StickEntryFormat.fields`.
FIELD_NUMBER: Final = ord("n")
FIELD_RATE_AGE: Final = ord("r")
FIELD_SERVER: Final = ord("s")
