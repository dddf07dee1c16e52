"""A request before it is parsed: its size, and the field of bytes that it begins with.

Parsing holds up the event loop, which carries the peers' heartbeats, too: 20 MiB of empty operations take a second. So
the size is checked first.

protobuf copies a field of bytes twice, once into its message and once out of it, and a batch of flows has megabytes.
Every known encoder writes fields in the order of their numbers, so field 1 comes first and is taken from the request
itself. If it does not come first, `leading_field` says so, and the request is parsed as a whole.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from rocinante.errors import InvalidArgument

TOO_LARGE: Final = "etcdserver: request is too large"
"""The exact text of etcd's error: its clients recognise the error by it (api/v3rpc/rpctypes)."""
_OTHER_FIELDS_MAX: Final = 16
"""Fields of a request beside its flows."""
_FIXED: Final = {1: 8, 5: 4}
"""Bytes of a value, by its wire type."""
Check = Callable[[bytes], None]


def refuse_large(_raw: bytes) -> None:
    """Raises InvalidArgument with etcd's text."""
    raise InvalidArgument("", TOO_LARGE)


def entries_checked(most: int, what: str) -> Check:
    """A check for a method whose requests may be larger because they have many flows. It refuses one with more than
    `most` of them."""

    def check(raw: bytes) -> None:
        if _has_more_fields(raw, most + _OTHER_FIELDS_MAX):
            raise InvalidArgument(what, f"more than {most}")

    return check


def _has_more_fields(raw: bytes, most: int) -> bool:
    """Whether a message has more than `most` fields at its top. One that is malformed is left to the parser."""
    at, end, entry = 0, len(raw), -1
    for _ in range(most + 1):
        if at >= end:
            return False
        if raw[at] == entry and at + 1 < end and raw[at + 1] < 0x80:  # another short field like the last one
            at += 2 + raw[at + 1]
            continue
        entry = raw[at] if raw[at] & 0x87 == 2 else -1
        tag, at = _varint(raw, at)
        if tag & 7 == 0:
            _, at = _varint(raw, at)
        elif tag & 7 == 2:
            length, at = _varint(raw, at)
            at += length
        else:
            at += _FIXED.get(tag & 7, end)
    return True


def _varint(raw: bytes, at: int) -> tuple[int, int]:
    """The number at `at`, and the position after it. That is the end of the message if the number is cut off."""
    value = shift = 0
    for byte in raw[at : at + 10]:
        value |= (byte & 0x7F) << shift
        shift += 7
        at += 1
        if byte < 0x80:
            return value, at
    return value, len(raw)


_FIELD_1: Final = 1 << 3 | 2
"""Number 1, wire type 2: a length follows."""
_LENGTH_BYTES_MAX: Final = 5


def leading_field(raw: bytes) -> tuple[int, int]:
    """The positions at which the content of field 1 begins and ends. (0, 0) if the message does not begin with it, or
    is cut off."""
    if len(raw) <= _LENGTH_BYTES_MAX or raw[0] != _FIELD_1:
        return 0, 0
    length, at = _varint(raw, 1)
    is_length = at <= 1 + _LENGTH_BYTES_MAX and raw[at - 1] < 0x80
    return (at, at + length) if is_length and at + length <= len(raw) else (0, 0)
