"""The interfaces through which the gRPC and REST APIs access a node, so that they never import the node itself.

Futures are `concurrent.futures.Future`: a waitress worker blocks on `.result(timeout)`, and the gRPC event loop wraps
them. The node's threads complete them, so callbacks must be short and must not block. A future fails with a
`RocinanteError` and cannot be canceled."""

from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from enum import StrEnum
from queue import Queue
from typing import Any, NamedTuple, Protocol

from rocinante import limits
from rocinante.coded_text import CodedText
from rocinante.errors import InvalidArgument
from rocinante.formats.agents import AgentView
from rocinante.formats.backends import BackendStatus, ServiceStatus, SessionCounts
from rocinante.formats.datacenter_links import KeyConflicts as KeyConflicts
from rocinante.formats.datacenter_links import LinkAction as LinkAction
from rocinante.formats.datacenter_links import LinkActionResult as LinkActionResult
from rocinante.formats.datacenter_links import LinkState as LinkState
from rocinante.formats.datacenter_links import LinkView as LinkView
from rocinante.formats.evacuation import MoveRequest, TrafficMove
from rocinante.formats.events import ClusterEvent as ClusterEvent
from rocinante.formats.events import Incident as Incident
from rocinante.formats.failover import FailoverStatus
from rocinante.formats.health import HealthLevel, HealthSummary, MetricSeries
from rocinante.formats.traffic import TrafficAnomalyReport, TrafficSummary
from rocinante.identity import format_endpoint, normalize_address, server_id
from rocinante.pb.v1.cluster_pb2 import HeldAddresses, TellAgentRequest
from rocinante.state.command import CommandKind, SessionCommand
from rocinante.state.events import AppliedEvents
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.state.machine import StateMachine
from rocinante.state.time_correction import TimeCorrection


class SessionRequestId(NamedTuple):
    """Identifies one request of a client session, for deduplication (Raft dissertation, section 6.3)."""

    session: int
    seq: int
    ack: int = 0


class ProposalOutcome(NamedTuple):
    """The outcome of a command that was committed and applied on this node. `result` is what the state machine
    returned: a `rocinante.pb` message, or None.

    If the state machine rejects the command, for example because of a compacted revision or an unknown session, the
    future fails instead."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int
    result: object


class ReadPoint(NamedTuple):
    """The point at which a read may proceed: all entries up to `index` are applied on this node."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    age_ms: int
    """The staleness of the read: 0 if it is linearizable, otherwise the time since this node's last contact with a
    leader, or -1 if it never had any."""


class LogEntrySummary(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int
    kind: str
    size_bytes: int
    commands: tuple[str, ...]
    committed: bool


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """A cluster member as recorded in the cluster configuration."""

    id: int
    name: str
    address: str
    port: int
    rest: int
    learner: bool = False

    @property
    def endpoint(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


def build_member(address: str, port: int, *, name: str, rest: int) -> ClusterMember:
    """Validates and builds a member that a client wants to add. Its ID, and its name if none is given, are derived from
    its address (an IP address or a host name). Raises InvalidArgument."""
    try:
        address = normalize_address(address)
    except ValueError as error:
        raise InvalidArgument("address", str(error)) from None
    if not 1 <= port <= 65535:
        raise InvalidArgument("port", f"must be a port from 1 to 65535, not {port}")
    if not 0 <= rest <= 65535:
        raise InvalidArgument("rest", f"must be a port from 0 to 65535, not {rest}")
    if not name:
        default_name = format_endpoint(address, port)
        name = default_name if len(default_name) <= limits.NAME_BYTES_MAX else address.partition(".")[0]
    if len(name.encode(errors="surrogatepass")) > limits.NAME_BYTES_MAX or not name.isprintable():
        raise InvalidArgument("name", f"must be printable and at most {limits.NAME_BYTES_MAX} bytes long")
    return ClusterMember(server_id(address, port), name, address, port, rest)


class PeerRejection(StrEnum):
    """The codes of the reasons for which a running peer rejects a node, as far as their remedies differ."""

    DATA_DIFFERS = "different-data"
    OTHER = "rejected"


@dataclass(frozen=True, slots=True)
class ObservedPeerStatus:
    """The status of a peer as seen from this node. Only the leader knows `state`, `match` and `lag`. On other nodes
    they are "" and 0."""

    member: ClusterMember
    connected: bool
    heard_ms: int
    """The time since the last message from the peer, or -1 if none was received."""
    state: str = ""
    match: int = 0
    lag: int = 0
    """The number of entries by which the peer trails the last index if this node is the leader, and this node's commit
    index otherwise."""
    role: str = ""
    """The peer's Raft role. This and the following fields come from its last health report, and are "" or 0 if there is
    none."""
    term: int = 0
    commit: int = 0
    applied: int = 0
    version: str = ""
    report: bytes = b""
    """The peer's last encoded health report (rocinante/server/monitoring/health_reports.py). Empty until the first
    one arrives."""
    problem: str = ""
    """The reason why this node cannot connect to the peer, if more is known than that it does not respond. If
    the peer rejects this node, the text has a `PeerRejection` as its code."""
    is_report_overdue: bool = False
    """Whether a newer health report from the peer should have arrived by now."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    id: int
    name: str
    address: str
    port: int
    rest: int
    role: str
    """The node's role: not_ready, follower, candidate or leader."""
    term: int
    leader: int
    commit: int
    applied: int
    last_index: int
    first_index: int
    revision: int
    keys: int
    flows: int
    storage: str
    cluster: str
    datacenter: str
    cluster_id: int
    uptime_ms: int
    grpc_enabled: bool
    not_ready_reason: str = ""
    peers: tuple[ObservedPeerStatus, ...] = ()
    alarms: tuple[str, ...] = ()
    is_out_of_key_space: bool = False
    """Whether the keys have reached their quota or the disk is nearly full, which etcd calls NOSPACE."""
    log_bytes: int = 0
    """The size of the log on disk (or in memory, for the memory engine)."""
    snapshot_index: int = 0
    lineage: str = ""
    """The lineage label under which the cluster was restored from a backup, or "" if it started empty."""
    history: int = 0
    """The history ID (server/node/consensus/history.py), or 0 while the node has no data."""
    config_problems: tuple[CodedText, ...] = ()
    """What is outdated in the node's files. They are no alarms, because a rolling change passes through them."""
    rules: int = 1
    """The cluster version, which determines how commands are applied (state/cluster_versions.py)."""
    upgrade_held: bool = False
    """Whether the cluster keeps an older version until the upgrade is finalized."""
    open_access: bool = False
    """Whether other hosts can reach the node, and it accepts callers without a token."""
    recovering: bool = False
    """Whether the node started without data and does not vote yet (server/node/consensus/recovery.py)."""
    stall: str = ""
    """The reason why requests make no progress on this node (server/node/health.py), or "" if they do. It is also
    listed in `alarms`."""
    local_stall: str = ""
    """A persistent stall in this process or on its host that a restart may resolve, or "" if there is none."""
    awaits_first_read: bool = False
    """Whether the node has yet to serve its first linearizable read since it started."""
    tls_outage: str = ""
    """The reason why no client that verifies certificates can connect, or "". It is also listed in `alarms`."""

    @property
    def unavailable_reason(self) -> str:
        """The reason why the node cannot serve requests, or "" if it can. All readiness probes report this value."""
        if self.not_ready_reason or self.role == "not_ready":
            return self.not_ready_reason or "not ready"
        if self.tls_outage:
            return self.tls_outage
        if self.stall or not self.leader_member():
            return self.stall or "no leader is known"
        return "starting: no linearizable read has completed yet" if self.awaits_first_read else ""

    def leader_member(self) -> ClusterMember | None:
        """Returns the member that is the leader, which is this node or one of its peers, or None if it is unknown."""
        if self.leader == self.id:
            return ClusterMember(self.id, self.name, self.address, self.port, self.rest)
        return next((peer.member for peer in self.peers if peer.member.id == self.leader), None)


class NodeSummary(NamedTuple):
    """The fields are those of `NodeStatus`."""

    id: int
    cluster: str
    cluster_id: int
    datacenter: str
    role: str
    term: int
    leader: int
    leader_endpoint: str
    """The leader's IP:PORT, or "" if it is unknown."""


class SnapshotInfo(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int
    size_bytes: int
    digest: bytes


class NodeWatch(Protocol):
    """One consumer's subscription to the events of applied entries, in log order. The node keeps a single bounded
    history for all watches."""

    paced_watchers: int
    """Set by the owner of a fork: the number of watchers that it serves in rounds, with pauses of a tick or more."""

    @property
    def index(self) -> int:
        """The log index up to which `get` has returned all events, from which another watch could resume. Entries
        without changes also advance it."""

    def get(self, timeout_s: float) -> AppliedEvents | None:
        """Returns the events of the next entry in log order, or None if none arrives within the timeout.

        Raises OutOfRange if the consumer fell behind or requested events that are no longer retained. It must then
        restart from a snapshot. Raises Unavailable when the node stops."""

    def on_events(self, wake: Callable[[], None]) -> None:
        """Registers a callback that a node thread invokes when `get` may have events, when `index` has advanced, and
        when old key revisions were compacted. It must be short and must not block."""

    def pause(self) -> None:
        """Suspends the callback registered with `on_events`, so that the watch costs nothing. Do not call `get` until
        after `resume`."""

    def resume(self, index: int) -> None:
        """Resumes a paused watch, skipping the entries up to `index`."""

    def retain(self) -> None:
        """Extends the node's history for this watch, up to a higher limit, until the watch is paused or closed."""

    def check_retained(self) -> None:
        """Raises OutOfRange if `get` would."""

    def count_pending_flow_bytes(self) -> int:
        """Returns the size of the retained entries with flow changes that `get` has yet to return."""

    def record_fell_behind(self) -> None:
        """Counts the watch in the node's metric for slow clients, although its position is still retained."""

    def fork(self) -> NodeWatch:
        """Returns another watch at the same position, which does not count as a watcher."""

    def close(self) -> None: ...


class RemoteReplicaTracker(Protocol):
    """Tracks the progress of another datacenter that replicates this datacenter's flows from this node. Used on the
    event loop."""

    def record_sent(self, index: int) -> None:
        """Records that all log entries up to `index` were sent to the remote datacenter. 0 means that a full sync is in
        progress."""

    def record_applied(self, index: int) -> None:
        """Records that the remote datacenter has applied all log entries up to `index`."""

    def report_replica_ahead(self) -> None:
        """Reports that the remote datacenter's replica has changes that this cluster has lost. The leader then recovers
        them."""

    def close(self) -> None: ...


class RemoteLogPosition(NamedTuple):
    """A position in the log of another datacenter."""

    incarnation: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    epoch: int = 0
    """The epoch of the log at that position (`tables/replication_history.py`), or 0 if the log has no epochs."""
    own_index: int = 0
    """In a hub's confirmation, the index up to which a subscriber must also have the hub's own flows."""


class DatacenterLinksInterface(Protocol):
    """The interface to the links with other datacenters, available on every node. It has the same threading rules as
    `NodeInterface`."""

    def check_caught_up(self) -> None:
        """Raises Unavailable while this datacenter waits for its links after an outage
        (`datacenter_links/catch_up.py`)."""

    def removed_link_statuses(self) -> tuple[LinkView, ...]:
        """Returns the status of each datacenter that is no longer configured, but whose flows are still served."""

    def register_subscriber(self, datacenter: str, incarnation: int) -> RemoteReplicaTracker:
        """Registers a datacenter that replicates from this node. The registration lasts until `close` is called on the
        result."""

    def wait_for_relayed_position(
        self, hub: str, origin: str, point: RemoteLogPosition, *, timeout_s: float
    ) -> Future[RemoteLogPosition]:
        """Finds the position in the log of `hub`, a relaying datacenter, that includes everything that the datacenter
        `origin` wrote up to `point` in its own log. The future fails with Unavailable."""

    def first_write_after_ms(self, index: int) -> int:
        """Returns the approximate time (Unix ms) at which the first entry after `index` was applied on this node, or 0
        if there is none."""

    def link_statuses(self) -> tuple[LinkView, ...]:
        """Returns the status of the link to each other datacenter, in configuration order. It may be about a second
        old."""

    def conflicts(self) -> KeyConflicts:
        """Returns the conflicts caused by concurrent writes to the same key in several datacenters."""

    def control_link(self, datacenter: str, action: LinkAction) -> Future[LinkActionResult]:
        """Executes an administrative action on the replication link to a datacenter. Raises or fails with NotFound
        (unknown datacenter), FailedPrecondition, Unavailable or OutcomeUnknown."""

    def wait_remote_applied(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        """Returns a future that completes when the leader of another datacenter has committed and applied this log up
        to `index`.

        The result is a position in that datacenter's log. Raises or fails with NotFound (unknown datacenter) or
        Unavailable (immediately if the link is down, otherwise on timeout)."""


class BalancerRegistryInterface(Protocol):
    """The registry of the load balancers that have reported to any node (`monitoring/balancers.py`)."""

    def forget(self, host: str | None, *, is_absent: bool, services: Container[str] | None = None) -> list[AgentView]:
        """Treats the silent balancers of a host, or of all hosts, as closed, and returns them. `services` limits that
        to these stored names."""

    def record_report(self, request: TellAgentRequest, has_exited: Callable[[], bool] | None = ...) -> None: ...

    @property
    def is_complete(self) -> bool: ...

    def list_reports(self) -> list[AgentView]: ...

    def list_problems(self) -> list[AgentView]: ...

    def totals(self) -> dict[str, int]: ...


class AgentRegistryInterface(Protocol):
    """The registry of the agents (such as conntrack agents) that have reported their status to a node."""

    def record_report(self, view: AgentView) -> None: ...

    def find_address_conflict(self, view: AgentView, held: HeldAddresses) -> str:
        """Records the virtual addresses of an agent's host, and describes one that another host holds too, or ""."""

    def record_exit(self, instance: int) -> None: ...

    def list_reports(self) -> tuple[AgentView, ...]: ...


class SessionCountCacheInterface(Protocol):
    """Recent session counts for balancers. Services are given by their stored names."""

    def get_fresh(self, service: str) -> SessionCounts | None:
        """Returns the counts unless a scan is due. Never blocks."""

    def count(self, service: str) -> SessionCounts:
        """Returns the counts, after a scan of the flows if that is due."""


class BackendDirectoryInterface(Protocol):
    """The status of the application's backends, derived from this node's flows."""

    @property
    def session_counts(self) -> SessionCountCacheInterface: ...

    @property
    def latest(self) -> Sequence[ServiceStatus]:
        """The result of the last periodic check, with session counts that are up to a minute old. It does not say who
        has confirmed a drain."""

    def list_services(
        self, service: str = "", address: str = "", *, counts_sessions: bool = False, exclude: Collection[str] = ()
    ) -> list[ServiceStatus]:
        """Returns the services, optionally only one or only one backend of each. `counts_sessions` scans the flows.
        `exclude` names hosts and datacenters whose balancers a drain does not wait for. Raises FlowError."""

    def describe_drain(self, service: str, address: str, exclude: Collection[str] = ()) -> ServiceStatus | None:
        """Returns a service with only this address and its sessions, even if no balancer lists it any more. Returns
        None for an unknown service. Raises FlowError."""

    @property
    def failovers_at_risk(self) -> Mapping[str, bool]:
        """Whether the last periodic check has found a failover of each service unsafe or unknown."""

    @property
    def gateways_near_limit(self) -> Mapping[str, int]:
        """The number of each service's gateways that worked in that check, but reported a warning."""

    def get_recent_failover(self, services: Container[str] | None) -> FailoverStatus:
        """Returns a recent result of `check_failover`, which is older the more balancers there are."""

    def check_failover(
        self, services: Container[str] | None, without: Collection[str] = (), *, counts_sessions: bool = False
    ) -> FailoverStatus:
        """Assesses the services with these stored names, or all. `counts_sessions` may scan the flows. Raises NotFound
        for an unknown name in `without`."""

    def find_forgettable(self, place: str, services: Container[str] | None = None) -> dict[str, list[bytes]]:
        """Describes the silent and stopped balancers of a host or datacenter, each with the keys of its records.
        `services` limits that to these stored names."""

    def find_backend(self, service: str, address: str) -> dict[str, BackendStatus]:
        """Returns one backend's state and health in one service, or in each that has it, by service name. The cost does
        not depend on the other backends. Raises FlowError."""

    def explain_stranding(self, service: str, *addresses: str) -> str:
        """Returns who would have no usable backend without these, or ""."""


class ClusterMonitorInterface(Protocol):
    """The interface to this node's view of the cluster's health. No method requires consensus or waits."""

    @property
    def backends(self) -> BackendDirectoryInterface: ...

    def queue_event(self, kind: str, text: str, level: HealthLevel = HealthLevel.INFO, subject: str = "") -> None:
        """Records an event of this node."""

    def health_summary(self, *, hidden_kinds: frozenset[str] = frozenset()) -> HealthSummary:
        """Returns all problems of nodes, datacenter links and agents, with a one-line summary. It omits the
        alerts of the `hidden_kinds`."""

    def max_backend_growth(self) -> float:
        """Returns the growth factor of the backend whose flow count has grown most compared with the previous hour.
        Returns 0 if none has grown tenfold or if this node is not the leader."""

    def node_metrics(self) -> Mapping[int, Mapping[str, float | None]]:
        """Returns the metrics of this node and of each peer that reports them, keyed by node ID and metric name.
        Unknown values are None."""

    def events(
        self, since_ms: int, limit: int, *, hidden_kinds: frozenset[str] = frozenset()
    ) -> Sequence[ClusterEvent]:
        """Returns the newest `limit` events of all nodes since `since_ms` (Unix ms), oldest first. 0 selects all
        retained events."""

    def incidents(self, since_ms: int, limit: int, *, hidden_kinds: frozenset[str] = frozenset()) -> Sequence[Incident]:
        """Returns the cluster's events grouped into incidents, one per problem, ordered by their last change. Ongoing
        incidents come last."""

    def metric_history(self, span_ms: int, names: Sequence[str], points_max: int) -> MetricSeries:
        """Returns the time series of the named metrics for all nodes over the last `span_ms`. Raises
        InvalidArgument."""

    def links(self) -> tuple[LinkView, ...]:
        """Returns the status of the replication link to each other datacenter, including the time since which it has
        been down. A new leader does not know that time, but the nodes' events record it."""

    def top_talkers(self, by: str) -> TrafficSummary:
        """Returns the flow counts and traffic of the busiest backends or services (`by` is `backend` or `service`).
        Takes about 0.2 s unless it was requested just before."""

    def traffic_anomalies(self) -> TrafficAnomalyReport:
        """Returns the backends, services and clients whose flows differ most from those of the previous hour."""

    def busiest_backend_since(self, backend: str) -> int:
        """Returns the time (Unix ms) since which `backend` has had the most flows. Returns 0 if another backend has the
        most, or if this one has led for less than a minute."""


class LocalCaller(NamedTuple):
    """The credentials and address of the caller of an in-process gRPC call."""

    token: str = ""
    names: Sequence[str] = ()
    """The subject names in the caller's TLS certificate."""
    address: str = ""
    """The caller's network address."""


class LocalRpcInterface(Protocol):
    """The interface for calling gRPC methods from any thread of the same process. Requests and responses are serialized
    messages."""

    def call_unary(self, path: str, request: bytes, caller: LocalCaller, *, timeout_s: float) -> Future[bytes]:
        """Calls a unary method. The future fails with the RocinanteError that corresponds to the status. An infinite
        `timeout_s` sets no deadline."""

    def call_streaming(
        self, path: str, requests: Sequence[bytes], caller: LocalCaller, responses: Queue[Any]
    ) -> Future[None]:
        """Calls a streaming method and puts each response into `responses`, followed by None or a RocinanteError at the
        end. Waits while the queue is full, and runs until it is canceled."""


class TrafficMoverInterface(Protocol):
    def begin(self, request: MoveRequest) -> Future[TrafficMove]:
        """Begins an evacuation, a return or a drill, unless one with its ID is known."""


class NodeInterface(Protocol):
    """The interface of a node for the gRPC and REST APIs. All methods may be called from any thread and return without
    blocking."""

    @property
    def state(self) -> StateMachine:
        """The state machine, for read-only use. Each of its read methods holds its lock for a bounded time."""

    @property
    def links(self) -> DatacenterLinksInterface: ...

    @property
    def agents(self) -> AgentRegistryInterface: ...

    @property
    def balancers(self) -> BalancerRegistryInterface: ...

    @property
    def monitor(self) -> ClusterMonitorInterface: ...

    @property
    def moves(self) -> TrafficMoverInterface: ...

    @property
    def request_timeout_s(self) -> float:
        """The default timeout for requests whose caller sets none."""

    def propose(
        self, kind: CommandKind, body: bytes, *, session: SessionRequestId | None = None, timeout_s: float | None = None
    ) -> Future[ProposalOutcome]:
        """Proposes a command and returns a future that completes once it is committed and applied on this node. A
        follower forwards the command to the leader.

        Raises immediately, or fails the future, with Unavailable (not ready, or no leader in time: definitely not
        executed), ResourceExhausted (the ingress buffer is full), OutcomeUnknown (timed out, but may still be
        executed), or the state machine's error."""

    def propose_flow_writes(self, commands: Sequence[SessionCommand], *, timeout_s: float) -> Future[ProposalOutcome]:
        """Proposes small flow updates and deletions of any client sessions, in one log entry and in order. The result
        of the outcome is a list with the `CommandResult` of each.

        Raises a RocinanteError, and proposes nothing, if `propose` might reject one of them."""

    def propose_batch(
        self, kind: CommandKind, requests: Sequence[bytes], *, timeout_s: float | None = None
    ) -> Future[ProposalOutcome]:
        """Proposes a batch of etcd requests that arrived together, as `propose` does for one. The result of the outcome
        is a list with an encoded response or an error for each request."""

    def now_ms(self) -> int:
        """Returns the cluster time (Unix ms), against which flows expire. A flow past its deadline is hidden."""

    @property
    def is_time_known(self) -> bool:
        """Whether `now_ms` is current. After a start, it may be the time at which this node stopped."""

    def check_time_known(self) -> None:
        """Raises Unavailable unless `is_time_known`."""

    def time_correction(self) -> TimeCorrection:
        """Returns the correction that would set the cluster time to this host's clock. Raises FailedPrecondition unless
        a majority of the voters agrees with that clock."""

    def collect_flow_timeouts(self, batch: bytes | memoryview) -> UpdateLifetimes:
        """Returns the configured timeouts that an update with this validated batch may need."""

    def prepare_flows(self, batch: bytes | memoryview) -> bytes | memoryview:
        """Prepares a validated batch of flow records for the Raft log by filling in missing update times and expiry
        times. Takes about 5 ms for 65,536 records."""

    def read(self, *, linearizable: bool = True, timeout_s: float | None = None) -> Future[ReadPoint]:
        """Returns a future that completes when the state may be read: after a ReadIndex round if `linearizable` is set,
        otherwise immediately."""

    def wait_applied(self, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        """Returns a future that completes when this node has applied the log index. Raises or fails with Unavailable
        (not ready, or timed out) or ResourceExhausted (too many waiting requests)."""

    def watch(self, from_index: int = 0) -> NodeWatch:
        """Opens a watch on the events of all entries after `from_index`, or from now on if it is 0. Raises OutOfRange
        or ResourceExhausted."""

    def status(self) -> NodeStatus: ...

    def summary(self) -> NodeSummary:
        """Returns the part of the status that responses need. It is much cheaper."""

    def members(self) -> tuple[tuple[ClusterMember, ...], bool]:
        """Returns all members, and whether a membership change is in progress."""

    def add_member(self, member: ClusterMember, *, voter: bool) -> Future[int]:
        """Adds a member to the cluster. The future's result is the log index of the committed change. Raises
        InvalidArgument, AlreadyExists, FailedPrecondition or Unavailable."""

    def promote_member(self, member_id: int) -> Future[int]: ...

    def remove_member(self, member_id: int) -> Future[int]: ...

    def transfer_leader(self, to: int = 0) -> Future[int]:
        """Transfers leadership to the member `to`, or to the most up-to-date voter if it is 0. The future completes
        with the new leader's ID once it has taken over."""

    def finalize_upgrade(self) -> Future[int]:
        """Raises the cluster version to the latest one, even if it is held. The future completes with the log index of
        the change, or fails with FailedPrecondition if a member is down or runs an older release."""

    def set_grpc_enabled(self, enabled: bool) -> None:
        """Enables or disables gRPC. While it is disabled, the node is not ready and accepts neither Raft messages nor
        client requests over gRPC. A leader first transfers its leadership."""

    def stop(self) -> None:
        """Starts a graceful shutdown, as SIGTERM does."""

    def snapshot(self) -> Future[SnapshotInfo]:
        """Takes a snapshot immediately and compacts the log up to it."""

    def save(self) -> tuple[SnapshotInfo, Iterator[bytes]]:
        """Takes a snapshot of this node's state and returns it in chunks. After a linearizable `read`, it has all
        acknowledged writes and serves as an online backup."""

    def log(self, last: int, *, committed: bool = False) -> Sequence[LogEntrySummary]:
        """Returns the last entries of this node's log, oldest first."""

    def state_digest(self, at_index: int = 0) -> Future[tuple[int, bytes, int]]:
        """Computes a digest of the entire state once `at_index` is applied. The future's result is (index, BLAKE2b-256
        of the state after that entry, revision)."""

    def metrics(self) -> dict[str, float]:
        """Returns all counters and gauges of the node, keyed by Prometheus name without the `rocinante_` prefix and
        with labels in braces."""
