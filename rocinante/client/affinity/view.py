"""The mirror of an affinity: it reports the keys that change, and how far it has reported them."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any, Protocol

from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.key_types import EventKind
from rocinante.client.mirror.flow_mirror import FlowCopy
from rocinante.client.mirror.table import MirroredFlow
from rocinante.client.types import FlowChange
from rocinante.errors import RocinanteError
from rocinante.flows import iter_pairs, validate_batch
from rocinante.limits import FLOW_BATCH_RECORDS_MAX, GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1 import flow_pb2


class Listener(Protocol):
    """Called in the mirror's thread."""

    def on_changed(self, keys: Iterable[bytes], *, is_deleted: bool) -> None:
        """These flows were written, have expired, or were deleted."""

    def on_progress(self, index: int) -> None:
        """All changes up to this log index have been reported."""

    def on_loaded(self, index: int, as_of_s: float) -> None:
        """The whole table was read, with every write before this monotonic time. Changes may have been skipped."""


class AffinityMirror(FlowCopy):
    """A mirror that loads in the background."""

    def __init__(
        self, connection: Connection, selection: FlowSelection | None, bytes_max: int, listener: Listener
    ) -> None:
        self._listener = listener
        super().__init__(
            connection, selection, columns_only=False, bytes_max=bytes_max, on_change=self._report, timeout_s=0
        )

    def find(self, flow: Any) -> MirroredFlow | None:
        """As `get`, but returns None while there is no copy."""
        if not self._is_loaded:
            return None
        try:
            return self.get(flow)
        except RocinanteError:
            return None

    def _report(self, change: FlowChange) -> None:
        keys: Iterable[bytes] = change.keys
        if change.batch:
            info = validate_batch(change.batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
            keys = (key for key, _ in iter_pairs(change.batch, info))
        self._listener.on_changed(keys, is_deleted=change.kind is EventKind.DELETE)

    def _take(self, response: flow_pb2.WatchFlowsResponse) -> None:
        super()._take(response)
        if self._next is None:
            self._listener.on_progress(self._position)

    def _told_all(self, table: Any) -> None:
        self._listener.on_loaded(table.index, time.monotonic() - self.age_s)
