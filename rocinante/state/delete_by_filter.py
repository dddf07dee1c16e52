"""Incremental deletion of the flows that match a filter. It scans the table and builds a FLOW_DELETE_WHERE command for
each row range with matches. The caller proposes the commands, and all replicas apply them identically.

A command specifies at most one backend. If the filter selects backends by network, each matching backend in the row
range gets its own command, so a flow whose backend changed after the scan is not deleted."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from rocinante.flows import FlowFilter
from rocinante.flows.filter import BackendMatch
from rocinante.state.machine import StateMachine
from rocinante.tables.flow_commands import Rows, encode_delete_where

PAGES_MAX: Final = 16
"""Maximum number of row ranges scanned per step. Each has `FLOW_EXPIRE_ROWS_MAX` rows and takes about 2 ms with a
filter."""


@dataclass(slots=True)
class Deletion:
    """The progress of deleting all flows that match `flow_filter`, in the filter's origin or in all origins if that is
    empty. `cursor` is the start position, and advances with the deletion."""

    state: StateMachine
    asked: FlowFilter
    cursor: bytes = b""
    complete: bool = False
    """Whether the scan has reached the end of the table."""
    deleted: int = 0
    index: int = 0
    """Log index of the most recently applied delete command."""
    looked_at: int = 0
    _behind: bytes = field(default=b"", init=False)
    _bodies: deque[bytes] = field(default_factory=deque, init=False)
    """Bodies of the commands for the current row range that have not been proposed yet."""

    def step(self) -> bytes | None:
        """Scans for matching flows and returns the body of the next delete command, or None if this step found no
        match. The caller proposes the command and then calls `record_applied`.

        Raises InvalidArgument for an invalid cursor."""
        if self._bodies:
            return self._bodies.popleft()
        for _ in range(PAGES_MAX):
            page = self.state.flows_matching(self.asked, self.cursor)
            if page.rows is not None:
                self.looked_at += page.rows.stop - page.rows.first
            self._behind = page.cursor
            if page.rows is not None and page.due:
                self._bodies.extend(self._commands(page.rows))
                if self._bodies:
                    return self._bodies.popleft()
            self._advance()
            if self.complete:
                break
        return None

    def took(self, index: int, deleted: int) -> None:
        """Records that the most recent delete command was applied, and advances the cursor once its row range is
        done."""
        self.index, self.deleted = index, self.deleted + deleted
        if not self._bodies:
            self._advance()

    def _commands(self, rows: Rows) -> Iterator[bytes]:
        """Yields the bodies of the commands that delete the matching flows in a row range."""
        asked = self.asked
        if asked.networks:  # networks of the other address family cannot match these rows
            networks = tuple(network for network in asked.networks if network.key_bytes == rows.key_bytes)
            asked = replace(asked, networks=networks)
        if asked.backend is None or not asked.backend.networks:
            yield encode_delete_where(rows, asked)
            return
        port = asked.backend.port
        for address in sorted({group.address for group in self.state.flows_tally(asked, rows)}):
            yield encode_delete_where(rows, replace(asked, backend=BackendMatch(address, port)))

    def _advance(self) -> None:
        self.cursor = self._behind
        self.complete = not self.cursor
