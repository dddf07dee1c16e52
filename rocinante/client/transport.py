"""The client's gRPC transport: manages the connections to the nodes, makes single attempts and classifies failures.

The transport is thread-safe. An attempt returns the response or raises `AttemptFailed`. If the response identifies the
leader, the endpoint selector is updated.

What is known about a failed request depends on where the error came from. A node adds `rocinante-leader` to the
trailing metadata of every response, so an error with that key came from the node, and UNAVAILABLE then means that the
request was definitely not executed (rocinante/errors.py). The same is true of an error whose text explains why there is
no leader to report. In all other cases the connection broke, and the outcome is unknown. If no connection had been
established, the request was not sent."""

from __future__ import annotations

import errno
import socket
import ssl
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from google.protobuf.message import DecodeError, Message

from rocinante import protocol_texts
from rocinante.client import sync
from rocinante.client.bounds import CLIENT_CONNECT_S, CLIENT_CONNECT_S_MAX, CLIENT_STREAMS_MAX
from rocinante.client.channel import NO_ANSWER, Call, Channel, NotGrpc
from rocinante.client.endpoints import Router
from rocinante.client.methods import Method
from rocinante.client.retry import CLOSED, Failed, Next, Try, answered
from rocinante.errors import (
    Code,
    ConfigError,
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from rocinante.limits import GRPC_MESSAGE_BYTES_MAX
from rocinante.net.connection import CallEnded
from rocinante.net.resolver import Resolver
from rocinante.net.tokens import bearer_metadata

if TYPE_CHECKING:
    from rocinante.net.tls import TlsFiles

Q = TypeVar("Q")
R = TypeVar("R")
Metadata = tuple[tuple[str, str | bytes], ...]

LEADER_METADATA: Final = "rocinante-leader"
_LEAVES: Final = "the node accepts no more calls on this connection"
_CERTAINLY_NOT: Final = (protocol_texts.NOT_READY, protocol_texts.NO_LEADER)
"""Prefixes of the errors with which a node rejects a request without reporting a leader, because there is none."""
_OF_EITHER: Final = frozenset({"CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE"})
"""Status codes that may originate either from the node or from the client's own connection."""
_MEANT: Final = {"CANCELLED": Code.DEADLINE_EXCEEDED, "UNKNOWN": Code.INTERNAL}


def classify(status: str, text: str, metadata: Collection[tuple[str, str | bytes]], method: str) -> Failed:
    """Classifies the gRPC status of a failed call for the retry loop."""
    if status == "UNIMPLEMENTED":
        # during a rolling upgrade, other nodes may be newer
        older = FailedPrecondition(f"the server does not implement {method}: check that it is a Rocinante node of this version")
        return Failed(older, Next.ELSEWHERE_OR_STOP)
    is_of_node = status not in _OF_EITHER or LEADER_METADATA in dict(metadata)
    if not is_of_node and not text.startswith(_CERTAINLY_NOT):
        error = OutcomeUnknown(NO_ANSWER) if status == "DEADLINE_EXCEEDED" else Unavailable(text or status)
        return Failed(error, Next.ELSEWHERE, unknown=True, node_down=True)
    if status == "UNAVAILABLE" and text.startswith(protocol_texts.ETCD_TIMED_OUT):
        return Failed(OutcomeUnknown(text), Next.ELSEWHERE, unknown=True)
    code = _MEANT.get(status) or Code(status)
    if code is Code.INTERNAL:
        text = text or "internal error on the node: see its log"
    return answered(code, text)


def why_not_connected(error: OSError, *, has_certificate: bool) -> str:
    """Returns a human-readable explanation of a failure to connect to a node."""
    text = "cannot connect" + (f" ({error.strerror or error})" if str(error) else "")
    if isinstance(error, NotGrpc):
        return "the server speaks HTTP, not gRPC: use the gRPC port (35001), not the REST port"
    if isinstance(error, ssl.SSLCertVerificationError):
        return "the server's certificate is not signed by the configured CA (--cacert) or is not valid for this address"
    if isinstance(error, ssl.SSLError) and "wrong version number" in str(error).lower().replace("_", " "):
        return "the server uses plaintext, not TLS: omit the CA certificate (--cacert)"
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
    return text


_contexts: Final[dict[TlsFiles, tuple[object, ssl.SSLContext]]] = {}
"""Cache of TLS contexts by their files, each with the file stamps from the last successful load."""


def context_of(files: TlsFiles) -> ssl.SSLContext:
    """Returns the TLS context for the current content of the files, or for their last valid content. Raises ConfigError
    if they have never been valid."""
    from rocinante.net.tls import client_context

    stamps, known = files.stamps(), _contexts.get(files)
    if known is not None and known[0] == stamps:
        return known[1]
    try:
        made = client_context(files)
    except ConfigError:  # a certificate and its key are rarely replaced atomically
        if known is None:
            raise
        return known[1]
    made.set_alpn_protocols(["h2"])
    _contexts[files] = stamps, made
    return made


class Messages(Iterator[R], Generic[R]):
    """An iterator over the responses of a streaming call. One thread or task reads it, and any thread may cancel it.
    Iteration raises `AttemptFailed` if the call fails."""

    def __init__(self, transport: Transport, method: Method[Any, R], call: Call, channel: Channel | None) -> None:
        """Wraps a streaming call. `channel` is its dedicated connection, or None if it uses the shared one."""
        self._transport, self._method, self._call, self._channel = transport, method, call, channel

    def __next__(self) -> R:
        found = self._call.next()
        if isinstance(found, bytes):
            return _message_of(self._method, found)
        self.cancel()
        self._transport.check(self._method, found)
        raise StopIteration

    def send(self, request: Message) -> None:
        """Sends another request message on the stream."""
        self._call.send(request.SerializeToString())

    def cancel(self) -> None:
        if self._channel is not None:
            self._channel.cut()
        else:
            self._call.cancel()

    def __del__(self) -> None:
        if self._channel is not None:
            self._channel.cut()
        else:
            self._call.drop()


class Transport:
    """The gRPC connections of one client.

    All unary calls to a node share one connection. Each stream gets a dedicated connection, so that the thread waiting
    for its next event neither depends on nor delays other threads."""

    def __init__(self, router: Router, token: str = "", tls: TlsFiles | None = None) -> None:
        self._router, self._tls, self._metadata = router, tls, bearer_metadata(token)
        self._resolver = Resolver()
        self._lock = threading.Lock()
        self._channels: dict[str, Channel] = {}
        self._opening: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        """One lock per endpoint, held by the thread that is connecting to it."""
        self._connect_s: defaultdict[str, float] = defaultdict(lambda: CLIENT_CONNECT_S)
        """The connect timeout of each endpoint. It doubles after a timeout if no other node is connected. This keeps a
        slow network or host usable, while a dead node still delays a failover by only one second."""
        self._others: set[Channel] = set()
        """The dedicated connections of streams, and draining connections that accept no more calls."""
        self._is_closed = False

    def call(self, method: Method[Q, R], request: Q, attempt: Try) -> R:
        """Makes one attempt of a unary call and returns the response. Raises `AttemptFailed`."""
        metadata = self._metadata if attempt.ref is None else (*attempt.ref.metadata(), *self._metadata)
        call = self._begin(attempt, method.path, _encoded(request), metadata, timeout_s=attempt.timeout_s)
        answer: bytes | None = None
        try:
            while isinstance(found := call.next(), bytes):
                answer = found
        finally:
            call.cancel()
        self.check(method, found)
        if answer is None:
            raise _senseless("the node ended the call without a response")
        return _message_of(method, answer)

    def follow(
        self,
        method: Method[Q, R],
        request: Q,
        endpoint: str,
        *,
        metadata: Metadata = (),
        timeout_s: float | None = None,
        is_open: bool = False,
    ) -> Messages[R]:
        """Starts a streaming call. `is_open` keeps the request stream open for more messages. Raises
        `AttemptFailed`."""
        attempt = Try(endpoint, self._connect_s[endpoint], None)
        what = method.path, _encoded(request), (*metadata, *self._metadata)
        with self._lock:
            self._others = {channel for channel in self._others if not channel.is_cut}
            has_own = len(self._others) < CLIENT_STREAMS_MAX
        if not has_own:
            call = self._begin(attempt, *what, timeout_s=timeout_s, is_open=is_open, is_background_read=True)
            return Messages(self, method, call, None)
        channel = sync.aside(lambda: self._connect(endpoint, time.monotonic() + attempt.timeout_s))
        with self._lock:
            self._others.add(channel)
        own = None if self._is_closed else channel.call(*what, timeout_s=timeout_s, is_open=is_open)
        if own is None:
            channel.cut()
            raise Failed(Unavailable(_LEAVES), Next.ELSEWHERE)
        return Messages(self, method, own, channel)

    def check(self, method: Method[Any, Any], ended: CallEnded) -> None:
        """Records the leader from the trailing metadata of a finished call. Raises `AttemptFailed` if the call
        failed."""
        leader = dict(ended.metadata).get(LEADER_METADATA)
        if leader:
            self._router.saw_leader(str(leader))
        if ended.unseen:
            raise Failed(Unavailable(_LEAVES), Next.ELSEWHERE)
        if ended.status:
            raise classify(ended.status.name, ended.text, ended.metadata, method.name)

    # --- connections

    def _begin(self, attempt: Try, path: str, request: bytes, metadata: Metadata, **options: Any) -> Call:
        """Starts a call on the node's shared connection, replacing the connection if it accepts no more calls.
        `options` are passed to `ClientChannel.call`. Raises `AttemptFailed`."""
        endpoint = attempt.endpoint
        for _ in range(2):
            channel = self._channels.get(endpoint) or sync.aside(lambda: self._open(endpoint, attempt.timeout_s))
            if (call := channel.call(path, request, metadata, **options)) is not None:
                return call
            with self._lock:
                if self._channels.get(endpoint) is channel:
                    del self._channels[endpoint]
                self._others.add(channel)
            channel.retire()
        raise Failed(Unavailable(_LEAVES), Next.ELSEWHERE)

    def _open(self, endpoint: str, timeout_s: float) -> Channel:
        """Returns the shared connection to a node, opening it unless another thread has just done so."""
        until_s, opening = time.monotonic() + timeout_s, self._opening[endpoint]
        if not opening.acquire(timeout=timeout_s):
            raise Failed(Unavailable("connection timed out"), Next.ELSEWHERE, node_down=True)
        try:
            found = self._channels.get(endpoint)
            if found is None:
                found = self._connect(endpoint, until_s)
                with self._lock:
                    self._channels[endpoint] = found
                if self._is_closed:
                    found.cut()
            return found
        finally:
            opening.release()

    def _connect(self, endpoint: str, until_s: float) -> Channel:
        if self._is_closed:
            raise Failed(Unavailable(CLOSED), Next.STOP)
        try:
            tls = None if self._tls is None else context_of(self._tls)
            began_s = time.monotonic()
            timeout_s = max(0.001, min(self._connect_s[endpoint], until_s - began_s))
            channel = Channel.open(endpoint, timeout_s, self._resolver, tls)
        except ConfigError as error:
            raise Failed(InvalidArgument("cacert", "; ".join(error.problems)), Next.STOP) from None
        except OSError as error:
            if isinstance(error, TimeoutError) and not self._has_other_node(endpoint):
                self._adapt_timeout(endpoint, timeout_s)
            has_certificate = self._tls is not None and self._tls.certificate is not None
            why = why_not_connected(error, has_certificate=has_certificate)
            raise Failed(Unavailable(why), Next.ELSEWHERE, node_down=True) from error
        self._adapt_timeout(endpoint, time.monotonic() - began_s)
        return channel

    def _has_other_node(self, endpoint: str) -> bool:
        with self._lock:
            return any(each.endpoint != endpoint and not each.is_cut for each in self._channels.values())

    def _adapt_timeout(self, endpoint: str, took_s: float) -> None:
        self._connect_s[endpoint] = min(max(2 * took_s, CLIENT_CONNECT_S), CLIENT_CONNECT_S_MAX)

    def keep_only(self, endpoints: Collection[str]) -> None:
        """Closes the connections to all nodes that are not in `endpoints`."""
        with self._lock:
            cut = [each for each in (*self._channels.values(), *self._others) if each.endpoint not in endpoints]
            self._channels = {name: channel for name, channel in self._channels.items() if name in endpoints}
        for channel in cut:
            channel.cut()

    def close(self) -> None:
        """Closes all connections, which fails the calls in flight. Idempotent."""
        self._is_closed = True
        self.keep_only(())


def _encoded(request: Any) -> bytes:
    """Serializes a request. Raises `AttemptFailed` if it exceeds the nodes' message size limit."""
    encoded: bytes = request.SerializeToString()
    if len(encoded) > GRPC_MESSAGE_BYTES_MAX:
        text = f"sent message {protocol_texts.MESSAGE_TOO_LARGE} ({len(encoded)} vs. {GRPC_MESSAGE_BYTES_MAX})"
        raise Failed(ResourceExhausted(text), Next.STOP)
    return encoded


def _message_of(method: Method[Any, R], answer: bytes) -> R:
    try:
        found: R = method.response.FromString(answer)  # type: ignore[attr-defined]  # all protobuf messages have this method
    except DecodeError:
        raise _senseless("cannot decode the response") from None
    return found


def _senseless(text: str) -> Failed:
    return Failed(Unavailable(text), Next.ELSEWHERE, unknown=True, node_down=True)
