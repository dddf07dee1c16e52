"""Parses the HTTP/2 headers of a gRPC request on the server, with a cache for those that repeat."""

from typing import Final, NamedTuple

from rocinante.net import constants
from rocinante.net.codes import GrpcStatus
from rocinante.net.messages import ENCODINGS, GrpcCallError
from rocinante.net.metadata import Headers, Metadata, decode_header_value, decode_metadata, parse_timeout

_HEADER_OVERHEAD_BYTES: Final = 32
"""The overhead that HTTP/2 adds to the size of each header's name and value."""
_CACHED_REQUESTS_MAX: Final = 512
_CACHED_REQUEST_BYTES_MAX: Final = 1024
_CACHED_HEADERS_MAX: Final = 24
_PER_CALL_VALUE_BYTES_MAX: Final = 32
"""With the two limits above, this keeps a request that uses the cache below `METADATA_BYTES_MAX`."""


class GrpcRequestHeaders(NamedTuple):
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


_PER_CALL_KEYS: Final = {
    key.encode(): key for key in ("grpc-timeout", "rocinante-session", "rocinante-seq", "rocinante-ack")
}
"""The headers whose values differ between calls. Clients send the same other headers for all calls of a method."""
_request_cache: dict[Headers, GrpcRequestHeaders] = {}
"""Cache of parsed request headers, without `_PER_CALL_KEYS`."""


def parse_request_headers(headers: Headers) -> GrpcRequestHeaders:
    """Parses the request headers of a call. Raises `GrpcCallError` or `NotGrpcError`."""
    common: Headers = ()
    metadata: Metadata = ()
    timeout = None
    if len(headers) > _CACHED_HEADERS_MAX:
        return _parse_headers(headers)
    for header in headers:
        name, value = header
        if name not in _PER_CALL_KEYS:
            common += (header,)
        elif len(value) > _PER_CALL_VALUE_BYTES_MAX or not value.isascii():
            return _parse_headers(headers)
        elif name == b"grpc-timeout":
            timeout = value
        else:
            metadata += ((_PER_CALL_KEYS[name], value.decode()),)
    if (cached := _request_cache.get(common)) is None:
        if _count_header_bytes(common) > _CACHED_REQUEST_BYTES_MAX:
            return _parse_headers(headers)
        if len(_request_cache) >= _CACHED_REQUESTS_MAX:
            _request_cache.clear()
        cached = _request_cache[common] = _parse_headers(common)
    if len(common) == len(headers):
        return cached
    timeout_s = None if timeout is None else parse_timeout(timeout)
    return GrpcRequestHeaders(cached.path, cached.metadata + metadata, timeout_s, cached.encoding)


def _count_header_bytes(headers: Headers) -> int:
    return sum([len(name) + len(value) for name, value in headers]) + _HEADER_OVERHEAD_BYTES * len(headers)


def _parse_headers(headers: Headers) -> GrpcRequestHeaders:
    fields = dict(headers)
    if fields.get(b":method") != b"POST":
        raise NotGrpcError(b"405")
    if not fields.get(b"content-type", b"").startswith(b"application/grpc"):
        raise NotGrpcError(b"415")
    size = _count_header_bytes(headers)
    if size > constants.METADATA_BYTES_MAX:
        text = f"metadata: size of {size} bytes exceeds the limit of {constants.METADATA_BYTES_MAX}"
        raise GrpcCallError(GrpcStatus.RESOURCE_EXHAUSTED, text)
    encoding = decode_header_value(fields.get(b"grpc-encoding", b"identity"))
    if encoding not in ENCODINGS:
        raise GrpcCallError(
            GrpcStatus.UNIMPLEMENTED, f"grpc-encoding: {encoding}: expected one of {', '.join(ENCODINGS)}"
        )
    timeout = fields.get(b"grpc-timeout")
    timeout_s = None if timeout is None else parse_timeout(timeout)
    return GrpcRequestHeaders(decode_header_value(fields[b":path"]), decode_metadata(headers), timeout_s, encoding)
