"""The HTTP/2 and gRPC messages of one health check. Performs no I/O."""

from contextlib import suppress
from typing import Final

import h2.config
import h2.connection
import h2.events
import h2.exceptions
from google.protobuf.message import DecodeError
from grpc_health.v1.health_pb2 import HealthCheckResponse

from rocinante.backends.settings import HealthCheckConfig
from rocinante.net.codes import GrpcStatus

_HEALTH_METHOD: Final = "/grpc.health.v1.Health/Check"
_EMPTY_MESSAGE: Final = bytes(5)
"""A gRPC frame whose request names no service, which selects the whole server."""
_FRAME_HEADER_BYTES: Final = 9
_GOAWAY_FRAME: Final = 7
_WITHOUT_OPINION: Final = (
    *(GrpcStatus.UNIMPLEMENTED, GrpcStatus.NOT_FOUND),
    *(GrpcStatus.UNAUTHENTICATED, GrpcStatus.PERMISSION_DENIED),
)
"""The statuses of a server that processes calls, but has no health service that the agent can use."""


class Http2Check:
    """Sends the request of a check, or only the connection preface if it has none."""

    def __init__(self, check: HealthCheckConfig, authority: str) -> None:
        self.is_complete = False
        self.problem = ""
        """Why the response is no use, once it is complete."""
        self.status: int | None = None
        self._is_grpc = check.protocol.is_grpc
        self._has_request = self._is_grpc or bool(check.path)
        self._received = b""
        self._headers: dict[bytes, bytes] = {}
        self._body = b""
        self._connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True))
        self._connection.initiate_connection()
        scheme = "https" if check.protocol.uses_tls else "http"
        common = [(":scheme", scheme), (":authority", authority), ("user-agent", "rocinante")]
        if self._is_grpc:
            grpc = [("content-type", "application/grpc"), ("te", "trailers")]
            self._connection.send_headers(1, [(":method", "POST"), (":path", _HEALTH_METHOD), *common, *grpc])
            self._connection.send_data(1, _EMPTY_MESSAGE, end_stream=True)
        elif check.path:
            self._connection.send_headers(1, [(":method", "GET"), (":path", check.path), *common], end_stream=True)

    def take_output(self) -> bytes:
        return self._connection.data_to_send()

    def close(self) -> bytes:
        """Returns the last bytes to send."""
        with suppress(h2.exceptions.H2Error):
            self._connection.close_connection()
        return self.take_output()

    def feed(self, data: bytes) -> None:
        """Processes received bytes. Pass b"" when no more will follow."""
        self._received += data
        try:
            while not self.is_complete and (frame := self._take_frame()):
                # A server may announce that our request is its last one. h2 would then reject the response.
                is_graceful = frame[3] == _GOAWAY_FRAME and any(frame[9:13]) and not any(frame[13:17])
                for event in [] if is_graceful else self._connection.receive_data(frame):
                    self._handle_event(event)
        except h2.exceptions.H2Error, ValueError:
            data = b""
        if not data:
            self._finish("no valid HTTP/2 response")

    def _take_frame(self) -> bytes:
        """Returns the next complete frame, or b"". Raises ValueError, for example for a response in HTTP/1."""
        length = int.from_bytes(self._received[:3])
        if length > self._connection.max_inbound_frame_size:
            raise ValueError
        if len(self._received) < (end := _FRAME_HEADER_BYTES + length):
            return b""
        frame = self._received[:end]
        self._received = self._received[end:]
        return frame

    def _handle_event(self, event: h2.events.Event) -> None:
        if isinstance(event, h2.events.RemoteSettingsChanged) and not self._has_request:
            self._finish("")
        elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
            self._headers.update((bytes(name), bytes(value)) for name, value in event.headers)
            self.status = int(self._headers.get(b":status", b""))
            if not self._is_grpc:
                self._finish("")
        elif isinstance(event, h2.events.DataReceived):
            self._body += event.data
        elif isinstance(event, h2.events.StreamEnded):
            self._finish(self._judge_call())
        elif isinstance(event, h2.events.StreamReset):
            self._finish("the backend reset the HTTP/2 stream")
        elif isinstance(event, h2.events.ConnectionTerminated):
            self._finish("the backend closed the HTTP/2 connection")

    def _finish(self, problem: str) -> None:
        if not self.is_complete:
            self.is_complete = True
            self.problem = problem

    def _judge_call(self) -> str:
        """Returns why the response to the health call is a failure, or "". Raises ValueError."""
        if b"grpc-status" not in self._headers:  # gRPC maps these three to statuses in `_WITHOUT_OPINION`
            return "" if self.status in (401, 403, 404) else f"no gRPC response, but HTTP status {self.status}"
        code = GrpcStatus(int(self._headers[b"grpc-status"]))
        if code is not GrpcStatus.OK:
            return "" if code in _WITHOUT_OPINION else f"gRPC status {code.name}"
        try:
            status = HealthCheckResponse.FromString(self._body[len(_EMPTY_MESSAGE) :]).status
        except DecodeError:
            return "no valid response from the gRPC health service"
        if status == HealthCheckResponse.SERVING:
            return ""
        return f"the gRPC health service reports {HealthCheckResponse.ServingStatus.Name(status)}"
