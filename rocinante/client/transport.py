"""Calls to nodes over gRPC: the connections of one client, and the meaning of each failure.

Contract: thread-safe. An attempt returns the answer or raises `Failed`. If the answer names the leader, the router gets
it.

The sender of an error decides what is known about the request. A node adds `rocinante-leader` to the trailing metadata
of every answer, so an error with it is from the node: UNAVAILABLE then means "certainly not carried out"
(rocinante/errors.py). The same holds for an error whose text explains why no leader can be named. Without either the
connection broke, and nobody knows how far the request came. If there was no connection yet, it was not sent.
"""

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
_LEAVES: Final = "the node takes no more calls on this connection"
_CERTAINLY_NOT: Final = (protocol_texts.NOT_READY, protocol_texts.NO_LEADER)
"""Beginnings of a node's own refusals that name no leader because there is none."""
_OF_EITHER: Final = frozenset({"CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE"})
"""Codes that the node may have sent, or this end."""
_MEANT: Final = {"CANCELLED": Code.DEADLINE_EXCEEDED, "UNKNOWN": Code.INTERNAL}


def classify(status: str, text: str, metadata: Collection[tuple[str, str | bytes]], method: str) -> Failed:
    """The meaning of a call that ended with this gRPC status."""
    if status == "UNIMPLEMENTED":
        # half-way through an upgrade, the other nodes may be newer
        older = FailedPrecondition(f"it does not serve {method}: is it a Rocinante node of this version?")
        return Failed(older, Next.ELSEWHERE_OR_STOP)
    is_of_node = status not in _OF_EITHER or LEADER_METADATA in dict(metadata)
    if not is_of_node and not text.startswith(_CERTAINLY_NOT):
        error = OutcomeUnknown(NO_ANSWER) if status == "DEADLINE_EXCEEDED" else Unavailable(text or status)
        return Failed(error, Next.ELSEWHERE, unknown=True, node_down=True)
    if status == "UNAVAILABLE" and text.startswith(protocol_texts.ETCD_TIMED_OUT):
        return Failed(OutcomeUnknown(text), Next.ELSEWHERE, unknown=True)
    code = _MEANT.get(status) or Code(status)
    if code is Code.INTERNAL:
        text = text or "the node reports an internal error: see its log"
    return answered(code, text)


def why_not_connected(error: OSError, *, has_certificate: bool) -> str:
    """Why there is no connection to a node, for people."""
    text = "cannot connect" + (f" ({error.strerror or error})" if str(error) else "")
    if isinstance(error, NotGrpc):
        return "it speaks HTTP, not gRPC: give the gRPC port (35001), not the REST port"
    if isinstance(error, ssl.SSLCertVerificationError):
        return "its certificate is not of the authority that was named (--cacert), or not for this address"
    if isinstance(error, ssl.SSLError) and "wrong version number" in str(error).lower().replace("_", " "):
        return "it speaks plain text, not TLS: leave out the authority (--cacert)"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: is the node running?"
    if isinstance(error, socket.gaierror):
        return "the name cannot be resolved"
    if error.errno == errno.EHOSTUNREACH:
        return "no route to the host"
    if isinstance(error, TimeoutError):
        return "cannot connect in time"
    if isinstance(error, ssl.SSLError | ConnectionError):
        text = "the connection was reset" if error.errno == errno.ECONNRESET else "the connection was closed"
        if has_certificate:
            text += ": does the node accept the certificate (--cert)?"
    return text


_contexts: Final[dict[TlsFiles, tuple[object, ssl.SSLContext]]] = {}
"""For each client's files: their state when they were last valid, and what was made of them."""


def context_of(files: TlsFiles) -> ssl.SSLContext:
    """The TLS context of the present files, or of their last valid content. Raises ConfigError where they never were
    valid."""
    from rocinante.net.tls import client_context

    stamps, known = files.stamps(), _contexts.get(files)
    if known is not None and known[0] == stamps:
        return known[1]
    try:
        made = client_context(files)
    except ConfigError:  # a certificate and its key are rarely replaced at the same moment
        if known is None:
            raise
        return known[1]
    made.set_alpn_protocols(["h2"])
    _contexts[files] = stamps, made
    return made


class Messages(Iterator[R], Generic[R]):
    """The answers of a call that has many. One thread or task reads, any thread may cancel. Iterating raises
    `Failed`."""

    def __init__(self, transport: Transport, method: Method[Any, R], call: Call, channel: Channel | None) -> None:
        """`channel`: the connection, if the call has one of its own."""
        self._transport, self._method, self._call, self._channel = transport, method, call, channel

    def __next__(self) -> R:
        found = self._call.next()
        if isinstance(found, bytes):
            return _message_of(self._method, found)
        self.cancel()
        self._transport.check(self._method, found)
        raise StopIteration

    def send(self, request: Message) -> None:
        """Sends a further request."""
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
    """See the module. There is one connection to each node for all calls with one answer. A stream has one of its own:
    so the thread that waits for its next event needs no other thread, and holds up nobody."""

    def __init__(self, router: Router, token: str = "", tls: TlsFiles | None = None) -> None:
        self._router, self._tls, self._metadata = router, tls, bearer_metadata(token)
        self._resolver = Resolver()
        self._lock = threading.Lock()
        self._channels: dict[str, Channel] = {}
        self._opening: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        """Held by the thread that connects to a node."""
        self._connect_s: defaultdict[str, float] = defaultdict(lambda: CLIENT_CONNECT_S)
        """Node → the timeout for connecting to it. It doubles after a timeout while no other node is connected, so a
        slow network or host is usable, and a dead node still delays a failover by only a second."""
        self._others: set[Channel] = set()
        """The connections of streams, and those that take no more calls."""
        self._is_closed = False

    def call(self, method: Method[Q, R], request: Q, attempt: Try) -> R:
        """One attempt of a call with one answer. Raises Failed."""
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
            raise _senseless("the node ended the call without an answer")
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
        """Begins a call with many answers. `is_open`: further requests may follow. Raises Failed."""
        attempt = Try(endpoint, self._connect_s[endpoint], None)
        what = method.path, _encoded(request), (*metadata, *self._metadata)
        with self._lock:
            self._others = {channel for channel in self._others if not channel.is_cut}
            has_own = len(self._others) < CLIENT_STREAMS_MAX
        if not has_own:
            call = self._begin(attempt, *what, timeout_s=timeout_s, is_open=is_open, is_read_aside=True)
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
        """Notes the leader that the node has named. Raises Failed if the call has failed."""
        leader = dict(ended.metadata).get(LEADER_METADATA)
        if leader:
            self._router.saw_leader(str(leader))
        if ended.unseen:
            raise Failed(Unavailable(_LEAVES), Next.ELSEWHERE)
        if ended.status:
            raise classify(ended.status.name, ended.text, ended.metadata, method.name)

    # --- connections

    def _begin(self, attempt: Try, path: str, request: bytes, metadata: Metadata, **options: Any) -> Call:
        """Begins a call on the connection that calls share. If that takes no more, there is a new one. `options` are
        those of `Channel.call`. Raises Failed."""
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
        """Opens the connection that calls share, unless another thread does so."""
        until_s, opening = time.monotonic() + timeout_s, self._opening[endpoint]
        if not opening.acquire(timeout=timeout_s):
            raise Failed(Unavailable("cannot connect in time"), Next.ELSEWHERE, node_down=True)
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
        """Closes the connections to nodes that are no longer members."""
        with self._lock:
            cut = [each for each in (*self._channels.values(), *self._others) if each.endpoint not in endpoints]
            self._channels = {name: channel for name, channel in self._channels.items() if name in endpoints}
        for channel in cut:
            channel.cut()

    def close(self) -> None:
        """Closes all connections. Calls in flight fail. May be repeated."""
        self._is_closed = True
        self.keep_only(())


def _encoded(request: Any) -> bytes:
    """Raises Failed for a request that no node takes."""
    encoded: bytes = request.SerializeToString()
    if len(encoded) > GRPC_MESSAGE_BYTES_MAX:
        text = f"sent message {protocol_texts.MESSAGE_TOO_LARGE} ({len(encoded)} vs. {GRPC_MESSAGE_BYTES_MAX})"
        raise Failed(ResourceExhausted(text), Next.STOP)
    return encoded


def _message_of(method: Method[Any, R], answer: bytes) -> R:
    try:
        found: R = method.response.FromString(answer)  # type: ignore[attr-defined]  # protobuf's messages have it
    except DecodeError:
        raise _senseless("the answer cannot be read") from None
    return found


def _senseless(text: str) -> Failed:
    return Failed(Unavailable(text), Next.ELSEWHERE, unknown=True, node_down=True)
