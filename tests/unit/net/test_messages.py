"""Tests for reassembling gRPC messages from arbitrarily split bytes."""

from __future__ import annotations

import gzip
import zlib
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.net.codes import Status
from rocinante.net.messages import CallFault, MessageReader, framed

MESSAGES = st.lists(st.one_of(st.binary(max_size=3), st.binary(min_size=4, max_size=300)), max_size=8)


def packed(message: bytes) -> bytes:
    return b"\1" + len(message).to_bytes(4, "big") + message


def cut(data: bytes, places: list[int]) -> list[bytes]:
    edges = [0, *sorted(place % (len(data) + 1) for place in places), len(data)]
    return [data[start:stop] for start, stop in pairwise(edges)]


@settings(deadline=None)
@given(MESSAGES, st.lists(st.integers(0, 3_000), max_size=12))
def test_the_same_messages_come_out_of_any_cut(messages: list[bytes], places: list[int]) -> None:
    reader = MessageReader(1_000)
    found = []
    for part in cut(b"".join(b"".join(framed(message)) for message in messages), places):
        found += reader.feed(part)
        assert reader.unfinished <= 300
    assert found == messages
    assert reader.is_between
    assert reader.unfinished == 0


def test_a_part_is_not_between_messages() -> None:
    reader = MessageReader(1_000)
    assert reader.feed(b"".join(framed(b"one")) + b"\0") == [b"one"]
    assert not reader.is_between
    assert reader.feed(b"\0\0\0\2a") == []
    assert (reader.is_between, reader.unfinished) == (False, 1)
    assert reader.feed(b"b") == [b"ab"]


@pytest.mark.parametrize(("encoding", "pack"), [("gzip", gzip.compress), ("deflate", zlib.compress)])
def test_compressed_messages(encoding: str, pack: object) -> None:
    assert callable(pack)
    reader = MessageReader(1_000, encoding)
    assert reader.feed(packed(pack(b"a" * 1_000)) + b"".join(framed(b"plain"))) == [b"a" * 1_000, b"plain"]


@pytest.mark.parametrize(
    ("encoding", "data", "status", "text"),
    [
        ("identity", b"".join(framed(b"a" * 101)), Status.RESOURCE_EXHAUSTED, r"larger than max \(101 vs. 100\)"),
        ("identity", b"\0\xff\xff\xff\xff", Status.RESOURCE_EXHAUSTED, "4294967295 vs"),
        ("gzip", packed(gzip.compress(b"a" * 101, mtime=0)), Status.RESOURCE_EXHAUSTED, "100 and more"),
        ("gzip", packed(gzip.compress(b"a" * 10**7, mtime=0)[:90]), Status.RESOURCE_EXHAUSTED, "100 and more"),
        ("gzip", packed(gzip.compress(b"a", mtime=0)[:-1]), Status.INTERNAL, "is truncated"),
        ("gzip", packed(b"nonsense"), Status.INTERNAL, "cannot decompress a gzip message"),
        ("identity", packed(b"a"), Status.INTERNAL, "without grpc-encoding"),
        ("identity", b"\2\0\0\0\1a", Status.INTERNAL, "compression flag 2"),
    ],
)
def test_what_is_refused(encoding: str, data: bytes, status: Status, text: str) -> None:
    with pytest.raises(CallFault, match=text) as caught:
        MessageReader(100, encoding).feed(data)
    assert caught.value.status is status
