"""The immutable argument and result types of the client. IDs are unsigned 64-bit integers, and revisions and indexes
are integers."""

from dataclasses import dataclass, field

from rocinante.client.cluster_types import LogEntry, Member, Members, SnapshotResult, StateDigest, TimeChange
from rocinante.client.key_events import EventKind, KvEvent
from rocinante.client.key_types import KeyValue, RangeResult
from rocinante.client.key_write_results import CompactResult, DeleteResult, PutResult, TxnResult
from rocinante.client.status_types import PeerStatus, Status
from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState, unpack_key

__all__ = [
    "CompactResult", "CutFlowsResult", "DeleteFlowsResult", "DeleteProgress", "DeleteResult", "EventKind", "FlowChange",
    "FlowCount", "FlowCounts", "FlowEntry", "FlowPage", "KeyValue", "KvEvent", "LogEntry", "Member", "Members",
    "PeerStatus", "PutFlowsResult", "PutResult", "RangeResult", "SnapshotResult", "StateDigest", "Status", "TimeChange",
    "TxnResult",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class FlowEntry:
    """A flow as stored in the flow table: its record, the datacenter that owns it (`origin`) and its ID."""

    record: FlowRecord
    origin: str
    """The datacenter that owns the flow."""
    id: str
    """The flow's packed key in hex."""

    @property
    def backend(self) -> Backend | None:
        """The backend of the flow's record, or None if it has none."""
        return self.record.backend


@dataclass(frozen=True, slots=True)
class FlowPage:
    """One page of a flow listing."""

    flows: tuple[FlowEntry, ...]
    cursor: bytes
    """The cursor for the next page. Empty on the last page."""
    index: int
    """The last log index that the node had applied when it read the page."""
    age_ms: int
    """For a stale read, the time since the node's last contact with a leader."""


@dataclass(frozen=True, slots=True)
class FlowCount:
    """The number of flows with one backend or TCP state, as returned by `client.flows.count`. Fields that were not
    grouped by are None."""

    flows: int
    tcp_state: TcpState | None
    backend: Backend | None
    """The backend of the group. Also None for flows that have no backend or only a backend name."""
    backend_name: str


@dataclass(frozen=True, slots=True)
class FlowCounts:
    """The result of `client.flows.count`."""

    flows: int
    """Total number of selected flows. A flow that several datacenters have is counted once per datacenter."""
    counts: tuple[FlowCount, ...]
    """The count of each group, largest first."""


@dataclass(frozen=True, slots=True)
class FlowChange:
    """An event of a flow watch. `kind` and the options of the watch determine which fields are set."""

    kind: EventKind
    index: int
    """The log index of the change."""
    origin: str = ""
    """The datacenter that owns the flows."""
    flows: tuple[FlowEntry, ...] = ()
    """The written flows of a PUT, unless the watch uses `batches`."""
    batch: bytes = b""
    """The encoded batch of a PUT if the watch uses `batches`. Decode it with `rocinante.flows`."""
    keys: tuple[bytes, ...] = ()
    """The packed keys of the flows that a DELETE or EXPIRE removed."""
    is_uncommitted: bool = False
    """Whether this PUT is not committed yet, which occurs only if the watch uses `uncommitted`. It is delivered again
    if and when it commits."""
    is_expired: bool = False
    """Whether this DELETE results from an expiry, so that nobody has deleted the flows. With linked datacenters, a flow
    can have several records, and the older ones are deleted when the newest expires."""

    @property
    def deleted(self) -> tuple[FlowTuple, ...]:
        """The address and port tuples of the flows that a DELETE or EXPIRE event removed. They do not show which end
        initiated the connection."""
        return tuple(map(unpack_key, self.keys))

    def __str__(self) -> str:
        flows = [entry.record.original for entry in self.flows] or self.deleted
        description = ", ".join(map(str, flows)) or (f"a batch of {len(self.batch)} bytes" if self.batch else "")
        return f"{self.kind.name} at {self.index}: {description}".removesuffix(": ")


@dataclass(frozen=True, slots=True)
class PutFlowsResult:
    """The result of an unconditional `client.flows.put`."""

    records: int
    index: int
    """The log index of the last batch."""
    ended: int = 0
    """Number of records that had already expired when they were written, and that no reader will see. It is counted
    only if `flows.put` is given record objects."""


@dataclass(frozen=True, slots=True)
class DeleteFlowsResult:
    """The result of deleting flows."""

    deleted: int
    index: int
    """The log index of the deletion."""


@dataclass(frozen=True, slots=True)
class CutFlowsResult:
    """The result of `client.flows.cut`, which terminates connections on all gateways."""

    cut: int
    """Number of flow records that were marked as cut."""
    index: int
    """The log index of the change."""
    gateways: int | None = field(default=None, compare=False)
    """Number of gateways connected to this cluster, or None if it is unknown. If it is 0, no local gateway will
    terminate the connections."""


@dataclass(frozen=True, slots=True)
class DeleteProgress:
    """The progress of `client.flows.delete_where`: the number of flows deleted, the table rows scanned (`scanned`), and
    the current number of rows (`places`)."""

    deleted: int
    scanned: int
    places: int
