"""Per-flow state of flow-to-backend assignments (flow affinity), and the public conflict and statistics types."""

from __future__ import annotations

import math
from concurrent.futures import Future
from dataclasses import asdict, dataclass
from enum import Enum, StrEnum, auto
from typing import Final

from rocinante.client.affinity.stored import StoredAssignment
from rocinante.flows import Backend, FlowTuple, unpack_key

NO_BACKENDS: Final[frozenset[Backend]] = frozenset()
"""Shared by all flows, because each empty set takes over 200 bytes."""


class ConflictReason(StrEnum):
    """Why a flow's backend changed. Every reason except `MOVED` means that load balancers have disagreed."""

    MOVED = "moved"
    """Another load balancer or an operator moved the flow."""
    FALLBACK = "fallback"
    """This process used its own choice before the cluster confirmed it, and another one won."""
    DATACENTER = "datacenter"
    """Another datacenter wrote the flow concurrently, or its change took over 2 s to arrive, as it does while its
    link is down. This is inferred from timestamps."""
    LOST = "lost"
    """The record expired or was lost while the flow was in use, and another load balancer claimed it."""


@dataclass(frozen=True, slots=True)
class AffinityConflict:
    """A change of backend: this process used `local` for a flow, but the cluster assigned `winner`. Subsequent lookups
    return `winner`."""

    flow: FlowTuple
    local: Backend
    winner: Backend
    reason: ConflictReason = ConflictReason.FALLBACK


@dataclass(frozen=True, slots=True)
class AffinityStats:
    """A snapshot of the counters for flow-to-backend assignments, and of the gauges `flows` and `pending`."""

    hits: int
    """Number of lookups served from memory."""
    claims: int
    """Number of backend claims that the cluster has processed, whether they won or lost."""
    conflicts: int
    """Number of flows on which this process disagreed with another one and lost. Moves are not conflicts."""
    fallbacks: int
    """Number of locally chosen backends that were returned before the cluster confirmed them."""
    reassignments: int
    """Number of moves off a failed backend by this process."""
    releases: int
    """Number of flows that this process released."""
    renewals: int
    """Number of flow deadlines that this process renewed."""
    evictions: int
    """Number of flows evicted from memory to stay within `flows_max`."""
    errors: int
    """Number of failed requests to the cluster."""
    flows: int
    """Number of flows held in memory, excluding those that are only in the mirror."""
    pending: int
    """Number of flows with a claim, reassignment or release that the cluster has not confirmed yet."""
    moves: int = 0
    """Number of flows in use that another load balancer or an operator moved."""
    write_backs: int = 0
    """Number of expired or lost records that this process wrote again."""

    def metrics(self) -> dict[str, float]:
        """Returns the statistics keyed by Prometheus metric name."""
        return {
            f"flow_affinity_{name}{'' if name in ('flows', 'pending') else '_total'}": float(value)
            for name, value in asdict(self).items()
        }


class AssignmentPhase(Enum):
    """The lifecycle state of a flow's backend assignment: pending, confirmed, missing from the cluster, or released."""

    PENDING = auto()
    """A write is queued or in flight."""
    CONFIRMED = auto()
    """The cluster confirmed the assignment's backend (`choice`) as of log index `index`."""
    MISSING = auto()
    """The flow record disappeared without an observed deletion. The flow is claimed again if it is still used."""
    RELEASED = auto()
    """The flow was released. The assignment acts as a tombstone that hides the mirror's record until the mirror reaches
    `index`."""


@dataclass(slots=True, eq=False)
class FlowReleaseRequest:
    """A request to delete a flow record. Later backend assignments of the flow keep a reference to it, because the
    deletion must be sent before their writes."""

    backends: frozenset[Backend]
    """Backends that the released record may have. Empty if unknown."""
    requested_s: float
    is_done: bool = False


@dataclass(slots=True, eq=False)
class FlowAssignment:
    """The backend assignment of a flow that this process uses.

    Times are monotonic seconds. Guarded by the table's lock, except that lookups read `backend` and `check_s`, and
    write `last_used_s`, without it."""

    key: bytes
    is_reversed: bool
    """Whether the client is the second endpoint of the key."""
    phase: AssignmentPhase
    choice: Backend | None
    """The locally chosen backend while a write is pending, then the backend confirmed by the cluster. None if the flow
    is released."""
    last_used_s: float
    backend: Backend | None = None
    """The backend returned by lock-free lookups. If None, the lookup takes the slow path through the table."""
    index: int = 0
    """Log index of the latest known state of the flow. The mirror is ignored while it is behind this index."""
    confirmed_s: float = 0.0
    """Time at which a cluster response last set `index`."""
    expires_s: float = 0.0
    """Best known expiry time of the flow record."""
    check_s: float = math.inf
    """Time from which lookups take the slow path, because the record is about to expire."""
    updated_ms: int = 0
    """Timestamp of the latest known record, or 0 for a new flow. A write-back keeps it, and so never outranks a
    decision that this process has missed."""
    origin: str = ""
    """The datacenter that wrote that record."""
    failed_backends: frozenset[Backend] = NO_BACKENDS
    """Failed backends that the pending write may replace. Repeated reassignments during an outage add more than one."""
    expected_backend: Backend | None = None
    """The backend that a pending compare-and-set expects the record to have."""
    release: FlowReleaseRequest | None = None
    changed_index: int | None = None
    """Log index of the last change that the stream has reported and that has not been processed yet."""
    is_deleted: bool = False
    """Whether the flow counts as released if it turns out to have no record."""
    may_be_lost: bool = False
    """Whether the cluster has lost data since it last confirmed the assignment."""
    awaits_space: bool = False
    """Whether the pending write needs a new record, for which the flow table is too full."""
    is_used: bool = True
    """False while the flow is held only to be written back from the mirror."""
    write_future: Future[None] | None = None
    """Future that is resolved when callers should stop waiting for the pending write."""

    @property
    def flow(self) -> FlowTuple:
        return unpack_key(self.key, reverse=self.is_reversed)

    @property
    def pending_release(self) -> FlowReleaseRequest | None:
        return None if self.release is None or self.release.is_done else self.release

    @property
    def is_write_back(self) -> bool:
        """Whether the pending write repeats an earlier decision instead of making a new one."""
        return self.phase is AssignmentPhase.PENDING and bool(self.updated_ms) and not self.failed_backends

    def supersedes(self, stored: StoredAssignment) -> bool:
        """Returns whether a record holds an earlier decision than this process knows, as it can after a restore."""
        return stored.updated_ms < self.updated_ms and stored.backend != self.choice

    def replaces(self, stored: StoredAssignment) -> bool:
        """Returns whether the pending write must overwrite a record instead of losing to it."""
        return self.supersedes(stored) or (stored.backend != self.choice and stored.backend in self.failed_backends)
