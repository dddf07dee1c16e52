"""Binary layouts and codecs for the on-disk key records that `state/kv/disk_layout.py` describes."""

from __future__ import annotations

import struct
from typing import Final

POSITION: Final = struct.Struct(">QI")
VALUE_RECORD_HEADER: Final = struct.Struct(">qqqQIH")
INDEX_RECORD: Final = struct.Struct(">qqqI")
REPLACED_RECORD_HEADER: Final = struct.Struct(">QIB")
NO_POSITION: Final = (0, 0)
_MAIN_REV_MAX: Final = (1 << 64) - 1
_SUB_REV_MAX: Final = (1 << 32) - 1


def encode_index_key_prefix(key: bytes) -> bytes:
    """Returns the storage key prefix shared by all on-disk index records (type "k") of a key."""
    return b"k" + key.replace(b"\0", b"\0\xff") + b"\0\0"


def decode_index_key_prefix(prefix: bytes) -> bytes:
    """Extracts the key from the prefix of an on-disk index record (type "k"). This is the inverse of
    `encode_index_key_prefix`."""
    return prefix[1:-2].replace(b"\0\xff", b"\0")


def encode_descending_position(main: int, sub: int = _SUB_REV_MAX) -> bytes:
    """Encodes a position (main and sub revision) so that newer positions sort first. If `sub` is omitted, the result
    sorts before all changes of that revision."""
    return POSITION.pack(_MAIN_REV_MAX - main, _SUB_REV_MAX - sub)


def decode_version_fields(
    record_key: bytes, record_value: bytes, unread: bytes
) -> tuple[int, int, int, int, bytes | None, int]:
    """Decodes the `Version` fields of a "k" (index) record, with the placeholder `unread` as the value."""
    main, sub = POSITION.unpack(record_key[-POSITION.size :])
    create_revision, version_number, lease, _ = INDEX_RECORD.unpack(record_value)
    return (
        _MAIN_REV_MAX - main,
        _SUB_REV_MAX - sub,
        create_revision,
        version_number,
        unread if version_number else None,
        lease,
    )
