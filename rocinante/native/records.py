"""Binary layouts and codecs for the on-disk key records that `state/kv/records.py` describes."""

from __future__ import annotations

import struct
from typing import Final

PLACE: Final = struct.Struct(">QI")
RECORD: Final = struct.Struct(">qqqQIH")
HEAD: Final = struct.Struct(">qqqI")
REPLACED: Final = struct.Struct(">QIB")
NOWHERE: Final = (0, 0)
_MAINS: Final = (1 << 64) - 1
_SUBS: Final = (1 << 32) - 1


def name_of(key: bytes) -> bytes:
    """Returns the prefix shared by all "k" (index) records of a key."""
    return b"k" + key.replace(b"\0", b"\0\xff") + b"\0\0"


def key_of(name: bytes) -> bytes:
    """Extracts the key from the prefix of a "k" (index) record. This is the inverse of `encode_key_prefix`."""
    return name[1:-2].replace(b"\0\xff", b"\0")


def inverse(main: int, sub: int = _SUBS) -> bytes:
    """Encodes a position (main and sub revision) so that newer positions sort first. If `sub` is omitted, the result
    sorts before all changes of that revision."""
    return PLACE.pack(_MAINS - main, _SUBS - sub)


def fields_of(entry: bytes, head: bytes, unread: bytes) -> tuple[int, int, int, int, bytes | None, int]:
    """Decodes the `Version` fields of a "k" (index) record, with the placeholder `unread` as the value."""
    main, sub = PLACE.unpack(entry[-PLACE.size :])
    create, number, lease, _ = HEAD.unpack(head)
    return _MAINS - main, _SUBS - sub, create, number, unread if number else None, lease
