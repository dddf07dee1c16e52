"""The requests and connections that the load generator works with."""

import socket
import struct
from enum import Enum, auto
from typing import Final, NamedTuple

from google.protobuf.message import Message
from h2.connection import H2Connection

from rocinante.identity import split_endpoint
from rocinante.net.constants import CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES
from rocinante.net.http2_frames import HEADER_BYTES, NODE_SETTING_ID, PREFACE
from rocinante.net.messages import ENCODINGS
from rocinante.net.metadata import encode_timeout
from rocinante.version import __version__
from tests.benchmarks.fleet.tls import TlsSession

TTL_MS: Final = 900_000
"""The lifetime that an affinity with the default TTL writes. It would renew a shorter one at its first lookup."""
TIMEOUT_S: Final = 60.0
DATA: Final = 0
HEADERS: Final = 1
_SETTINGS: Final = 4
_PING: Final = 6
_WINDOW_UPDATE: Final = 8
END_STREAM: Final = 1
_ACK: Final = 1
_END_HEADERS: Final = 4
_INITIAL_WINDOW_SETTING: Final = 4
_ADD_TO_TABLE: Final = 0x40
_NEWEST_TABLE_ENTRY: Final = 0x80 | 62


def frame_message(message: Message) -> bytes:
    """Encodes a message with gRPC's length prefix."""
    body: bytes = message.SerializeToString()
    return len(body).to_bytes(5) + body


def encode_command(*arguments: bytes) -> bytes:
    """Encodes a Redis command."""
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(item), item) for item in arguments)


def _encode_literals(headers: list[tuple[str, str]], prefix: int = 0) -> bytes:
    """Encodes headers of under 127 bytes as HPACK literals (RFC 7541, section 6.2)."""
    return b"".join(
        b"%c%c%b%c%b" % (prefix, len(name), name.encode(), len(value), value.encode()) for name, value in headers
    )


class Protocol(Enum):
    """How a balancer sends its claims and releases."""

    DATA_FRAMES = auto()
    """`Flow.Write`, as the Python client and generated gRPC stubs use it."""
    UNARY = auto()
    REDIS = auto()


class Request(NamedTuple):
    body: bytes
    headers: bytes = b""


class RawConnection:
    """A blocking TCP connection."""

    def __init__(self, endpoint: str, *, has_tls: bool = False) -> None:
        self.socket = socket.create_connection(split_endpoint(endpoint))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Python's own timeout would make the socket nonblocking.
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            self.socket.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", int(TIMEOUT_S), 0))
        self.tls = TlsSession(self.socket) if has_tls else None
        self.next_stream = 1

    def send(self, data: bytes) -> None:
        (self.tls or self.socket).sendall(data)

    def receive(self, size: int) -> bytes:
        """Reads exactly `size` bytes. Raises ConnectionError."""
        data = b""
        while len(data) < size:
            if not (chunk := (self.tls or self.socket).recv(size - len(data))):
                raise ConnectionError("the server closed the connection")
            data += chunk
        return data

    def close(self) -> None:
        if self.tls:
            self.tls.close()
        self.socket.close()


class GrpcConnection(RawConnection):
    """An HTTP/2 connection with the windows and headers of the Python client. With a token, it uses TLS."""

    def __init__(self, endpoint: str, token: str = "") -> None:
        super().__init__(endpoint, has_tls=bool(token))
        self._endpoint = endpoint
        self._credentials = [("authorization", f"Bearer {token}")] if token else []
        self._decoder = H2Connection().decoder
        self.send(PREFACE)
        self._send_frame(
            _SETTINGS,
            0,
            0,
            struct.pack(">HIHI", _INITIAL_WINDOW_SETTING, STREAM_WINDOW_BYTES, NODE_SETTING_ID, 0),
        )
        self._send_frame(_WINDOW_UPDATE, 0, 0, CONNECTION_WINDOW_BYTES.to_bytes(4))

    def encode_headers(self, path: str, *metadata: tuple[str, str], timeout_s: float | None = None) -> bytes:
        """Encodes the headers of a call. Only a connection's first call adds to the HPACK table, so the headers of
        later ones can be repeated in any order."""
        timeout = [] if timeout_s is None else [("grpc-timeout", encode_timeout(timeout_s).decode())]
        common = [
            (":method", "POST"),
            (":scheme", "https" if self.tls else "http"),
            (":authority", self._endpoint),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
            ("user-agent", f"rocinante/{__version__}"),
            ("grpc-accept-encoding", ",".join(ENCODINGS)),
        ]
        if self.next_stream == 1:
            block = _encode_literals(common, _ADD_TO_TABLE)
        else:
            block = bytes(_NEWEST_TABLE_ENTRY + age for age in reversed(range(len(common))))
        return _encode_literals([(":path", path)]) + block + _encode_literals([*timeout, *self._credentials, *metadata])

    def start_call(self, path: str, request: Message) -> None:
        self.send_call(self.encode_headers(path), frame_message(request))

    def send_call(self, headers: bytes, body: bytes) -> int:
        """Sends a whole request of at most 16 KiB, and returns its stream ID."""
        stream = self.next_stream
        self.send(_encode_frame(HEADERS, _END_HEADERS, stream, headers) + _encode_frame(DATA, END_STREAM, stream, body))
        self.next_stream += 2
        return stream

    def finish_call(self) -> bytes:
        """Waits for the end of the call and returns its response. Raises ConnectionError."""
        response = b""
        while True:
            data, metadata = self._receive_frame()
            response += data
            if "grpc-status" in metadata:
                break
        if not response:
            raise ConnectionError(f"{self._endpoint} ended a call without a response: {metadata}")
        return response[5:]

    def start_stream(self, path: str, *metadata: tuple[str, str]) -> int:
        """Starts a call without sending a request, and returns its stream ID."""
        stream = self.next_stream
        self._send_frame(HEADERS, _END_HEADERS, stream, self.encode_headers(path, *metadata))
        self.next_stream += 2
        return stream

    def _receive_frame(self) -> tuple[bytes, dict[str, str]]:
        """Reads one frame, and returns the data or the metadata in it."""
        header = self.receive(HEADER_BYTES)
        body = self.receive(int.from_bytes(header[:3]))
        kind, flags = header[3:5]
        if kind == HEADERS:
            return b"", {str(name): str(value) for name, value in self._decoder.decode(body)}
        self.acknowledge(kind, flags, body)
        return body if kind == DATA else b"", {}

    def acknowledge(self, kind: int, flags: int, body: bytes) -> None:
        """Responds to a received frame if HTTP/2 requires that."""
        if kind in (_SETTINGS, _PING) and not flags & _ACK:
            self._send_frame(kind, _ACK, 0, body if kind == _PING else b"")

    def _send_frame(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        self.send(_encode_frame(kind, flags, stream, body))


def _encode_frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return len(body).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + body
