"""Python fallback for encoding key changes as on-disk records, and key versions as etcd responses."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from rocinante.native.records import HEAD, NOWHERE, PLACE, RECORD, REPLACED, fields_of, inverse, key_of, name_of
from rocinante.pb.etcd import kv_pb2, rpc_pb2

Item = tuple[bytes, bytes]


def encode_changes(changes: Iterable[tuple[Any, ...]], latest: dict[bytes, Any], /) -> list[Item]:
    items: list[Item] = []
    for key, version, previous in changes:
        main, sub, create, number, value, lease = version
        place = PLACE.pack(main, sub)
        before = NOWHERE if previous is None else previous[:2]
        content = value or b""
        record = b"".join((RECORD.pack(create, number, lease, *before, len(key)), key, content))
        items.append((b"r" + place, record))
        items.append((name_of(key) + inverse(main, sub), HEAD.pack(create, number, lease, len(content))))
        replaced = latest.get(key, previous)
        latest[key] = version
        if replaced is not None and replaced.value is not None:
            items.append((b"g" + place, REPLACED.pack(*replaced[:2], value is None) + key))
        elif value is None:
            items.append((b"g" + place, REPLACED.pack(*NOWHERE, 1) + key))
    return items


def decode_newest_versions(
    items: Sequence[Item], limit: bytes, last: bytes, pairs_max: int, version: Any, unread: bytes, /
) -> list[tuple[bytes, Any]]:
    found: list[tuple[bytes, Any]] = []
    for entry, head in items:
        name = entry[: -PLACE.size]
        if name != last and entry[-PLACE.size :] >= limit and len(found) < pairs_max:
            last = name
            found.append((key_of(name), version._make(fields_of(entry, head, unread))))
    return found


def encode_pairs(pairs: Iterable[tuple[bytes, Any]], field: int, keys_only: bool, /) -> bytes:
    parts: list[bytes] = []
    for key, (main, _, create, number, value, lease) in pairs:
        message = kv_pb2.KeyValue(
            key=key,
            create_revision=create,
            mod_revision=main,
            version=number,
            value=b"" if keys_only else value,
            lease=lease,
        ).SerializeToString()
        parts += (bytes((field << 3 | 2,)), varint(len(message)), message)
    return b"".join(parts)


def encode_headers(revision: int, count: int, /) -> list[bytes]:
    made = [rpc_pb2.ResponseHeader(revision=revision + number) for number in range(count)]
    return [rpc_pb2.PutResponse(header=header).SerializeToString() for header in made]


def varint(number: int) -> bytes:
    found = bytearray()
    while number >= 0x80:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    found.append(number)
    return bytes(found)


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
