"""The state of one flow in an affinity, and the types that the application sees."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import asdict, dataclass
from enum import Enum, auto

from rocinante.client.types import FlowEntry
from rocinante.flows import Backend, FlowTuple


@dataclass(frozen=True, slots=True)
class AffinityConflict:
    """This process has used `local` for a flow, but the cluster has `winner`, which lookups return from now on."""

    flow: FlowTuple
    local: Backend
    winner: Backend


@dataclass(frozen=True, slots=True)
class AffinityStats:
    """A snapshot of an affinity's counters, and of the gauges `flows` and `pending`."""

    hits: int
    """Lookups that were served from memory."""
    claims: int
    """Claims that the cluster has decided, won or lost."""
    conflicts: int
    """Flows whose backend changed after this process had used it, other than by its own `reassign`."""
    fallbacks: int
    """Local choices that were returned before the cluster had confirmed them."""
    reassignments: int
    releases: int
    renewals: int
    evictions: int
    """Flows that were dropped from memory because of `flows_max`."""
    errors: int
    """Requests to the cluster that failed."""
    flows: int
    """Flows in memory, besides the mirror."""
    pending: int
    """Flows whose claim, reassignment or release the cluster has not confirmed yet."""

    def metrics(self) -> dict[str, float]:
        """Returns the values by Prometheus name."""
        return {
            f"flow_affinity_{name}{'' if name in ('flows', 'pending') else '_total'}": float(value)
            for name, value in asdict(self).items()
        }


class Phase(Enum):
    PENDING = auto()
    """A write is queued or in flight."""
    CONFIRMED = auto()
    """The cluster had `choice` at `index`."""
    MISSING = auto()
    """The record has vanished, though no deletion was seen. The flow is claimed again if it is used."""
    RELEASED = auto()
    """A tombstone, which hides the mirror's record until the mirror reaches `index`."""


@dataclass(slots=True, eq=False)
class Release:
    """A deletion. Later assignments of the flow share it, because it must precede their claims."""

    backends: frozenset[Backend]
    """The backends that the released record may have. Empty: unknown."""
    requested_s: float
    is_done: bool = False


@dataclass(slots=True, eq=False)
class Assignment:
    """A flow that this process uses. Times are monotonic seconds. The table's lock guards it, except that lookups read
    `backend` and write `used_s`."""

    key: bytes
    source: FlowTuple | FlowEntry
    """The flow, or its record in the mirror, which is decoded only when needed."""
    phase: Phase
    choice: Backend | None
    """The local choice while a write is pending, then the cluster's backend. None: the flow is released."""
    used_s: float
    backend: Backend | None = None
    """What a lookup returns without the lock. None sends it to the table."""
    index: int = 0
    """The log index of the latest information. A mirror that is behind it is ignored."""
    confirmed_s: float = 0.0
    """When a response last set `index`."""
    expires_s: float = 0.0
    """The record's deadline, as far as it is known."""
    renewed_s: float = 0.0
    """A use after this time needs a renewal."""
    failed: frozenset[Backend] = frozenset()
    """The backends that a pending write may replace. There are several after reassignments during an outage."""
    expected: Backend | None = None
    """The condition of a pending compare-and-set."""
    release: Release | None = None
    is_changed: bool = False
    """The mirror has reported a change that is not processed yet."""
    is_deleted: bool = False
    """The last such change was a deletion."""
    waiters: Future[None] | None = None
    """Done when callers should stop waiting for the pending write."""

    @property
    def flow(self) -> FlowTuple:
        return self.source if isinstance(self.source, FlowTuple) else self.source.record.original

    @property
    def pending_release(self) -> Release | None:
        return None if self.release is None or self.release.is_done else self.release
