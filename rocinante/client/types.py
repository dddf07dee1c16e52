"""Arguments and results of the client: plain, typed, immutable data. Ids are unsigned 64-bit numbers, revisions and
indexes integers."""

from __future__ import annotations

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
    to_bytes,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState
    from rocinante.formats.health import Headline
    from rocinante.pb.v1 import cluster_pb2

__all__ = [
    "CompactResult", "CutFlowsResult", "DeleteFlowsResult", "DeleteProgress", "DeleteResult", "EventKind", "FlowChange",
    "FlowCount", "FlowCounts", "FlowEntry", "FlowPage", "KeyValue", "KvEvent", "LogEntry", "Member", "Members",
    "PeerStatus", "PutFlowsResult", "PutResult", "RangeResult", "SnapshotResult", "StateDigest", "Status", "TimeChange",
    "TxnResult", "to_bytes",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class FlowEntry:
    """A flow in the table."""

    record: FlowRecord
    origin: str
    """The datacenter that owns it."""
    id: str
    """Its key in hex."""

    @property
    def backend(self) -> Backend | None:
        """The record's backend."""
        return self.record.backend


@dataclass(frozen=True, slots=True)
class FlowPage:
    flows: tuple[FlowEntry, ...]
    cursor: bytes
    """The position of the next page; empty: there are no more."""
    index: int
    age_ms: int
    """For stale reads: the time since the node last heard from a leader."""


@dataclass(frozen=True, slots=True)
class FlowCount:
    """Flows with the same values in the requested columns; the other fields are None."""

    flows: int
    tcp_state: TcpState | None
    backend: Backend | None
    """Also None for flows without a backend, or with only a backend's name."""
    backend_name: str


@dataclass(frozen=True, slots=True)
class FlowCounts:
    flows: int
    """All selected flows. A flow that several datacenters have counts for each."""
    counts: tuple[FlowCount, ...]
    """The largest first."""


@dataclass(frozen=True, slots=True)
class FlowChange:
    """One event of a watch of flows. `kind` and the watch's options determine which fields are set."""

    kind: EventKind
    index: int
    origin: str = ""
    flows: tuple[FlowEntry, ...] = ()
    """For PUT, unless the watch has `batches`."""
    batch: bytes = b""
    """For PUT where the watch has `batches`; decode it with `rocinante.flows`."""
    keys: tuple[bytes, ...] = ()
    """For DELETE and EXPIRE: the packed keys of the removed flows."""
    is_early: bool = False
    """PUT, only where the watch has `early`: it is not committed yet, and may never be. It comes again when it is."""

    @property
    def gone(self) -> tuple[FlowTuple, ...]:
        """For DELETE and EXPIRE: the removed flows. Their keys do not say which end began the connection."""
        from rocinante.flows import unpack_key

        return tuple(map(unpack_key, self.keys))

    def __str__(self) -> str:
        flows = [entry.record.original for entry in self.flows] or self.gone
        named = ", ".join(map(str, flows)) or (f"a batch of {len(self.batch)} bytes" if self.batch else "")
        return f"{self.kind.name} at {self.index}: {named}".removesuffix(": ")


@dataclass(frozen=True, slots=True)
class PutFlowsResult:
    records: int
    index: int
    """The log index of the last batch."""
    ended: int = 0
    """For `flows.put` with records: those whose deadline had passed already, so that no reader sees them."""


@dataclass(frozen=True, slots=True)
class DeleteFlowsResult:
    deleted: int
    index: int


@dataclass(frozen=True, slots=True)
class CutFlowsResult:
    cut: int
    """Records that were marked as cut off."""
    index: int
    gateways: int | None = field(default=None, compare=False)
    """Gateways that are connected to this cluster; with 0, nothing here closes the connections. None: unknown."""


@dataclass(frozen=True, slots=True)
class DeleteProgress:
    """Progress of a deletion by filter: rows of the table that were checked, and the present number of rows."""

    deleted: int
    looked_at: int
    places: int


@dataclass(frozen=True, slots=True)
class Member:
    id: int
    name: str
    address: str
    port: int
    rest: int
    learner: bool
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
    members: tuple[Member, ...]
    joint: bool
    """A membership change is in progress."""
    index: int


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A peer as the asked node sees it; times in ms, -1: never."""

    id: int
    name: str
    endpoint: str
    role: str
    state: str
    match: int
    lag: int
    connected: bool
    heard_ms: int
    term: int
    commit: int
    applied: int
    version: str
    rest: int
    learner: bool


@dataclass(frozen=True, slots=True)
class Status:
    """The status of a node, with its view of its peers."""

    id: int
    name: str
    endpoint: str
    role: str
    """not_ready, follower, candidate or leader."""
    term: int
    leader: int
    leader_endpoint: str
    commit: int
    applied: int
    last_index: int
    first_index: int
    revision: int
    keys: int
    flows: int
    storage: str
    version: str
    protocol_version: int
    cluster: str
    datacenter: str
    cluster_id: int
    grpc_enabled: bool
    not_ready_reason: str
    uptime_ms: int
    alarms: tuple[str, ...]
    peers: tuple[PeerStatus, ...]
    lineage: str = ""
    """The word under which the cluster was restored; "": it began empty."""
    rules: int = 1
    """The rules by which the cluster applies. It moves to newer ones when all members know them."""
    headline: Headline | None = None
    """The state of the whole cluster, with all problems; None: the node's version does not report it."""
    figures: Mapping[int, Mapping[str, float | None]] = field(default_factory=dict)
    """Figures of this node and its peers, by id and name (`formats/health.py: FIGURES`); None, or none: unknown."""
    now_ms: int = 0
    """The cluster's time (unix ms); 0: the node's version does not report it."""

    @classmethod
    def from_pb(cls, status: cluster_pb2.StatusResponse) -> Status:
        made = ("alarms", "peers", "headline", "figures")
        own = {name: getattr(status, name) for name in cls.__dataclass_fields__ if name not in made}
        peers = tuple(
            PeerStatus(**{name: getattr(peer, name) for name in PeerStatus.__dataclass_fields__})
            for peer in status.peers
        )
        own["rules"] = max(1, status.rules)  # the first version does not send it
        from rocinante.formats.dataclass_convert import view_of
        from rocinante.formats.health import Headline, figures_view

        headline = view_of(Headline, status.headline) if status.HasField("headline") else None
        figures = {each.node: figures_view(each.figures) for each in status.figures}
        return cls(**own, alarms=tuple(status.alarms), peers=peers, headline=headline, figures=figures)


@dataclass(frozen=True, slots=True)
class LogEntry:
    index: int
    term: int
    kind: str
    size_bytes: int
    commands: tuple[str, ...]
    committed: bool


@dataclass(frozen=True, slots=True)
class SnapshotResult:
    index: int
    term: int
    size_bytes: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class TimeChange:
    """The cluster's time (unix ms) before and after `set_time`. Both are equal if it was correct."""

    previous_ms: int
    now_ms: int


@dataclass(frozen=True, slots=True)
class StateDigest:
    index: int
    digest: bytes
    revision: int
