"""Generates random single-key writes, with and without conditions, plus some slightly more complex requests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Final
from unittest.mock import patch

from rocinante import native
from rocinante.pb.etcd import rpc_pb2 as pb

KEYS: Final = (b"a", b"k/1", b"k/2", b"k/" + b"long" * 50, b"k/" + b"x" * 1022)
LEASES: Final = (5, 6)
"""Only the first of these leases exists."""
VALUES: Final = (b"", b"v", b"value" * 50, b"large" * 4000)
Request = pb.PutRequest | pb.DeleteRangeRequest | pb.TxnRequest


@contextmanager
def disable_fast_path() -> Iterator[None]:
    """Disables the fast path for single writes, so that they use the general request path."""
    with (
        patch.object(native.compiled, "parse_write", lambda _kind, _body: None),
        patch.object(native.compiled, "parse_writes", lambda _entry: ([], 0)),
    ):
        yield


def random_put(rng: Random, key: bytes) -> pb.PutRequest:
    request = pb.PutRequest(key=key, value=rng.choice(VALUES), lease=rng.choice((0, 0, 0, *LEASES)))
    match rng.randrange(24):
        case 0:
            request.prev_kv = True
        case 1:
            request.value, request.ignore_value = b"", True
        case 2:
            request.lease, request.ignore_lease = 0, True
        case 3:
            request.key = b"k" * rng.choice((0, 1025))
        case _:
            pass
    return request


def random_delete(rng: Random, key: bytes) -> pb.DeleteRangeRequest:
    request = pb.DeleteRangeRequest(key=key, prev_kv=rng.random() < 0.1)
    if rng.random() < 0.05:
        request.range_end = b"k/2"
    return request


def random_txn(rng: Random, key: bytes, revision: int) -> pb.TxnRequest:
    """Returns a random transaction that compares against revisions close to `revision`."""
    request, names = pb.TxnRequest(), ("version", "create_revision", "mod_revision", "value", "lease")
    for _ in range(rng.choice((0, 1, 1, 1, 1, 1, 1, 1, 2))):
        target = rng.randrange(5)
        compare = request.compare.add(
            key=key if rng.random() < 0.97 else rng.choice(KEYS),
            target=target,
            result=rng.choice((0, 0, 1, 2, 3, 3, 7)),
        )
        number = rng.choice((0, 0, 1, 2, 5, revision, revision - 1, revision - rng.randrange(9), -1))
        if rng.random() < 0.9:
            setattr(compare, names[target], b"v" if names[target] == "value" else number)
    for _ in range(rng.choice((1, 1, 1, 1, 1, 1, 1, 1, 0, 2))):
        operation = request.success.add()
        if rng.random() < 0.7:
            operation.request_put.CopyFrom(random_put(rng, key))
        else:
            operation.request_delete_range.CopyFrom(random_delete(rng, key))
    if rng.random() < 0.6:
        read = request.failure.add().request_range
        read.key, read.keys_only = key, rng.random() < 0.05
    return request


def random_write(rng: Random, revision: int) -> Request:
    key = rng.choice(KEYS)
    match rng.randrange(6):
        case 0:
            return random_put(rng, key)
        case 1:
            return random_delete(rng, key)
        case _:
            return random_txn(rng, key, revision)


def corrupt_body(rng: Random, body: bytes) -> bytes:
    """Returns the encoded request with some bytes replaced, removed or inserted."""
    raw = bytearray(body)
    for _ in range(rng.randrange(3)):
        offset = rng.randrange(min(len(raw), 60) + 1)
        byte = bytes((rng.choice((0, 1, 8, 16, 18, 26, 127, 128, 255)),))
        raw[offset : offset + rng.randrange(2)] = byte * rng.randrange(3)
    return bytes(raw)
