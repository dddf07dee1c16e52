"""The interface between the balancer and the kernel."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from rocinante.agents.affinity.config import Frontend, ServiceConfig
from rocinante.flows import Backend


class DataPlaneError(Exception):
    """An operation on the kernel has failed. The message is shown to operators."""


@dataclass(frozen=True, slots=True)
class ServicePlan:
    """What the data plane must do for one service. `targets`, `kept` and `ending` are disjoint."""

    config: ServiceConfig
    targets: Mapping[Backend, int]
    """The backends for new flows, with their weights. A frontend without one in its family rejects new flows."""
    kept: frozenset[Backend] = frozenset()
    """The known backends that get no new flows, but keep those that they have. So does any unknown one."""
    ending: frozenset[Backend] = frozenset()
    """The backends whose flows must end."""
    former_frontends: tuple[Frontend, ...] = ()
    """The frontends that a reload has removed. They get no new flows, but may still have some."""
    spared: frozenset[Backend] = frozenset()
    """The ending backends whose established TCP connections may still work. Only their unanswered handshakes end. IPVS
    cannot spare them, because it moves persistent clients only by removing their server."""

    @property
    def counted_frontends(self) -> tuple[Frontend, ...]:
        """The frontends whose flows are counted and cut."""
        return *self.config.frontends, *self.former_frontends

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
ConnectionCounts = Mapping[str, Mapping[Backend, int]]
"""The number of open connections by service and backend. An omitted one has none."""


class DataPlane(Protocol):
    """The rules and flows of one kernel balancer.

    `explain_unsupported` may be called on any thread. The other methods may block, and raise `DataPlaneError`. They are
    called one at a time, on a thread that is not the agent's event loop. Nothing is removed when the agent stops."""

    def explain_unsupported(self, config: ServiceConfig) -> str:
        """Returns why this data plane cannot serve a service as it is described, or "". The file is then invalid."""

    def has_rules(self) -> bool:
        """Returns whether any rules are in effect, even those of an earlier process or plan."""

    def apply(self, plan: Plan) -> None:
        """Replaces all rules, atomically if possible, and returns when new flows follow them. It moves no flow."""

    def is_intact(self) -> bool:
        """Returns whether the last applied plan is still in effect. It is called twice a second."""

    def count_connections(self, plan: Plan) -> ConnectionCounts:
        """Counts the open connections on the `counted_frontends`, including those to backends that the plan lacks.

        The plan is the applied one, or has only a service that has just been removed from it."""

    def cut(self, plan: Plan) -> int:
        """Ends the flows from each service's `counted_frontends` to its `ending` backends, and returns their number.

        It is called after `apply` when a backend begins to end, and again whenever a count finds such a flow."""
