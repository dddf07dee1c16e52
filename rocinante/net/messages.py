"""gRPC's messages in the bytes of a stream: a flag for "compressed", the length in four bytes, the message."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Final

from rocinante import limits, protocol_texts
from rocinante.net.codes import Status

PREFIX_BYTES: Final = 5
_WINDOW_BITS: Final = {"gzip": 31, "deflate": 15}
"""zlib's codes for data with gzip's header, and with zlib's own."""
_APART_BYTES_MIN: Final = 32 * limits.KIB
ENCODINGS: Final = ("identity", *_WINDOW_BITS)


class CallFault(Exception):
    """One call cannot go on, and ends with this status. The other calls of the connection go on."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


def prefix_of(size: int) -> bytes:
    """The prefix of an uncompressed message with this many bytes."""
    return b"\0" + size.to_bytes(4, "big")


def framed(*message: bytes) -> Sequence[bytes]:
    """A message as it stands in a stream, not compressed. It may be given in pieces. Large ones are not copied."""
    size = len(message[0]) if len(message) == 1 else sum(map(len, message))
    prefix = prefix_of(size)
    return (b"".join((prefix, *message)),) if size < _APART_BYTES_MIN else (prefix, *message)


def only_message(parts: Sequence[bytes], bytes_max: int) -> bytes | None:
    """The message, if the data of a stream is exactly one that is not compressed, as it nearly always is."""
    data = parts[0]
    length = len(data) - PREFIX_BYTES
    if len(parts) > 1 or not 0 <= length <= bytes_max or data[:PREFIX_BYTES] != length.to_bytes(PREFIX_BYTES):
        return None
    return data[PREFIX_BYTES:]


class MessageReader:
    """Reads messages from the bytes of one direction of a stream, in whatever pieces the bytes come."""

    __slots__ = ("_bytes_max", "_compressed", "_encoding", "_head", "_missing", "_parts", "unfinished")

    def __init__(self, bytes_max: int, encoding: str = "identity") -> None:
        """`encoding` is that of `grpc-encoding`; `bytes_max` holds for a message as it comes and as it is unpacked."""
        self._bytes_max = bytes_max
        self._encoding = encoding
        self._head = b""
        self._missing = -1
        """Bytes of the message that have not come; -1: its prefix has not come whole."""
        self._compressed = 0
        self._parts: list[bytes] = []
        self.unfinished = 0
        """Bytes that are kept of an incomplete message."""

    @property
    def is_between(self) -> bool:
        """Whether no message has begun and is still incomplete."""
        return self._missing < 0 and not self._head

    def feed(self, *parts: bytes) -> list[bytes]:
        """The messages that these bytes complete. Raises CallFault."""
        found: list[bytes] = []
        for part in parts:
            if 0 < len(part) < self._missing:  # most of a large message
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
            raise CallFault(Status.INTERNAL, f"a message with the flag {self._compressed}, expected 0 or 1")
        if self._missing > self._bytes_max:
            raise self._too_large(f"{self._missing}")

    def _too_large(self, size: str) -> CallFault:
        """The error has the text of gRPC's own libraries, because people search for that."""
        text = f"received message {protocol_texts.MESSAGE_TOO_LARGE} ({size} vs. {self._bytes_max})"
        return CallFault(Status.RESOURCE_EXHAUSTED, text)

    def _unpacked(self, packed: bytes) -> bytes:
        bits = _WINDOW_BITS.get(self._encoding)
        if bits is None:
            raise CallFault(Status.INTERNAL, "a compressed message in a call without grpc-encoding")
        unpacker = zlib.decompressobj(bits)
        try:
            message = unpacker.decompress(packed, self._bytes_max + 1)
        except zlib.error as error:
            raise CallFault(Status.INTERNAL, f"a message that is not {self._encoding}: {error}") from None
        if len(message) > self._bytes_max:
            raise self._too_large(f"{self._bytes_max} and more")
        if not unpacker.eof:
            raise CallFault(Status.INTERNAL, f"a message that is not {self._encoding}: it is cut off")
        return message
