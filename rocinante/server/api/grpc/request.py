"""Inspects serialized requests before they are parsed: checks their size and locates a leading bytes field.

Parsing blocks the event loop, which also carries the peers' heartbeats, and 20 MiB of empty operations take a second to
parse. The size is therefore checked first.

protobuf copies a bytes field twice, into the message and out of it, and a flow batch can be several megabytes. Every
known encoder writes fields in numerical order, so field 1 comes first and can be sliced from the serialized request. If
it does not come first, `find_leading_field` reports that, and the entire request is parsed."""

from collections.abc import Callable
from typing import Final

from rocinante.errors import InvalidArgument

REQUEST_TOO_LARGE: Final = "etcdserver: request is too large"
"""The exact text of etcd's error, by which etcd clients recognize it (api/v3rpc/rpctypes)."""
_OTHER_FIELDS_MAX: Final = 16
"""The number of top-level fields that a request may have in addition to its flows."""
_FIXED_SIZE_BY_WIRE_TYPE: Final = {1: 8, 5: 4}
"""The size in bytes of a fixed-width protobuf value, by wire type."""
SizeCheck = Callable[[bytes], None]


def reject_oversized(_raw: bytes) -> None:
    """Rejects an oversized request by raising InvalidArgument with etcd's error text."""
    raise InvalidArgument("", REQUEST_TOO_LARGE)


def make_entry_count_check(entries_max: int, field_name: str) -> SizeCheck:
    """Returns a size check for methods whose requests may be oversized because they contain many flows. The check
    rejects a request with more than `entries_max` entries."""

    def check_entry_count(raw: bytes) -> None:
        if exceeds_field_count(raw, entries_max + _OTHER_FIELDS_MAX):
            raise InvalidArgument(field_name, f"must have at most {entries_max} entries")

    return check_entry_count


def exceeds_field_count(raw: bytes, fields_max: int) -> bool:
    """Returns whether a serialized message has more than `fields_max` top-level fields. Malformed messages are left to
    the parser."""
    offset = 0
    end = len(raw)
    previous_tag = -1
    for _ in range(fields_max + 1):
        if offset >= end:
            return False
        # Another short field with the same tag.
        if raw[offset] == previous_tag and offset + 1 < end and raw[offset + 1] < 0x80:
            offset += 2 + raw[offset + 1]
            continue
        previous_tag = raw[offset] if raw[offset] & 0x87 == 2 else -1
        tag, offset = _read_varint(raw, offset)
        if tag & 7 == 0:
            _, offset = _read_varint(raw, offset)
        elif tag & 7 == 2:
            length, offset = _read_varint(raw, offset)
            offset += length
        else:
            offset += _FIXED_SIZE_BY_WIRE_TYPE.get(tag & 7, end)
    return True


def _read_varint(raw: bytes, offset: int) -> tuple[int, int]:
    """Decodes the varint at `offset`. Returns its value and the offset after it, which is the end of the message if the
    varint is truncated."""
    value = shift = 0
    for byte in raw[offset : offset + 10]:
        value |= (byte & 0x7F) << shift
        shift += 7
        offset += 1
        if byte < 0x80:
            return value, offset
    return value, len(raw)


_FIELD_1_TAG: Final = 1 << 3 | 2
"""The protobuf tag of field 1 with wire type 2 (length-delimited)."""
_LENGTH_BYTES_MAX: Final = 5


def find_leading_field(raw: bytes) -> tuple[int, int]:
    """Returns the start and end offsets of the content of field 1, or (0, 0) if the message does not start with that
    field or is truncated."""
    if len(raw) <= _LENGTH_BYTES_MAX or raw[0] != _FIELD_1_TAG:
        return 0, 0
    length, offset = _read_varint(raw, 1)
    is_valid_length = offset <= 1 + _LENGTH_BYTES_MAX and raw[offset - 1] < 0x80
    return (offset, offset + length) if is_valid_length and offset + length <= len(raw) else (0, 0)
