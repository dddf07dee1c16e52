"""Selects the flows that a link imports although the table is nearly full, and tracks the services whose sessions it
may have skipped (rules C3 and C4 in docs/internals/links.md).

An import command has one limit for all its flows. The leader moves those that fit into the reserve
(`tables/session_reserve.py`) to a second command without a limit."""

from collections.abc import Callable
from typing import Final

import numpy as np

from rocinante.config import FlowOptions
from rocinante.state.constants import LINK_CAPACITY_PERCENT
from rocinante.state.datacenter_links.change_split import iter_written_keys, split_changes
from rocinante.tables.datacenter_links import LinkImportState
from rocinante.tables.flow_reads import FlowReadMixin
from rocinante.tables.service_sizes import LISTINGS, label_keys
from rocinante.tables.session_reserve import SessionReserve, compute_flow_capacity

_ACTIVE_PERCENT: Final = LINK_CAPACITY_PERCENT - 10
"""Share of the table from which messages are decoded. The margin is for local writes that precede their import."""
_SKIPPED_SERVICES_MAX: Final = 64


class ReservedFlowSelector:
    """Serves one link. While the table has capacity, it is inactive and costs nothing."""

    def __init__(self, flows: FlowReadMixin, monotonic: Callable[[], float]) -> None:
        self._flows = flows
        self._reserve = SessionReserve(flows, monotonic)
        self.is_active = False
        self._skipped: set[bytes] | None = None

    @property
    def skipped_services(self) -> tuple[str, ...] | None:
        """The stored names of the services of which the replica may lack sessions, or None if that is unknown."""
        if self._skipped is None or LISTINGS in self._skipped:
            return None
        return tuple(sorted(label.decode("latin-1") for label in self._skipped))

    def is_needed(self, link: LinkImportState, pending_records: int, options: FlowOptions) -> bool:
        """Returns whether the link has skipped flows, or may skip some of those that it has yet to import."""
        records, size_bytes = self._flows.get_flow_usage()
        threshold = compute_flow_capacity(options, records, size_bytes) * _ACTIVE_PERCENT // 100
        return bool(link.skipped) or records + pending_records > threshold

    def activate(self, link: LinkImportState) -> None:
        """Starts to track the skipped services anew. No import command may be in flight."""
        self.is_active = True
        self._skipped = None if link.skipped else set()

    def deactivate(self) -> None:
        self.is_active = False
        self._skipped = None

    def split(self, changes: bytes, options: FlowOptions) -> tuple[bytes, bytes]:
        """Returns the changes that need no limit, and the others."""
        if not self.is_active:
            return b"", changes
        new_flows = self._flows.count_new_flows_by_label(iter_written_keys(changes))
        admitted = self._reserve.select_admitted(new_flows, 0, options, LINK_CAPACITY_PERCENT)
        if self._skipped is not None:
            self._skipped |= new_flows.keys() - admitted - {b""}
            if len(self._skipped) > _SKIPPED_SERVICES_MAX:
                self._skipped = None
        if not admitted:
            return b"", changes
        return split_changes(changes, lambda keys: np.isin(label_keys(keys), list(admitted)))
