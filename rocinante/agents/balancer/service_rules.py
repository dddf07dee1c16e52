"""Tracks how far the kernel has followed one service's plan. Performs no I/O, and takes the time as an argument.

The report of a balancer describes its rules, and not its intentions. For example, a backend is drained at 0 s, and the
plan without it is applied at 0.1 s. The balancer confirms the drain then, and counts its connections from 0.6 s on.

While the rules lack a backend that is new or has recovered, nothing is confirmed, so that the backend is not
reported as ready."""

from collections.abc import Callable, Iterable, Mapping

from rocinante.backends.flow_planner import ServicePlan, ServicePlanner
from rocinante.backends.pool import BackendPool
from rocinante.backends.readiness import Readiness
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState
from rocinante.formats.failover import BalancerState


class ServiceRules:
    """Implements `KernelRules`. `on_change` is called when `plan` has changed, and `on_update` whenever the pool or
    the cluster's view of the service may have."""

    def __init__(
        self,
        config: ServiceConfig,
        kind: str,
        on_change: Callable[[], None],
        return_addresses: tuple[str, ...] = (),
        on_update: Callable[[], None] = lambda: None,
    ) -> None:
        self.kind = kind
        self.return_addresses = return_addresses
        self.used_return_addresses: tuple[str, ...] = ()
        self.readiness = Readiness(BalancerState.UNKNOWN, "the agent is starting")
        self.flow_counts: Mapping[Backend, tuple[int, int]] = {}
        self.idle_times: Mapping[Backend, float] = {}
        self._on_change = on_change
        self._on_update = on_update
        self.planner = ServicePlanner(config)
        self.plan = ServicePlan(config, {})
        self.has_loaded_states = False
        self._states: Mapping[Backend, BackendState] = {}
        """The states from which `plan` was derived."""
        self._applied: ServicePlan | None = None
        """None while it is unknown what the kernel does."""
        self._applied_states: Mapping[Backend, BackendState] | None = None
        self._applying: ServicePlan | None = None

    def follow(self, pool: BackendPool, now_s: float, *, has_loaded_states: bool) -> None:
        previous = self.plan
        self.plan = self.planner.plan(pool, now_s, has_loaded_states=has_loaded_states)
        self.has_loaded_states = has_loaded_states
        self._states = pool.states
        if self.plan == self._applied and self._applying is None:
            self._applied_states = pool.states
        if self.plan != previous:
            self._on_change()
        self._on_update()

    def begin_apply(self) -> Callable[[], None]:
        """Records that `plan` is about to be applied. Returns the function to call once that has succeeded."""
        plan = self._applying = self.plan
        states = self._states

        def finish() -> None:
            self._applied = plan
            self._applied_states = states
            self._applying = None

        return finish

    def record_loss(self) -> None:
        """Records that the rules were deleted, or that applying them has failed."""
        self._applied = self._applied_states = self._applying = None

    @property
    def is_in_effect(self) -> bool:
        has_all_targets = all(self.plan.targets.keys() <= plan.targets.keys() for plan in self._list_kernel_plans())
        return self._applied_states == self._states and has_all_targets

    def select_targeted(self, backends: Iterable[Backend]) -> set[Backend]:
        if self._applied is None:
            return set(backends)
        plans = self._list_kernel_plans()
        return {backend for backend in backends if any(backend in plan.targets for plan in plans)}

    def _list_kernel_plans(self) -> list[ServicePlan]:
        """Returns the plans that the kernel may be following. There are two during an update."""
        return [plan for plan in (self._applied, self._applying) if plan is not None]
