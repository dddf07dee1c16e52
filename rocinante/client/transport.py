"""The client's gRPC transport: manages the connections to the nodes, makes single attempts and classifies failures.

The transport is thread-safe. An attempt returns the response or raises `AttemptFailed`. If the response identifies the
leader, the endpoint selector is updated.

What is known about a failed request depends on where the error came from. A node adds `rocinante-leader` to the
trailing metadata of every response, so an error with that key came from the node, and UNAVAILABLE then means that the
request was definitely not executed (rocinante/errors.py). The same is true of an error with a reason why there is
no leader to report. In all other cases the connection broke, and the outcome is unknown. If no connection had been
established, the request was not sent."""

import errno
import socket
import ssl
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from rocinante import error_fragments
from rocinante.client import blocking_primitives
from rocinante.client.channel import RESPONSE_TIMEOUT_MESSAGE, ClientCall, ClientChannel, NonGrpcServerError
from rocinante.client.constants import (
    CLIENT_CONNECT_TIMEOUT_S,
    CLIENT_CONNECT_TIMEOUT_S_MAX,
    CLIENT_IDLE_TIMEOUT_S,
    CLIENT_STREAMS_MAX,
)
from rocinante.client.endpoints import EndpointSelector
from rocinante.client.methods import ClientMethod
from rocinante.client.retry import CLIENT_CLOSED_MESSAGE, AttemptFailed, AttemptParams, RetryAction, classify_node_error
from rocinante.errors import (
    Code,
    ConfigError,
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    Reason,
    ResourceExhausted,
    Unavailable,
)
from rocinante.limits import GRPC_MESSAGE_BYTES_MAX, KIB
from rocinante.net.connection import CallEnded
from rocinante.net.metadata import reason_from_metadata
from rocinante.net.resolver import HostResolver
from rocinante.net.tokens import bearer_metadata
lazy from rocinante.client.pipeline import PipelineChannel
lazy from rocinante.net.tls import TlsFiles, create_client_context, describe_verification_error

Metadata = tuple[tuple[str, str | bytes], ...]

LEADER_METADATA: Final = "rocinante-leader"
_MERGE_BYTES_MAX: Final = 128 * KIB
_DRAINING_MESSAGE: Final = "the node accepts no more calls on this connection"
_NOT_EXECUTED_REASONS: Final = (Reason.NOT_READY, Reason.NO_LEADER)
"""The reasons with which a node rejects a request without reporting a leader, because there is none."""
_AMBIGUOUS_STATUSES: Final = frozenset({"CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE"})
"""Status codes that may originate either from the node or from the client's own connection."""
_CODE_OVERRIDES: Final = {"CANCELLED": Code.DEADLINE_EXCEEDED, "UNKNOWN": Code.INTERNAL}


def classify_grpc_status(
    status: str, text: str, metadata: Collection[tuple[str, str | bytes]], method: str
) -> AttemptFailed:
    """Classifies the gRPC status of a failed call for the retry loop."""
    if status == "UNIMPLEMENTED":
        # during a rolling upgrade, other nodes may be newer
        version_error = FailedPrecondition(
            f"the server does not implement {method}: check that it is a Rocinante node of this version",
            reason=Reason.UNKNOWN_METHOD,
        )
        return AttemptFailed(version_error, RetryAction.TRY_EACH_NODE_ONCE)
    is_from_node = status not in _AMBIGUOUS_STATUSES or LEADER_METADATA in dict(metadata)
    reason = reason_from_metadata(metadata) or error_fragments.infer_reason(status, text)
    if not is_from_node and reason not in _NOT_EXECUTED_REASONS:
        error = (
            OutcomeUnknown(RESPONSE_TIMEOUT_MESSAGE)
            if status == "DEADLINE_EXCEEDED"
            else Unavailable(text or status, reason=reason)
        )
        return AttemptFailed(error, RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True)
    if reason == Reason.WRITE_TIMED_OUT:
        return AttemptFailed(OutcomeUnknown(text, reason=reason), RetryAction.TRY_OTHER_NODE, outcome_unknown=True)
    if reason == Reason.NO_LEADER and not is_from_node:  # it may be cut off from the others, so prefer those
        return AttemptFailed(Unavailable(text, reason=reason), RetryAction.TRY_OTHER_NODE, node_down=True)
    code = _CODE_OVERRIDES.get(status) or Code(status)
    if code is Code.INTERNAL:
        text = text or "internal error on the node: see its log"
    return classify_node_error(code, text, reason)


def describe_connect_error(error: OSError, *, has_certificate: bool, uses_tls: bool = False) -> str:
    """Returns a human-readable explanation of a failure to connect to a node."""
    text = "cannot connect" + (f" ({error.strerror or error})" if str(error) else "")
    if isinstance(error, NonGrpcServerError):
        return "the server speaks HTTP, not gRPC: use the gRPC port, not the REST port"
    if isinstance(error, ssl.SSLCertVerificationError):
        return describe_verification_error(error)
    if isinstance(error, ssl.SSLError) and "wrong version number" in str(error).lower().replace("_", " "):
        return "the server uses plaintext, not TLS: set ROCINANTE_CACERT to an empty value, and use no token with a CA"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: is the node running?"
    if isinstance(error, socket.gaierror):
        return "cannot resolve the host name"
    if error.errno == errno.EHOSTUNREACH:
        return "no route to host"
    if isinstance(error, TimeoutError):
        return "connection timed out"
    if isinstance(error, ssl.SSLError | ConnectionError):
        text = "the connection was reset" if error.errno == errno.ECONNRESET else "the connection was closed"
        if has_certificate:
            text += ": check that the node accepts the client certificate (--cert)"
        elif uses_tls:
            text += ": a cluster that uses grpcio requires a client certificate (--cert)"
    return text


_tls_contexts: Final[dict[TlsFiles, tuple[object, ssl.SSLContext]]] = {}
"""Cache of TLS contexts by their files, each with the file stamps from the last successful load."""


def get_tls_context(files: TlsFiles) -> ssl.SSLContext:
    """Returns the TLS context for the current content of the files, or for their last valid content. Raises ConfigError
    if they have never been valid."""
    stamps, cached = files.stat_files(), _tls_contexts.get(files)
    if cached is not None and cached[0] == stamps:
        return cached[1]
    try:
        context = create_client_context(files)
    except ConfigError:  # a certificate and its key are rarely replaced atomically
        if cached is None:
            raise
        return cached[1]
    context.set_alpn_protocols(["h2"])
    _tls_contexts[files] = stamps, context
    return context


class ClientResponseStream[R](Iterator[R]):
    """An iterator over the responses of a streaming call. One thread or task reads it, and any thread may cancel it.
    Iteration raises `AttemptFailed` if the call fails."""

    def __init__(
        self,
        transport: GrpcClientTransport,
        method: ClientMethod[Any, R],
        call: ClientCall,
        channel: ClientChannel | None,
    ) -> None:
        """Wraps a streaming call. `channel` is its dedicated connection, or None if it uses the shared one."""
        self._transport = transport
        self._method = method
        self._call = call
        self._channel = channel
        self.is_valid_merge: Callable[[R], bool] | None = None
        """If set, responses that have arrived together are parsed as one, in which protobuf concatenates the repeated
        fields and keeps the last value of the others. If this rejects the result, each half is tried."""
        self._unmerged: deque[list[bytes]] = deque()

    def __next__(self) -> R:
        if self._unmerged:
            return self._merge(self._unmerged.popleft())
        item = self._call.receive()
        if isinstance(item, bytes):
            if self.is_valid_merge is not None and self._call.messages and len(item) < _MERGE_BYTES_MAX:
                return self._merge([item, *self._call.receive_buffered(_MERGE_BYTES_MAX - len(item))])
            return _decode_response(self._method, item)
        self.cancel()
        self._transport.check_status(self._method, item)
        raise StopIteration

    def _merge(self, messages: list[bytes]) -> R:
        """Returns the first of these messages as one response, and keeps the rest for later."""
        assert self.is_valid_merge is not None
        while True:
            merged = _decode_response(self._method, b"".join(messages))
            if len(messages) == 1 or self.is_valid_merge(merged):
                return merged
            half = len(messages) // 2
            self._unmerged.appendleft(messages[half:])
            messages = messages[:half]

    def send(self, request: Message) -> None:
        """Sends another request message on the stream."""
        self._call.send(request.SerializeToString())

    def cancel(self) -> None:
        if self._channel is not None:
            self._channel.close()
        else:
            self._call.cancel()

    def __del__(self) -> None:
        if self._channel is not None:
            self._channel.close()
        else:
            self._call.cancel_nowait()


class GrpcClientTransport:
    """The gRPC connections of one client.

    All unary calls to a node share one connection. Each stream gets a dedicated connection, so that the thread waiting
    for its next event neither depends on nor delays other threads."""

    def __init__(self, router: EndpointSelector, token: str = "", tls: TlsFiles | None = None) -> None:
        self._router = router
        self._tls = tls
        self._metadata = bearer_metadata(token)
        self._resolver = HostResolver()
        self._lock = threading.Lock()
        self._channels: dict[str, ClientChannel] = {}
        self._connect_locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        """One lock per endpoint, held by the thread that is connecting to it."""
        self._connect_timeouts_s: defaultdict[str, float] = defaultdict(lambda: CLIENT_CONNECT_TIMEOUT_S)
        """The connect timeout of each endpoint. It doubles after a timeout if no other node is connected. This keeps a
        slow network or host usable, while a dead node still delays a failover by only one second."""
        self._dedicated_channels: set[ClientChannel] = set()
        """The dedicated connections of streams, and draining connections that accept no more calls."""
        self.pipelines: dict[str, PipelineChannel] = {}
        """The latest write stream to each node, which may have ended."""
        self._is_closed = False

    def call[Q, R](self, method: ClientMethod[Q, R], request: Q, attempt: AttemptParams) -> R:
        """Makes one attempt of a unary call and returns the response. Raises `AttemptFailed`."""
        metadata = self._metadata if attempt.ref is None else (*attempt.ref.metadata(), *self._metadata)
        call = self._start_call(attempt, method.path, _encode_request(request), metadata, timeout_s=attempt.timeout_s)
        return self._receive_response(method, call)

    def call_on_stream_connection[Q, R](self, method: ClientMethod[Q, R], request: Q, timeout_s: float) -> R | None:
        """Makes one attempt of a unary call on the dedicated connection of any stream, which spares an idle client and
        its node a new connection. Returns None if there is no such connection. Raises `AttemptFailed`."""
        with self._lock:
            channels = [channel for channel in self._dedicated_channels if type(channel) is ClientChannel]
        for channel in channels:
            if call := channel.call(method.path, _encode_request(request), self._metadata, timeout_s=timeout_s):
                return self._receive_response(method, call)
        return None

    def _receive_response[R](self, method: ClientMethod[Any, R], call: ClientCall) -> R:
        response: bytes | None = None
        try:
            while isinstance(item := call.receive(), bytes):
                response = item
        finally:
            call.cancel()
        self.check_status(method, item)
        if response is None:
            raise invalid_response_error("the node ended the call without a response")
        return _decode_response(method, response)

    def open_stream[Q, R](
        self,
        method: ClientMethod[Q, R],
        request: Q,
        endpoint: str,
        *,
        metadata: Metadata = (),
        timeout_s: float | None = None,
        is_open: bool = False,
        connect_timeout_s: float | None = None,
    ) -> ClientResponseStream[R]:
        """Starts a streaming call. `is_open` keeps the request stream open for more messages. Raises
        `AttemptFailed`."""
        attempt = AttemptParams(endpoint, connect_timeout_s or self._connect_timeouts_s[endpoint], None)
        call_args = method.path, _encode_request(request), (*metadata, *self._metadata)
        with self._lock:
            self._dedicated_channels = {channel for channel in self._dedicated_channels if not channel.is_closed}
            is_dedicated = len(self._dedicated_channels) < CLIENT_STREAMS_MAX
        if not is_dedicated:
            call = self._start_call(attempt, *call_args, timeout_s=timeout_s, is_open=is_open, is_background_read=True)
            return ClientResponseStream(self, method, call, None)
        channel = blocking_primitives.run_blocking(
            lambda: self._connect(ClientChannel, endpoint, time.monotonic() + attempt.timeout_s)
        )
        with self._lock:
            self._dedicated_channels.add(channel)
        dedicated_call = None if self._is_closed else channel.call(*call_args, timeout_s=timeout_s, is_open=is_open)
        if dedicated_call is None:
            channel.close()
            raise AttemptFailed(Unavailable(_DRAINING_MESSAGE), RetryAction.TRY_OTHER_NODE)
        return ClientResponseStream(self, method, dedicated_call, channel)

    def open_pipeline(self, method: ClientMethod[Any, Any], attempt: AttemptParams) -> PipelineChannel:
        """Returns the write stream to a node, and opens it if necessary. Raises `AttemptFailed`."""
        endpoint = attempt.endpoint

        def replace_pipeline() -> PipelineChannel:
            with self._connecting(endpoint, attempt.timeout_s) as deadline_s:
                if (previous := self.pipelines.get(endpoint)) is not None:
                    if previous.accepts_requests():  # another thread has just opened it
                        return previous
                    self._retire_pipeline(previous)
                opened = self._connect(PipelineChannel, endpoint, deadline_s)
                opened.start(method.path, self._metadata)
                with self._lock:
                    self.pipelines[endpoint] = opened
                if self._is_closed:
                    opened.close()
                return opened

        if (pipeline := self.pipelines.get(endpoint)) is not None and pipeline.accepts_requests():
            return pipeline
        return blocking_primitives.run_blocking(replace_pipeline)

    def maintain_pipelines(self) -> None:
        """Keeps the most recently used write stream alive, and closes the others once they are idle."""
        with self._lock:
            pipelines = sorted(self.pipelines.values(), key=lambda pipeline: pipeline.last_used_s)
        for pipeline in pipelines:
            is_idle = time.monotonic() - pipeline.last_used_s > CLIENT_IDLE_TIMEOUT_S
            if pipeline.is_closed or (is_idle and pipeline is not pipelines[-1]):
                self._retire_pipeline(pipeline)
            else:
                pipeline.keep_alive()

    def _retire_pipeline(self, pipeline: PipelineChannel) -> None:
        pipeline.drain()
        with self._lock:
            if self.pipelines.get(pipeline.endpoint) is pipeline:
                del self.pipelines[pipeline.endpoint]
            channels = (*self._dedicated_channels, pipeline)
            self._dedicated_channels = {channel for channel in channels if not channel.is_closed}

    def check_status(self, method: ClientMethod[Any, Any], ended: CallEnded) -> None:
        """Records the leader from the trailing metadata of a finished call. Raises `AttemptFailed` if the call
        failed."""
        leader = dict(ended.metadata).get(LEADER_METADATA)
        if leader:
            self._router.record_leader(str(leader))
        if ended.unprocessed:
            raise AttemptFailed(Unavailable(_DRAINING_MESSAGE), RetryAction.TRY_OTHER_NODE)
        if ended.status:
            raise classify_grpc_status(ended.status.name, ended.text, ended.metadata, method.name)

    # --- connections

    def is_reachable(self, endpoint: str, timeout_s: float) -> bool:
        """Returns whether the shared connection to a node is open, or can be opened within the timeout."""
        try:
            blocking_primitives.run_blocking(lambda: self._open_shared_channel(endpoint, timeout_s))
        except AttemptFailed:
            return False
        return True

    def _start_call(
        self, attempt: AttemptParams, path: str, request: bytes, metadata: Metadata, **options: Any
    ) -> ClientCall:
        """Starts a call on the node's shared connection, replacing the connection if it accepts no more calls.
        `options` are passed to `ClientChannel.call`. Raises `AttemptFailed`."""
        endpoint = attempt.endpoint
        for _ in range(2):
            channel = self._channels.get(endpoint) or blocking_primitives.run_blocking(
                lambda: self._open_shared_channel(endpoint, attempt.timeout_s)
            )
            if (call := channel.call(path, request, metadata, **options)) is not None:
                return call
            with self._lock:
                if self._channels.get(endpoint) is channel:
                    del self._channels[endpoint]
                self._dedicated_channels.add(channel)
            channel.drain()
        raise AttemptFailed(Unavailable(_DRAINING_MESSAGE), RetryAction.TRY_OTHER_NODE)

    def _open_shared_channel(self, endpoint: str, timeout_s: float) -> ClientChannel:
        """Returns the shared connection to a node, opening it unless another thread has just done so."""
        with self._connecting(endpoint, timeout_s) as deadline_s:
            channel = self._channels.get(endpoint)
            if channel is None:
                channel = self._connect(ClientChannel, endpoint, deadline_s)
                with self._lock:
                    self._channels[endpoint] = channel
                if self._is_closed:
                    channel.close()
            return channel

    @contextmanager
    def _connecting(self, endpoint: str, timeout_s: float) -> Iterator[float]:
        """Waits until no other thread is connecting to a node, and yields the deadline. Raises `AttemptFailed`."""
        deadline_s, connect_lock = time.monotonic() + timeout_s, self._connect_locks[endpoint]
        if not connect_lock.acquire(timeout=timeout_s):
            raise AttemptFailed(Unavailable("connection timed out"), RetryAction.TRY_OTHER_NODE, node_down=True)
        try:
            yield deadline_s
        finally:
            connect_lock.release()

    def _connect[C: ClientChannel](self, channel_type: type[C], endpoint: str, deadline_s: float) -> C:
        if self._is_closed:
            raise AttemptFailed(Unavailable(CLIENT_CLOSED_MESSAGE), RetryAction.STOP)
        try:
            tls = None if self._tls is None else get_tls_context(self._tls)
            started_s = time.monotonic()
            timeout_s = max(0.001, min(self._connect_timeouts_s[endpoint], deadline_s - started_s))
            channel = channel_type.open(endpoint, timeout_s, self._resolver, tls)
        except ConfigError as error:
            raise AttemptFailed(InvalidArgument("cacert", "; ".join(error.problems)), RetryAction.STOP) from None
        except OSError as error:
            if isinstance(error, TimeoutError) and not self._has_other_connection(endpoint):
                self._adapt_connect_timeout(endpoint, timeout_s)
            has_certificate = self._tls is not None and self._tls.certificate is not None
            reason = describe_connect_error(error, has_certificate=has_certificate, uses_tls=self._tls is not None)
            raise AttemptFailed(Unavailable(reason), RetryAction.TRY_OTHER_NODE, node_down=True) from error
        self._adapt_connect_timeout(endpoint, time.monotonic() - started_s)
        return channel

    def _has_other_connection(self, endpoint: str) -> bool:
        """Returns whether a connection to any node other than `endpoint` is open."""
        with self._lock:
            return any(channel.endpoint != endpoint and not channel.is_closed for channel in self._channels.values())

    def _adapt_connect_timeout(self, endpoint: str, elapsed_s: float) -> None:
        self._connect_timeouts_s[endpoint] = min(
            max(2 * elapsed_s, CLIENT_CONNECT_TIMEOUT_S), CLIENT_CONNECT_TIMEOUT_S_MAX
        )

    def close_other_connections(self, endpoints: Collection[str]) -> None:
        """Closes the connections to all nodes that are not in `endpoints`."""
        with self._lock:
            obsolete = [
                channel
                for channel in (*self._channels.values(), *self._dedicated_channels, *self.pipelines.values())
                if channel.endpoint not in endpoints
            ]
            self._channels = {name: channel for name, channel in self._channels.items() if name in endpoints}
        for channel in obsolete:
            channel.close()

    def close(self) -> None:
        """Closes all connections, which fails the calls in flight. Idempotent."""
        self._is_closed = True
        self.close_other_connections(())


def _encode_request(request: Any) -> bytes:
    """Serializes a request. Raises `AttemptFailed` if it exceeds the nodes' message size limit."""
    encoded: bytes = request.SerializeToString()
    if len(encoded) > GRPC_MESSAGE_BYTES_MAX:
        text = f"sent message {error_fragments.MESSAGE_TOO_LARGE} ({len(encoded)} vs. {GRPC_MESSAGE_BYTES_MAX})"
        raise AttemptFailed(ResourceExhausted(text, reason=Reason.MESSAGE_TOO_LARGE), RetryAction.STOP)
    return encoded


def _decode_response[R](method: ClientMethod[Any, R], data: bytes) -> R:
    try:
        # All protobuf messages have this method.
        message: R = method.response.FromString(data)  # type: ignore[attr-defined]
    except DecodeError:
        raise invalid_response_error("cannot decode the response") from None
    return message


def invalid_response_error(text: str) -> AttemptFailed:
    return AttemptFailed(Unavailable(text), RetryAction.TRY_OTHER_NODE, outcome_unknown=True, node_down=True)
