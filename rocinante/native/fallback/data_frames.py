"""Python fallback for the frames of a gRPC stream that bypasses the HTTP/2 library."""

from __future__ import annotations

from struct import Struct
from typing import Final

_HEADER: Final = Struct(">IBI")
_PREFIX_BYTES: Final = 5
_PAYLOAD_BYTES_MAX: Final = 16_384
_DATA: Final = 0
_HEADER_BLOCK_TYPES: Final = (1, 5, 9)
_PING_WORD: Final = 8 << 8 | 6
_WINDOW_UPDATE_WORD: Final = 4 << 8 | 8
"""The length and the type, as the first word of a frame header."""
_ACK: Final = 1
_END_HEADERS: Final = 4


def _split_messages(payload: bytes, messages: list[bytes]) -> bool:
    """Appends the messages of a DATA frame. Returns whether it consists of complete, uncompressed messages."""
    offset = 0
    while (start := offset + _PREFIX_BYTES) <= len(payload):
        offset = start + int.from_bytes(payload[offset:start])  # the compression flag makes it exceed any frame
        messages.append(payload[start:offset])
    return 0 < offset == len(payload)


class DataFrameCodec:
    def __init__(self, preface_bytes: int, /) -> None:
        self._skip_bytes = preface_bytes
        self._header = b""
        self._is_in_header_block = self._has_received = self._has_sent = False
        self._reset(0, 0, 0, 0, 0)

    def _reset(self, stream: int, receive_bytes: int, send_bytes: int, *increments: int) -> None:
        self._stream = stream
        self._receive_bytes_max = receive_bytes
        self._send_bytes_max = send_bytes
        self._increments_max = increments
        self._increments = [0, 0]
        self._received_bytes = self._sent_bytes = self._message_credit = 0
        self._may_ping = False

    def _is_at_boundary(self) -> bool:
        return not (self._skip_bytes or self._header or self._is_in_header_block)

    def start(
        self, stream: int, receive_bytes: int, send_bytes: int, connection_increment: int, stream_increment: int, /
    ) -> bool:
        if self._stream or stream <= 0 or not self._is_at_boundary():
            return False
        self._reset(stream, receive_bytes, send_bytes, connection_increment, stream_increment)
        return True

    def stop(self) -> tuple[int, int, int, int]:
        usage = self._received_bytes, self._sent_bytes, self._increments[0], self._increments[1]
        self._reset(0, 0, 0, 0, 0)
        return usage

    def decode(self, data: bytes | memoryview, /) -> tuple[list[bytes], bytes] | None:
        decoded = self._accept_frames(bytes(data)) if self._stream and self._is_at_boundary() else None
        if decoded is None:
            self._skip_frames(self._header + data if self._header else data)
        return decoded

    def _skip_frames(self, data: bytes | memoryview) -> None:
        offset = self._skip_bytes
        while offset + _HEADER.size <= len(data):
            word, flags, _ = _HEADER.unpack_from(data, offset)
            if word & 0xFF in _HEADER_BLOCK_TYPES:
                self._is_in_header_block = not flags & _END_HEADERS
            offset += _HEADER.size + (word >> 8)
        self._skip_bytes = max(0, offset - len(data))
        self._header = bytes(data[offset:])

    def _accept_frames(self, data: bytes) -> tuple[list[bytes], bytes] | None:
        messages: list[bytes] = []
        increments = self._increments.copy()
        received_bytes = self._received_bytes
        reply = b""
        offset = 0
        while (start := offset + _HEADER.size) <= len(data):
            word, flags, stream = _HEADER.unpack_from(data, offset)
            offset = start + (word >> 8)
            payload = data[start:offset]
            if flags or len(payload) > _PAYLOAD_BYTES_MAX or stream not in (0, self._stream):
                return None
            if word & 0xFF == _DATA and stream and _split_messages(payload, messages):
                received_bytes += len(payload)
                if received_bytes > self._receive_bytes_max or len(messages) > self._message_credit:
                    return None
            elif word == _WINDOW_UPDATE_WORD and (increment := int.from_bytes(payload)):
                window = bool(stream)
                increments[window] += increment
                if increments[window] - self._sent_bytes > self._increments_max[window]:
                    return None
            elif word == _PING_WORD and not stream and self._may_ping and not reply:
                reply = _HEADER.pack(word, _ACK, 0) + payload
            else:
                return None
        if offset != len(data):
            return None
        self._increments = increments
        self._received_bytes = received_bytes
        self._message_credit -= len(messages)
        self._may_ping &= not reply
        self._has_sent |= bool(reply)
        self._has_received = True
        return messages, reply

    def encode(self, stream: int, messages: list[bytes], message_credit: int, /) -> bytes | None:
        size = sum(map(len, messages)) + _PREFIX_BYTES * len(messages)
        if not 0 < stream == self._stream:
            return None
        if not 0 < size <= min(_PAYLOAD_BYTES_MAX, self._send_bytes_max - self._sent_bytes):
            return None
        self._sent_bytes += size
        self._message_credit = message_credit
        self._may_ping = self._has_sent = True
        payload = b"".join([len(message).to_bytes(_PREFIX_BYTES) + message for message in messages])
        return _HEADER.pack(size << 8 | _DATA, 0, stream) + payload

    def take_activity(self) -> tuple[bool, bool]:
        activity = self._has_received, self._has_sent
        self._has_received = self._has_sent = False
        self._may_ping = True
        return activity
