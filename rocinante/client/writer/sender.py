"""Sends the batches of a flow writer. Each batch is a regular call with the retry logic of client/retry.py, in a
session dedicated to the writer.

A batch that times out during an outage is resumed with the same request ID (session, seq), so it is applied only once
however long the outage lasts.

`send` runs on the thread that sends the batch. All other methods run under the writer's lock."""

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
    """A batch that is being sent, with its waiters and retry state."""

    taken: Taken
    waiters: list[Waiter]
    call: Attempts
    began_s: float
    """Monotonic time at which sending started."""
    waited_s: float
    """Time that the batch's oldest record spent in the buffer before it was sent."""
    tries: int = 0
    slowed: int = 0
    """Number of attempts rejected because the cluster was overloaded."""

    @property
    def records(self) -> int:
        return len(self.taken.keys)


class Sender:
    """Sends a flow writer's batches in a dedicated session, with retries, and tracks cluster outages."""

    def __init__(
        self,
        connection: Connection,
        origin: str,
        *,
        early: bool,
        keeps: bool,
        update: flow_pb2.UpdateFlowsRequest | None = None,
    ) -> None:
        """Creates a sender. `update` holds the options for partial updates, or is None to write full records."""
        self._update = update
        self._connection, self._origin, self._early, self._keeps = connection, origin, early, keeps
        self._sessions = Sessions(self._open_session)
        self._last_session = 0
        self.is_closed = False
        self.close_deadline: Deadline | None = None
        """Deadline for closing the writer, set when closing starts. No batch is resumed after it."""
        self.outage: RocinanteError | None = None
        """The error that is causing batches to be retained for retry. Cleared by the next acknowledgment."""

    def is_certain(self, flight: Flight) -> bool:
        """Returns whether the outcome of a finished batch is final: either it is known, or the cluster would reject the
        batch if it arrived after a later one."""
        call = flight.call
        return not call.unknown or call.ticket is None or self._sessions.passed(call.ticket)

    def call(self, timeout_s: float) -> Attempts:
        """Creates the retry state for sending a new batch."""
        caller = self._connection.caller
        return Attempts(caller, caller.deadline(timeout_s), sessions=self._sessions, keeps_name=True)

    def send(self, flight: Flight, on_kept: Callable[[Flight], None]) -> int:
        """Sends a batch and returns the log index at which it was committed. Calls `on_retained` each time the batch
        times out and is retained for retry. Raises RocinanteError."""
        call, batch = flight.call, flight.taken.batch
        if flight.records >= WRITER_PACK_RECORDS_MIN:
            batch = bytes(packed(batch))

        def attempt(this: Try) -> flow_pb2.PutFlowsResponse | flow_pb2.UpdateFlowsResponse:
            if self.is_closed:
                raise Failed(Unavailable("the writer was closed"), Next.STOP)
            flight.tries += 1
            early = self._early and not call.unknown  # else it and newer records may be committed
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
        """Gives a failed call a new deadline if its batch should be retained through an outage. Returns whether the
        call was resumed."""
        caller, closing = self._connection.caller, self.close_deadline
        if not self._keeps or self.is_closed or caller.closed or not _is_outage(call, error):
            return False
        if closing is not None and (call.deadline is closing or closing.remaining_s() < 2 * TRY_MIN_S):
            return False
        self._set_outage(error)
        caller.pause(CLIENT_BACKOFF_S)  # avoid a busy loop when attempts fail immediately
        call.resume(closing or caller.deadline(call.deadline.timeout_s))
        return True

    def _set_outage(self, error: RocinanteError | None) -> None:
        """Records the start or end of an outage, and logs each transition once."""
        before, self.outage = self.outage, error
        if self.close_deadline is not None or (before is None) == (error is None):
            return
        if error is None:
            logger.warning("cluster is available again, flow writer resumed sending")
        else:
            logger.warning("cluster is unavailable, flow writer is buffering records (%s)", error.message)

    def _open_session(self, deadline: Deadline) -> int:
        """Opens a new session for the writer, after closing the previous one and waiting for confirmation. The cluster
        then rejects delayed batches of the old session, which could otherwise overwrite newer ones."""
        if self._last_session:
            self._connection.end_session(self._last_session, deadline)
            self._last_session = 0
        self._last_session = self._connection.open_session(deadline)
        return self._last_session

    def close(self) -> None:
        """Stops resending batches in flight, and closes the session on the cluster if that is possible without
        waiting."""
        self.is_closed = True
        if session := self._sessions.take():
            self._connection.forget_session(session)


def _is_outage(call: Attempts, error: RocinanteError) -> bool:
    """Returns whether a call failed because the cluster is unavailable, rather than because it rejected the call."""
    if isinstance(error, OutcomeUnknown):  # also raised if the session has expired: a retry could then apply twice
        return isinstance(call.last, Unavailable | OutcomeUnknown)
    if isinstance(error, ResourceExhausted):  # also raised while another batch is still opening the session
        return error is not call.last
    return isinstance(error, Unavailable)
