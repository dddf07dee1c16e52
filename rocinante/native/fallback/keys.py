"""Python fallback for encoding key changes as on-disk records, and key versions as etcd responses."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from rocinante.native.records import (
    INDEX_RECORD,
    NO_POSITION,
    POSITION,
    REPLACED_RECORD_HEADER,
    VALUE_RECORD_HEADER,
    decode_index_key_prefix,
    decode_version_fields,
    encode_descending_position,
    encode_index_key_prefix,
)
from rocinante.pb.etcd import kv_pb2, rpc_pb2

Item = tuple[bytes, bytes]


def encode_changes(changes: Iterable[tuple[Any, ...]], latest: dict[bytes, Any], /) -> list[Item]:
    items: list[Item] = []
    for key, version, previous in changes:
        main, sub, create_revision, version_number, value, lease = version
        position = POSITION.pack(main, sub)
        previous_position = NO_POSITION if previous is None else previous[:2]
        content = value or b""
        record = b"".join(
            (
                VALUE_RECORD_HEADER.pack(create_revision, version_number, lease, *previous_position, len(key)),
                key,
                content,
            )
        )
        items.append((b"r" + position, record))
        items.append(
            (
                encode_index_key_prefix(key) + encode_descending_position(main, sub),
                INDEX_RECORD.pack(create_revision, version_number, lease, len(content)),
            )
        )
        replaced = latest.get(key, previous)
        latest[key] = version
        if replaced is not None and replaced.value is not None:
            items.append(
                (b"g" + position, REPLACED_RECORD_HEADER.pack(replaced.main, replaced.sub, value is None) + key)
            )
        elif value is None:
            items.append((b"g" + position, REPLACED_RECORD_HEADER.pack(*NO_POSITION, 1) + key))
    return items


def decode_newest_versions(
    items: Sequence[Item], limit: bytes, last: bytes, pairs_max: int, version: Any, unread: bytes, /
) -> list[tuple[bytes, Any]]:
    versions: list[tuple[bytes, Any]] = []
    for record_key, record_value in items:
        prefix = record_key[: -POSITION.size]
        if prefix != last and record_key[-POSITION.size :] >= limit and len(versions) < pairs_max:
            last = prefix
            versions.append(
                (
                    decode_index_key_prefix(prefix),
                    version._make(decode_version_fields(record_key, record_value, unread)),
                )
            )
    return versions


def encode_pairs(pairs: Iterable[tuple[bytes, Any]], field: int, keys_only: bool, /) -> bytes:
    parts: list[bytes] = []
    for key, (main, _, create_revision, version_number, value, lease) in pairs:
        message = kv_pb2.KeyValue(
            key=key,
            create_revision=create_revision,
            mod_revision=main,
            version=version_number,
            value=b"" if keys_only else value,
            lease=lease,
        ).SerializeToString()
        parts += (bytes((field << 3 | 2,)), encode_varint(len(message)), message)
    return b"".join(parts)


def encode_headers(revision: int, count: int, /) -> list[bytes]:
    headers = [rpc_pb2.ResponseHeader(revision=revision + offset) for offset in range(count)]
    return [rpc_pb2.PutResponse(header=header).SerializeToString() for header in headers]


def encode_varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def gc_untrack_changes(changes: object, lists: object, /) -> None:
    """Does nothing, because only C code can stop the garbage collector from tracking an object."""


class NativeVersionCache:
    """A no-op version cache in which every lookup is a miss."""

    def __init__(self, bytes_max: int, secret: bytes, version: object, unread: bytes, *, is_complete: bool) -> None:
        """Accepts and ignores the arguments of the C extension's version cache."""

    def lookup(self, keys: Sequence[bytes], /) -> tuple[list[None], list[int]]:
        return [None] * len(keys), list(range(len(keys)))

    def update(self, versions: object, /) -> None:
        """Discards the versions, because the fallback caches nothing."""

    invalidate = update

    def preload(self, _versions: object, /) -> bool:
        """Always returns False, which means that the cache is full."""
        return False

    def mark_complete(self) -> None:
        """Does nothing, because the fallback caches nothing."""
