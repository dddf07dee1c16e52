"""`client.kv.watch`: a watch of a key range that resumes on another node after a failure.

A watch can only begin with a whole revision, and one revision may have any number of events. The node sends them in
fragments, so that no answer is large. If a stream breaks between two fragments, the next one repeats the revision, and
the events that were already read are skipped: every node sends them in the same order. While no key changes, the node
reports its revision now and then (`progress_notify`). So the watch does not continue from a revision that has been
compacted meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

from rocinante.client.connection import Connection
from rocinante.client.key_types import KV_WATCH, KvEvent, RangeResult
from rocinante.client.streams import MOVES, Place, Watch
from rocinante.errors import FailedPrecondition, InvalidArgument, OutOfRange
from rocinante.pb.etcd import rpc_pb2

_PROGRESS = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())


class KvWatch(Watch[KvEvent]):
    """Events of one range of keys, in the order of their revisions. No event is lost or repeated, even if nodes die.

    Iterating raises OutOfRange when the revision to continue from is compacted (read the keys again and watch from
    there), Unavailable when no node can be reached within `timeout_s`, InvalidArgument or FailedPrecondition when the
    cluster refuses the watch.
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
            raise InvalidArgument("puts", "and deletes are both off: there would be no event")
        self._create = rpc_pb2.WatchCreateRequest(
            key=key, range_end=range_end, prev_kv=previous, fragment=True, progress_notify=True
        )
        if not puts:
            self._create.filters.append(rpc_pb2.WatchCreateRequest.FilterType.NOPUT)
        if not deletes:
            self._create.filters.append(rpc_pb2.WatchCreateRequest.FilterType.NODELETE)
        self._next_revision, self._place = from_revision, Place()
        self._cancelled_at = -1
        super().__init__(connection, timeout_s)

    @property
    def next_revision(self) -> int:
        """Where another watch would continue: after the last revision that was read completely. 0 until the first
        answer, if the watch began without a revision."""
        return self._next_revision

    def _open(self, endpoint: str) -> Any:
        self._create.start_revision = self._next_revision
        self._place.opened()
        request = rpc_pb2.WatchRequest(create_request=self._create)
        return self._connection.transport.follow(KV_WATCH, request, endpoint, metadata=MOVES, is_open=True)

    def ask_progress(self) -> None:
        """Asks the node to report its revision, although no key has changed. Any thread may call it."""
        self.stream.send(_PROGRESS)

    def _told(self, answer: rpc_pb2.WatchResponse) -> Iterator[KvEvent]:
        if answer.canceled:
            self._cancelled(answer)
            return
        for event in answer.events:
            revision = event.kv.mod_revision
            self._next_revision = max(self._next_revision, revision)
            if not self._place.known(revision):
                yield KvEvent.from_pb(event)
        if answer.events:
            if not answer.fragment:
                self._next_revision = max(self._next_revision, answer.events[-1].kv.mod_revision + 1)
        elif not answer.created or not self._next_revision:
            self._next_revision = max(self._next_revision, answer.header.revision + 1)

    def _cancelled(self, answer: rpc_pb2.WatchResponse) -> None:
        """Handles the end of a watch by the node: raises the error, or opens the watch again if it was only too
        slow."""
        if answer.compact_revision:
            raise OutOfRange(
                f"revision {self._next_revision} is compacted, {answer.compact_revision} is the first that is kept:"
                " read the keys again and watch from there"
            )
        if self._cancelled_at == self._next_revision:
            raise FailedPrecondition(answer.cancel_reason or "the node ended the watch")
        self._cancelled_at = self._next_revision
        self.stream.restart()


class KeyReader(Protocol):
    """The methods of `Kv` that locks and mirrors use to list and watch keys."""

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
