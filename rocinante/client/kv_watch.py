"""Key watches (`client.kv.watch`) that resume on another node after a failure.

A watch can only start at a revision boundary, and one revision can contain any number of events. The node splits them
into fragments to keep responses small. If a stream breaks between two fragments, the next stream repeats the revision,
and the watch skips the events that it has already delivered. This works because every node sends them in the same
order.

While no key changes, the node periodically reports its current revision (`progress_notify`), so that the watch does not
try to resume from a revision that has since been compacted."""

from collections.abc import Iterator
from typing import Protocol

from rocinante.client.connection import Connection
from rocinante.client.key_events import KvEvent
from rocinante.client.key_types import KV_WATCH, RangeResult
from rocinante.client.streams import RESUMABLE_METADATA, ReplayCursor, ResumableWatch
from rocinante.client.transport import ClientResponseStream
from rocinante.errors import FailedPrecondition, InvalidArgument, OutOfRange
from rocinante.pb.etcd import rpc_pb2

_PROGRESS_REQUEST = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())


class KvWatch(ResumableWatch[KvEvent, rpc_pb2.WatchResponse]):
    """An iterator over the events of a key range, in revision order. No event is lost or repeated, even if nodes fail.

    Iteration raises:

    - OutOfRange if the revision to resume from has been compacted. Read the keys again and watch from the revision of
      that read.
    - Unavailable if no node is reachable within `timeout_s`.
    - InvalidArgument or FailedPrecondition if the cluster rejects the watch.
    """

    def __init__(
        self,
        connection: Connection,
        key: bytes,
        range_end: bytes,
        *,
        from_revision: int,
        previous: bool,
        puts: bool,
        deletes: bool,
        timeout_s: float | None = None,
    ) -> None:
        if from_revision < 0:
            raise InvalidArgument("from_revision", f"is {from_revision}, must not be negative")
        if not puts and not deletes:
            raise InvalidArgument("puts", "and deletes are both disabled, so the watch would deliver no events")
        self._create_request = rpc_pb2.WatchCreateRequest(
            key=key, range_end=range_end, prev_kv=previous, fragment=True, progress_notify=True
        )
        if not puts:
            self._create_request.filters.append(rpc_pb2.WatchCreateRequest.FilterType.NOPUT)
        if not deletes:
            self._create_request.filters.append(rpc_pb2.WatchCreateRequest.FilterType.NODELETE)
        self._next_revision, self._cursor = from_revision, ReplayCursor()
        self._canceled_at_revision = -1
        super().__init__(connection, timeout_s)

    @property
    def next_revision(self) -> int:
        """The revision from which a new watch would resume: the one after the last fully delivered revision. If the
        watch started without a revision, it is 0 until the first response."""
        return self._next_revision

    def _open_stream(self, endpoint: str) -> ClientResponseStream[rpc_pb2.WatchResponse]:
        self._create_request.start_revision = self._next_revision
        self._cursor.reset_stream()
        request = rpc_pb2.WatchRequest(create_request=self._create_request)
        return self._connection.transport.open_stream(
            KV_WATCH,
            request,
            endpoint,
            metadata=RESUMABLE_METADATA,
            is_open=True,
            connect_timeout_s=self.stream.connect_timeout_s,
        )

    def request_progress(self) -> None:
        """Requests a progress notification with the node's current revision, even if no key has changed.
        Thread-safe."""
        self.stream.send(_PROGRESS_REQUEST)

    def _handle_response(self, response: rpc_pb2.WatchResponse) -> Iterator[KvEvent]:
        if response.canceled:
            self._handle_cancellation(response)
            return
        for event in response.events:
            revision = event.kv.mod_revision
            self._next_revision = max(self._next_revision, revision)
            if not self._cursor.count_duplicates(revision):
                yield KvEvent.from_pb(event)
        if response.events:
            if not response.fragment:
                self._next_revision = max(self._next_revision, response.events[-1].kv.mod_revision + 1)
        elif not response.created or not self._next_revision:
            self._next_revision = max(self._next_revision, response.header.revision + 1)

    def _handle_cancellation(self, response: rpc_pb2.WatchResponse) -> None:
        """Handles the node's cancellation of the watch: reopens the watch if it was only too slow, otherwise raises the
        error."""
        if response.compact_revision:
            raise OutOfRange(
                f"revision {self._next_revision} has been compacted, the oldest available revision is "
                f"{response.compact_revision}: read the keys again and watch from the revision of that read"
            )
        if self._canceled_at_revision == self._next_revision:
            raise FailedPrecondition(response.cancel_reason or "the node canceled the watch")
        self._canceled_at_revision = self._next_revision
        self.stream.restart()


class KvReadApi(Protocol):
    """The subset of `KvClient` that locks and mirrors use to list and watch keys."""

    def pages(self, prefix: bytes) -> Iterator[RangeResult]: ...

    def watch(
        self,
        key: bytes,
        *,
        prefix: bool = ...,
        from_revision: int = ...,
        puts: bool = ...,
        timeout_s: float | None = ...,
    ) -> KvWatch: ...
