"""Client sessions. They give each write a name, so that a repeated write is applied once.

For each session the cluster remembers which requests it applied, with their answers (dissertation, section 6.3). A
client names each write (session, seq), and repeats it under the same name if the answer was lost. With every write it
also sends `ack`, the lowest seq that is still in flight, so that the cluster can forget all earlier answers. Calls run
concurrently and end in any order. A call that its caller gave up is no longer in flight: the next `ack` passes it, and
from then on the cluster refuses it if it still arrives.

Contract: thread-safe, and independent of the transport; gRPC and REST share it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from rocinante.client.sync import Changed
from rocinante.errors import ResourceExhausted
from rocinante.identity import format_id
from rocinante.limits import SESSION_WINDOW_MAX

if TYPE_CHECKING:
    from rocinante.client.retry import Deadline

METADATA_SESSION = "rocinante-session"
METADATA_SEQ = "rocinante-seq"
METADATA_ACK = "rocinante-ack"
"""The names in gRPC metadata (proto/rocinante/v1/flow.proto). HTTP headers are the same in title case."""


class SessionRef(NamedTuple):
    """The name of one write, for one attempt."""

    session: int
    seq: int
    ack: int

    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (
            (METADATA_SESSION, format_id(self.session)),
            (METADATA_SEQ, str(self.seq)),
            (METADATA_ACK, str(self.ack)),
        )


class _Session:
    """One session on the cluster. Guarded by the lock of `Sessions`."""

    def __init__(self, identifier: int) -> None:
        self.id = identifier
        self.next_seq = 1
        self.open_seqs: dict[int, None] = {}
        """Seqs in flight, in the order in which they began."""

    @property
    def ack(self) -> int:
        return next(iter(self.open_seqs), self.next_seq)

    @property
    def is_full(self) -> bool:
        """Whether another write would make the cluster forget the outcome of the oldest one."""
        return self.next_seq - self.ack >= SESSION_WINDOW_MAX


class Ticket:
    """One write in flight. It keeps its (session, seq) over all attempts."""

    def __init__(self, sessions: Sessions, session: _Session, seq: int) -> None:
        self._sessions = sessions
        self.session = session
        self.seq = seq

    def ref(self) -> SessionRef:
        """The name for the next attempt."""
        with self._sessions._changed:
            return SessionRef(self.session.id, self.seq, self.session.ack)


class Sessions:
    """The session of one client. It is opened for the first write, and again when the cluster has forgotten it."""

    def __init__(self, open_session: Callable[[Deadline], int]) -> None:
        self._open = open_session
        self._changed = Changed()
        self._current: _Session | None = None
        self._opening = False

    def begin(self, deadline: Deadline) -> Ticket:
        """The name of a new write. Opens a session if there is none.

        Raises the errors of opening, and ResourceExhausted when too many writes are in flight until `deadline`: the
        cluster could not keep the outcome of the oldest.
        """
        while True:
            with self._changed:
                session = self._current
                if session is not None and not session.is_full:
                    seq = session.next_seq
                    session.next_seq += 1
                    session.open_seqs[seq] = None
                    return Ticket(self, session, seq)
                if session is not None or self._opening:
                    if not self._changed.wait(deadline.remaining_s()) and deadline.passed():
                        raise ResourceExhausted(
                            f"{SESSION_WINDOW_MAX} writes of this client are under way: wait for some to end"
                            if session is not None
                            else "another call of this client is still opening a session: try again"
                        )
                    continue
                self._opening = True
            self._open_one(deadline)

    def _open_one(self, deadline: Deadline) -> None:
        opened: _Session | None = None
        try:
            opened = _Session(self._open(deadline))
        finally:
            with self._changed:
                self._opening = False
                self._current = opened
                self._changed.notify_all()

    def end(self, ticket: Ticket) -> None:
        """The write was answered, or its caller gave up."""
        with self._changed:
            ticket.session.open_seqs.pop(ticket.seq, None)
            self._changed.notify_all()

    def expired(self, ticket: Ticket) -> None:
        """The cluster has forgotten the session: the next write opens another one."""
        with self._changed:
            ticket.session.open_seqs.pop(ticket.seq, None)
            if self._current is ticket.session:
                self._current = None
            self._changed.notify_all()

    def passed(self, ticket: Ticket) -> bool:
        """Whether every later write makes the cluster refuse this one, which has ended. That is so if its seq is below
        the next `ack`, or if its session is no longer used."""
        with self._changed:
            return ticket.session is not self._current or ticket.session.ack > ticket.seq

    def take(self) -> int:
        """Takes the open session out of use, so that the client can close it. Returns its id; 0: none is open."""
        with self._changed:
            session, self._current = self._current, None
            return session.id if session is not None else 0
