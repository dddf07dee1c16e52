"""Client sessions, which give each write a request ID so that a retried write is applied only once.

For each session, the cluster remembers which requests it has applied and their responses (Raft dissertation, section
6.3). The client identifies each write by (session, seq) and reuses that ID when it retries after a lost response. Each
write also carries `ack`, the lowest sequence number still in flight, so that the cluster can discard all earlier
responses.

Calls run concurrently and finish in any order. A call that its caller has abandoned is no longer in flight: the next
`ack` moves past it, and from then on the cluster rejects it if it still arrives.

The module is thread-safe and independent of the transport, so gRPC and REST share it."""

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from rocinante.client.blocking_primitives import TaskAwareCondition
from rocinante.errors import ResourceExhausted
from rocinante.identity import format_id
from rocinante.limits import SESSION_WINDOW_MAX

if TYPE_CHECKING:
    from rocinante.client.retry import Deadline

METADATA_SESSION = "rocinante-session"
METADATA_SEQ = "rocinante-seq"
METADATA_ACK = "rocinante-ack"
"""The gRPC metadata keys of a request ID (proto/rocinante/v1/flow.proto). The HTTP headers are the same names in title
case."""


class WriteRequestId(NamedTuple):
    """The request ID sent with one attempt of a write for deduplication, and the sequence number below which the
    cluster may discard earlier results."""

    session: int
    seq: int
    ack: int

    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (
            (METADATA_SESSION, format_id(self.session)),
            (METADATA_SEQ, str(self.seq)),
            (METADATA_ACK, str(self.ack)),
        )


class _OpenSession:
    """The client-side state of one session. Guarded by the lock of `SessionTracker`."""

    def __init__(self, identifier: int) -> None:
        self.id = identifier
        self.next_seq = 1
        self.in_flight_seqs: dict[int, None] = {}
        """Sequence numbers of the writes in flight, oldest first."""

    @property
    def ack(self) -> int:
        """The sequence number below which the cluster may discard the outcomes of this session's writes."""
        return next(iter(self.in_flight_seqs), self.next_seq)


class InFlightWrite:
    """A write that has not completed yet. It keeps the same request ID (session and sequence number) across all
    attempts."""

    __slots__ = ("_sessions", "first_ack", "seq", "session")

    def __init__(self, sessions: SessionTracker, session: _OpenSession, seq: int, first_ack: int) -> None:
        self._sessions = sessions
        self.session = session
        self.seq = seq
        self.first_ack = first_ack
        """The session's `ack` when the write began."""

    def ref(self) -> WriteRequestId:
        """Returns the write's request ID for its next attempt, with the sequence number below which the cluster may
        discard earlier results."""
        with self._sessions._lock:
            return WriteRequestId(self.session.id, self.seq, self.session.ack)


class SessionTracker:
    """Manages the session of one client. It opens the session on the first write, and reopens it after it has expired
    on the cluster."""

    def __init__(self, open_session: Callable[[Deadline], int]) -> None:
        self._open_session = open_session
        self._lock = threading.RLock()
        self._condition = TaskAwareCondition(self._lock)
        self._current: _OpenSession | None = None
        self._is_opening = False
        self._listeners: dict[Callable[[int], None], None] = {}

    def add_listener(self, on_opened: Callable[[int], None]) -> None:
        """Calls a function with the ID of the open session, and with that of each later one before its first write. The
        function must not block."""
        with self._lock:
            self._listeners[on_opened] = None
            if self._current is not None:
                on_opened(self._current.id)

    def remove_listener(self, on_opened: Callable[[int], None]) -> None:
        with self._lock:
            self._listeners.pop(on_opened, None)

    def begin_write(self, deadline: Deadline) -> InFlightWrite:
        """Allocates the request ID of a new write, opening a session if there is none.

        Raises the error from opening the session, or ResourceExhausted if so many writes stay in flight until
        `deadline` that the cluster could not retain the outcome of the oldest."""
        while True:
            with self._lock:
                if (ticket := self.try_begin_write()) is not None:
                    return ticket
                session = self._current
                if session is not None or self._is_opening:
                    if not self._condition.wait(deadline.remaining_s()) and deadline.has_expired():
                        raise ResourceExhausted(
                            f"this client already has {SESSION_WINDOW_MAX} writes in flight: wait for some to complete"
                            if session is not None
                            else "another call of this client is still opening a session: try again"
                        )
                    continue
                self._is_opening = True
            self._open_new_session(deadline)

    def try_begin_write(self) -> InFlightWrite | None:
        """Allocates a request ID without waiting. Returns None if no session is open, or if one more write would make
        the cluster discard the outcome of the oldest write in flight."""
        with self._lock:
            if (session := self._current) is None:
                return None
            seq = session.next_seq
            ack = session.ack if session.in_flight_seqs else seq
            if seq - ack >= SESSION_WINDOW_MAX:
                return None
            session.next_seq = seq + 1
            session.in_flight_seqs[seq] = None
            return InFlightWrite(self, session, seq, ack)

    def _open_new_session(self, deadline: Deadline) -> None:
        opened: _OpenSession | None = None
        try:
            opened = _OpenSession(self._open_session(deadline))
        finally:
            with self._lock:
                self._is_opening = False
                self._current = opened
                self._condition.notify_all()
                if opened is not None:
                    for on_opened in self._listeners:
                        on_opened(opened.id)

    def end(self, ticket: InFlightWrite) -> None:
        """Marks a write as no longer in flight, because it completed or its caller abandoned it."""
        with self._lock:
            ticket.session.in_flight_seqs.pop(ticket.seq, None)
            if self._condition.waiter_count:
                self._condition.notify_all()

    def mark_expired(self, ticket: InFlightWrite) -> None:
        """Discards a session that has expired on the cluster, so that the next write opens a new one."""
        with self._lock:
            ticket.session.in_flight_seqs.pop(ticket.seq, None)
            if self._current is ticket.session:
                self._current = None
            self._condition.notify_all()

    def is_superseded(self, ticket: InFlightWrite) -> bool:
        """Returns whether any later write makes the cluster reject this finished write if it still arrives. That is the
        case if its sequence number is below the next `ack`, or if its session is no longer in use."""
        with self._lock:
            return ticket.session is not self._current or ticket.session.ack > ticket.seq

    def detach(self) -> int:
        """Detaches the current session so that the client can close it. Returns its ID, or 0 if no session is open."""
        with self._lock:
            session, self._current = self._current, None
            return session.id if session is not None else 0
