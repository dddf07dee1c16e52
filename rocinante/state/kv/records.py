"""Binary layouts and codecs for the on-disk key records that `disk_layout.py` describes."""

import struct
from collections.abc import Iterable
from typing import Final

from rocinante.state.kv.ordered_store import Item
from rocinante.state.kv.versions import UNREAD, Version, VersionChange, VersionPair, new_tuple

POSITION: Final = struct.Struct(">QI")
VALUE_RECORD_HEADER: Final = struct.Struct(">qqqQIH")
INDEX_RECORD: Final = struct.Struct(">qqqI")
REPLACED_RECORD_HEADER: Final = struct.Struct(">QIB")
_PREFIXED_POSITION: Final = struct.Struct(">cQI")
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


def decode_version(record_key: bytes, record_value: bytes) -> Version:
    """Decodes a "k" (index) record, with `UNREAD` as the value."""
    main, sub = POSITION.unpack(record_key[-POSITION.size :])
    create, number, lease, _ = INDEX_RECORD.unpack(record_value)
    fields = _MAIN_REV_MAX - main, _SUB_REV_MAX - sub, create, number, UNREAD if number else None, lease
    version: Version = new_tuple(Version, fields)
    return version


def decode_latest_versions(items: Iterable[Item], limit: bytes, last: bytes) -> list[VersionPair]:
    """Decodes "k" (index) records into (key, version) pairs, taking the first record of each key whose encoded position
    is not before `limit`. Skips the key whose record prefix is `last`."""
    pairs: list[VersionPair] = []
    split = -POSITION.size
    for record_key, record_value in items:
        prefix = record_key[:split]
        if prefix != last and record_key[split:] >= limit:
            last = prefix
            pairs.append((decode_index_key_prefix(prefix), decode_version(record_key, record_value)))
    return pairs


def encode_changes(changes: Iterable[VersionChange], latest: dict[bytes, Version]) -> list[Item]:
    """Encodes the records of `changes`. `latest` has the last version of each key in the preceding changes of the same
    revisions, and is updated."""
    items: list[Item] = []
    for key, version, previous in changes:
        main, sub, create, number, value, lease = version
        content = value or b""
        previous_main, previous_sub = (0, 0) if previous is None else previous[:2]
        header = VALUE_RECORD_HEADER.pack(create, number, lease, previous_main, previous_sub, len(key))
        index_key = encode_index_key_prefix(key) + POSITION.pack(_MAIN_REV_MAX - main, _SUB_REV_MAX - sub)
        items += (
            (_PREFIXED_POSITION.pack(b"r", main, sub), header + key + content),
            (index_key, INDEX_RECORD.pack(create, number, lease, len(content))),
        )
        replaced = latest.get(key, previous)
        latest[key] = version
        if replaced is not None and replaced.value is not None:
            header = REPLACED_RECORD_HEADER.pack(replaced.main, replaced.sub, value is None)
        elif value is None:
            header = REPLACED_RECORD_HEADER.pack(0, 0, True)
        else:
            continue
        items.append((_PREFIXED_POSITION.pack(b"g", main, sub), header + key))
    return items
