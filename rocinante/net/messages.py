"""gRPC message framing: a one-byte compression flag, a four-byte length, and the message."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Final

from rocinante import limits, protocol_texts
from rocinante.net.codes import Status

PREFIX_BYTES: Final = 5
_WINDOW_BITS: Final = {"gzip": 31, "deflate": 15}
"""The zlib `wbits` values for the gzip and zlib header formats."""
_APART_BYTES_MIN: Final = 32 * limits.KIB
ENCODINGS: Final = ("identity", *_WINDOW_BITS)


class CallFault(Exception):
    """An error that ends one call with the given status. Other calls on the connection are not affected."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


def prefix_of(size: int) -> bytes:
    """Returns the length prefix for an uncompressed message of `size` bytes."""
    return b"\0" + size.to_bytes(4, "big")


def framed(*message: bytes) -> Sequence[bytes]:
    """Returns the length-prefixed form of an uncompressed message, which may be given in chunks.

    Large messages are not copied."""
    size = len(message[0]) if len(message) == 1 else sum(map(len, message))
    prefix = prefix_of(size)
    return (b"".join((prefix, *message)),) if size < _APART_BYTES_MIN else (prefix, *message)


def only_message(parts: Sequence[bytes], bytes_max: int) -> bytes | None:
    """Returns the message if the data is exactly one uncompressed message, which is the common case. Otherwise None."""
    data = parts[0]
    length = len(data) - PREFIX_BYTES
    if len(parts) > 1 or not 0 <= length <= bytes_max or data[:PREFIX_BYTES] != length.to_bytes(PREFIX_BYTES):
        return None
    return data[PREFIX_BYTES:]


class MessageReader:
    """An incremental parser for the length-prefixed messages in one direction of a stream."""

    __slots__ = ("_bytes_max", "_compressed", "_encoding", "_head", "_missing", "_parts", "unfinished")

    def __init__(self, bytes_max: int, encoding: str = "identity") -> None:
        """Creates a reader for the given `grpc-encoding`. `bytes_max` limits both the compressed and the decompressed
        size."""
        self._bytes_max = bytes_max
        self._encoding = encoding
        self._head = b""
        self._missing = -1
        """Bytes of the current message that have not arrived yet, or -1 if its prefix is incomplete."""
        self._compressed = 0
        self._parts: list[bytes] = []
        self.unfinished = 0
        """Buffered bytes of the incomplete message."""

    @property
    def is_between(self) -> bool:
        """Whether the reader is at a message boundary, with no partial message buffered."""
        return self._missing < 0 and not self._head

    def feed(self, *parts: bytes) -> list[bytes]:
        """Consumes data and returns the messages that it completes. Raises `CallFault`."""
        found: list[bytes] = []
        for part in parts:
            if 0 < len(part) < self._missing:  # fast path for the middle of a large message
                self._keep(part)
            else:
                self._read(part, found)
        return found

    def _keep(self, part: bytes) -> None:
        self._parts.append(part)
        self._missing -= len(part)
        self.unfinished += len(part)

    def _read(self, data: bytes, found: list[bytes]) -> None:
        at, end = 0, len(data)
        while at < end:
            if self._missing < 0:
                prefix = self._head + data[at : at + PREFIX_BYTES - len(self._head)]
                at += len(prefix) - len(self._head)
                if len(prefix) < PREFIX_BYTES:
                    self._head = prefix
                    break
                self._head = b""
                self._begin(prefix)
            part = data[at : at + self._missing]
            at += len(part)
            if len(part) < self._missing:
                if part:
                    self._keep(part)
                continue
            if self._parts:
                self._parts.append(part)
                part = b"".join(self._parts)
                self._parts = []
                self.unfinished = 0
            self._missing = -1
            found.append(self._unpacked(part) if self._compressed else part)

    def _begin(self, prefix: bytes) -> None:
        self._compressed = prefix[0]
        self._missing = int.from_bytes(prefix[1:], "big")
        if self._compressed > 1:
            raise CallFault(Status.INTERNAL, f"invalid compression flag {self._compressed} in a message, expected 0 or 1")
        if self._missing > self._bytes_max:
            raise self._too_large(f"{self._missing}")

    def _too_large(self, size: str) -> CallFault:
        """Returns the error for an oversized message. It uses the wording of the gRPC libraries, which users search
        for."""
        text = f"received message {protocol_texts.MESSAGE_TOO_LARGE} ({size} vs. {self._bytes_max})"
        return CallFault(Status.RESOURCE_EXHAUSTED, text)

    def _unpacked(self, packed: bytes) -> bytes:
        bits = _WINDOW_BITS.get(self._encoding)
        if bits is None:
            raise CallFault(Status.INTERNAL, "received a compressed message in a call without grpc-encoding")
        unpacker = zlib.decompressobj(bits)
        try:
            message = unpacker.decompress(packed, self._bytes_max + 1)
        except zlib.error as error:
            raise CallFault(Status.INTERNAL, f"cannot decompress a {self._encoding} message: {error}") from None
        if len(message) > self._bytes_max:
            raise self._too_large(f"{self._bytes_max} and more")
        if not unpacker.eof:
            raise CallFault(Status.INTERNAL, f"cannot decompress a {self._encoding} message: the data is truncated")
        return message
