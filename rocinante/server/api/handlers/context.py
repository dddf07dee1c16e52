"""A request under way, as an operation sees it; the client session that it names; and the wait until a cluster takes a
kind of request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from string import hexdigits
from typing import Final, Protocol, TypeVar

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.identity import parse_id
from rocinante.server.auth.principal import Holder
from rocinante.server.interfaces import NodePort, Outcome, ReadPoint, SessionRef
from rocinante.state.command import Kind

T = TypeVar("T")
LOOK_S: Final = 0.02
"""Seconds between two looks of `until`."""
_NEW_CLUSTER_S: Final = 3.0


class Asking(Protocol):
    """The caller, and the way to the node. Operations are coroutines that wait for nothing but what these methods
    return: gRPC runs them on its event loop, REST on a thread that may wait."""

    @property
    def node(self) -> NodePort: ...

    @property
    def datacenter(self) -> str:
        """The node's own datacenter."""

    @property
    def by(self) -> Holder:
        """The caller."""

    def by_now(self) -> Holder:
        """The caller with the rights that hold now."""

    def timeout_s(self) -> float:
        """How long the caller waits."""

    def read(self, *, linearizable: bool) -> Awaitable[ReadPoint]:
        """Wait until the state may be read."""

    def propose(
        self, kind: Kind, body: bytes, session: SessionRef | None = None, *, is_one_of_several: bool = False
    ) -> Awaitable[Outcome]:
        """Propose a command at once, and wait for its outcome. It goes under `session`, or otherwise the session that
        the request names, so a repeated request is applied once. A session names one command only. So a
        request that needs several (`is_one_of_several`) does not use it, and its commands do no harm if they are
        applied twice."""

    def act(self, begin: Callable[[], Future[T]]) -> Awaitable[T]:
        """Start an action of the node, and wait for it as long as the caller does."""

    def wait_until(self, begin: Callable[[], Future[T]], timeout_s: float) -> Awaitable[T]:
        """Have the node begin a wait that changes nothing, and that the node ends itself after this time."""

    def until(self, holds: Callable[[], bool], most_s: float) -> Awaitable[bool]:
        """Call `holds` again and again until it is true, for at most `most_s`. Returns its last answer."""

    def offload(self, work: Callable[[], T]) -> Awaitable[T]:
        """Do work that takes more than about a millisecond."""

    def read_keys(self, work: Callable[[], T], *, is_short: bool = True) -> Awaitable[T]:
        """Do work that reads keys, and so may have to wait for a slow disk. `is_short`: otherwise it takes less than
        about a millisecond."""

    def prepare(self, work: Callable[[], T]) -> Awaitable[T]:
        """Do work, as `offload` does, that makes a large request into a command."""


async def is_known(ask: Asking, rules: int) -> bool:
    """Whether the cluster applies these rules or newer ones (`state/versions.py`), because all of its nodes know them. A
    new cluster does so within its first second, for which this waits; one that is being upgraded after its last
    node."""
    state = ask.node.state
    return state.rules.number >= rules or await ask.until(lambda: state.rules.number >= rules, _NEW_CLUSTER_S)


async def until_known(ask: Asking, rules: int, what: str) -> None:
    """Wait for these rules. Raises FailedPrecondition half-way through an upgrade."""
    if not await is_known(ask, rules):
        raise FailedPrecondition(
            f"this cluster takes {what} once all of its nodes run a version that knows them: upgrade the others, or "
            "start those that are down"
        )


U64_MAX: Final = 2**64 - 1
SESSION_KEYS: Final = ("rocinante-session", "rocinante-seq", "rocinante-ack")
"""The headers, or metadata, that name a client session (proto/rocinante/v1/flow.proto)."""


def read_session(named: Mapping[str, str]) -> SessionRef | None:
    """The client session that a request names, by its headers of SESSION_KEYS; None where there is none. Raises
    InvalidArgument, naming the header."""
    if not named:
        return None
    for key in SESSION_KEYS[:2]:
        if key not in named:
            raise InvalidArgument(key, "is missing; a session needs rocinante-session and rocinante-seq")
    session, seq, ack = (named.get(key, "0") for key in SESSION_KEYS)
    number = parse_session(session, SESSION_KEYS[0])
    sequence = parse_integer(SESSION_KEYS[1], seq, least=1, most=U64_MAX)
    return SessionRef(number, sequence, parse_integer(SESSION_KEYS[2], ack, least=0, most=sequence))


def parse_session(text: str, field: str) -> int:
    """The number of a client session. Raises InvalidArgument."""
    number = parse_id(text) if 1 <= len(text) <= 16 and all(char in hexdigits for char in text) else 0
    if not number:
        raise InvalidArgument(field, "must be 1 to 16 hex digits and not 0")
    return number


def parse_integer(name: str, text: str, *, least: int, most: int) -> int:
    """A whole number within bounds. Raises InvalidArgument."""
    if not text.isascii() or not text.isdigit() or len(text) > 20:
        raise InvalidArgument(name, f"must be a whole number, not {text[:40]!r}")
    number = int(text)
    if not least <= number <= most:
        raise InvalidArgument(name, f"must be between {least} and {most}, not {number}")
    return number
