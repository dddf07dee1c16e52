"""The nodes, the session and the kinds of call, which all parts of a client share."""

from __future__ import annotations

import logging
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from functools import partial
from math import inf
from pathlib import Path
from secrets import token_hex
from typing import TYPE_CHECKING, Protocol, Self, TypedDict, TypeVar
from weakref import WeakSet

from rocinante.client import atfork
from rocinante.client.bounds import CLIENT_CLOSE_TIMEOUT_S
from rocinante.client.endpoints import Router, parse_endpoint, parse_endpoints
from rocinante.client.methods import CLOSE_SESSION, MEMBERS, OPEN_SESSION, Method
from rocinante.client.retry import Attempts, Caller, Deadline, Failed, Timeout, Try, check_timeout
from rocinante.client.session import Sessions
from rocinante.client.transport import Transport
from rocinante.errors import RocinanteError
from rocinante.identity import endpoint as format_endpoint
from rocinante.limits import CLIENT_TIMEOUT_S, CLIENT_TRY_TIMEOUT_S
from rocinante.net.tokens import own_token
from rocinante.pb.v1 import cluster_pb2

if TYPE_CHECKING:
    from rocinante.client.types import Member

logger = logging.getLogger(__name__)
Q = TypeVar("Q")
R = TypeVar("R")


class Options(TypedDict, total=False):
    """The arguments of `Client`, but for the endpoints."""

    timeout_s: float
    try_timeout_s: float
    discover: bool
    token: str | None
    cacert: str | Path | None
    cert: str | Path | None
    key: str | Path | None


class Closing(ABC):
    """A context manager that closes itself at its end. If the block has failed, a failure of `close` is only logged."""

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        try:
            self.close()
        except RocinanteError as lost:
            if error is None:
                raise
            logger.warning("after a failure, %s could not be closed: %s", type(self).__name__, lost.message)


class _Writer(Protocol):
    """An object that must finish its writes before its connection closes."""

    def close(self) -> None: ...


class _Mirror(Protocol):
    """An object that stops following the cluster when its connection closes."""

    def end(self) -> None: ...


class Connection:
    """Thread-safe. The parameters are those of `Client`. This one goes over gRPC, `RestConnection` over REST."""

    _parse = staticmethod(parse_endpoints)

    def __init__(
        self,
        endpoints: str | Iterable[str] | None,
        *,
        timeout_s: float = CLIENT_TIMEOUT_S,
        try_timeout_s: float = CLIENT_TRY_TIMEOUT_S,
        discover: bool = True,
        token: str | None = None,
        cacert: str | Path | None = None,
        cert: str | Path | None = None,
        key: str | Path | None = None,
    ) -> None:
        from rocinante.net.tls import own_files

        self._seeds, self._discover = self._parse(endpoints), discover
        self._timeout_s, self._try_timeout_s = check_timeout(timeout_s), check_timeout(try_timeout_s)
        self._token, self._tls = own_token(token), own_files(cacert, cert, key)
        self.reader = token_hex(8)
        """The name of this client's watches. They are told its own writes only once, when these are committed."""
        self.datacenters: set[str] = set()
        """Names that are known to be other datacenters, not members."""
        self.writers: WeakSet[_Writer] = WeakSet()
        """Writers and affinities on this connection, counts of limits, and locks, which are closed before it."""
        self.mirrors: WeakSet[_Mirror] = WeakSet()
        """Mirrors on this connection, which end with it."""
        self._begin()
        atfork.keep(self)

    def _begin(self) -> None:
        rng = random.Random()
        self.router = Router(self._seeds, discover=self._discover, clock=time.monotonic, rng=rng)
        self.caller = Caller(
            self.router, timeout_s=self._timeout_s, try_timeout_s=self._try_timeout_s, clock=time.monotonic, rng=rng
        )
        self.transport = self._open()
        self._sessions = Sessions(self.open_session)

    def _open(self) -> Transport:
        return Transport(self.router, self._token, self._tls)

    def after_fork(self) -> None:
        """Gives a forked child its own session and channels; the parent's stay as they are."""
        was_closed = self.caller.closed
        self._begin()
        if was_closed:
            self.caller.close()
            self.transport.close()

    @property
    def sees(self) -> str:
        """A value that is equal for all clients that see the same cluster with the same rights."""
        return repr((sorted(self._seeds), self._discover, self._token, self._tls))

    def close(self) -> None:
        """Closes the writers, ends the session on the cluster (waits at most half a second), and closes the channels.
        May be repeated. At the end, raises the error of a writer that could not write."""
        if self.caller.closed:
            return
        lost: RocinanteError | None = None
        for writer in list(self.writers):
            try:
                writer.close()
            except RocinanteError as error:
                lost = lost or error
        session = self._sessions.take()
        self.caller.close()
        if session:
            self.forget_session(session)
        self.transport.close()
        for mirror in list(self.mirrors):
            mirror.end()
        if lost is not None:
            raise lost

    def only(self, endpoint: str | None) -> str:
        """The node for a call: the given one, or the first that the user configured."""
        return self.router.seeds[0] if endpoint is None else parse_endpoint(endpoint)

    def read(self, method: Method[Q, R], request: Q, timeout_s: Timeout = None, *, is_once: bool = False) -> R:
        """Makes a call that does no harm when it is repeated. `is_once`: each node is asked once at most."""
        return self._run(method, request, Attempts(self.caller, self.caller.deadline(timeout_s), is_once=is_once))

    def write(self, method: Method[Q, R], request: Q, timeout_s: Timeout = None) -> R:
        """Makes a call that must be applied once: it has a name in this client's session."""
        call = Attempts(self.caller, self.caller.deadline(timeout_s), sessions=self._sessions)
        return self._run(method, request, call)

    def change(self, method: Method[Q, R], request: Q, timeout_s: Timeout = None) -> R:
        """Makes a call without a session, which must not be repeated when its outcome is unknown: the caller gets the
        error."""
        deadline = self.caller.deadline(timeout_s)
        return self._run(method, request, Attempts(self.caller, deadline, repeat_unknown=False, patience=inf))

    def ask(self, method: Method[Q, R], request: Q, endpoint: str, timeout_s: Timeout = None) -> R:
        """Asks this node only, once. Raises Unavailable when it does not answer."""
        return self._ask(method, request, endpoint, timeout_s, repeat_unknown=True)

    def act(self, method: Method[Q, R], request: Q, endpoint: str, timeout_s: Timeout = None) -> R:
        """As `ask`, for a call that changes something: raises OutcomeUnknown when the answer was lost."""
        return self._ask(method, request, endpoint, timeout_s, repeat_unknown=False)

    def _ask(self, method: Method[Q, R], request: Q, endpoint: str, timeout_s: Timeout, *, repeat_unknown: bool) -> R:
        deadline = self.caller.deadline(timeout_s)
        call = Attempts(
            self.caller, deadline, repeat_unknown=repeat_unknown, patience=inf, endpoint=endpoint, is_once=True
        )
        return self._run(method, request, call, discover=False)

    def _run(self, method: Method[Q, R], request: Q, call: Attempts, *, discover: bool = True) -> R:
        if discover:
            self.discover(call.deadline)
        return call.run(partial(self.transport.call, method, request))

    def discover(self, deadline: Deadline) -> None:
        """Asks for the members when that is due. If no node answers, the call goes on without them."""
        if not self.router.discovery_due():
            return
        try:
            own = self.caller.deadline(max(0.001, min(deadline.remaining_s() / 2, CLIENT_TRY_TIMEOUT_S)))
            answer = self._run(MEMBERS, cluster_pb2.MembersRequest(), Attempts(self.caller, own), discover=False)
        except RocinanteError:
            return
        self.take_members(answer)

    def take_members(self, answer: cluster_pb2.MembersResponse) -> None:
        found = [self.endpoint_of(member) for member in answer.members]
        self.router.discovered(endpoint for endpoint in found if endpoint)
        self.transport.keep_only(self.router.endpoints)
        leader = next((self.endpoint_of(member) for member in answer.members if member.leader), "")
        if leader:
            self.router.saw_leader(leader)

    def end_session(self, session: int, deadline: Deadline) -> None:
        """Ends a session on the cluster, and waits for it. Raises Unavailable, OutcomeUnknown."""
        request = cluster_pb2.CloseSessionRequest(session=session)
        self._run(CLOSE_SESSION, request, Attempts(self.caller, deadline), discover=False)

    def forget_session(self, session: int) -> None:
        """Ends a session on the cluster with one attempt of at most half a second. An idle one ends by itself."""
        endpoint = self.router.pick() or self.router.seeds[0]
        request = cluster_pb2.CloseSessionRequest(session=session)
        try:
            self.transport.call(CLOSE_SESSION, request, Try(endpoint, CLIENT_CLOSE_TIMEOUT_S, None))
        except Failed:
            pass

    def open_session(self, deadline: Deadline) -> int:
        """Opens a session on the cluster. Raises Unavailable."""
        request = cluster_pb2.OpenSessionRequest()
        return self._run(OPEN_SESSION, request, Attempts(self.caller, deadline), discover=False).session

    def endpoint_of(self, member: cluster_pb2.Member | Member) -> str:
        """The address where a member is asked; "" where the answer makes no sense of it."""
        try:
            return format_endpoint(member.address, member.port)
        except ValueError:
            return ""
