"""Per-flow state of flow-to-backend assignments (flow affinity), and the public conflict and statistics types."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import asdict, dataclass
from enum import Enum, auto

from rocinante.client.types import FlowEntry
from rocinante.flows import Backend, FlowTuple


@dataclass(frozen=True, slots=True)
class AffinityConflict:
    """A backend conflict: this process used `local` for a flow, but the cluster assigned `winner`. Subsequent lookups
    return `winner`."""

    flow: FlowTuple
    local: Backend
    winner: Backend


@dataclass(frozen=True, slots=True)
class AffinityStats:
    """A snapshot of the counters for flow-to-backend assignments, and of the gauges `flows` and `pending`."""

    hits: int
    """Number of lookups served from memory."""
    claims: int
    """Number of backend claims that the cluster has processed, whether they won or lost."""
    conflicts: int
    """Number of flows whose backend changed after this process had used it, excluding its own `reassign` calls."""
    fallbacks: int
    """Number of locally chosen backends that were returned before the cluster confirmed them."""
    reassignments: int
    releases: int
    renewals: int
    evictions: int
    """Number of flows evicted from memory to stay within `flows_max`."""
    errors: int
    """Number of failed requests to the cluster."""
    flows: int
    """Number of flows held in memory, excluding those that are only in the mirror."""
    pending: int
    """Number of flows with a claim, reassignment or release that the cluster has not confirmed yet."""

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
    """The flow record disappeared without an observed deletion. The flow is claimed again on its next use."""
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

    Times are monotonic seconds. Guarded by the table's lock, except that lookups read `backend` and write `last_used_s`
    without it."""

    key: bytes
    source: FlowTuple | FlowEntry
    """The flow tuple, or the flow's mirror entry, which is decoded lazily."""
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
    renewed_s: float = 0.0
    """Time of the last renewal. The flow is renewed again only if it is used after this time."""
    failed_backends: frozenset[Backend] = frozenset()
    """Failed backends that the pending write may replace. Repeated reassignments during an outage add more than one."""
    expected_backend: Backend | None = None
    """The backend that a pending compare-and-set expects the record to have."""
    release: FlowReleaseRequest | None = None
    is_changed: bool = False
    """Whether the mirror has reported a change to the flow that has not been processed yet."""
    is_deleted: bool = False
    """Whether the last change reported by the mirror was a deletion."""
    write_future: Future[None] | None = None
    """Future that is resolved when callers should stop waiting for the pending write."""

    @property
    def flow(self) -> FlowTuple:
        return self.source if isinstance(self.source, FlowTuple) else self.source.record.original

    @property
    def pending_release(self) -> FlowReleaseRequest | None:
        return None if self.release is None or self.release.is_done else self.release
