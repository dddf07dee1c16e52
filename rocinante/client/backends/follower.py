"""Mirrors the status records of one service, and feeds them to a `ViewBuilder`."""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from rocinante.backends.records import decode_report
from rocinante.backends.view import ServiceView, StatusRecord, StatusRecords, ViewBuilder
from rocinante.client import constants
from rocinante.client.connection import Connection
from rocinante.client.denials import describe_service_denial
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.mirror.service_mirror import ServiceMirror
from rocinante.client.mirror.table import MirrorTable
from rocinante.client.shared_loop import SharedLoops
from rocinante.client.transport import ClientResponseStream
from rocinante.client.types import FlowChange
from rocinante.errors import OutOfRange, RocinanteError
from rocinante.flows import format_address
from rocinante.flows.session import SESSION_ZONE, StatusKind, status_flow
from rocinante.flows.value import times_ms, unpack_variable_fields
from rocinante.pb.v1 import flow_pb2

logger = logging.getLogger(__name__)
_KINDS: Final = [int(StatusKind.INTENT), int(StatusKind.VERDICT)]
_KINDS_WITH_VOTES: Final = [*_KINDS, int(StatusKind.VOTES)]


def _unpack_entries(entries: Iterable[Any], datacenter: str = "") -> Iterator[tuple[bytes, StatusRecord]]:
    """Yields the key and record of each `MirroredFlow`."""
    for entry in entries:
        key, value = entry._key, entry._value
        data = unpack_variable_fields(value)[1]
        yield key, StatusRecord(int.from_bytes(key[-2:]), times_ms(value)[1], data, entry.origin != datacenter)


def _is_empty_vote(record: StatusRecord) -> bool:
    part = decode_report(record.data) if record.kind == StatusKind.VOTES else None
    return part is not None and part.check_timeout_ms > 0 and not part.entries


class _StatusMirror(ServiceMirror):
    """Receives the votes only on request, because their traffic grows with the number of observers."""

    _datacenter = ""
    _wants_votes = False
    _streams_votes = False
    _loaded: tuple[MirrorTable | None, bool] = None, False
    """The published table, and whether it has the votes."""

    def get_records(self) -> StatusRecords:
        """Raises RocinanteError."""
        table, has_votes = self._loaded
        pairs = sorted(_unpack_entries(self.list(), self._datacenter), key=lambda pair: pair[1].updated_ms)
        if table is not self._table:
            raise OutOfRange("the records were reloaded while they were read")
        return StatusRecords(dict(pairs), self._datacenter, has_votes)

    def request_votes(self, wants_votes: bool) -> None:
        self._wants_votes = wants_votes
        if wants_votes != self._streams_votes and (stream := self._stream) is not None:
            stream.move_to_preferred_node()

    def _open_stream(self, endpoint: str) -> ClientResponseStream[flow_pb2.WatchFlowsResponse]:
        self._request.await_links = True  # a wiped datacenter would show every backend as enabled
        if self._streams_votes != self._wants_votes:
            self._streams_votes = not self._streams_votes
            self._needs_full_load = True
        self._request.filter.port[:] = _KINDS_WITH_VOTES if self._streams_votes else _KINDS
        return super()._open_stream(endpoint)

    def _handle_response(self, response: flow_pb2.WatchFlowsResponse) -> None:
        self._datacenter = response.datacenter or self._datacenter
        super()._handle_response(response)

    def _publish_table(self, table: MirrorTable) -> None:
        super()._publish_table(table)
        self._loaded = table, self._streams_votes

    def _drop_table(self) -> None:
        super()._drop_table()
        self._loaded = None, False


class StatusFollower:
    """Keeps `view` current. `on_change` runs on the thread `backend-status`. `instance` identifies the own votes.

    With `is_shared`, the client's other services use the same thread and watch, so `on_change` must not block."""

    def __init__(
        self,
        connection: Connection,
        service: str,
        instance: int,
        on_change: Callable[[], object],
        *,
        is_shared: bool = True,
    ) -> None:
        address = status_flow(service, StatusKind.INTENT, service).destination
        self.view = ServiceView()
        self.denial = ""
        """The permission for which the states cannot be read, or ""."""
        self._service = service
        self._builder = ViewBuilder(service, instance)
        self._on_change = on_change
        self._loop = _LOOPS.get(connection.caller if is_shared else self)
        self._has_changed = False
        self._paused_until_s = 0.0
        self._history_changes = 0
        self._mirror = _StatusMirror(
            connection,
            FlowSelection(address=format_address(address), port=_KINDS_WITH_VOTES, zone=SESSION_ZONE),
            address if is_shared else b"",
            bytes_max=constants.MIRROR_BYTES_MAX,
            on_change=self._note_change,
        )

    @property
    def problem(self) -> RocinanteError | None:
        return self._mirror.problem

    def start(self) -> None:
        self._loop.add(self)

    def close(self) -> None:
        self._mirror.end_without_waiting()
        self._loop.wake()

    def _note_change(self, change: FlowChange) -> None:
        """Skips observers that merely announce themselves, which a starting fleet does hundreds of times."""
        records = (record for _, record in _unpack_entries(change.flows))
        if not (self._builder.is_quiet and change.batch and all(map(_is_empty_vote, records))):
            self._has_changed = True
            if time.monotonic() >= self._paused_until_s:
                self._loop.wake()

    def _follow(self) -> float:
        """Updates the view if that is due, and returns the time at which it is due again."""
        if self._mirror.closed:
            self._loop.remove(self)
            return math.inf
        if (started_s := time.monotonic()) < self._paused_until_s:
            return self._paused_until_s
        builder = self._builder
        is_current = self._mirror.age_s < constants.BACKEND_STATUS_AGE_S_MAX
        is_due = self._has_changed or started_s >= builder.due_s or is_current != builder.view.is_current
        if is_due:
            self._has_changed = False
            self._update_view(started_s, is_current)
        self._mirror.request_votes(builder.needs_votes)
        self._update_denial()
        if not is_due:
            return builder.due_s
        if builder.view != self.view:
            self.view = builder.view
            self._on_change()
        now_s = time.monotonic()
        self._paused_until_s = now_s + constants.BACKEND_STATUS_PAUSE_FACTOR * min(now_s - started_s, 0.05)
        return self._paused_until_s

    def _update_denial(self) -> None:
        denial = describe_service_denial(self._service, self._mirror.problem)
        if denial and not self.denial:
            logger.warning("cannot follow the backends of %s: %s", self._service, denial)
        self.denial = denial

    def _update_view(self, now_s: float, is_current: bool) -> None:
        self._builder.begin_update()
        try:
            records = self._mirror.get_records()
        except RocinanteError:  # the mirror is loading, and reports when it is complete
            return
        if self._history_changes != self._mirror.history_changes:
            self._history_changes = self._mirror.history_changes
            self._builder.record_loss(now_s)
        self._builder.update(records, now_s, is_current=is_current)


def _follow_all(followers: Sequence[StatusFollower]) -> float:
    due_s = min(follower._follow() for follower in followers)
    return min(constants.BACKEND_STATUS_POLL_S, due_s - time.monotonic())


_LOOPS: Final = SharedLoops(_follow_all, thread_name="backend-status")
