"""Fuzz tests with arbitrary bytes from an unauthenticated peer.

A connection may raise only `Broken`, and must report the events of each call in order."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.fuzz.targets.wire import PREFACE, feed_client, feed_servers, record_exchange

SETTINGS_FRAME = b"\0\0\0\4\0\0\0\0\0"
FRAME = st.builds(
    lambda kind, flags, stream, payload: (
        len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload
    ),
    st.integers(0, 12),
    st.sampled_from([0, 1, 4, 5, 8, 0x25, 255]),
    st.integers(0, 9),
    st.binary(max_size=60),
)


VALID_CLIENT_BYTES = PREFACE + record_exchange()[0]


@settings(deadline=None)
@given(st.lists(st.binary(max_size=100), max_size=5))
def test_server_survives_arbitrary_bytes(parts: list[bytes]) -> None:
    feed_servers(parts)
    feed_servers([PREFACE, SETTINGS_FRAME, *parts])


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(FRAME, max_size=12))
@example([b"\0\0\7\x10\0\0\0\0\0\0\0\0\1u=3"]).via("PRIORITY_UPDATE, which browsers send")
def test_server_survives_arbitrary_frames(frames: list[bytes]) -> None:
    feed_servers([PREFACE, SETTINGS_FRAME, *frames])
    feed_servers([VALID_CLIENT_BYTES, *frames])


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(
    st.lists(st.tuples(st.integers(len(PREFACE), len(VALID_CLIENT_BYTES) - 1), st.integers(0, 255)), max_size=4),
    st.integers(1, len(VALID_CLIENT_BYTES)),
)
def test_server_survives_mutated_client_bytes(changes: list[tuple[int, int]], size: int) -> None:
    data = bytearray(VALID_CLIENT_BYTES)
    for offset, value in changes:
        data[offset] = value
    feed_servers([bytes(data[offset : offset + size]) for offset in range(0, len(data), size)])


@settings(deadline=None)
@given(st.lists(FRAME, max_size=12))
def test_client_survives_arbitrary_frames(frames: list[bytes]) -> None:
    feed_client([SETTINGS_FRAME, *frames])
