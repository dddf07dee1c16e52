"""The result types of `client.cluster.status`."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.formats.health import HealthSummary, metrics_by_name
from rocinante.pb.v1 import cluster_pb2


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
    not_ready_code: str = ""
    """The code of `not_ready_reason`: `starting`, `stopping`, `disabled`, `removed`, or that of an alarm."""
    alarm_codes: tuple[str, ...] = ()
    """The code of each alarm, such as `disk-full`."""
    history: int = 0
    """An ID that differs between clusters that were started empty or restored separately. 0 without data."""

    @classmethod
    def from_pb(cls, status: cluster_pb2.StatusResponse) -> Status:
        converted_fields = ("alarms", "peers", "health_summary", "metrics")
        values = {name: getattr(status, name) for name in cls.__dataclass_fields__ if name not in converted_fields}
        peers = tuple(map(PeerStatus.from_pb, status.peers))
        values["upgrade_holders"] = tuple(status.upgrade_holders)
        values["alarm_codes"] = tuple(status.alarm_codes)
        health_summary = message_to_dataclass(HealthSummary, status.headline) if status.HasField("headline") else None
        metrics = {item.node: metrics_by_name(item.figures) for item in status.figures}
        return cls(**values, alarms=tuple(status.alarms), peers=peers, health_summary=health_summary, metrics=metrics)
