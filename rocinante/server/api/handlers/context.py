"""The request context that handlers receive, parsing of client session headers, and checks for the cluster version that
a request requires."""

import re
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from string import hexdigits
from typing import Final, Protocol

from rocinante.errors import FailedPrecondition, InvalidArgument, Reason
from rocinante.identity import parse_id
from rocinante.server.auth.principal import Principal
from rocinante.server.interfaces import NodeInterface, ProposalOutcome, ReadPoint, SessionRequestId
from rocinante.state.cluster_versions import COMMAND_MIN_VERSIONS
from rocinante.state.command import CommandKind

POLL_INTERVAL_S: Final = 0.02
"""Interval at which `RequestContext.poll_until` evaluates its predicate."""


class RequestContext(Protocol):
    """The context of a request in progress, which gives a handler the caller's identity and access to the node.

    Handlers are coroutines that await only what these methods return. gRPC runs them on its event loop, and REST runs
    them on a thread that may block."""

    @property
    def node(self) -> NodeInterface: ...

    @property
    def datacenter(self) -> str:
        """The name of the datacenter that this node belongs to."""

    @property
    def principal(self) -> Principal:
        """The authenticated caller of the request."""

    def current_principal(self) -> Principal:
        """Returns the authenticated caller with its current permissions."""

    def timeout_s(self) -> float:
        """Returns how long the caller is willing to wait, in seconds."""

    def read(self, *, linearizable: bool) -> Awaitable[ReadPoint]:
        """Waits until the state machine may be read."""

    def propose(
        self, kind: CommandKind, body: bytes, session: SessionRequestId | None = None, *, is_multi_command: bool = False
    ) -> Awaitable[ProposalOutcome]:
        """Proposes a command immediately and returns an awaitable for its outcome.

        The command uses `session`, or otherwise the request's client session, so that a retried request is applied only
        once. A session's sequence number identifies a single command. A request that needs several commands
        (`is_multi_command`) therefore does not use it, and its commands must be idempotent."""

    def run_node_mutation[T](self, start: Callable[[], Future[T]]) -> Awaitable[T]:
        """Starts a mutating operation on the node and waits for it until the caller's timeout."""

    def wait_for_node_condition[T](self, start: Callable[[], Future[T]], timeout_s: float) -> Awaitable[T]:
        """Awaits a node operation that only waits for a condition, has no side effects, and times out by itself after
        `timeout_s`."""

    def poll_until(self, predicate: Callable[[], bool], timeout_s: float) -> Awaitable[bool]:
        """Polls `predicate` until it is true or `timeout_s` has passed. Returns its last result."""

    def offload[T](self, work: Callable[[], T]) -> Awaitable[T]:
        """Runs work that takes more than about a millisecond without blocking the event loop."""

    def read_keys[T](self, work: Callable[[], T], *, is_cheap: bool = True) -> Awaitable[T]:
        """Runs work that reads keys and may therefore block on a slow disk. `is_cheap` means that it otherwise takes
        less than about a millisecond."""

    def prepare_command[T](self, work: Callable[[], T]) -> Awaitable[T]:
        """Runs the work that converts a large request into a Raft command, without blocking the event loop."""


async def require_cluster_version(ctx: RequestContext, kind: CommandKind, feature: str) -> None:
    """Raises FailedPrecondition if the command `kind` of `feature` needs an upgrade that is not finalized.
    Only commands that are newer than `OLDEST_SERVED_VERSION` need this check."""
    if not ctx.node.state.cluster_version.supports(kind):
        await ctx.read(linearizable=True)  # this node may not have applied the upgrade yet
    if ctx.node.state.cluster_version.supports(kind):
        return
    raise FailedPrecondition(
        f"this cluster supports {feature} only from cluster version {COMMAND_MIN_VERSIONS[kind]}, and is held at "
        f"version {ctx.node.state.cluster_version.number}: upgrade all nodes, and run `rocinante upgrade finalize`",
        reason=Reason.UPGRADE_INCOMPLETE,
    )


U64_MAX: Final = 2**64 - 1
SESSION_KEYS: Final = ("rocinante-session", "rocinante-seq", "rocinante-ack")
"""The HTTP headers or gRPC metadata keys that specify a client session (proto/rocinante/v1/flow.proto)."""
_COMMON_SESSION_HEADERS: Final = re.compile(r"([0-9a-f]{1,16}) ([0-9]{1,19}) ([0-9]{1,19})")
"""The usual form of the three values, joined by spaces. One match is much cheaper than checking each value."""


def parse_session_headers(headers: Mapping[str, str]) -> SessionRequestId | None:
    """Parses the client session from a request's `SESSION_KEYS` headers. Returns None if there are none. Raises
    InvalidArgument with the name of the invalid header."""
    session_key, seq_key, ack_key = SESSION_KEYS
    if session_key not in headers and seq_key not in headers and ack_key not in headers:
        return None
    values = f"{headers.get(session_key)} {headers.get(seq_key)} {headers.get(ack_key, 0)}"
    if match := _COMMON_SESSION_HEADERS.fullmatch(values):
        request_id = SessionRequestId(int(match[1], 16), int(match[2]), int(match[3]))
        if request_id.session and request_id.seq and request_id.ack <= request_id.seq:
            return request_id
    for key in SESSION_KEYS[:2]:
        if key not in headers:
            raise InvalidArgument(key, "is missing; a session requires both rocinante-session and rocinante-seq")
    session, seq, ack = (headers.get(key, "0") for key in SESSION_KEYS)
    session_id = parse_session_id(session, SESSION_KEYS[0])
    sequence = parse_integer(SESSION_KEYS[1], seq, minimum=1, maximum=U64_MAX)
    return SessionRequestId(session_id, sequence, parse_integer(SESSION_KEYS[2], ack, minimum=0, maximum=sequence))


def parse_session_id(text: str, field: str) -> int:
    """Parses the hexadecimal ID of a client session. Raises InvalidArgument."""
    session_id = parse_id(text) if 1 <= len(text) <= 16 and all(char in hexdigits for char in text) else 0
    if not session_id:
        raise InvalidArgument(field, "must be 1 to 16 hex digits and not 0")
    return session_id


def parse_integer(name: str, text: str, *, minimum: int, maximum: int) -> int:
    """Parses a decimal integer and checks that it is between `minimum` and `maximum`. Raises InvalidArgument."""
    if not text.isascii() or not text.isdigit() or len(text) > 20:
        raise InvalidArgument(name, f"must be a non-negative integer, not {text[:40]!r}")
    number = int(text)
    if not minimum <= number <= maximum:
        raise InvalidArgument(name, f"must be between {minimum} and {maximum}, not {number}")
    return number
