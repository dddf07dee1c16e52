"""Watches of flows and stick tables: iterators over changes in log order. No change is lost or repeated, even if nodes
fail.

A log index has the same meaning on every node, so a broken stream resumes on another node after the last fully
delivered index. If a node no longer retains the entries after that index, the other nodes are tried. If none retains
them, or if a stream breaks during a snapshot, a watch with `snapshot` restarts from a new snapshot. A RESET event then
tells the reader to discard all entries. The same happens if the cluster was wiped, restored or rolled back, which the
node detects from the watch's `history`.

A watch normally stays on its node until that node fails. A watch with `uncommitted` follows the leader instead, because
writers send to the leader, and only the node that receives a write forwards it before the commit."""

import time
from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FLOW_GET, FLOW_WATCH, entry_from_pb
from rocinante.client.key_events import EventKind
from rocinante.client.lag_monitor import LagMonitor, LagProbe
from rocinante.client.methods import ClientMethod
from rocinante.client.streams import RESUMABLE_METADATA, ReplayCursor, ResumableWatch
from rocinante.client.transport import ClientResponseStream
from rocinante.client.types import FlowChange
from rocinante.errors import Internal, InvalidArgument, OutOfRange
from rocinante.flows.key import INDEX_PROBE_KEY
from rocinante.flows.layout import KEY_V4_BYTES, KEY_V6_BYTES
from rocinante.pb.v1 import flow_pb2
lazy from rocinante.pb.v1 import stick_pb2

# Flow and stick table responses number their states alike. Looking one up through a response is slow.
_EVENTS: Final = flow_pb2.WatchFlowsResponse.EVENTS
_SNAPSHOT_DONE: Final = flow_pb2.WatchFlowsResponse.SNAPSHOT_DONE
_FELL_BEHIND: Final = flow_pb2.WatchFlowsResponse.FELL_BEHIND
FLOW_INDEX_REQUEST: Final = flow_pb2.GetFlowsRequest(packed_keys=INDEX_PROBE_KEY)
"""A lookup of a nonexistent flow, used only to obtain the log index from the response."""
FLOW_LAG_PROBE: Final = LagProbe(FLOW_GET, FLOW_INDEX_REQUEST)
LEADER_MOVE_INTERVAL_S: Final = 5.0
"""Minimum interval between two moves of a watch to a new leader."""


class LogWatch[C, R: flow_pb2.WatchFlowsResponse | stick_pb2.WatchSticksResponse](ResumableWatch[C, R]):
    """Base class for watches that deliver table changes in the order of the Raft log.

    Iteration raises OutOfRange if `snapshot` is off and no node retains the next entries, because the reader was too
    slow or disconnected for too long. It raises Unavailable if no node is reachable within `timeout_s`."""

    _method: ClientMethod[Any, R]
    _lag_probe: LagProbe
    _tried_leader = ""
    """The leader that the watch last tried to move to. It is reset once the watch reads from that node."""
    _last_move_s = float("-inf")

    def __init__(
        self,
        connection: Connection,
        request: flow_pb2.WatchFlowsRequest | stick_pb2.WatchSticksRequest,
        *,
        from_index: int,
        snapshot: bool,
        timeout_s: float | None,
        history: str = "",
    ) -> None:
        """Creates the watch. `request` must have all fields set except `snapshot`, `from_index`, `history` and
        `reader`."""
        if from_index < 0:
            raise InvalidArgument("from_index", f"is {from_index}, must not be negative")
        if snapshot and from_index:
            raise InvalidArgument(
                "from_index", "cannot be combined with snapshot, which starts from the current state of the table"
            )
        try:
            self._history = bytes.fromhex(history)
        except TypeError, ValueError:
            raise InvalidArgument("history", f"is {history!r}, must be the `history` of an earlier watch") from None
        if history and not from_index:
            raise InvalidArgument("history", "requires from_index")
        self._request = request
        self._request.reader = connection.reader if request.early else ""
        self._may_reset = self._needs_snapshot = snapshot
        self._in_snapshot = False
        self._index = from_index
        super().__init__(connection, timeout_s)

    @property
    def index(self) -> int:
        """The last fully delivered log index, after which a new watch would resume. It advances even while no change
        matches this watch."""
        return self._index

    @property
    def history(self) -> str:
        """Identifies the log that `index` belongs to. Save both to resume later, so that the new watch notices if the
        cluster was wiped, restored or rolled back."""
        return self._history.hex()

    @property
    def endpoint(self) -> str:
        """The node that the watch is reading from, or last read from."""
        return self.stream.endpoint

    def _open_stream(self, endpoint: str) -> ClientResponseStream[R]:
        self._in_snapshot = False
        self._request.snapshot = self._needs_snapshot
        self._request.from_index = 0 if self._needs_snapshot else self._index
        self._request.history = b"" if self._needs_snapshot else self._history
        return self._connection.transport.open_stream(
            self._method, self._request, endpoint, metadata=RESUMABLE_METADATA
        )

    def iter_responses(self) -> Iterator[Iterator[C]]:
        while True:
            try:
                yield from super().iter_responses()
                return
            except OutOfRange:
                if not self._may_reset:
                    raise
                self._needs_snapshot = True

    def _handle_response(self, response: R) -> Iterator[C]:
        state = response.state
        if state == _FELL_BEHIND:
            reason = "the reader is too slow, or the index belongs to another cluster"
            if response.history_changed:
                reason = "the cluster was wiped, restored or rolled back, or the index belongs to another cluster"
            text = (
                f"the changes after log index {self._index} are no longer retained ({reason}): "
                "restart the watch with a snapshot"
            )
            self.stream.reject_node(OutOfRange(text))
            return
        if state == _EVENTS:  # during a snapshot, `_index` still belongs to the previous history
            self._history = response.history
        # the snapshot of an empty table consists only of SNAPSHOT_DONE
        if state != _EVENTS and not self._in_snapshot:
            self._in_snapshot = True
            yield self._create_snapshot_marker(EventKind.RESET, response.index)
        yield from self._extract_changes(response)
        if state == _SNAPSHOT_DONE:
            self._needs_snapshot = self._in_snapshot = False
            self._index = response.index
            self._history = response.history
            yield self._create_snapshot_marker(EventKind.SYNCED, response.index)
        elif state == _EVENTS and response.index > self._index:
            self._index = response.index
            if self._request.early:
                self._connection.discover(self._connection.caller.deadline())
                self.move_to_leader()

    def move_to_leader(self) -> None:
        """Moves the watch to the leader if it is reading from another node. An unreachable leader is tried only once.
        Thread-safe."""
        leader, now_s = self._connection.router.leader, time.monotonic()
        if leader == self.endpoint:
            self._tried_leader = ""
        elif (
            leader in ("", self._tried_leader)
            or not self._index
            or self._needs_snapshot
            or (self.stream.lag_monitor is not None and self.stream.lag_monitor.avoided_node == leader)
        ):
            return
        elif now_s - self._last_move_s >= LEADER_MOVE_INTERVAL_S:
            self._tried_leader, self._last_move_s = leader, now_s
            self.stream.move_to_preferred_node()

    @abstractmethod
    def _create_snapshot_marker(self, kind: EventKind, index: int) -> C:
        """Returns a marker event that reports the start (RESET) or the end (SYNCED) of a snapshot of the table."""

    @abstractmethod
    def _extract_changes(self, response: R) -> Iterator[C]:
        """Yields the changes in a response that have not been delivered yet."""


class MonitoredWatch[C]:
    """An agent's watch, which leaves lagging nodes and reports when it is stale."""

    def __init__(self, watch: LogWatch[C, Any]) -> None:
        self._watch = watch
        self._monitor = monitor_watch_lag(watch)

    def __iter__(self) -> Iterator[C]:
        return iter(self._watch)

    @property
    def problem(self) -> str:
        """The reason why the watch may be stale, or ""."""
        return self._monitor.problem

    def close(self) -> None:
        self._watch.close()


def monitor_watch_lag(watch: LogWatch[Any, Any]) -> LagMonitor:
    """Makes a watch that has not started yet leave lagging nodes."""
    return watch.stream.monitor_lag(watch._lag_probe, lambda: watch._needs_snapshot)


class FlowWatch(LogWatch[FlowChange, flow_pb2.WatchFlowsResponse]):
    """An iterator over the changes of the flow table, in log order.

    All nodes send the changes of a log entry in the same order, but may split them into events differently. The resume
    position therefore counts flows and keys, not events.

    The watch starts on its first iteration, and `close()` stops it from any thread. `index` is 0 until the initial
    snapshot has been read. To maintain your own table, index it by `entry.record.key` and remove `change.keys`, because
    `change.deleted` may list flows in the opposite direction.

    A change with `is_uncommitted` does not advance `index`, and is delivered again after the commit. If the write
    fails, nothing follows, so the consumer must drop the change after a timeout."""

    _method = FLOW_WATCH
    _lag_probe = FLOW_LAG_PROBE

    def __init__(
        self,
        connection: Connection,
        selection: flow_pb2.FlowFilter | None,
        *,
        from_index: int,
        snapshot: bool,
        batches: bool,
        early: bool = False,
        timeout_s: float | None = None,
        history: str = "",
    ) -> None:
        self._cursor = ReplayCursor()
        request = flow_pb2.WatchFlowsRequest(filter=selection, batches=batches, pieces=True, early=early)
        super().__init__(
            connection, request, from_index=from_index, snapshot=snapshot, timeout_s=timeout_s, history=history
        )

    def _open_stream(self, endpoint: str) -> ClientResponseStream[flow_pb2.WatchFlowsResponse]:
        self._cursor.reset_stream()
        return super()._open_stream(endpoint)

    def _create_snapshot_marker(self, kind: EventKind, index: int) -> FlowChange:
        self._cursor = ReplayCursor()
        return FlowChange(kind, index)

    def _extract_changes(self, response: flow_pb2.WatchFlowsResponse) -> Iterator[FlowChange]:
        if response.state != _EVENTS:
            yield from map(_change_from_pb, response.events)
            return
        for event in response.events:
            if event.early:
                yield _change_from_pb(event)
                continue
            self._index = max(self._index, event.index - 1)
            duplicates = self._cursor.count_duplicates(event.index, _count_changes(event))
            if not duplicates:
                yield _change_from_pb(event)
            elif duplicates < _count_changes(event):
                change = _change_from_pb(event)
                yield replace(change, flows=change.flows[duplicates:], keys=change.keys[duplicates:])


def _count_changes(event: flow_pb2.FlowEvent) -> int:
    """Returns the number of changes in an event. An encoded batch is never split and counts as one."""
    return len(event.flows) or len(event.keys) or 1


def _change_from_pb(event: flow_pb2.FlowEvent) -> FlowChange:
    if batch := event.batch:  # each read of a repeated field creates a container, even if it is empty
        return FlowChange(EventKind.PUT, event.index, event.origin, (), batch, (), event.early)
    return FlowChange(
        EventKind(int(event.type)),
        event.index,
        event.origin,
        tuple(map(entry_from_pb, event.flows)),
        b"",
        tuple(event.keys) or _split_concatenated_keys(event.packed_keys, event.key_bytes),
        event.early,
        event.expired,
    )


def _split_concatenated_keys(packed: bytes, key_bytes: int) -> tuple[bytes, ...]:
    if not packed:
        return ()
    if key_bytes not in (KEY_V4_BYTES, KEY_V6_BYTES) or len(packed) % key_bytes:
        raise Internal(
            f"the response has {len(packed)} bytes of packed keys with a key size of {key_bytes}, which is invalid: "
            "the client may be older than the node"
        )
    return tuple(packed[offset : offset + key_bytes] for offset in range(0, len(packed), key_bytes))
