"""Encodes and parses the HTTP/2 headers of gRPC: metadata, timeouts and status messages.

Metadata values are base64-encoded if the key ends in `-bin`."""

import binascii
import math
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final
from urllib.parse import quote, unquote

from rocinante.net.codes import GrpcStatus
from rocinante.net.messages import GrpcCallError

Headers = tuple[tuple[bytes, bytes], ...]
Metadata = tuple[tuple[str, str | bytes], ...]
"""gRPC metadata in the format of `grpcio`: values are bytes if the key ends in `-bin`, otherwise strings."""

REASON_METADATA_KEY: Final = "rocinante-reason"
"""The trailing metadata key with the `Reason` of an error."""

_RESERVED_HEADERS: Final = frozenset(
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
_KEY_PATTERN: Final = re.compile(r"[0-9a-z_.-]+")
_SECONDS_BY_UNIT: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS_MAX: Final = 8
_TIMEOUT_MAX: Final = 10**_TIMEOUT_DIGITS_MAX
_UNESCAPED_CHARS: Final = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")


def reason_metadata(reason: str) -> Metadata:
    """Returns the trailing metadata that reports an error's reason, if it has one."""
    return ((REASON_METADATA_KEY, str(reason)),) if reason else ()


def reason_from_metadata(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Returns the reason in the trailing metadata of a failed call, or ""."""
    return next((str(value) for key, value in metadata if key == REASON_METADATA_KEY), "")


def decode_header_value(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def decode_metadata(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Extracts the custom metadata from HTTP/2 headers. Raises `GrpcCallError`."""
    return tuple(
        [
            (
                key.decode("latin-1"),
                _decode_binary_value(key, value) if key.endswith(b"-bin") else decode_header_value(value),
            )
            for key, value in headers
            if key not in _RESERVED_HEADERS and not key.startswith(b":")
        ]
    )


def _decode_binary_value(key: bytes, value: bytes) -> bytes:
    """Decodes a base64 metadata value, with or without padding. Multiple values may be joined with commas."""
    try:
        return b",".join(
            binascii.a2b_base64(part.strip() + b"=" * (-len(part.strip()) % 4), strict_mode=True)
            if part.strip()
            else b""
            for part in value.split(b",")
        )
    except binascii.Error:
        raise GrpcCallError(
            GrpcStatus.INTERNAL, f"metadata: {decode_header_value(key)}: invalid base64 value"
        ) from None


def encode_metadata(metadata: Iterable[tuple[str, str | bytes]]) -> Headers:
    """Encodes metadata as HTTP/2 headers. Raises ValueError if it is not valid gRPC metadata."""
    return _encode_metadata_cached(tuple(metadata))


@lru_cache(maxsize=256)  # nearly all responses have the same metadata
def _encode_metadata_cached(metadata: Metadata) -> Headers:
    return tuple(_encode_header(key, value) for key, value in metadata)


def _encode_header(key: str, value: str | bytes) -> tuple[bytes, bytes]:
    if not _KEY_PATTERN.fullmatch(key) or key.startswith("grpc-") or key.encode() in _RESERVED_HEADERS:
        raise ValueError(
            f"metadata: {key!r}: expected lowercase letters, digits, '_', '-' or '.', and no 'grpc-' prefix"
        )
    if key.endswith("-bin"):
        return key.encode(), binascii.b2a_base64(value if isinstance(value, bytes) else value.encode(), newline=False)
    text = value if isinstance(value, str) else decode_header_value(value)
    if not text.isascii() or not text.isprintable():
        raise ValueError(f"metadata: {key}: expected printable ASCII; use a key that ends in '-bin' for binary values")
    return key.encode(), text.encode()


def parse_timeout(timeout: bytes) -> float:
    """Parses a `grpc-timeout` header into seconds. Raises `GrpcCallError`."""
    unit, digits = _SECONDS_BY_UNIT.get(timeout[-1:]), timeout[:-1]
    if unit is None or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
        raise GrpcCallError(GrpcStatus.INTERNAL, "grpc-timeout: expected 1 to 8 digits followed by H, M, S, m, u or n")
    return int(digits) * unit


def encode_timeout(seconds: float) -> bytes:
    """Encodes seconds as a `grpc-timeout` header. Rounds up, so that the client times out before the server."""
    for unit in (b"n", b"u", b"m", b"S", b"M", b"H"):
        count = math.ceil(max(0.0, seconds) / _SECONDS_BY_UNIT[unit])
        if count < _TIMEOUT_MAX:
            return b"%d%s" % (count, unit)
    return b"%dH" % (_TIMEOUT_MAX - 1)


_MESSAGE_BYTES_MAX: Final = 4_096
"""Maximum size of `grpc-message`. Many clients reject a response, including its status, if the headers exceed 8 KiB."""
_TRUNCATED_ESCAPE: Final = rb"%[0-9A-F]?\Z"


def encode_status_message(text: str) -> bytes:
    """Percent-encodes a status message for the `grpc-message` header, and truncates it if it is too long."""
    header = quote(text, safe=_UNESCAPED_CHARS, errors="replace").encode()
    return header if len(header) <= _MESSAGE_BYTES_MAX else re.sub(_TRUNCATED_ESCAPE, b"", header[:_MESSAGE_BYTES_MAX])


def decode_status_message(header: bytes) -> str:
    return unquote(header.decode("latin-1"), errors="replace") if header else ""
