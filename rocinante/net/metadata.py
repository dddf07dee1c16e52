"""Encodes and parses the HTTP/2 headers of gRPC: request headers, metadata, timeouts and status messages.

Metadata values are base64-encoded if the key ends in `-bin`."""

from __future__ import annotations

import binascii
import math
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from rocinante.net import bounds
from rocinante.net.codes import Status
from rocinante.net.messages import ENCODINGS, CallFault

Headers = tuple[tuple[bytes, bytes], ...]
Metadata = tuple[tuple[str, str | bytes], ...]
"""gRPC metadata in the format of `grpcio`: values are bytes if the key ends in `-bin`, otherwise strings."""

_NOT_METADATA: Final = frozenset(
    (
        b"te",
        b"content-type",
        b"grpc-timeout",
        b"grpc-encoding",
        b"grpc-accept-encoding",
        b"grpc-status",
        b"grpc-message",
    )
)
_KEY: Final = re.compile(r"[0-9a-z_.-]+")
_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS_MAX: Final = 8
_TIMEOUT_MAX: Final = 10**_TIMEOUT_DIGITS_MAX
_TEXT_AS_IT_IS: Final = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")


def text_of(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def metadata_of(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Extracts the custom metadata from HTTP/2 headers. Raises `CallFault`."""
    return tuple(
        [
            (key.decode("latin-1"), _bytes_of(key, value) if key.endswith(b"-bin") else text_of(value))
            for key, value in headers
            if key not in _NOT_METADATA and not key.startswith(b":")
        ]
    )


def _bytes_of(key: bytes, value: bytes) -> bytes:
    """Decodes a base64 metadata value, with or without padding. Multiple values may be joined with commas."""
    try:
        return b",".join(
            binascii.a2b_base64(part.strip() + b"=" * (-len(part.strip()) % 4), strict_mode=True)
            if part.strip()
            else b""
            for part in value.split(b",")
        )
    except binascii.Error:
        raise CallFault(Status.INTERNAL, f"metadata: {text_of(key)}: invalid base64 value") from None


def headers_of(metadata: Iterable[tuple[str, str | bytes]]) -> Headers:
    """Encodes metadata as HTTP/2 headers. Raises ValueError if it is not valid gRPC metadata."""
    return _encoded(tuple(metadata))


@lru_cache(maxsize=256)  # nearly all responses have the same metadata
def _encoded(metadata: Metadata) -> Headers:
    return tuple(_header(key, value) for key, value in metadata)


def _header(key: str, value: str | bytes) -> tuple[bytes, bytes]:
    if not _KEY.fullmatch(key) or key.startswith("grpc-") or key.encode() in _NOT_METADATA:
        raise ValueError(f"metadata: {key!r}: expected lowercase letters, digits, '_', '-' or '.', and no 'grpc-' prefix")
    if key.endswith("-bin"):
        return key.encode(), binascii.b2a_base64(value if isinstance(value, bytes) else value.encode(), newline=False)
    text = value if isinstance(value, str) else text_of(value)
    if not text.isascii() or not text.isprintable():
        raise ValueError(f"metadata: {key}: expected printable ASCII; use a key that ends in '-bin' for binary values")
    return key.encode(), text.encode()


def seconds_of(timeout: bytes) -> float:
    """Parses a `grpc-timeout` header into seconds. Raises `CallFault`."""
    unit, digits = _SECONDS.get(timeout[-1:]), timeout[:-1]
    if unit is None or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
        raise CallFault(Status.INTERNAL, "grpc-timeout: expected 1 to 8 digits followed by H, M, S, m, u or n")
    return int(digits) * unit


def timeout_of(seconds: float) -> bytes:
    """Encodes seconds as a `grpc-timeout` header. Rounds up, so that the client times out before the server."""
    for unit in (b"n", b"u", b"m", b"S", b"M", b"H"):
        count = math.ceil(max(0.0, seconds) / _SECONDS[unit])
        if count < _TIMEOUT_MAX:
            return b"%d%s" % (count, unit)
    return b"%dH" % (_TIMEOUT_MAX - 1)


_MESSAGE_BYTES_MAX: Final = 4_096
"""Maximum size of `grpc-message`. Many clients reject a response, including its status, if the headers exceed 8 KiB."""
_CUT_OFF: Final = re.compile(rb"%[0-9A-F]?\Z")


def message_header(text: str) -> bytes:
    """Percent-encodes a status message for the `grpc-message` header, and truncates it if it is too long."""
    header = quote(text, safe=_TEXT_AS_IT_IS, errors="replace").encode()
    return header if len(header) <= _MESSAGE_BYTES_MAX else _CUT_OFF.sub(b"", header[:_MESSAGE_BYTES_MAX])


def message_of(header: bytes) -> str:
    return unquote(header.decode("latin-1"), errors="replace")


_HEADER_OVERHEAD_BYTES: Final = 32
"""The overhead that HTTP/2 adds to the size of each header's name and value."""
_REQUESTS_MAX: Final = 512
_REQUEST_BYTES_MAX: Final = 1024


class Request(NamedTuple):
    """The parsed headers of a gRPC request."""
    path: str
    metadata: Metadata
    timeout_s: float | None
    encoding: str


class NotGrpcError(Exception):
    """An HTTP/2 request is not a gRPC call. `status` is the HTTP status to respond with."""

    def __init__(self, status: bytes) -> None:
        super().__init__(status)
        self.status = status


_read: dict[Headers, Request] = {}
"""Cache of parsed request headers. A client sends identical headers for nearly all calls of a method."""


def read_request(headers: Headers) -> Request:
    """Parses the request headers of a call. Raises `CallFault` or `NotGrpcError`."""
    if (found := _read.get(headers)) is not None:
        return found
    fields = dict(headers)
    if fields.get(b":method") != b"POST":
        raise NotGrpcError(b"405")
    if not fields.get(b"content-type", b"").startswith(b"application/grpc"):
        raise NotGrpcError(b"415")
    size = sum([len(name) + len(value) for name, value in headers]) + _HEADER_OVERHEAD_BYTES * len(headers)
    if size > bounds.METADATA_BYTES_MAX:
        text = f"metadata: size of {size} bytes exceeds the limit of {bounds.METADATA_BYTES_MAX}"
        raise CallFault(Status.RESOURCE_EXHAUSTED, text)
    encoding = text_of(fields.get(b"grpc-encoding", b"identity"))
    if encoding not in ENCODINGS:
        raise CallFault(Status.UNIMPLEMENTED, f"grpc-encoding: {encoding}: expected one of {', '.join(ENCODINGS)}")
    timeout = fields.get(b"grpc-timeout")
    timeout_s = None if timeout is None else seconds_of(timeout)
    request = Request(text_of(fields[b":path"]), metadata_of(headers), timeout_s, encoding)
    if size <= _REQUEST_BYTES_MAX:
        if len(_read) >= _REQUESTS_MAX:
            _read.clear()
        _read[headers] = request
    return request
