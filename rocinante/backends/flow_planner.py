"""Derives a service's plan from its `BackendPool`.

**A backend's flows end only if an operator has disabled or removed it.** A backend that no known agent lists keeps its
flows, because its listing may have expired while its datacenter was silent.

A failed check only steers new flows. A server at its connection limit ignores the checks, and one that stops gracefully
refuses them, while both still serve their connections. A flow leaves a dead backend only on evidence of its own."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from rocinante.backends.backend_record import BackendRecord
from rocinante.backends.other_sites import OtherSites
from rocinante.backends.policy import find_ending, list_family_candidates
from rocinante.backends.pool import BackendPool
from rocinante.backends.settings import Frontend, Protocol, Removal, ServiceConfig
from rocinante.flows import Backend

_ADDRESS_SIZES: Final = (4, 16)


@dataclass(frozen=True, slots=True)
class ServicePlan:
    """What the data plane must do for one service. `targets`, `kept` and `ending` are disjoint."""

    config: ServiceConfig
    targets: Mapping[Backend, int]
    """The backends for new flows, with their weights. A frontend without one in its family rejects new flows."""
    kept: frozenset[Backend] = frozenset()
    """The known backends that get no new flows, but keep those that they have. So does any unknown one."""
    ending: frozenset[Backend] = frozenset()
    """The backends whose flows must end, because an operator has disabled or removed them."""
    former_frontends: tuple[Frontend, ...] = ()
    """The frontends that a reload has removed. They get no new flows, but may still have some."""
    dead: frozenset[Backend] = frozenset()
    """The `kept` backends that are agreed dead. The data plane decides which of their flows leave."""
    other_sites: OtherSites = field(default_factory=OtherSites)
    """For a director, which may have to give up its addresses."""

    @property
    def counted_frontends(self) -> tuple[Frontend, ...]:
        """The frontends whose flows are counted and cut."""
        return *self.config.frontends, *self.former_frontends

    @property
    def evacuated(self) -> frozenset[Backend]:
        """The backends that are cut again for as long as they have flows. An idle TCP connection to a dead backend may
        stay for days."""
        return self.ending | self.dead if self.config.protocol is Protocol.UDP else self.ending

    def select_targets(self, frontend: Frontend) -> dict[Backend, int]:
        """Returns the targets in the address family of a frontend."""
        size = len(frontend.address.address)
        return {backend: weight for backend, weight in self.targets.items() if len(backend.address) == size}

    def identify_backend(self, frontend: Frontend, destination: Backend) -> Backend:
        """Returns the backend of a frontend's flow that goes to `destination`. On an extra port, that is the backend
        on the same host. An unknown host is assumed to use the port of the first backend in the file."""
        if not frontend.is_extra:
            return destination
        known = (*self.targets, *sorted(self.kept, key=str), *sorted(self.ending, key=str))
        default = Backend(destination.address, self.config.backends[0].address.port)
        return next((backend for backend in known if backend.address == destination.address), default)


Plan = Mapping[str, ServicePlan]
"""All TCP and UDP services of the file, by name."""


class ServicePlanner:
    """Remembers what the pool does not: which backends have flows, and which of those it has seen removed."""

    def __init__(self, config: ServiceConfig) -> None:
        self._config = config
        self._former_frontends: tuple[Frontend, ...] = ()
        self.connected: frozenset[Backend] = frozenset()
        """The backends that had flows in the last count."""
        self._previous_records: list[BackendRecord] = []
        self._removed: set[Backend] = set()

    def configure(self, config: ServiceConfig, all_frontends: Collection[Frontend]) -> None:
        """Applies a reload. A frontend that has left the service is still counted, unless another one has it now."""
        taken = {(frontend.protocol, frontend.address) for frontend in all_frontends}
        previous = (*self._former_frontends, *self._config.frontends)
        self._former_frontends = tuple(item for item in previous if (item.protocol, item.address) not in taken)
        self._config = config

    def record_count(self, connected: Collection[Backend], ended: Collection[Backend]) -> None:
        """Records the backends that have flows. `ended` has those whose flows were cut before the count."""
        self.connected = frozenset(connected)
        self._removed -= set(ended) - self.connected

    def plan(self, pool: BackendPool, now_s: float, *, has_loaded_states: bool) -> ServicePlan:
        """Returns the current plan, and notes the backends that it uses. Saved states may be outdated, so without
        `has_loaded_states` a disabled backend only gets no new flows."""
        candidates = {size: list_family_candidates(pool, size) for size in _ADDRESS_SIZES}
        chosen = sorted((record for records in candidates.values() for record in records), key=lambda item: item.packed)
        targets = {record.backend: record.weight for record in chosen}
        for backend in (*targets, *self.connected):
            pool.record_use(backend)
        self._find_removals(pool)
        disabled, dead = find_ending(pool, now_s, _ADDRESS_SIZES)
        if not has_loaded_states:
            disabled = frozenset()
        ending = disabled | self._removed
        kept = frozenset({*pool.records, *pool.states} - targets.keys() - ending)
        return ServicePlan(self._config, targets, kept, ending, self._former_frontends, dead & kept, pool.other_sites)

    def _find_removals(self, pool: BackendPool) -> None:
        """Finds the backends that the pool has dropped because their listing was deleted, and not merely expired."""
        if pool.config.removal is Removal.MOVE:
            self._removed.update(record.backend for record in self._previous_records if record.is_removed)
        self._removed -= pool.records.keys()
        self._previous_records = list(pool.records.values())


def plan_abandoned_flows(name: str, previous: ServicePlan, current: Plan) -> Iterator[ServicePlan]:
    """Yields plans that end the UDP flows of the frontends that a reload has removed together with their service, or
    given to another one. A steady sender would otherwise stay forever on an unchecked backend."""
    if previous.config.removal is Removal.DRAIN:
        return
    owners = {(item.protocol, item.address): other for other in current for item in current[other].counted_frontends}
    for frontend in previous.counted_frontends:
        owner = owners.get((frontend.protocol, frontend.address))
        if frontend.protocol is Protocol.UDP and owner != name:
            kept = frozenset((*current[owner].targets, *current[owner].kept) if owner else ())
            ending = frozenset((*previous.targets, *previous.kept, *previous.ending)) - kept
            yield ServicePlan(replace(previous.config, listen=()), {}, kept, ending, (frontend,))
