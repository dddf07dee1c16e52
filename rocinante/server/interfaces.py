"""The interface of a node for `services/` and `rest/`, so that they never import the node itself.

Futures are `concurrent.futures.Future`: a waitress worker waits on `.result(timeout)`, and the gRPC loop wraps them.
The node's threads complete them, so a callback must be short and must not block. A future fails with a
`RocinanteError`, and cannot be cancelled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from queue import Queue
from typing import Any, NamedTuple, Protocol

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.formats.agents import AgentView
from rocinante.formats.health import ChangesView, Headline, Series, TrafficView
from rocinante.formats.health import Event as Event
from rocinante.formats.health import Incident as Incident
from rocinante.formats.links import KeyConflicts as KeyConflicts
from rocinante.formats.links import LinkAction as LinkAction
from rocinante.formats.links import LinkDone as LinkDone
from rocinante.formats.links import LinkState as LinkState
from rocinante.formats.links import LinkView as LinkView
from rocinante.identity import endpoint, one_spelling, server_id
from rocinante.state.command import Kind
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from rocinante.state.time_correction import TimeCorrection


class SessionRef(NamedTuple):
    """A client's name for one request (dissertation, section 6.3)."""

    session: int
    seq: int
    ack: int = 0


class Outcome(NamedTuple):
    """A command was committed and applied on this node. `result` is the state machine's answer: a message of
    `rocinante.pb`, or None.

    If the state machine refused the command (a compacted revision, an unknown session, …), the future fails instead.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int
    result: object


class ReadPoint(NamedTuple):
    """The state may be read: everything up to `index` is applied on this node."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    age_ms: int
    """0 for a linearizable read, otherwise the time since this node last heard from a leader (-1: never)."""


class LogLine(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int
    kind: str
    size_bytes: int
    commands: tuple[str, ...]
    committed: bool


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster as its configuration has it."""

    id: int
    name: str
    address: str
    port: int
    rest: int
    learner: bool = False

    @property
    def endpoint(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


def described_member(address: str, port: int, *, name: str, rest: int) -> Member:
    """Describes a member that a client wants to add. Its id follows from its address (an IP address or a host name),
    and so does its name if there is none. Raises InvalidArgument."""
    try:
        address = one_spelling(address)
    except ValueError as error:
        raise InvalidArgument("address", str(error)) from None
    if not 1 <= port <= 65535:
        raise InvalidArgument("port", f"{port} is not a port (1 to 65535)")
    if not 0 <= rest <= 65535:
        raise InvalidArgument("rest", f"{rest} is not a port (0 to 65535)")
    if not name:
        place = endpoint(address, port)
        name = place if len(place) <= limits.NAME_BYTES_MAX else address.partition(".")[0]
    if len(name.encode(errors="surrogatepass")) > limits.NAME_BYTES_MAX or not name.isprintable():
        raise InvalidArgument("name", f"expected at most {limits.NAME_BYTES_MAX} printable bytes")
    return Member(server_id(address, port), name, address, port, rest)


@dataclass(frozen=True, slots=True)
class PeerView:
    """A peer as this node sees it. Only the leader knows `state`, `match` and `lag`; elsewhere they are "" and 0."""

    member: Member
    connected: bool
    heard_ms: int
    """Time since its last message; -1: none came."""
    state: str = ""
    match: int = 0
    lag: int = 0
    """Entries behind the leader's last index, if this node leads, otherwise behind this node's commit index."""
    role: str = ""
    """This field and the following ones are from the peer's last report; "" and 0 without one."""
    term: int = 0
    commit: int = 0
    applied: int = 0
    version: str = ""
    report: bytes = b""
    """Its last health report (rocinante/server/monitoring/reports.py); empty from an older version."""
    problem: str = ""
    """Why this node cannot connect to it, if more is known than that it does not answer."""
    is_report_overdue: bool = False
    """Whether newer reports should have arrived by now."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    id: int
    name: str
    address: str
    port: int
    rest: int
    role: str
    """not_ready, follower, candidate or leader."""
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
    peers: tuple[PeerView, ...] = ()
    alarms: tuple[str, ...] = ()
    log_bytes: int = 0
    """The size of the log on disk (or in memory, for the memory engine)."""
    snapshot_index: int = 0
    lineage: str = ""
    """The word under which the cluster was restored; "": it began empty."""
    rules: int = 1
    """The rules by which the cluster applies (state/versions.py)."""
    recovering: bool = False
    """The node started without data and does not vote yet (server/node/consensus/recovery.py)."""
    stall: str = ""
    """Why requests make no progress on this node (server/node/health.py); "": they do. It is also one of the alarms."""
    local_stall: str = ""
    """A lasting stall within this process or its host, which a restart may end; "": there is none."""
    awaits_first_read: bool = False
    """Whether the node has not served a linearizable read since it started."""

    @property
    def unavailable_reason(self) -> str:
        """Why the node cannot serve requests; "": it can. All readiness probes report this."""
        if self.not_ready_reason or self.role == "not_ready":
            return self.not_ready_reason or "not ready"
        if self.stall or not self.leader_member():
            return self.stall or "no leader is known"
        return "starting: no linearizable read has completed yet" if self.awaits_first_read else ""

    def leader_member(self) -> Member | None:
        """The leader, where known: this node itself or one of its peers."""
        if self.leader == self.id:
            return Member(self.id, self.name, self.address, self.port, self.rest)
        return next((peer.member for peer in self.peers if peer.member.id == self.leader), None)


class SnapshotInfo(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    term: int
    size_bytes: int
    digest: bytes


class Watch(Protocol):
    """Applied events in log order, for one consumer. The node keeps one bounded history for all watches."""

    @property
    def index(self) -> int:
        """The log index up to which `get` has returned everything: another watch would continue from here. Entries
        without changes move it, too."""

    def get(self, timeout_s: float) -> AppliedEvents | None:
        """The next entry's events in log order; None when none came in time.

        Raises OutOfRange when the watcher fell behind, or asked for events that are no longer kept: it must start again
        from a snapshot. Raises Unavailable when the node stops.
        """

    def on_events(self, wake: Callable[[], None]) -> None:
        """Registers `wake`. A node's thread calls it when `get` may have something, when `index` has moved, and when
        old revisions of the keys were compacted. It must be short and must not block."""

    def pause(self) -> None:
        """Stops the calls of `wake`, so that the watch costs nothing. Do not call `get` before `resume`."""

    def resume(self, index: int) -> None:
        """Ends a pause, and skips the entries up to `index`."""

    def close(self) -> None: ...


class LinkReader(Protocol):
    """Another datacenter that reads this one's flows from this node. Used on the event loop."""

    def told(self, index: int) -> None:
        """All entries up to this index were sent to it; 0: its whole table is being transferred."""

    def reached(self, index: int) -> None:
        """It has applied all entries up to this index."""

    def ahead(self) -> None:
        """Its copy has changes that this cluster has lost. The leader then recovers them."""

    def close(self) -> None: ...


class LinkPoint(NamedTuple):
    """A position in the log of another datacenter."""

    incarnation: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    epoch: int = 0
    """The epoch of that log at the time (`tables/link_history.py`); 0: it has none."""
    own_index: int = 0
    """In a hub's confirmation: the index up to which a reader needs the hub's own flows."""


class LinksPort(Protocol):
    """The links to other datacenters, on any node. The rules of `NodePort` hold here, too."""

    def reader(self, datacenter: str) -> LinkReader:
        """Registers another datacenter that reads from this node, until `close`."""

    def wait_handed_on(self, hub: str, origin: str, point: LinkPoint, *, timeout_s: float) -> Future[LinkPoint]:
        """Finds the position in the hub's log that has everything that the origin had written up to `point` in its own
        log. Fails with Unavailable."""

    def written_since(self, index: int) -> int:
        """About when the first entry after this index was applied here (unix ms); 0: there is none."""

    def views(self) -> tuple[LinkView, ...]:
        """The other datacenters in the configuration's order, as of about a second ago."""

    def conflicts(self) -> KeyConflicts:
        """Concurrent writes of keys in several datacenters."""

    def control(self, datacenter: str, action: LinkAction) -> Future[LinkDone]:
        """Carries out an action on a link. Raises or fails with NotFound (no such datacenter), FailedPrecondition,
        Unavailable, OutcomeUnknown."""

    def wait_reached(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        """Done when the leader of another datacenter has committed and applied this log up to `index`. The result is a
        position in its log. Raises or fails with NotFound (no such datacenter), and Unavailable (at once while the link
        is down, or when the time is up)."""


class AgentsPort(Protocol):
    """The agents that have reported to a node."""

    def heard(self, view: AgentView) -> None: ...

    def ended(self, instance: int) -> None: ...

    def views(self) -> tuple[AgentView, ...]: ...


class MonitorPort(Protocol):
    """The health of the cluster as this node knows it. No method needs consensus or waits."""

    def headline(self, *, with_flows: bool = True) -> Headline:
        """All problems of nodes, links and agents, and one line that sums them up. `with_flows`: also those that tell
        about flows."""

    def growth(self) -> float:
        """How many times the flows of the hour before the backend has that has grown most; 0: none has 10 times as
        many, or another node leads."""

    def figures(self) -> Mapping[int, Mapping[str, float | None]]:
        """The figures of this node and of each peer that reports them, by id and name. None: unknown."""

    def events(self, since_ms: int, limit: int, *, with_flows: bool = True) -> Sequence[Event]:
        """Events of all nodes, oldest first: the newest `limit` since a time (unix ms); 0: all that are kept.
        `with_flows`: also those that tell about flows."""

    def incidents(self, since_ms: int, limit: int, *, with_flows: bool = True) -> Sequence[Incident]:
        """The events as incidents, ordered by their last change; those that last are at the end."""

    def history(self, span_ms: int, names: Sequence[str], points_max: int) -> Series:
        """These figures of all nodes over the last `span_ms`. Raises InvalidArgument."""

    def links(self) -> tuple[LinkView, ...]:
        """As `LinksPort.views`, with the time since when a link is down. A new leader does not know that time, but the
        nodes' events have it."""

    def traffic(self, by: str) -> TrafficView:
        """The traffic of each `backend` or `service`. Takes about 0.2 s, unless it was requested just before."""

    def changes(self) -> ChangesView:
        """The backends, services and clients whose flows differ most from those of the hour before."""

    def busiest_since(self, backend: str) -> int:
        """Since when this backend has the most flows (unix ms); 0: another one has, or this one for less than a
        minute."""


class Asker(NamedTuple):
    """The caller of a gRPC method."""

    token: str = ""
    names: Sequence[str] = ()
    """The names in its certificate."""
    address: str = ""
    """The address that it calls from."""


class MethodsPort(Protocol):
    """gRPC's methods for callers in the same process, from any thread. Requests and answers are serialized messages."""

    def ask(self, path: str, request: bytes, asker: Asker, *, timeout_s: float) -> Future[bytes]:
        """Fails with the RocinanteError that matches the status. With an infinite `timeout_s` the caller sets no
        deadline."""

    def stream(self, path: str, requests: Sequence[bytes], asker: Asker, answers: Queue[Any]) -> Future[None]:
        """Puts each answer into `answers`, and at the end None or the RocinanteError. It waits while the queue is full,
        and runs until it is cancelled."""


class NodePort(Protocol):
    """The node, as its interfaces see it. Any thread may call all methods; they return without blocking."""

    @property
    def state(self) -> StateMachine:
        """The state machine, for reading only. Each of its reading methods takes its lock for a bounded time."""

    @property
    def links(self) -> LinksPort: ...

    @property
    def agents(self) -> AgentsPort: ...

    @property
    def monitor(self) -> MonitorPort: ...

    @property
    def request_timeout_s(self) -> float:
        """How long a request waits if its caller sets no timeout."""

    def propose(
        self, kind: Kind, body: bytes, *, session: SessionRef | None = None, timeout_s: float | None = None
    ) -> Future[Outcome]:
        """Has a command committed, and applied here; a follower forwards it to the leader.

        Raises at once, or fails the future, with Unavailable (not ready, or no leader in time: certainly not done),
        ResourceExhausted (the ingress buffer is full), OutcomeUnknown (the time is up, but it may still happen), or the
        error of the state machine.
        """

    def propose_together(
        self, kind: Kind, requests: Sequence[bytes], *, timeout_s: float | None = None
    ) -> Future[Outcome]:
        """Has requests of etcd's that came together committed, as `propose` does for one. The outcome has a list of
        results: encoded answers, and the errors of single requests."""

    def now_ms(self) -> int:
        """The cluster's time (unix ms), by which flows end. A flow past its deadline is hidden."""

    def time_correction(self) -> TimeCorrection:
        """Returns the correction that would set the cluster's time to the clock of this host."""

    def prepare_flows(self, batch: bytes | memoryview) -> bytes | memoryview:
        """Prepares a checked batch for the log: records get the update times and deadlines that they lack. Takes about
        5 ms for 65,536 records."""

    def read(self, *, linearizable: bool = True, timeout_s: float | None = None) -> Future[ReadPoint]:
        """Done when the state may be read: after a ReadIndex round (linearizable), or at once."""

    def wait_applied(self, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        """Done when this node has applied the log index. Raises or fails with Unavailable (not ready, or not in time)
        and ResourceExhausted (too many requests wait)."""

    def watch(self, from_index: int = 0) -> Watch:
        """Events of all entries after `from_index` (0: from now on). Raises OutOfRange, ResourceExhausted."""

    def status(self) -> NodeStatus: ...

    def members(self) -> tuple[tuple[Member, ...], bool]:
        """All members, and whether a membership change is under way."""

    def add_member(self, member: Member, *, voter: bool) -> Future[int]:
        """The index at which the change is committed. Raises InvalidArgument, AlreadyExists, FailedPrecondition,
        Unavailable.
        """

    def promote_member(self, identifier: int) -> Future[int]: ...

    def remove_member(self, identifier: int) -> Future[int]: ...

    def transfer_leader(self, to: int = 0) -> Future[int]:
        """The id of the new leader, once it leads. `to` 0: the most up-to-date voter."""

    def set_grpc(self, enabled: bool) -> None:
        """Switches gRPC off or on. Off, the node is not ready: it takes no Raft message and no client request by gRPC
        until it is switched on again. A leader hands leadership over first."""

    def stop(self) -> None:
        """Begins a graceful stop, as SIGTERM does."""

    def snapshot(self) -> Future[SnapshotInfo]:
        """Takes a snapshot now and compacts the log behind it."""

    def save(self) -> tuple[SnapshotInfo, Iterator[bytes]]:
        """Takes a snapshot now and returns it in chunks: an online backup."""

    def log(self, last: int, *, committed: bool = False) -> Sequence[LogLine]:
        """The last entries of this node's log, oldest first."""

    def digest(self, at_index: int = 0) -> Future[tuple[int, bytes, int]]:
        """(index, BLAKE2b-256 of the whole state after that entry, revision), once `at_index` is applied."""

    def metrics(self) -> dict[str, float]:
        """All counters and gauges of the node, by Prometheus name (without the `rocinante_` prefix); labels in
        braces."""
