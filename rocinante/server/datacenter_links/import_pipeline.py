"""Tracks the import commands of one link that have been proposed and not applied yet.

Each command carries the link position that it expects in the state machine, and the position after it. The state
machine therefore applies them in order or not at all, and several can be in flight. If a stream, a command or the
leader fails, the next stream resumes from the position in the state machine."""

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from rocinante.errors import RocinanteError
from rocinante.limits import MIB
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.progress import (
    InboundLinkMetrics,
)
from rocinante.server.interfaces import NodeInterface, ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.tables.datacenter_links import LinkPosition

IN_FLIGHT_COMMANDS_MAX: Final = 8
"""Maximum number of import commands in flight."""
_SHARED_ENTRY_BYTES_MAX: Final = 3 * MIB
"""A leader accepts several forwarded commands only up to the size of a log entry."""


class StreamRestartNeeded(Exception):
    """Restarts the stream, typically because the link position in the state machine is not the one that a command
    expected."""


class _InFlightImport(NamedTuple):
    """An import command that has been proposed but whose outcome has not been processed yet."""

    future: asyncio.Future[ProposalOutcome]
    source_index: int
    """The index in the source's log after this command, or 0 during a full sync."""
    records: int
    completes_full_sync: bool
    """Whether this command completes a full sync."""


class ImportPipeline:
    """Proposes the import commands of one link in order, and counts the applied ones in its metrics."""

    def __init__(self, node: NodeInterface, metrics: InboundLinkMetrics) -> None:
        self._node = node
        self._metrics = metrics
        self.position = LinkPosition()
        """The link position after the last proposed command."""
        self._in_flight: deque[_InFlightImport] = deque()
        self._sync_progress: dict[LinkPosition, pb.LinkStep] = {}
        """Progress of the sync at each recent link position, from which an interrupted sync resumes."""

    @property
    def is_empty(self) -> bool:
        return not self._in_flight

    @property
    def records_in_flight(self) -> int:
        return sum(command.records for command in self._in_flight)

    @property
    def sync_step(self) -> pb.LinkStep | None:
        """The step at which the sync that was interrupted at `position` resumes, if it is known."""
        return self._sync_progress.get(self.position)

    def forget_sync_progress(self) -> None:
        self._sync_progress.clear()

    def propose(self, bodies: Sequence[bytes], next_position: LinkPosition, response: pb.PullResponse) -> None:
        """Proposes the commands that import `response` and move the link to `next_position`. They share a log entry if
        they fit, so that no reader takes the position between them for an interrupted sync."""
        if len(bodies) > 1 and sum(map(len, bodies)) <= _SHARED_ENTRY_BYTES_MAX:
            future = asyncio.wrap_future(self._node.propose_batch(CommandKind.LINK_IMPORT, bodies))
        else:
            for body in bodies[:-1]:
                self._in_flight.append(_InFlightImport(self._propose_alone(body), 0, 0, completes_full_sync=False))
            future = self._propose_alone(bodies[-1])
        index = 0 if next_position.is_syncing else next_position.index
        self._in_flight.append(_InFlightImport(future, index, response.records, response.mode == pb.PullResponse.WHOLE))
        self.position = next_position
        if response.HasField("step"):
            self._sync_progress[next_position] = response.step
            # Positions older than the applied one are no longer needed.
            if len(self._sync_progress) > 2 * IN_FLIGHT_COMMANDS_MAX:
                del self._sync_progress[next(iter(self._sync_progress))]

    def _propose_alone(self, body: bytes) -> asyncio.Future[ProposalOutcome]:
        return asyncio.wrap_future(self._node.propose(CommandKind.LINK_IMPORT, body))

    async def drain(self, in_flight_max: int) -> None:
        """Waits until at most `in_flight_max` commands are in flight. Raises `StreamRestartNeeded` or
        RocinanteError."""
        while self._in_flight and (len(self._in_flight) > in_flight_max or self._in_flight[0].future.done()):
            oldest = self._in_flight[0]
            outcome = await oldest.future
            self._in_flight.popleft()
            for result in outcome.result if isinstance(outcome.result, list) else [outcome.result]:
                if isinstance(result, RocinanteError):
                    raise result
                if result != 1:
                    raise StreamRestartNeeded
            self._metrics.records += oldest.records
            self._metrics.full_syncs += oldest.completes_full_sync
            self._metrics.index = oldest.source_index or self._metrics.index

    def cancel(self) -> None:
        """Stops waiting for the commands in flight. The next stream reads their effect from the state machine."""
        for command in self._in_flight:
            command.future.cancel()
        self._in_flight.clear()
