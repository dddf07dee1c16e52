"""gRPC message framing: a one-byte compression flag, a four-byte length, and the message."""

import zlib
from collections.abc import Sequence
from typing import Final

from rocinante import error_fragments, limits
from rocinante.errors import Reason
from rocinante.net.codes import GrpcStatus

PREFIX_BYTES: Final = 5
_WINDOW_BITS: Final = {"gzip": 31, "deflate": 15}
"""The zlib `wbits` values for the gzip and zlib header formats."""
_ZERO_COPY_BYTES_MIN: Final = 32 * limits.KIB
ENCODINGS: Final = ("identity", *_WINDOW_BITS)


class GrpcCallError(Exception):
    """An error that ends one call with the given status. Other calls on the connection are not affected."""

    def __init__(self, status: GrpcStatus, text: str, reason: str = "") -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.reason = reason


def frame_message(*message: bytes) -> Sequence[bytes]:
    """Returns the length-prefixed form of an uncompressed message, which may be given in chunks.

    Large messages are not copied."""
    size = len(message[0]) if len(message) == 1 else sum(map(len, message))
    prefix = size.to_bytes(PREFIX_BYTES)
    return (prefix + b"".join(message),) if size < _ZERO_COPY_BYTES_MIN else (prefix, *message)


def split_messages(data: bytes, bytes_max: int) -> list[bytes] | None:
    """Returns the messages if all are complete and uncompressed, which is the common case. Otherwise returns None."""
    messages = []
    offset, end = 0, len(data)
    while offset < end:
        start = offset + PREFIX_BYTES
        length = int.from_bytes(data[offset:start])  # a compression flag makes it exceed every limit
        offset = start + length
        if offset > end or length > bytes_max:
            return None
        messages.append(data[start:offset])
    return messages


class MessageReader:
    """An incremental parser for the length-prefixed messages in one direction of a stream."""

    __slots__ = (
        "_bytes_max",
        "_compressed",
        "_encoding",
        "_missing_bytes",
        "_partial_prefix",
        "_parts",
        "buffered_bytes",
    )

    def __init__(self, bytes_max: int, encoding: str = "identity") -> None:
        """Creates a reader for the given `grpc-encoding`. `bytes_max` limits both the compressed and the decompressed
        size."""
        self._bytes_max = bytes_max
        self._encoding = encoding
        self._partial_prefix = b""
        self._missing_bytes = -1
        """Bytes of the current message that have not arrived yet, or -1 if its prefix is incomplete."""
        self._compressed = 0
        self._parts: list[bytes] = []
        self.buffered_bytes = 0
        """Buffered bytes of the incomplete message."""

    @property
    def at_message_boundary(self) -> bool:
        """Whether the reader is at a message boundary, with no partial message buffered."""
        return self._missing_bytes < 0 and not self._partial_prefix

    def feed(self, data: bytes) -> list[bytes]:
        """Consumes data and returns the messages that it completes. Raises `GrpcCallError`."""
        messages: list[bytes] = []
        offset, end = 0, len(data)
        while offset < end:
            if self._missing_bytes < 0:
                prefix = self._partial_prefix + data[offset : offset + PREFIX_BYTES - len(self._partial_prefix)]
                offset += len(prefix) - len(self._partial_prefix)
                if len(prefix) < PREFIX_BYTES:
                    self._partial_prefix = prefix
                    break
                self._partial_prefix = b""
                self._parse_prefix(prefix)
            part = data[offset : offset + self._missing_bytes]
            offset += len(part)
            if len(part) < self._missing_bytes:
                if part:
                    self._parts.append(part)
                    self._missing_bytes -= len(part)
                    self.buffered_bytes += len(part)
                continue
            if self._parts:
                self._parts.append(part)
                part = b"".join(self._parts)
                self._parts = []
                self.buffered_bytes = 0
            self._missing_bytes = -1
            messages.append(self._decompress(part) if self._compressed else part)
        return messages

    def _parse_prefix(self, prefix: bytes) -> None:
        self._compressed = prefix[0]
        self._missing_bytes = int.from_bytes(prefix[1:], "big")
        if self._compressed > 1:
            raise GrpcCallError(
                GrpcStatus.INTERNAL, f"invalid compression flag {self._compressed} in a message, expected 0 or 1"
            )
        if self._missing_bytes > self._bytes_max:
            raise self._too_large_error(f"{self._missing_bytes}")

    def _too_large_error(self, size: str) -> GrpcCallError:
        """Returns the error for an oversized message. It uses the wording of the gRPC libraries, which users search
        for."""
        text = f"received message {error_fragments.MESSAGE_TOO_LARGE} ({size} vs. {self._bytes_max})"
        return GrpcCallError(GrpcStatus.RESOURCE_EXHAUSTED, text, Reason.MESSAGE_TOO_LARGE)

    def _decompress(self, compressed: bytes) -> bytes:
        bits = _WINDOW_BITS.get(self._encoding)
        if bits is None:
            raise GrpcCallError(GrpcStatus.INTERNAL, "received a compressed message in a call without grpc-encoding")
        decompressor = zlib.decompressobj(bits)
        try:
            message = decompressor.decompress(compressed, self._bytes_max + 1)
        except zlib.error as error:
            raise GrpcCallError(GrpcStatus.INTERNAL, f"cannot decompress a {self._encoding} message: {error}") from None
        if len(message) > self._bytes_max:
            raise self._too_large_error(f"{self._bytes_max} and more")
        if not decompressor.eof:
            raise GrpcCallError(
                GrpcStatus.INTERNAL, f"cannot decompress a {self._encoding} message: the data is truncated"
            )
        return message
