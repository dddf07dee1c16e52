"""Sends the batches of a flow writer. Each batch is a regular call with the retry logic of client/retry.py, in a
session dedicated to the writer.

A batch that times out during an outage is resumed with the same request ID (session, seq), so it is applied only once
however long the outage lasts.

`send` runs on the thread that sends the batch. All other methods run under the writer's lock."""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_BACKOFF_S
from rocinante.client.flow_messages import FLOW_PUT, FLOW_UPDATE
from rocinante.client.retry import (
    ATTEMPT_TIMEOUT_S_MIN,
    AttemptFailed,
    AttemptParams,
    Deadline,
    RetryAction,
    RetryingCall,
)
from rocinante.client.session import SessionTracker
from rocinante.client.writer.pending import CommitWaiter, OutgoingBatch
from rocinante.errors import OutcomeUnknown, Reason, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import packed
from rocinante.limits import WRITER_PACK_RECORDS_MIN
from rocinante.pb.v1 import flow_pb2

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class InFlightBatch:
    """A batch that is being sent, with its waiters and retry state."""

    outgoing: OutgoingBatch
    waiters: list[CommitWaiter]
    call: RetryingCall
    started_s: float
    """Monotonic time at which sending started."""
    waited_s: float
    """Time that the batch's oldest record spent in the buffer before it was sent."""
    tries: int = 0
    throttled_attempts: int = 0
    """Number of attempts rejected because the cluster was overloaded."""

    @property
    def record_count(self) -> int:
        return len(self.outgoing.keys)


class BatchSender:
    """Sends a flow writer's batches in a dedicated session, with retries, and tracks cluster outages."""

    def __init__(
        self,
        connection: Connection,
        origin: str,
        *,
        uncommitted: bool,
        retain_on_outage: bool,
        update_template: flow_pb2.UpdateFlowsRequest | None = None,
    ) -> None:
        """Creates a sender. `update` holds the options for partial updates, or is None to write full records."""
        self._update_template = update_template
        self._connection = connection
        self._origin = origin
        self._uncommitted = uncommitted
        self._retain_on_outage = retain_on_outage
        self._sessions = SessionTracker(self._open_session)
        self._last_session = 0
        self.is_closed = False
        self.close_deadline: Deadline | None = None
        """Deadline for closing the writer, set when closing starts. No batch is resumed after it."""
        self.outage: RocinanteError | None = None
        """The error that is causing batches to be retained for retry. Cleared by the next acknowledgment."""

    def is_outcome_final(self, in_flight_batch: InFlightBatch) -> bool:
        """Returns whether the outcome of a finished batch is final: either it is known, or the cluster would reject the
        batch if it arrived after a later one."""
        call = in_flight_batch.call
        return not call.outcome_unknown or call.ticket is None or self._sessions.is_superseded(call.ticket)

    def create_call(self, timeout_s: float) -> RetryingCall:
        """Creates the retry state for sending a new batch."""
        caller = self._connection.caller
        return RetryingCall(caller, caller.deadline(timeout_s), sessions=self._sessions, keeps_request_id=True)

    def send(self, in_flight_batch: InFlightBatch, on_retained: Callable[[InFlightBatch], None]) -> int:
        """Sends a batch and returns the log index at which it was committed. Calls `on_retained` each time the batch
        times out and is retained for retry. Raises RocinanteError."""
        call, batch = in_flight_batch.call, in_flight_batch.outgoing.batch
        if in_flight_batch.record_count >= WRITER_PACK_RECORDS_MIN:
            batch = bytes(packed(batch))

        def send_attempt(current_try: AttemptParams) -> flow_pb2.PutFlowsResponse | flow_pb2.UpdateFlowsResponse:
            if self.is_closed:
                raise AttemptFailed(Unavailable("the writer was closed"), RetryAction.STOP)
            in_flight_batch.tries += 1
            uncommitted = self._uncommitted and not call.outcome_unknown  # else it and newer records may be committed
            reader = self._connection.reader if uncommitted else ""
            try:
                if self._update_template is not None:
                    update = flow_pb2.UpdateFlowsRequest(batch=batch)
                    update.MergeFrom(self._update_template)
                    return self._connection.transport.call(FLOW_UPDATE, update, current_try)
                request = flow_pb2.PutFlowsRequest(batch=batch, origin=self._origin, early=uncommitted, reader=reader)
                return self._connection.transport.call(FLOW_PUT, request, current_try)
            except AttemptFailed as failure:
                in_flight_batch.throttled_attempts += failure.action is RetryAction.BACK_OFF
                raise

        try:
            while True:
                try:
                    self._connection.discover(call.deadline)
                    index = call.run(send_attempt).index
                except RocinanteError as error:
                    if not self._try_resume_call(call, error):
                        raise
                    on_retained(in_flight_batch)
                else:
                    self._set_outage(None)
                    return index
        finally:
            if call.ticket is not None:
                self._sessions.end(call.ticket)

    def _try_resume_call(self, call: RetryingCall, error: RocinanteError) -> bool:
        """Gives a failed call a new deadline if its batch should be retained through an outage. Returns whether the
        call was resumed."""
        caller, close_deadline = self._connection.caller, self.close_deadline
        if not self._retain_on_outage or self.is_closed or caller.closed or not _is_outage(call, error):
            return False
        if close_deadline is not None and (
            call.deadline is close_deadline or close_deadline.remaining_s() < 2 * ATTEMPT_TIMEOUT_S_MIN
        ):
            return False
        self._set_outage(error)
        caller.sleep(CLIENT_BACKOFF_S)  # avoid a busy loop when attempts fail immediately
        call.resume(close_deadline or caller.deadline(call.deadline.timeout_s))
        return True

    def _set_outage(self, error: RocinanteError | None) -> None:
        """Records the start or end of an outage, and logs each transition once."""
        previous_outage, self.outage = self.outage, error
        if self.close_deadline is not None or (previous_outage is None) == (error is None):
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
        if session := self._sessions.detach():
            self._connection.try_close_session(session)


def _is_outage(call: RetryingCall, error: RocinanteError) -> bool:
    """Returns whether a call failed because the cluster cannot write now, rather than because it rejected the call."""
    cause = call.last_error
    if cause is not None and cause.reason == Reason.DISK_FULL:  # it ends without a change to the batch
        return error is cause or isinstance(error, OutcomeUnknown)
    if isinstance(error, OutcomeUnknown):  # also raised if the session has expired: a retry could then apply twice
        return isinstance(call.last_error, Unavailable | OutcomeUnknown)
    if isinstance(error, ResourceExhausted):  # also raised while another batch is still opening the session
        return error is not call.last_error
    return isinstance(error, Unavailable)
