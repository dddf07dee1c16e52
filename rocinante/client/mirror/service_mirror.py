"""The mirror of one service's sessions or status. If its client has several services, it joins a `SharedWatch`."""

import math
import threading
import time
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from rocinante.client import constants
from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.mirror.base import StreamHandedOver
from rocinante.client.mirror.flow_mirror import LocalFlowMirror
from rocinante.client.mirror.shared_watch import SharedWatch, WatchMember
from rocinante.errors import OutOfRange
from rocinante.pb.v1.flow_pb2 import WatchFlowsRequest, WatchFlowsResponse


class _ClientWatches:
    def __init__(self) -> None:
        self.addresses: dict[type, set[bytes]] = {}
        """The services that each kind of mirror has had."""
        self._lock = threading.Lock()
        self._watches: WeakValueDictionary[bytes, SharedWatch] = WeakValueDictionary()

    def get(self, connection: Connection, own: WatchFlowsRequest) -> SharedWatch:
        request = WatchFlowsRequest.FromString(own.SerializeToString())
        request.filter.ClearField("address")
        request.from_index = 0
        request.history = b""
        request.snapshot = False
        template = request.SerializeToString(deterministic=True)
        with self._lock:
            if (watch := self._watches.get(template)) is None or watch.stream.is_closed():
                watch = self._watches[template] = SharedWatch(connection, template)
            return watch


_watches_by_client: Final[WeakKeyDictionary[object, _ClientWatches]] = WeakKeyDictionary()


class ServiceMirror(LocalFlowMirror):
    """`service_address` is the only address of the selection, or empty if the mirror must keep its own watch."""

    def __init__(
        self, connection: Connection, selection: FlowSelection | None, service_address: bytes, **options: Any
    ) -> None:
        self.service_address = service_address
        self.changed_index = 0
        self._joins_at_s = 0.0 if service_address else math.inf
        self._watches = _watches_by_client.setdefault(connection.caller, _ClientWatches())
        self._addresses = self._watches.addresses.setdefault(type(self), set())
        if service_address:
            self._addresses.add(service_address)
        super().__init__(connection, selection, columns_only=False, timeout_s=0, merges_changes=True, **options)

    @property
    def has_siblings(self) -> bool:
        return bool(self.service_address) and len(self._addresses) > 1

    def end_without_waiting(self) -> None:
        """Ends the stream. The thread exits by itself, which takes a while if it is connecting to a dead host."""
        self._thread = None
        self.end()

    # --- `mirror` thread

    def _consume_stream(self) -> None:
        if isinstance(member := self._stream, WatchMember):
            with member.watch.lock:  # it may still be applying a response
                self._stream = None
        super()._consume_stream()

    def _handle_response(self, response: WatchFlowsResponse) -> None:
        is_loading = self._loading_table is not None
        super()._handle_response(response)
        if not self.service_address:
            return
        if is_loading:
            self.changed_index = response.index
        if response.events:
            self.changed_index = max(self.changed_index, response.events[-1].index)
            if not is_loading and response.ByteSize() > constants.SHARED_WATCH_BYTES_MAX:
                self._joins_at_s = time.monotonic() + constants.SHARED_WATCH_BUSY_S
        # The responses of a shared watch have no heartbeat.
        may_join = response.heartbeat.index and self.has_siblings and time.monotonic() >= self._joins_at_s
        if may_join and self._history and self._is_caught_up() and self._try_join():
            raise StreamHandedOver

    def _try_join(self) -> bool:
        watch = self._watches.get(self._connection, self._request)
        member = WatchMember(watch, self, self._position, self._history)
        with watch.lock:
            if not watch.can_add(member):
                return False
            watch.add(member)
            self._stream = member
        if self.closed or self._needs_full_load:  # that has closed only the previous stream
            member.close()
        return True

    # --- called by the shared watch

    def on_shared_stream_opened(self) -> None:
        self._partial_events = []

    def apply_shared_response(self, response: WatchFlowsResponse) -> None:
        try:
            self._handle_response(response)
        except OutOfRange:
            self._needs_full_load = True
            raise

    def record_shared_heartbeat(self, index: int, confirmed_s: float) -> None:
        self._record_heartbeat(index, confirmed_s)

    def resume_own_stream(self, seconds: float) -> None:
        self._joins_at_s = time.monotonic() + seconds
        self._thread = None
        self._start_threads()
