"""An affinity's entry for one flow, and the public conflict and statistics types."""

import math
from concurrent.futures import Future
from dataclasses import asdict, dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from rocinante.client.affinity.states import State
from rocinante.flows import Backend, FlowTuple, unpack_key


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


class ChangeCause(Enum):
    """What the stream has said about a change, which decides what the absence of the record means."""

    UNSPECIFIED = auto()
    DELETION = auto()
    EXPIRY = auto()
    GAP = auto()
    """Changes were missed. Within one history, only a deletion removes a record before its deadline."""


class ChangeNotice(NamedTuple):
    """A change whose result has not been looked up yet. It may concern a record that another datacenter's outranks."""

    log_index: int
    cause: ChangeCause


@dataclass(slots=True, eq=False)
class FlowAssignment:
    """The state of a flow that this process uses, and the bookkeeping around it. A claim, move or release creates a new
    entry, so that a late response can detect that it is obsolete. A removed entry keeps its last state.

    Times are monotonic seconds. Guarded by the table's lock, except that lookups read `backend` and `check_s`, and
    write `last_used_s`, without it."""

    key: bytes
    is_reversed: bool
    """Whether the client is the second endpoint of the key."""
    state: State
    last_used_s: float
    backend: Backend | None = None
    """The backend returned by lock-free lookups. If None, the lookup takes the slow path through the table."""
    check_s: float = math.inf
    """Time from which lookups take the slow path, because their use must be recorded."""
    index: int = 0
    """Log index of the latest known state of the flow. The mirror is ignored while it is behind this index."""
    confirmed_s: float = 0.0
    """Time at which a cluster response last set `index`."""
    expires_s: float = 0.0
    """Best known expiry time of the flow record."""
    notice: ChangeNotice | None = None
    awaits_space: bool = False
    """Whether the pending write needs a new record, for which the flow table is too full."""
    rejected_s: float = 0.0
    """The last time at which a response has shown that."""
    is_rechecked: bool = False
    """Whether lookups wait while such a write is repeated, because another process may have claimed the flow."""
    is_used: bool = True
    """False while the flow is held only to be written back from the mirror."""
    saved_use_s: float | None = None
    """The last use in the flow's saved write, if the state store has one."""
    write_future: Future[None] | None = None
    """Future that is resolved when callers should stop waiting for the cluster."""

    @property
    def flow(self) -> FlowTuple:
        return unpack_key(self.key, reverse=self.is_reversed)
