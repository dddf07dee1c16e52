"""How a writer sends its batches: each is an ordinary call, with the retries of client/retry.py, in a session of the
writer's own.

A batch that times out during an outage is resumed under the same name (session, seq), so it is applied once however
long the outage lasts.

Contract: `send` runs in the thread that sends the batch, the other methods under the writer's lock.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from rocinante.client.bounds import CLIENT_BACKOFF_S
from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FLOW_PUT, FLOW_UPDATE
from rocinante.client.retry import TRY_MIN_S, Attempts, Deadline, Failed, Next, Try
from rocinante.client.session import Sessions
from rocinante.client.writer.pending import Taken, Waiter
from rocinante.errors import OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import packed
from rocinante.limits import WRITER_PACK_RECORDS_MIN
from rocinante.pb.v1 import flow_pb2

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class Flight:
    """One batch in flight."""

    taken: Taken
    waiters: list[Waiter]
    call: Attempts
    began_s: float
    """Monotonic."""
    waited_s: float
    """How long the oldest record waited before the batch was sent."""
    tries: int = 0
    slowed: int = 0
    """Attempts that a busy cluster refused."""

    @property
    def records(self) -> int:
        return len(self.taken.keys)


class Sender:
    """See the module."""

    def __init__(
        self,
        connection: Connection,
        origin: str,
        *,
        early: bool,
        keeps: bool,
        update: flow_pb2.UpdateFlowsRequest | None = None,
    ) -> None:
        """`update` has the options of partial updates; None: whole records are written."""
        self._update = update
        self._connection, self._origin, self._early, self._keeps = connection, origin, early, keeps
        self._sessions = Sessions(self._open_session)
        self._last_session = 0
        self.is_closed = False
        self.close_deadline: Deadline | None = None
        """Set when the writer begins to close. No batch is resumed beyond it."""
        self.outage: RocinanteError | None = None
        """Why batches are being kept. None after the next acknowledgement."""

    def is_certain(self, flight: Flight) -> bool:
        """Whether the outcome of a batch that has ended is known, or the cluster would refuse the batch if it arrived
        after any later one."""
        call = flight.call
        return not call.unknown or call.ticket is None or self._sessions.passed(call.ticket)

    def call(self, timeout_s: float) -> Attempts:
        """The call for a new batch."""
        caller = self._connection.caller
        return Attempts(caller, caller.deadline(timeout_s), sessions=self._sessions, keeps_name=True)

    def send(self, flight: Flight, on_kept: Callable[[Flight], None]) -> int:
        """Returns the log index at which the batch is committed. Calls `on_kept` each time that the batch times out and
        is kept. Raises a RocinanteError."""
        call, batch = flight.call, flight.taken.batch
        if flight.records >= WRITER_PACK_RECORDS_MIN:
            batch = bytes(packed(batch))

        def attempt(this: Try) -> flow_pb2.PutFlowsResponse | flow_pb2.UpdateFlowsResponse:
            if self.is_closed:
                raise Failed(Unavailable("the writer was closed"), Next.STOP)
            flight.tries += 1
            early = self._early and not call.unknown  # else it may be committed, and newer records of its flows, too
            reader = self._connection.reader if early else ""
            try:
                if self._update is not None:
                    update = flow_pb2.UpdateFlowsRequest(batch=batch)
                    update.MergeFrom(self._update)
                    return self._connection.transport.call(FLOW_UPDATE, update, this)
                request = flow_pb2.PutFlowsRequest(batch=batch, origin=self._origin, early=early, reader=reader)
                return self._connection.transport.call(FLOW_PUT, request, this)
            except Failed as failed:
                flight.slowed += failed.then is Next.LATER
                raise

        try:
            while True:
                try:
                    self._connection.discover(call.deadline)
                    index = call.run(attempt).index
                except RocinanteError as error:
                    if not self._resume(call, error):
                        raise
                    on_kept(flight)
                else:
                    self._set_outage(None)
                    return index
        finally:
            if call.ticket is not None:
                self._sessions.end(call.ticket)

    def _resume(self, call: Attempts, error: RocinanteError) -> bool:
        """Gives a failed call a new deadline if its batch is kept. Returns whether it is."""
        caller, closing = self._connection.caller, self.close_deadline
        if not self._keeps or self.is_closed or caller.closed or not _is_outage(call, error):
            return False
        if closing is not None and (call.deadline is closing or closing.remaining_s() < 2 * TRY_MIN_S):
            return False
        self._set_outage(error)
        caller.pause(CLIENT_BACKOFF_S)  # some failures take no time
        call.resume(closing or caller.deadline(call.deadline.timeout_s))
        return True

    def _set_outage(self, error: RocinanteError | None) -> None:
        """Records the beginning or the end of an outage, and logs each once."""
        before, self.outage = self.outage, error
        if self.close_deadline is not None or (before is None) == (error is None):
            return
        if error is None:
            logger.warning("the cluster is available again: the flow writer is sending its records")
        else:
            logger.warning("the cluster is unavailable: the flow writer keeps its records (%s)", error.message)

    def _open_session(self, deadline: Deadline) -> int:
        """Opens a session of the writer's own. It first closes the old one and waits for that: after it, the cluster
        refuses batches of the old session that are still in flight, which would otherwise endanger new ones."""
        if self._last_session:
            self._connection.end_session(self._last_session, deadline)
            self._last_session = 0
        self._last_session = self._connection.open_session(deadline)
        return self._last_session

    def close(self) -> None:
        """Ends the session on the cluster, if that works at once. Batches in flight are not sent again."""
        self.is_closed = True
        if session := self._sessions.take():
            self._connection.forget_session(session)


def _is_outage(call: Attempts, error: RocinanteError) -> bool:
    """Returns whether a call failed because the cluster is unavailable, and not because it rejected the call."""
    if isinstance(error, OutcomeUnknown):  # also raised if the session has expired: a retry could then apply twice
        return isinstance(call.last, Unavailable | OutcomeUnknown)
    if isinstance(error, ResourceExhausted):  # also raised while another batch is still opening the session
        return error is not call.last
    return isinstance(error, Unavailable)
