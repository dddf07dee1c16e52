"""Fuzzes `DataFrameCodec` against its Python fallback, and against the parsers of the general path."""

from __future__ import annotations

from typing import Any, Final

from hyperframe.frame import DataFrame, Frame, HeadersFrame, PingFrame, WindowUpdateFrame

from rocinante import native
from rocinante.native import fallback
from rocinante.net.http2_extension_frames import HEADER_BYTES
from rocinante.net.messages import MessageReader
from tests.fuzz.targets import FuzzTarget

STREAM: Final = 3
READ_SEPARATOR: Final = b"|"
LIMITS: Final = (60, 300, 40, 2**31 - 1)
"""The arguments of `start` after the stream."""


def encode_data(*messages: bytes, stream: int = STREAM, **options: Any) -> bytes:
    return DataFrame(
        stream, b"".join(len(message).to_bytes(5) + message for message in messages), **options
    ).serialize()


def parse_generally(data: bytes) -> tuple[list[bytes], bytes]:
    """Returns what `decode` must return for frames that it accepts."""
    reader = MessageReader(len(data))
    messages = []
    reply = b""
    while data:
        frame, size = Frame.parse_frame_header(memoryview(data[:HEADER_BYTES]))
        frame.parse_body(memoryview(data[HEADER_BYTES:][:size]))
        assert (frame.body_len, list(frame.flags)) == (size, [])
        if isinstance(frame, DataFrame):
            assert frame.stream_id == STREAM
            messages += reader.feed(frame.data)
            assert reader.at_message_boundary
        elif isinstance(frame, PingFrame):
            reply += PingFrame(0, frame.opaque_data, flags=["ACK"]).serialize()
        else:
            assert isinstance(frame, WindowUpdateFrame)
        data = data[HEADER_BYTES + size :]
    return messages, reply


def run_codec(codec: Any, data: bytes) -> list[object]:
    """Passes each read to a codec as a connection does, and returns all results."""
    results: list[object] = []
    for read in data.split(READ_SEPARATOR):
        results.append(codec.start(STREAM, *LIMITS))
        if len(read) % 5:
            messages = read.split(b"\6")
            frame = codec.encode(STREAM, messages, len(read) % 4 + 1)
            assert frame in (None, encode_data(*messages))
            results.append(frame)
        decoded = codec.decode(memoryview(read))
        assert decoded is None or decoded == parse_generally(read)
        results += [decoded, codec.stop() if decoded is None else len(read) % 3 or codec.take_activity()]
    return [*results, codec.stop(), codec.take_activity()]


def check_data_frames(data: bytes) -> None:
    assert run_codec(native.compiled.DataFrameCodec(0), data) == run_codec(fallback.DataFrameCodec(0), data)


def list_seeds() -> list[bytes]:
    request = encode_data(b"request")
    updates = WindowUpdateFrame(0, 30).serialize() + WindowUpdateFrame(STREAM, 2**31 - 1).serialize()
    reads = [
        [request, encode_data(b"", b"ab") + request, updates + PingFrame(0, b"12345678").serialize(), updates],
        [request[:4], request[4:12], request[12:], request, encode_data(b"other", stream=5), request],
        [HeadersFrame(5, b"\x83").serialize(), request, HeadersFrame(5, flags=["END_HEADERS"]).serialize(), request],
    ]
    return [READ_SEPARATOR.join(parts) for parts in reads]


TARGETS: Final = [FuzzTarget("data_frames", check_data_frames, list_seeds, 1024)]
