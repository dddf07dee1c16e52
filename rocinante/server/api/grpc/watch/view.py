"""The interface between the watch machinery and a kind of table."""

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple, Protocol

from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.merge import group_flow_changes, merge_flow_changes
from rocinante.server.interfaces import NodeInterface, NodeWatch
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeEvent

State = pb.WatchFlowsResponse.State


class EntryRun:
    """The events of consecutive log entries, about as many as fit into one response."""

    def __init__(self, source: NodeWatch) -> None:
        """Reads the pending events. Raises OutOfRange or Unavailable, like `NodeWatch.get`."""
        self.entries: list[AppliedEvents] = []
        self.size_bytes = 0
        self.is_full = False
        """Whether more events may be pending."""
        while not self.is_full and (entry := source.get(0.0)) is not None:
            self.entries.append(entry)
            self.size_bytes += entry.size_bytes
            self.is_full = (
                len(self.entries) >= constants.WATCH_DRAIN_ENTRIES_MAX
                or self.size_bytes >= constants.FLOW_WATCH_RESPONSE_BYTES_MAX
            )
        self.last_index = source.index
        """The run contains every event up to this log index."""

    def entries_after(self, index: int) -> list[AppliedEvents]:
        return [entry for entry in self.entries if entry.index > index]

    def merged_flows_after(self, index: int) -> list[FlowChangeEvent]:
        """Returns the flow changes after a log index, with consecutive writes combined."""
        if self.entries and self.entries[0].index > index:
            return self._merged_flows
        return merge_flow_changes(self.entries_after(index))

    def grouped_flows_after(self, index: int) -> list[FlowChangeEvent]:
        """Returns the flow changes after a log index in few events, which keeps only the order within each flow."""
        if self.entries and self.entries[0].index > index:
            return self._grouped_flows
        return group_flow_changes(self.entries_after(index))

    @cached_property
    def _grouped_flows(self) -> list[FlowChangeEvent]:
        return group_flow_changes(self.entries)

    @cached_property
    def _merged_flows(self) -> list[FlowChangeEvent]:
        return merge_flow_changes(self.entries)


class ResponseBody(NamedTuple):
    """The serialized changes of one watch response."""

    last_index: int
    """The last log entry that the client has completely once it has received this response."""
    parts: Sequence[bytes] = ()
    """Serialized fields of the response, kept apart so that a large batch is copied only once."""
    saved_bytes: int = 0
    """How much larger the response would be without packed batches."""

    def serialize(self, node: NodeInterface, state: State = State.EVENTS) -> bytes:
        """Returns the complete response. Flow and stick table responses number their common fields alike."""
        header = pb.WatchFlowsResponse(
            state=state, index=self.last_index, history=node.state.history_token(self.last_index)
        )
        return b"".join((header.SerializeToString(), *self.parts))


class WatchView[Uncommitted](Protocol):
    """Selects and encodes what a watch receives. Views are immutable and hashable, and equal views produce equal
    bytes. The iterators may be advanced on a worker thread."""

    def encode_snapshot(self, node: NodeInterface, index: int) -> Iterator[ResponseBody]:
        """Reads and encodes the current tables, one page per step. A page without matches has no parts."""

    def encode_changes(self, run: EntryRun, after_index: int) -> Iterator[ResponseBody]:
        """Encodes the matching changes of the entries after a log index. Yields nothing if there are none."""

    def is_slow_to_encode(self, run: EntryRun) -> bool:
        """Returns whether `encode_changes` would block the event loop for more than about a millisecond."""

    def encode_uncommitted(self, change: Uncommitted) -> Sequence[bytes]:
        """Encodes a change that is not committed yet as parts of a response, or none if it does not match."""
