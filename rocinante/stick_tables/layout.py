"""Constants of the encoding of stick table entries. They are also compiled into the byte loops (`compiled.py`)."""

from typing import Final

SINGLE_BYTE_LIMIT: Final = 0xF0
"""Integers below this value are encoded in a single byte (`varints.py`)."""
DELETED_LENGTH: Final = 0xFFFF
"""Sentinel data length that marks a cleared entry."""
