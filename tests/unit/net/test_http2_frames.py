"""Tests the parsers that read HTTP/2 frames outside the library."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.net.client_connection import ClientConnection
from rocinante.net.http2_frames import (
    FRAME_BYTES_MAX,
    HEADER_BYTES,
    NODE_SETTING_ID,
    PREFACE,
    Http2FrameSplitter,
    parse_client_settings,
)

DATA, HEADERS, PING = 0, 1, 6


def encode_frame(frame_type: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes((frame_type, 0, 0, 0, 0, 1)) + payload


def split_frames(reads: list[bytes]) -> tuple[list[bytes], bytes]:
    """Returns the HEADERS frames, and all other bytes."""
    splitter = Http2FrameSplitter(HEADERS)
    parts = [part for data in reads for part in splitter.split(memoryview(data))]
    others = b"".join(data for is_match, data in parts if not is_match)
    return [bytes(data) for is_match, data in parts if is_match], others


@given(
    st.lists(st.one_of(st.binary(max_size=30), st.just(encode_frame(HEADERS, b""))), max_size=8),
    st.lists(st.integers(0, 200), max_size=8),
)
def test_splitter_finds_frames_in_arbitrary_chunks(payloads: list[bytes], cuts: list[int]) -> None:
    frames = [encode_frame(DATA if number % 2 else HEADERS, payload) for number, payload in enumerate(payloads)]
    sent = PREFACE + b"".join(frames)
    offsets = [0, *sorted(cut for cut in cuts if cut < len(sent)), len(sent)]
    assert split_frames([sent[a:b] for a, b in pairwise(offsets)]) == (frames[::2], PREFACE + b"".join(frames[1::2]))


def test_splitter_leaves_oversized_frame_to_library() -> None:
    sent = PREFACE + encode_frame(HEADERS, bytes(FRAME_BYTES_MAX + 1))
    assert split_frames([sent]) == ([], sent)


@pytest.mark.parametrize("is_node", [False, True])
def test_client_settings_identify_node(is_node: bool) -> None:
    preface = ClientConnection(0, "x", is_node=is_node).data_to_send()
    settings = parse_client_settings(preface)
    assert settings is not None
    assert settings[NODE_SETTING_ID] == is_node
    size = len(PREFACE) + HEADER_BYTES + 6 * len(settings)
    assert parse_client_settings(preface[:size]) == settings
    assert [parse_client_settings(preface[:length]) for length in range(size)] == [None] * size


def test_other_protocols_have_no_settings() -> None:
    assert parse_client_settings(b"SSH-2.0") == {}
    assert parse_client_settings(PREFACE + encode_frame(PING, bytes(8))) == {}
