"""The change stream behind an affinity: a mirror of the flow table, or only its moves and deletions."""

import logging
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

from rocinante.client import constants
from rocinante.client.affinity.assignment import ChangeCause, ChangeNotice
from rocinante.client.affinity.counting_table import SessionCountingTable
from rocinante.client.affinity.holder import HolderSessions
from rocinante.client.affinity.mirror_saver import MirrorSaver
from rocinante.client.affinity.reconciler import AssignmentReconciler, StreamHistory
from rocinante.client.affinity.stored import StoredAssignment, parse_stored
from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.key_events import EventKind
from rocinante.client.mirror.service_mirror import ServiceMirror
from rocinante.client.mirror.table import MirrorTable
from rocinante.client.replication_wait import FLOW_WAIT_APPLIED
from rocinante.client.transport import ClientResponseStream
from rocinante.client.types import FlowChange
from rocinante.errors import OutOfRange, ResourceExhausted, RocinanteError
from rocinante.flows import Backend, FlowFilter, iter_pairs, validate_batch
from rocinante.flows.key import alternate_key, unmap_key
from rocinante.limits import FLOW_BATCH_RECORDS_MAX, GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1 import flow_pb2
from rocinante.tables.datacenter_links import is_recovery_origin

logger = logging.getLogger(__name__)


class _PositionOnlyTable(MirrorTable):
    """Follows the log index and stores no flows."""

    def put(self, origin: str, batch: bytes) -> list[bytes]:  # noqa: ARG002
        return []


class AffinityMirror(ServiceMirror):
    """Follows the cluster in the background, and reports changes to an `AssignmentReconciler`."""

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        bytes_max: int,
        reconciler: AssignmentReconciler,
        *,
        is_mirroring: bool,
        counts_sessions: bool = False,
        holder: HolderSessions | None = None,
        service_address: bytes = b"",
    ) -> None:
        self._holder = holder
        self._counts_sessions = counts_sessions
        self._reconciler = reconciler
        self._assignments = reconciler.table
        self.overflow_error: ResourceExhausted | None = None
        self._reported_history_changes = 0
        self._had_history = False
        """Whether a node has identified the history of the published table."""
        self._history_of_load = StreamHistory.UNKNOWN
        self._saver: MirrorSaver | None = None
        super().__init__(
            connection,
            selection,
            service_address,
            bytes_max=bytes_max,
            on_change=self._report_change,
            reassignments_only=not is_mirroring,
        )
        if holder is not None:
            holder.on_changed = self._reopen_stream

    @property
    def is_mirroring(self) -> bool:
        return not self._reassignments_only

    @property
    def session_counts(self) -> Mapping[Backend, int] | None:
        table = self._underlying_table
        return table.session_counts if isinstance(table, SessionCountingTable) else None

    def find(self, key: bytes) -> StoredAssignment | None:
        """Returns a flow's record if the mirror is loaded and the record has a backend."""
        try:
            table = self._table
            if (sole_origin := table.sole_origin) is not None:  # the usual case needs no entry object
                origin, get_value = sole_origin
                if (value := get_value(key)) is not None:
                    return parse_stored(origin, key, value)
                if not table.has_ipv6_keys or not alternate_key(key):
                    return None
            return _parse_entry(self.get(key))
        except RocinanteError:
            return None

    def wait_until_saved(self, timeout_s: float) -> None:
        """Waits until the state store has the loaded mirror, if it is being saved."""
        if (saver := self._saver) is not None:
            saver.wait(timeout_s)

    def on_shared_stream_opened(self) -> None:
        self._reconciler.response_history.on_stream_opened()
        super().on_shared_stream_opened()

    def _suspend_until_first_read(self) -> None:
        """Keeps the table of a forked child frozen, because the child's affinity starts a stream of its own."""

    def _reopen_stream(self) -> None:
        if (stream := self._stream) is not None:
            stream.move_to_preferred_node()

    # --- `mirror` thread

    def _open_stream(self, endpoint: str) -> ClientResponseStream[flow_pb2.WatchFlowsResponse]:
        self._request.await_links = True
        if self._holder is not None and self._holder.update_request(self._request):
            self._needs_full_load = True
        self._reconciler.response_history.on_stream_opened()
        return super()._open_stream(endpoint)

    def _handle_response(self, response: flow_pb2.WatchFlowsResponse) -> None:
        if self._holder is not None and self._holder.is_request_outdated():
            self._reopen_stream()
            return  # its index may be past a deletion that the node has omitted
        if response.index and self._reconciler.response_history.detect_loss(response.history, self._is_lost):
            self.history_changes += 1
            if self._loading_table is None:
                raise OutOfRange("the cluster has lost writes that it had confirmed")
        super()._handle_response(response)

    def _is_lost(self, token: bytes) -> bool:
        """Asks the stream's node whether its log lacks a position. Raises RocinanteError."""
        assert self._stream is not None
        request = flow_pb2.WaitAppliedRequest(history=token)
        return self._connection.query_node(FLOW_WAIT_APPLIED, request, self._stream.endpoint).history_changed

    def _create_table(self) -> MirrorTable:
        if self.is_mirroring:
            return SessionCountingTable(self._flow_filter) if self._counts_sessions else super()._create_table()
        return _PositionOnlyTable(FlowFilter(), columns_only=True)

    def _check_memory_limit(self, size_bytes: int, item_name: str, advice: str) -> None:
        if not self.is_mirroring or size_bytes <= self._bytes_max:
            return
        self.overflow_error = ResourceExhausted(
            f"the mirrored {item_name} exceed the memory limit of {self._bytes_max} bytes, so the affinity keeps only "
            f"the flows that it uses: pass mirror=False, increase bytes_max or {advice}"
        )
        logger.warning("%s", self.overflow_error.message)
        self._reassignments_only = True
        self._reconciler.on_mirror_dropped()
        self._drop_table()
        raise OutOfRange("the stream must restart without a mirror")

    def _report_change(self, change: FlowChange) -> None:
        pairs: list[tuple[bytes, bytes]] = [(key, b"") for key in change.keys]
        if change.batch:
            info = validate_batch(change.batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
            pairs = list(iter_pairs(change.batch, info))
        if self._assignments.store is not None:
            keys = (key for key, _ in pairs)
            if self.is_mirroring:
                self._reconciler.save_mirrored(keys, self._position)
            else:
                self._reconciler.discard_saved(keys)
        in_use = self._assignments.assignments
        origin = change.origin
        changes = ((key, parse_stored(origin, key, value) if value else None) for key, value in pairs if key in in_use)
        self._reconciler.on_changed(changes, ChangeNotice(change.index, _get_cause(change)))

    def _apply_response(self, response: flow_pb2.WatchFlowsResponse) -> None:
        super()._apply_response(response)
        if self._loading_table is None:
            self._had_history = bool(self._history)
            self._reconciler.on_progress(self._position)
            self._reconciler.response_history.on_progress(self._history)
            if response.events and self._assignments.store is not None:
                self._reconciler.response_history.on_mirror_saved(self._history)

    def _publish_table(self, table: MirrorTable) -> None:
        is_identified = self._had_history and bool(self._history)
        self._history_of_load = StreamHistory.SAME if is_identified else StreamHistory.UNKNOWN
        if self.history_changes != self._reported_history_changes or table.index < self._position:
            self._history_of_load = StreamHistory.LOST
            self._reconciler.retain_lost_records(self._iter_lost_records(table))
            if self._holder is not None:
                self._holder.suspend(constants.AFFINITY_REPAIR_S)
        self._reported_history_changes = self.history_changes
        self._had_history = bool(self._history)
        super()._publish_table(table)

    def _iter_lost_records(self, table: MirrorTable) -> Iterator[StoredAssignment]:
        """Yields the mirrored or saved records of which a new table has no version, or an older one."""
        known: Iterable[StoredAssignment | None] = ()
        if self._assignments.has_mirror:
            known = map(_parse_entry, self.list())
        elif (store := self._assignments.store) is not None:
            known = store.iter_records()
        for old in filter(None, known):
            new = _parse_entry(table.find_newest_record(old.key))
            if new is None or (new.updated_ms, new.deadline_ms) < (old.updated_ms, old.deadline_ms):
                yield old

    def _report_full_load(self, table: Any) -> None:
        lookup = self.find if self.is_mirroring else None
        self._reconciler.on_loaded(lookup, table.index, self._fresh_as_of_s, self._history_of_load)
        history = self._reconciler.response_history
        history.on_progress(self._history, is_reload=True)
        if self.is_mirroring and (store := self._assignments.store) is not None:
            self._saver = MirrorSaver(self._assignments, history, self.find, lambda: self._table is not table)
            self._saver.start(store, _iter_keys(table))
        else:
            history.defer_saves(None)
        history.on_mirror_saved(self._history)


def _iter_keys(table: MirrorTable) -> Iterator[bytes]:
    """Returns the keys that a table has now. Later changes of the table do not affect the result."""
    keys = chain(*(list(values) for _, values in table.origin_dicts or ()))  # each copy is atomic
    return map(unmap_key, keys) if table.has_ipv6_keys else keys


def _get_cause(change: FlowChange) -> ChangeCause:
    if change.kind is EventKind.EXPIRE or change.is_expired:
        return ChangeCause.EXPIRY
    # A datacenter that recovers its flows deletes their temporary copies, which releases nothing.
    is_release = change.kind is EventKind.DELETE and not is_recovery_origin(change.origin)
    return ChangeCause.DELETION if is_release else ChangeCause.UNSPECIFIED


def _parse_entry(entry: Any) -> StoredAssignment | None:
    """Reads a `MirroredFlow`, or returns None for None."""
    return None if entry is None else parse_stored(entry.origin, unmap_key(entry._key), entry._value)
