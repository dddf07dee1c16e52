"""The local flow table replica (mirror) behind flow-to-backend assignments. It reports changed flow keys and its log
position to a listener."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any, Protocol

from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.key_types import EventKind
from rocinante.client.mirror.flow_mirror import LocalFlowMirror
from rocinante.client.mirror.table import MirroredFlow
from rocinante.client.types import FlowChange
from rocinante.errors import RocinanteError
from rocinante.flows import iter_pairs, validate_batch
from rocinante.limits import FLOW_BATCH_RECORDS_MAX, GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1 import flow_pb2


class MirrorListener(Protocol):
    """Receives change notifications from the local flow table replica (`AffinityMirror`), on the replica's thread."""

    def on_changed(self, keys: Iterable[bytes], *, is_deleted: bool) -> None:
        """Handles flows that were written, expired or deleted."""

    def on_progress(self, index: int) -> None:
        """Handles a progress notification: all changes up to this log index have been reported."""

    def on_loaded(self, index: int, as_of_s: float) -> None:
        """Handles a full load of the flow table, which includes every write made before the monotonic time `as_of_s`.
        Individual changes may not have been reported."""


class AffinityMirror(LocalFlowMirror):
    """A local replica of the flow table that loads in the background and reports changes to a listener."""

    def __init__(
        self, connection: Connection, selection: FlowSelection | None, bytes_max: int, listener: MirrorListener
    ) -> None:
        self._listener = listener
        super().__init__(
            connection, selection, columns_only=False, bytes_max=bytes_max, on_change=self._report_change, timeout_s=0
        )

    def find(self, flow: Any) -> MirroredFlow | None:
        """Looks up a flow like `get`, but returns None instead of raising if the mirror is not loaded."""
        if not self._is_loaded:
            return None
        try:
            return self.get(flow)
        except RocinanteError:
            return None

    def _report_change(self, change: FlowChange) -> None:
        keys: Iterable[bytes] = change.keys
        if change.batch:
            info = validate_batch(change.batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
            keys = (key for key, _ in iter_pairs(change.batch, info))
        self._listener.on_changed(keys, is_deleted=change.kind is EventKind.DELETE)

    def _apply_response(self, response: flow_pb2.WatchFlowsResponse) -> None:
        super()._apply_response(response)
        if self._loading_table is None:
            self._listener.on_progress(self._position)

    def _report_full_load(self, table: Any) -> None:
        self._listener.on_loaded(table.index, time.monotonic() - self.age_s)
