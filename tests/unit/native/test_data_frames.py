"""Tests `DataFrameCodec`, in C and in Python."""

from __future__ import annotations

import pytest
from hyperframe.frame import ContinuationFrame, DataFrame, HeadersFrame, PingFrame, RstStreamFrame, WindowUpdateFrame

from rocinante import native
from rocinante.native import fallback
from tests.fuzz.targets.data_frames import STREAM, check_data_frames, encode_data, list_seeds

REQUEST = encode_data(b"request")
PING = PingFrame(0, b"12345678").serialize()


@pytest.fixture(params=[native.compiled, fallback], ids=["selected", "fallback"])
def codec(request):
    """A started codec that has sent 10 bytes and accepts two messages."""
    codec = request.param.DataFrameCodec(0)
    assert codec.start(STREAM, 20_000, 20_000, 100, 200)
    assert codec.encode(STREAM, [b"first"], 2) == encode_data(b"first")
    return codec


def test_codec_agrees_with_fallback_and_general_parsers_on_truncated_and_corrupt_frames():
    for data in list_seeds():
        for offset in range(len(data) + 1):
            for replacement in (b"", b"\0", b"\1", b"\6", b"\x08", b"\x80", b"\xff", b"|" + data[offset:][:1]):
                check_data_frames(data[:offset] + replacement + data[offset + 1 :])


def test_decoded_frames_count_in_usage(codec):
    updates = WindowUpdateFrame(0, 110).serialize() + WindowUpdateFrame(STREAM, 210).serialize()
    assert codec.decode(updates + encode_data(b"a", b"") + PING) == ([b"a", b""], PING[:4] + b"\1" + PING[5:])
    assert codec.stop() == (11, 10, 110, 210)
    assert codec.decode(REQUEST) is None


UNUSUAL_INPUT = {
    "other stream": encode_data(b"a", stream=STREAM + 2),
    "padding": encode_data(b"a", flags=["PADDED"], pad_length=0),
    "end of stream": encode_data(b"a", flags=["END_STREAM"]),
    "empty frame": encode_data(),
    "compressed message": DataFrame(STREAM, b"\1\0\0\0\1a").serialize(),
    "partial message": DataFrame(STREAM, b"\0\0\0\0\2a").serialize(),
    "partial frame": REQUEST[:-1],
    "oversized frame": encode_data(bytes(16_380)),
    "no message credit": encode_data(b"a", b"b"),
    "reset": RstStreamFrame(STREAM, 8).serialize(),
    "repeated ping": PING * 2,
    "ping acknowledgment": PingFrame(0, bytes(8), flags=["ACK"]).serialize(),
    "zero increment": WindowUpdateFrame(0, 0).serialize(),
    "connection window overflow": WindowUpdateFrame(0, 111).serialize(),
    "stream window overflow": WindowUpdateFrame(STREAM, 211).serialize(),
}


@pytest.mark.parametrize("data", UNUSUAL_INPUT.values(), ids=UNUSUAL_INPUT)
def test_read_with_unusual_frame_is_left_to_library_as_a_whole(codec, data):
    assert codec.decode(REQUEST + data) is None
    assert codec.stop() == (0, 10, 0, 0)


def test_codec_observes_byte_limits(codec):
    assert codec.encode(STREAM, [bytes(8_000), bytes(8_375)], 9) is None
    assert codec.encode(STREAM + 2, [b""], 9) is None
    assert codec.encode(STREAM, [bytes(8_000), bytes(8_374)], 9)
    assert codec.encode(STREAM, [bytes(3_602)], 9) is None
    assert codec.encode(STREAM, [bytes(3_601)], 9)
    assert codec.decode(encode_data(bytes(9_995)) * 2)
    assert codec.decode(encode_data(b"")) is None
    assert codec.stop() == (20_000, 20_000, 0, 0)


def test_codec_does_not_start_within_frame_or_header_block(codec):
    codec.stop()
    data = HeadersFrame(5, REQUEST).serialize() + ContinuationFrame(5, REQUEST, flags=["END_HEADERS"]).serialize()
    for byte in data[:-1]:
        assert codec.decode(bytes((byte,))) is None
        assert not codec.start(STREAM, 99, 99, 0, 0)
    assert codec.decode(data[-1:]) is None
    assert codec.start(STREAM, 99, 99, 0, 0)
