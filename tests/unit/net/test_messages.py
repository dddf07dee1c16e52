"""Tests for reassembling gRPC messages from arbitrarily split bytes."""

import gzip
import zlib
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.net.codes import GrpcStatus
from rocinante.net.messages import GrpcCallError, MessageReader, frame_message

MESSAGES = st.lists(st.one_of(st.binary(max_size=3), st.binary(min_size=4, max_size=300)), max_size=8)


def frame_compressed(message: bytes) -> bytes:
    return b"\1" + len(message).to_bytes(4, "big") + message


def split_at(data: bytes, offsets: list[int]) -> list[bytes]:
    edges = [0, *sorted(offset % (len(data) + 1) for offset in offsets), len(data)]
    return [data[start:stop] for start, stop in pairwise(edges)]


@settings(deadline=None)
@given(MESSAGES, st.lists(st.integers(0, 3_000), max_size=12))
def test_messages_survive_arbitrary_chunking(messages: list[bytes], offsets: list[int]) -> None:
    reader = MessageReader(1_000)
    received = []
    for part in split_at(b"".join(b"".join(frame_message(message)) for message in messages), offsets):
        received += reader.feed(part)
        assert reader.buffered_bytes <= 300
    assert received == messages
    assert reader.at_message_boundary
    assert reader.buffered_bytes == 0


def test_reader_buffers_partial_message_until_complete() -> None:
    reader = MessageReader(1_000)
    assert reader.feed(b"".join(frame_message(b"one")) + b"\0") == [b"one"]
    assert not reader.at_message_boundary
    assert reader.feed(b"\0\0\0\2a") == []
    assert (reader.at_message_boundary, reader.buffered_bytes) == (False, 1)
    assert reader.feed(b"b") == [b"ab"]


@pytest.mark.parametrize(("encoding", "compress"), [("gzip", gzip.compress), ("deflate", zlib.compress)])
def test_compressed_messages_are_decompressed(encoding: str, compress: object) -> None:
    assert callable(compress)
    reader = MessageReader(1_000, encoding)
    assert reader.feed(frame_compressed(compress(b"a" * 1_000)) + b"".join(frame_message(b"plain"))) == [
        b"a" * 1_000,
        b"plain",
    ]


@pytest.mark.parametrize(
    ("encoding", "data", "status", "text"),
    [
        (
            "identity",
            b"".join(frame_message(b"a" * 101)),
            GrpcStatus.RESOURCE_EXHAUSTED,
            r"larger than max \(101 vs. 100\)",
        ),
        ("identity", b"\0\xff\xff\xff\xff", GrpcStatus.RESOURCE_EXHAUSTED, "4294967295 vs"),
        ("gzip", frame_compressed(gzip.compress(b"a" * 101, mtime=0)), GrpcStatus.RESOURCE_EXHAUSTED, "100 and more"),
        (
            "gzip",
            frame_compressed(gzip.compress(b"a" * 10**7, mtime=0)[:90]),
            GrpcStatus.RESOURCE_EXHAUSTED,
            "100 and more",
        ),
        ("gzip", frame_compressed(gzip.compress(b"a", mtime=0)[:-1]), GrpcStatus.INTERNAL, "is truncated"),
        ("gzip", frame_compressed(b"nonsense"), GrpcStatus.INTERNAL, "cannot decompress a gzip message"),
        ("identity", frame_compressed(b"a"), GrpcStatus.INTERNAL, "without grpc-encoding"),
        ("identity", b"\2\0\0\0\1a", GrpcStatus.INTERNAL, "compression flag 2"),
    ],
)
def test_invalid_message_is_rejected(encoding: str, data: bytes, status: GrpcStatus, text: str) -> None:
    with pytest.raises(GrpcCallError, match=text) as exc_info:
        MessageReader(100, encoding).feed(data)
    assert exc_info.value.status is status
