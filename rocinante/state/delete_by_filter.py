"""Deletes the flows that match a filter, step by step. It scans the rows, and makes one command (FLOW_DELETE_WHERE) for
each range of rows that has matching flows. All replicas carry it out alike. The caller proposes the commands.

A command names one backend at most. If the filter has a network of backends, each backend in the range that belongs to
it gets a command of its own. So a flow whose backend has changed meanwhile stays."""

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
"""The ranges of FLOW_EXPIRE_ROWS_MAX rows that one step looks at (about 2 ms each with a filter)."""


@dataclass(slots=True)
class Deletion:
    """The deletion of the flows that match `asked`, including its origin ("": all origins). `cursor` says where to
    begin, and later how far the deletion has come."""

    state: StateMachine
    asked: FlowFilter
    cursor: bytes = b""
    complete: bool = False
    """Whether all rows were scanned."""
    deleted: int = 0
    index: int = 0
    """The log index of the last command."""
    looked_at: int = 0
    _behind: bytes = field(default=b"", init=False)
    _bodies: deque[bytes] = field(default_factory=deque, init=False)
    """The commands for the last range that are not proposed yet."""

    def step(self) -> bytes | None:
        """The body of the next command. The caller proposes it, and then calls `took`. None: no flow matched in the
        rows of this step.

        Raises InvalidArgument for an invalid cursor.
        """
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
        """Records that the command of the last step was carried out."""
        self.index, self.deleted = index, self.deleted + deleted
        if not self._bodies:
            self._advance()

    def _commands(self, rows: Rows) -> Iterator[bytes]:
        """The commands that delete the matching flows in these rows."""
        asked = self.asked
        if asked.networks:  # networks of the other address family match nothing in these rows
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
