"""The state that all sub-clients of a client share: endpoints, session and transport, with one method for each retry
policy."""

import os
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from math import inf
from pathlib import Path
from typing import Protocol, Self, TypedDict
from weakref import WeakSet
lazy import logging

from rocinante.client import atfork, constants
from rocinante.client.constants import CLIENT_CLOSE_TIMEOUT_S, CLIENT_FIRST_CONNECT_TIMEOUT_S
from rocinante.client.endpoints import EndpointSelector, parse_endpoint, parse_endpoints
from rocinante.client.member_refresher import MemberRefresher
from rocinante.client.methods import CLOSE_SESSION, MEMBERS, OPEN_SESSION, ClientMethod
from rocinante.client.placement import StreamPlacement
from rocinante.client.retry import (
    AttemptFailed,
    AttemptParams,
    ClientCallContext,
    Deadline,
    RetryingCall,
    Timeout,
    check_timeout,
)
from rocinante.client.session import SessionTracker
from rocinante.client.transport import GrpcClientTransport
from rocinante.errors import RocinanteError
from rocinante.identity import format_endpoint
from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S, CLIENT_TIMEOUT_S
from rocinante.net.tokens import resolve_client_token
from rocinante.pb.v1 import cluster_pb2
lazy from rocinante.client.cluster_types import Member
lazy from rocinante.net.tls import resolve_client_tls_files


class Options(TypedDict, total=False):
    """The keyword arguments of `Client` and `RestClient`."""

    timeout_s: float
    try_timeout_s: float
    discover: bool
    token: str | None
    cacert: str | Path | None
    cert: str | Path | None
    key: str | Path | None


class ClosingContext(ABC):
    """Base class for context managers that call `close` on exit. If the `with` block failed, an error from `close` is
    only logged."""

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _exc_type: object, error: object, _traceback: object) -> None:
        try:
            self.close()
        except RocinanteError as close_error:
            if error is None or (isinstance(error, SystemExit) and not error.code):
                raise
            logging.getLogger(__name__).warning(
                "failed to close %s while handling another error: %s", type(self).__name__, close_error.message
            )


class _ClosableWriter(Protocol):
    """A batching writer, such as a flow writer, that must flush its writes before the client's connection closes."""

    def close(self) -> None: ...


class _StoppableMirror(Protocol):
    """A mirror (local replica of cluster data) that must stop updating when the client's connection closes."""

    def end(self) -> None: ...


class Connection:
    """A thread-safe connection to a cluster over gRPC. It takes the same parameters as `Client`. `RestConnection` is
    the REST equivalent."""

    _parse_endpoints = staticmethod(parse_endpoints)

    last_confirmation = "", -inf
    """The node of the last timely `read_linearizable`, and the monotonic time at which that began."""

    def __init__(
        self,
        endpoints: str | Iterable[str] | None,
        *,
        timeout_s: float = CLIENT_TIMEOUT_S,
        try_timeout_s: float = CLIENT_ATTEMPT_TIMEOUT_S,
        discover: bool = True,
        token: str | None = None,
        cacert: str | Path | None = None,
        cert: str | Path | None = None,
        key: str | Path | None = None,
    ) -> None:
        self._seeds, self._discover = self._parse_endpoints(endpoints), discover
        self._timeout_s, self._try_timeout_s = check_timeout(timeout_s), check_timeout(try_timeout_s)
        self._token, self._tls = resolve_client_token(token), resolve_client_tls_files(cacert, cert, key, token=token)
        self.reader = os.urandom(8).hex()
        """Random ID that identifies this client's watches, so that they receive the client's own writes only once,
        after the commit."""
        self.datacenters: set[str] = set()
        """Names that are known to refer to other datacenters rather than to members."""
        self.writers: WeakSet[_ClosableWriter] = WeakSet()
        """The writers, affinities, rate limiters and locks that use this connection. They are closed before it."""
        self.mirrors: WeakSet[_StoppableMirror] = WeakSet()
        """The mirrors that use this connection. They stop when it closes."""
        self._reset_state()
        atfork.register_fork_reset(self)

    def _reset_state(self) -> None:
        rng = random.Random()
        self.router = EndpointSelector(self._seeds, discover=self._discover, clock=time.monotonic, rng=rng)
        self.caller = ClientCallContext(
            self.router, timeout_s=self._timeout_s, try_timeout_s=self._try_timeout_s, clock=time.monotonic, rng=rng
        )
        self.transport = self._create_transport()
        self._sessions = SessionTracker(self.open_session)
        self._member_refresher = MemberRefresher(self.caller, self._refresh_members)

    def _create_transport(self) -> GrpcClientTransport:
        return GrpcClientTransport(self.router, self._token, self._tls)

    def after_fork(self) -> None:
        """Gives a forked child process its own client session and gRPC channels, without affecting those of the parent
        process."""
        was_closed = self.caller.closed
        self._member_refresher.remove_users()  # with gevent, its thread survives the fork
        self._reset_state()
        if was_closed:
            self.caller.close()
            self.transport.close()

    @property
    def access_key(self) -> str:
        """A key that identifies the data this client can access. It is equal for all clients of the same cluster with
        the same permissions."""
        return repr((sorted(self._seeds), self._discover, self._token, self._tls))

    def close(self) -> None:
        """Closes the writers, the session on the cluster (waiting at most half a second) and the channels.

        Idempotent. If a writer could not be flushed, raises its error after everything is closed."""
        if self.caller.closed:
            return
        first_error: RocinanteError | None = None
        for writer in list(self.writers):
            try:
                writer.close()
            except RocinanteError as error:
                if first_error is not None:
                    logging.getLogger(__name__).warning("failed to close another writer: %s", error.message)
                first_error = first_error or error
        session = self._sessions.detach()
        self.caller.close()
        if session:
            self.try_close_session(session)
        self.transport.close()
        for mirror in list(self.mirrors):
            mirror.end()
        if first_error is not None:
            raise first_error

    def resolve_endpoint(self, endpoint: str | None) -> str:
        """Returns the node for a single-node call: `endpoint` if it is given, otherwise the first configured
        endpoint."""
        return self.router.seeds[0] if endpoint is None else parse_endpoint(endpoint)

    def read[Q, R](
        self, method: ClientMethod[Q, R], request: Q, timeout_s: Timeout = None, *, is_once: bool = False
    ) -> R:
        """Makes an idempotent call, retrying it on failure. With `is_once`, each node is tried at most once."""
        return self._run_with_retries(
            method, request, RetryingCall(self.caller, self.caller.deadline(timeout_s), is_once=is_once)
        )

    def read_linearizable[Q, R](
        self, method: ClientMethod[Q, R], request: Q, timeout_s: Timeout = None, *, is_once: bool = False
    ) -> R:
        """Like `read`, for a request that only a node with all earlier writes completes. It spares a lag check."""

        def send(attempt: AttemptParams) -> R:
            started_s = time.monotonic()
            response = self.transport.call(method, request, attempt)
            if time.monotonic() - started_s < constants.LAG_CHECK_TIMEOUT_S:
                self.last_confirmation = attempt.endpoint, started_s
            return response

        call = RetryingCall(self.caller, self.caller.deadline(timeout_s), is_once=is_once)
        self.discover(call.deadline)
        return call.run(send)

    def write[Q, R](self, method: ClientMethod[Q, R], request: Q, timeout_s: Timeout = None) -> R:
        """Makes a call that must be applied only once. Retries are deduplicated by a request ID in the client's
        session."""
        call = RetryingCall(self.caller, self.caller.deadline(timeout_s), sessions=self._sessions)
        return self._run_with_retries(method, request, call)

    def call_non_idempotent[Q, R](self, method: ClientMethod[Q, R], request: Q, timeout_s: Timeout = None) -> R:
        """Makes a non-idempotent call without a session. If the outcome of an attempt is unknown, raises OutcomeUnknown
        instead of retrying."""
        deadline = self.caller.deadline(timeout_s)
        return self._run_with_retries(
            method, request, RetryingCall(self.caller, deadline, is_idempotent=False, timeout_factor=inf)
        )

    def query_node[Q, R](self, method: ClientMethod[Q, R], request: Q, endpoint: str, timeout_s: Timeout = None) -> R:
        """Sends a read-only request to one node, without retries. Raises Unavailable if the node does not respond."""
        return self._call_node(method, request, endpoint, timeout_s, is_idempotent=True)

    def command_node[Q, R](self, method: ClientMethod[Q, R], request: Q, endpoint: str, timeout_s: Timeout = None) -> R:
        """Sends a request with side effects to one node, without retries. Raises OutcomeUnknown if the response is
        lost."""
        return self._call_node(method, request, endpoint, timeout_s, is_idempotent=False)

    def _call_node[Q, R](
        self, method: ClientMethod[Q, R], request: Q, endpoint: str, timeout_s: Timeout, *, is_idempotent: bool
    ) -> R:
        deadline = self.caller.deadline(timeout_s)
        call = RetryingCall(
            self.caller, deadline, is_idempotent=is_idempotent, timeout_factor=inf, endpoint=endpoint, is_once=True
        )
        return self._run_with_retries(method, request, call, discover=False)

    def _run_with_retries[Q, R](
        self, method: ClientMethod[Q, R], request: Q, call: RetryingCall, *, discover: bool = True
    ) -> R:
        if discover:
            self.discover(call.deadline)
        return call.run(partial(self.transport.call, method, request))

    def discover(self, deadline: Deadline, *, needs_members: bool = False) -> None:
        """Refreshes the member list if a discovery is due. Failures are ignored, so that the caller's request proceeds
        anyway. With `needs_members`, also fetches the list while another thread is still waiting for the first one."""
        if first_contact := self.router.first_contact:
            self._check_first_contact(first_contact, deadline)
        if self.router.claim_discovery() or (needs_members and self.router.awaits_first_discovery):
            self._fetch_members(deadline)

    def following_members(self) -> AbstractContextManager[None]:
        """Keeps the member list current until the block ends, even if the client sends no request."""
        return self._member_refresher.running() if self._discover else nullcontext()

    def follow_members(self) -> None:
        """Keeps the member list current until the client is closed."""
        self._member_refresher.add_user(self)

    def create_placement(self) -> StreamPlacement:
        return StreamPlacement(self.router, self.caller.rng)

    def _refresh_members(self) -> None:
        """Makes a discovery that would be due before the next call, so that no request has to wait for it."""
        if self.router.claim_discovery(constants.CLIENT_DISCOVERY_POLL_RANGE_S[1]) and not self._confirm_members():
            self._fetch_members(self.caller.deadline())

    def _confirm_members(self) -> bool:
        """Returns whether the node of a stream reports the known members. A different list is not adopted from there,
        because that node may lag."""
        try:
            response = self.transport.call_on_stream_connection(
                MEMBERS, cluster_pb2.MembersRequest(), CLIENT_ATTEMPT_TIMEOUT_S
            )
        except AttemptFailed:
            return False
        return response is not None and set(map(self.endpoint_of, response.members)) == set(self.router.members)

    def _fetch_members(self, deadline: Deadline) -> None:
        try:
            discovery_deadline = self.caller.deadline(
                max(0.001, min(deadline.remaining_s() / 2, CLIENT_ATTEMPT_TIMEOUT_S))
            )
            response = self._run_with_retries(
                MEMBERS, cluster_pb2.MembersRequest(), RetryingCall(self.caller, discovery_deadline), discover=False
            )
        except RocinanteError:
            pass
        else:
            self.update_members(response)
        self.router.end_discovery()

    def _check_first_contact(self, endpoint: str, deadline: Deadline) -> None:
        """Makes the client prefer the other nodes unless this one accepts a connection at once. A host that is down
        would otherwise delay the client's start by the whole connect timeout."""
        if not self.transport.is_reachable(endpoint, min(CLIENT_FIRST_CONNECT_TIMEOUT_S, deadline.remaining_s() / 2)):
            self.router.record_failure(endpoint, is_certain=False)

    def update_members(self, answer: cluster_pb2.MembersResponse) -> None:
        """Updates the known endpoints and the leader from a member list, and closes the connections to former
        members."""
        endpoints = [self.endpoint_of(member) for member in answer.members]
        self.router.set_discovered_endpoints(endpoint for endpoint in endpoints if endpoint)
        self.transport.close_other_connections(self.router.endpoints)
        leader = next((self.endpoint_of(member) for member in answer.members if member.leader), "")
        if leader:
            self.router.record_leader(leader)

    def end_session(self, session: int, deadline: Deadline) -> None:
        """Closes a session on the cluster and waits for the confirmation. Raises Unavailable or OutcomeUnknown."""
        request = cluster_pb2.CloseSessionRequest(session=session)
        self._run_with_retries(CLOSE_SESSION, request, RetryingCall(self.caller, deadline), discover=False)

    def try_close_session(self, session: int) -> None:
        """Closes a session on a best-effort basis, with one attempt of at most half a second. An idle session
        eventually expires anyway."""
        endpoint = self.router.pick_endpoint() or self.router.seeds[0]
        request = cluster_pb2.CloseSessionRequest(session=session)
        try:
            self.transport.call(CLOSE_SESSION, request, AttemptParams(endpoint, CLIENT_CLOSE_TIMEOUT_S, None))
        except AttemptFailed:
            pass

    def open_session(self, deadline: Deadline) -> int:
        """Opens a session on the cluster and returns its ID. Raises Unavailable."""
        request = cluster_pb2.OpenSessionRequest()
        return self._run_with_retries(
            OPEN_SESSION, request, RetryingCall(self.caller, deadline), discover=False
        ).session

    def endpoint_of(self, member: cluster_pb2.Member | Member) -> str:
        """Returns the endpoint of a member, or "" if its advertised address is invalid."""
        try:
            return format_endpoint(member.address, member.port)
        except ValueError:
            return ""
