"""The immutable argument and result types of the client. IDs are unsigned 64-bit integers, and revisions and indexes
are integers."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rocinante.client.key_types import (
    CompactResult,
    DeleteResult,
    EventKind,
    KeyValue,
    KvEvent,
    PutResult,
    RangeResult,
    TxnResult,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState
    from rocinante.formats.health import HealthSummary
    from rocinante.pb.v1 import cluster_pb2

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
        from rocinante.flows import unpack_key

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


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster. `port` is its gRPC port, and `rest` is its REST port."""

    id: int
    name: str
    address: str
    port: int
    rest: int
    learner: bool
    """Whether it receives the log without voting."""
    leader: bool

    @property
    def endpoint(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"

    @classmethod
    def from_pb(cls, member: cluster_pb2.Member) -> Member:
        return cls(
            member.id, member.name, member.address, member.port, member.rest, bool(member.learner), bool(member.leader)
        )


@dataclass(frozen=True, slots=True)
class Members:
    """The membership of the cluster."""

    members: tuple[Member, ...]
    joint: bool
    """Whether a membership change is in progress."""
    index: int
    """The log index of the membership change; 0 in a listing."""


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The status of a peer as seen by the queried node. Times are in ms, and -1 means never."""

    id: int
    name: str
    endpoint: str
    """IP:PORT of the peer's gRPC interface."""
    role: str
    """The role that the peer last reported; empty before its first report."""
    state: str
    """How the leader replicates to the peer: probe, replicate or snapshot. Empty on other nodes."""
    match: int
    """The last log index known to be replicated to the peer; 0 unless this node is the leader."""
    lag: int
    """Number of entries by which the peer trails the leader's log or, on other nodes, their commit index."""
    connected: bool
    last_contact_ms: int
    """Time since the peer's last message, or -1 if none was received."""
    term: int
    """The Raft term that the peer last reported; 0 before its first report."""
    commit: int
    """The last committed log index that the peer reported."""
    applied: int
    """The last applied log index that the peer reported."""
    version: str
    """The peer's release; empty before its first report."""
    rest: int
    """The REST port; 0 if it has none."""
    learner: bool
    """Whether it receives the log without voting."""

    @classmethod
    def from_pb(cls, peer: cluster_pb2.PeerStatus) -> PeerStatus:
        values = {name: getattr(peer, name) for name in cls.__dataclass_fields__ if name != "last_contact_ms"}
        return cls(**values, last_contact_ms=peer.heard_ms)


@dataclass(frozen=True, slots=True)
class Status:
    """The status of a node, including the status of its peers as it sees them."""

    id: int
    name: str
    endpoint: str
    """IP:PORT of the node's gRPC interface."""
    role: str
    """The node's role: not_ready, follower, candidate or leader."""
    term: int
    """The current Raft term."""
    leader: int
    """The leader's node ID, or 0 if none is known."""
    leader_endpoint: str
    """IP:PORT of the leader; empty if none is known."""
    commit: int
    """The last log index that this node knows to be committed."""
    applied: int
    """The last log index that this node has applied."""
    last_index: int
    """The index of the newest entry in this node's log, committed or not."""
    first_index: int
    """The oldest log index that has not been compacted."""
    revision: int
    """The current revision of the key-value store."""
    keys: int
    flows: int
    """The number of flows, including those of linked datacenters."""
    storage: str
    """The storage engine: leveldb or memory."""
    version: str
    """The node's release, such as 0.11.0."""
    protocol_version: int
    """The version of the protocol between nodes."""
    cluster: str
    datacenter: str
    cluster_id: int
    grpc_enabled: bool
    """False while an operator has disabled the node's gRPC interface."""
    not_ready_reason: str
    """Why the node rejects requests, for people; empty if it accepts them."""
    uptime_ms: int
    alarms: tuple[str, ...]
    """One message for each active alarm of this node."""
    peers: tuple[PeerStatus, ...]
    lineage: str = ""
    """The lineage name under which the cluster was restored from a backup, or "" if it started empty."""
    rules: int = 1
    """The cluster version, which determines how log entries are applied. It is upgraded once all members support a
    newer one."""
    health_summary: HealthSummary | None = None
    """The health summary of the whole cluster with all alerts. Every node reports it."""
    metrics: Mapping[int, Mapping[str, float | None]] = field(default_factory=dict)
    """Metrics of this node and its peers, by node ID and metric name (see `NODE_METRICS` in formats/health.py). A value
    that is None or missing is unknown."""
    now_ms: int = 0
    """The cluster time as Unix time in ms."""
    upgrade_held: bool = False
    """Whether the cluster version is held until `finalize_upgrade`, so that the nodes can still be rolled back."""
    upgrade_pending: bool = False
    """The same as `upgrade_held`."""
    upgrade_holders: tuple[str, ...] = ()
    """Always empty."""
    backends_denied: bool = False
    """Whether the node reports that this client lacks the permission for `backends.list`."""
    open_access: bool = False
    """Whether other hosts can reach the node, and it accepts callers without a token."""

    @classmethod
    def from_pb(cls, status: cluster_pb2.StatusResponse) -> Status:
        converted_fields = ("alarms", "peers", "health_summary", "metrics")
        values = {name: getattr(status, name) for name in cls.__dataclass_fields__ if name not in converted_fields}
        peers = tuple(map(PeerStatus.from_pb, status.peers))
        values["upgrade_holders"] = tuple(status.upgrade_holders)
        from rocinante.formats.dataclass_convert import message_to_dataclass
        from rocinante.formats.health import HealthSummary, metrics_by_name

        health_summary = message_to_dataclass(HealthSummary, status.headline) if status.HasField("headline") else None
        metrics = {item.node: metrics_by_name(item.figures) for item in status.figures}
        return cls(**values, alarms=tuple(status.alarms), peers=peers, health_summary=health_summary, metrics=metrics)


@dataclass(frozen=True, slots=True)
class LogEntry:
    """A summary of one entry in a node's Raft log."""

    index: int
    term: int
    kind: str
    """The type of the entry, such as noop, config or commands."""
    size_bytes: int
    commands: tuple[str, ...]
    """One human-readable line per command."""
    committed: bool


@dataclass(frozen=True, slots=True)
class SnapshotResult:
    """The log position, size and digest of a snapshot that a node has taken."""

    index: int
    term: int
    size_bytes: int
    digest: bytes
    """A BLAKE2b-256 hash."""


@dataclass(frozen=True, slots=True)
class TimeChange:
    """The cluster time before and after `set_time`, as Unix time in ms. The values are equal if the time was already
    correct."""

    previous_ms: int
    now_ms: int


@dataclass(frozen=True, slots=True)
class StateDigest:
    """The digest of a node's state at a log index."""

    index: int
    digest: bytes
    """A BLAKE2b-256 hash."""
    revision: int
