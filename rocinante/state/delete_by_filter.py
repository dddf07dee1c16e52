"""Incremental deletion of the flows that match a filter. It scans the table and builds a FLOW_DELETE_WHERE command for
each row range with matches. The caller proposes the commands, and all replicas apply them identically.

A command specifies at most one backend. If the filter selects backends by network, each matching backend in the row
range gets its own command, so a flow whose backend changed after the scan is not deleted.

Before cluster version 8, a command cannot hide status records, so the row range is split around them instead. That
misses only a status record which is created inside one of the parts, between the scan and the command."""

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from rocinante.flows import FlowFilter
from rocinante.flows.filter import BackendMatch
from rocinante.state.machine import StateMachine
from rocinante.tables.flow_commands import RowRange, encode_delete_where
from rocinante.tables.flows import encode_cursor_after

PAGES_PER_STEP_MAX: Final = 16
"""Maximum number of row ranges scanned per step. Each has `FLOW_EXPIRE_ROWS_MAX` rows and takes about 2 ms with a
filter."""


@dataclass(slots=True)
class FilteredFlowDeletion:
    """The progress of deleting all flows that match `flow_filter`, in the flow table of the filter's origin (owning
    datacenter) or in all tables if it names none. `cursor` is the start position, and advances with the deletion."""

    state: StateMachine
    flow_filter: FlowFilter
    cursor: bytes = b""
    extra_origins: Collection[str] = ()
    """Further origins whose flows are deleted, because this datacenter has taken them over."""
    complete: bool = False
    """Whether the scan has reached the end of the table."""
    deleted: int = 0
    index: int = 0
    """Log index of the most recently applied delete command."""
    rows_scanned: int = 0
    _next_cursor: bytes = field(default=b"", init=False)
    _pending_bodies: deque[bytes] = field(default_factory=deque, init=False)
    """Bodies of the commands for the current row range that have not been proposed yet."""

    def next_command(self) -> bytes | None:
        """Scans for matching flows and returns the body of the next delete command, or None if this step found no
        match. The caller proposes the command and then calls `record_applied`.

        Raises InvalidArgument for an invalid cursor."""
        if self._pending_bodies:
            return self._pending_bodies.popleft()
        for _ in range(PAGES_PER_STEP_MAX):
            page = self.state.scan_matching_flows(self.flow_filter, self.cursor, self.extra_origins)
            if page.rows is not None:
                self.rows_scanned += page.rows.stop - page.rows.first
            self._next_cursor = page.cursor
            if page.rows is not None and page.flow_count:
                self._pending_bodies.extend(self._build_delete_commands(page.rows))
                if len(self._pending_bodies) > 1:  # an empty cursor would report an interrupted deletion as complete
                    self.cursor = encode_cursor_after(page.rows._replace(stop=page.rows.first))
                if self._pending_bodies:
                    return self._pending_bodies.popleft()
            self._advance_cursor()
            if self.complete:
                break
        return None

    def record_applied(self, index: int, deleted: int) -> None:
        """Records that the most recent delete command was applied, and advances the cursor once its row range is
        done."""
        self.index, self.deleted = index, self.deleted + deleted
        if not self._pending_bodies:
            self._advance_cursor()

    def _build_delete_commands(self, rows: RowRange) -> Iterator[bytes]:
        """Yields the bodies of the commands that delete the matching flows in a row range."""
        flow_filter = self.flow_filter
        if flow_filter.networks:  # networks of the other address family cannot match these rows
            networks = tuple(network for network in flow_filter.networks if network.key_bytes == rows.key_bytes)
            flow_filter = replace(flow_filter, networks=networks)
        for single_filter in self._split_by_backend(flow_filter, rows):
            if single_filter.hides_status and not self.state.cluster_version.protected_status:
                unprotected = replace(single_filter, hides_status=False)
                for part in self.state.split_at_status_records(unprotected, rows):
                    yield encode_delete_where(part, unprotected)
            else:
                yield encode_delete_where(rows, single_filter)

    def _split_by_backend(self, flow_filter: FlowFilter, rows: RowRange) -> list[FlowFilter]:
        """Returns filters with at most one backend each, which together match the same flows in a row range."""
        if flow_filter.backend is None or not flow_filter.backend.networks:
            return [flow_filter]
        port = flow_filter.backend.port
        groups = self.state.count_flow_groups_in_range(flow_filter, rows, with_listings=True)
        addresses = sorted({group.address for group in groups})
        return [replace(flow_filter, backend=BackendMatch(address, port)) for address in addresses]

    def _advance_cursor(self) -> None:
        self.cursor = self._next_cursor
        self.complete = not self.cursor
