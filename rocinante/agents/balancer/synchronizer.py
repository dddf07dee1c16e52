"""Keeps a data plane in step with the plans of all services: applies them, cuts flows, and counts connections.

A starting agent leaves the rules of its predecessor alone until it knows as much as that one did."""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from rocinante.agents.balancer import constants
from rocinante.agents.balancer.data_plane import ConnectionCounts, DataPlane, DataPlaneError
from rocinante.agents.balancer.service_rules import ServiceRules
from rocinante.agents.services.backend_monitor import BackendMonitor
from rocinante.agents.services.saved_state import StateDatabase
from rocinante.backends.backend_record import Health
from rocinante.backends.flow_planner import Plan, ServicePlan, plan_abandoned_flows
from rocinante.flows import Backend

log = logging.getLogger(__name__)
NOT_COUNTED: Final = "its flows have not been counted yet"
_WAITING: Final = "keeping the previous rules until the cluster reports which backends are drained"


class BalancedService(NamedTuple):
    monitor: BackendMonitor
    rules: ServiceRules


class DataPlaneSynchronizer:
    """Runs on the balancer's event loop, and calls the data plane on the thread `data-plane`. `clock` returns monotonic
    seconds. If the host scans its flows regularly, `take_scanned_counts` returns the result of a scan that began after
    the plane's last operation, if any. `get_idle_times` is that of `BalancerOptions`."""

    def __init__(
        self,
        plane: DataPlane,
        database: StateDatabase,
        clock: Callable[[], float] = time.monotonic,
        take_scanned_counts: Callable[[Plan], ConnectionCounts | None] | None = None,
        get_idle_times: Callable[[], Mapping[str, Mapping[Backend, float]]] = dict,
    ) -> None:
        self._take_scanned_counts = take_scanned_counts
        self._get_idle_times = get_idle_times
        self._plane = plane
        self._database = database
        self._clock = clock
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="data-plane")
        self.services: Mapping[str, BalancedService] = {}
        self.applied: Plan | None = None
        self.has_rules = False
        """Whether rules are in effect, even if they are not the current ones."""
        self.counts: ConnectionCounts = {}
        """The last count that has succeeded."""
        self.totals = Counter[str]()
        self._has_begun = False
        """Whether this process has tried to apply a plan."""
        self._problems: dict[str, str] = {}
        """Why an operation has last failed, by its name."""
        self._ended: set[tuple[str, Backend]] = set()
        """The ending backends of each service whose flows have been cut."""
        self._dead: set[tuple[str, Backend]] = set()
        """The dead backends of each service for which `cut` has been called."""
        self._needs_cut = False
        self._previous_plan: Plan = {}
        """The last applied plan, even if its rules have been lost since."""
        self._failed_plan: Plan | None = None
        self._verify_due_s = self._cut_due_s = self._counted_s = -math.inf
        self._count_duration_s = 0.0
        self._recounts = 0
        self.operations = 0
        """The number of finished calls of the data plane."""
        self._needs_verification = self._needs_count = False

    @property
    def problem(self) -> str:
        return next(iter(self._problems.values()), "")

    def set_services(self, services: Mapping[str, BalancedService]) -> None:
        """Replaces the services. Each must have completed its first checks."""
        self.services = services
        self._counted_s = -math.inf

    def recount(self) -> None:
        """Makes all counts unknown, and counts again at once."""
        self._recounts += 1
        self._counted_s = -math.inf
        self._invalidate_counts(NOT_COUNTED)

    def request_count(self) -> None:
        """Makes the next count wait for no scan, because the traffic may have moved."""
        self._needs_count = True

    def request_verification(self) -> None:
        """Records that the rules may have changed."""
        self._needs_verification = True

    async def may_have_flows(self, name: str, plan: ServicePlan) -> bool:
        """Returns whether a service that has left the file still has rules or flows, or that is unknown."""
        if self.applied is None or name in self.applied:
            return True
        served = {(item.protocol, item.address) for other in self.applied.values() for item in other.config.frontends}
        if served.issuperset((item.protocol, item.address) for item in plan.counted_frontends):
            return False  # it was renamed, and the other service counts its flows
        try:
            counts = await self._call(lambda: self._plane.count_connections({name: plan}))
        except DataPlaneError:
            return True
        return any(counts.get(name, {}).values())

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)

    @property
    def due_s(self) -> float:
        """The time of the next step. It applies until a plan or a report changes, or a request arrives."""
        if self.applied is None:
            return self._verify_due_s
        verify_due_s = self._verify_due_s if self._needs_verification else math.inf
        is_cut_pending = self._needs_cut or "cut" in self._problems
        return min(verify_due_s, self._cut_due_s if is_cut_pending else math.inf, self._find_count_due_s())

    async def step(self) -> None:
        """Performs the operations that are due. Counting comes last, and yields to a new plan."""
        is_due = (self.applied is None or self._needs_verification) and self._clock() >= self._verify_due_s
        if is_due:
            self._needs_verification = False
            self._verify_due_s = self._clock() + constants.VERIFY_INTERVAL_S
            await self._verify()
        plan = self.collect_plan()
        if plan != self.applied and (is_due or plan != self._failed_plan) and not self._must_keep_previous_rules():
            await self._apply(plan)
        if self.applied is not None:
            await self._cut_if_due(self.applied)
            if self.collect_plan() != self.applied:
                return
            if self._clock() >= self._find_count_due_s():
                await self._count(self.applied)
            elif self._take_scanned_counts and (counts := self._take_scanned_counts(self.applied)) is not None:
                started_s, self._counted_s = self._counted_s, self._clock()
                self._record_counts(self.services, self.applied, counts, started_s)

    def collect_plan(self) -> Plan:
        return {name: service.rules.plan for name, service in self.services.items()}

    # --- the rules

    async def inspect_rules(self) -> None:
        """Updates `has_rules`. Rules that cannot be read may still exist."""
        try:
            self.has_rules = await self._call(self._plane.has_rules)
        except DataPlaneError as error:
            self._record_problem("inspect", f"cannot read the rules: {error}")
        else:
            self._problems.pop("inspect", None)

    async def _verify(self) -> None:
        if self.applied is None:
            await self.inspect_rules()
            return
        try:
            if await self._call(self._plane.is_intact):
                return
            cause = "another program has changed them"
        except DataPlaneError as error:
            cause = str(error)
        log.warning("restoring the rules: %s", cause)
        self.totals["restores"] += 1
        self._record_loss("its rules are being restored")

    def _must_keep_previous_rules(self) -> bool:
        """Returns whether the rules of an earlier process may be better than the first plan. They may exclude a
        disabled backend, or use another datacenter's, which the saved state lacks."""
        may_have_rules = self.has_rules or "inspect" in self._problems
        must_keep = not self._has_begun and may_have_rules and not all(map(self._is_informed, self.services.values()))
        if must_keep:
            self._record_problem("start", _WAITING)
        else:
            self._problems.pop("start", None)
        return must_keep

    def _is_informed(self, service: BalancedService) -> bool:
        pool = service.monitor.pool
        has_backend = any(pool.records[item].health is Health.UP for item in service.rules.plan.targets if item in pool)
        needs_standbys = pool.uses_standbys and not has_backend
        return service.rules.has_loaded_states or (self._database.describes_rules and not needs_standbys)

    async def _apply(self, plan: Plan) -> None:
        self._has_begun = True
        completions = [service.rules.begin_apply() for service in self.services.values()]
        try:
            await self._call(lambda: self._plane.apply(plan))
            await self._cut_abandoned_flows(plan)
        except DataPlaneError as error:
            self._failed_plan = plan
            self._record_loss(self._record_problem("apply", f"cannot apply the rules: {error}"))
            return
        for finish in completions:
            finish()
        self.applied = plan
        self.has_rules = True
        self.totals["applies"] += 1
        self._failed_plan = None
        self._problems.pop("apply", None)
        self._problems.pop("inspect", None)
        self._database.mark_rules_applied()
        self._publish()

    def _record_loss(self, cause: str) -> None:
        self.applied = None
        self._counted_s = -math.inf
        for service in self.services.values():
            service.rules.record_loss()
        self._invalidate_counts(cause)

    # --- the flows

    async def _cut_abandoned_flows(self, plan: Plan) -> None:
        for name, previous in self._previous_plan.items():
            if name not in plan or plan[name].counted_frontends != previous.counted_frontends:
                for abandoned in plan_abandoned_flows(name, previous, plan):
                    self.totals["cuts"] += await self._call(partial(self._plane.cut, {name: abandoned}))
        self._previous_plan = plan

    async def _cut_if_due(self, applied: Plan) -> None:
        """Cuts only what both the applied and the current plan end, so that clients cannot return to the backend, and
        a backend that has just been enabled or has recovered keeps its flows."""
        current = self.collect_plan()
        plan = {name: _intersect_plans(item, current.get(name)) for name, item in applied.items()}
        ending = {(name, backend) for name, item in plan.items() for backend in item.ending}
        dead = {(name, backend) for name, item in plan.items() for backend in item.dead}
        self._ended &= ending
        has_new = ending != self._ended or dead != self._dead
        if not (has_new or ((ending or dead) and self._needs_cut)):
            self._needs_cut = False
            self._problems.pop("cut", None)
            return
        if self._clock() < self._cut_due_s:
            return
        try:
            self.totals["cuts"] += await self._call(lambda: self._plane.cut(plan))
        except DataPlaneError as error:
            self._cut_due_s = self._clock() + constants.VERIFY_INTERVAL_S
            self._record_problem("cut", f"cannot end the flows of a backend: {error}")
            return
        self._problems.pop("cut", None)
        self._ended = ending
        self._dead = dead
        self._needs_cut = False
        if has_new:
            self._counted_s = -math.inf

    def _find_count_due_s(self) -> float:
        services = self.services.values()
        if not services:
            return math.inf
        if any(map(_may_delay_drain, services)) or any(map(_has_flows_to_cut, services)):
            pause_s = max(constants.URGENT_COUNT_PAUSE_S, self._count_duration_s / constants.URGENT_COUNT_TIME_SHARE)
        elif self._take_scanned_counts is None or self._needs_count or any(map(_watches_a_backend, services)):
            pause_s = max(constants.ROUTINE_COUNT_PAUSE_S, self._count_duration_s / constants.ROUTINE_COUNT_TIME_SHARE)
        else:
            pause_s = constants.COUNT_PAUSE_S_MAX
        first_due_s = min(service.monitor.connections.counter.first_scan_due_s for service in services)
        return min(first_due_s, self._counted_s + min(pause_s, constants.COUNT_PAUSE_S_MAX))

    async def _count(self, plan: Plan) -> None:
        services = self.services
        recounts = self._recounts
        self._needs_count = False
        started_s = self._clock()
        try:
            counts = await self._call(lambda: self._plane.count_connections(plan))
        except DataPlaneError as error:
            self._record_problem("count", f"cannot count the connections: {error}")
            self._invalidate_counts(str(error))
            counts = None
        self._count_duration_s = self._clock() - started_s
        if recounts != self._recounts:
            return
        self._counted_s = self._clock()
        if counts is not None:
            self._record_counts(services, plan, counts, started_s)

    def _record_counts(
        self, services: Mapping[str, BalancedService], plan: Plan, counts: ConnectionCounts, started_s: float
    ) -> None:
        self._problems.pop("count", None)
        self.counts = counts
        # An idle time from an earlier count would hide the connections that have begun since.
        idle_times = self._get_idle_times()
        for name, service in services.items():
            service.rules.idle_times = idle_times.get(name, {})
            found = {backend: count for backend, count in counts.get(name, {}).items() if count}
            self._needs_cut |= not plan[name].evacuated.isdisjoint(found)
            service.rules.planner.record_count(found, [item for other, item in self._ended if other == name])
            service.monitor.connections.record_counts(found, started_s)
        self._publish()

    def _invalidate_counts(self, cause: str) -> None:
        for service in self.services.values():
            service.monitor.connections.record_failure(cause)
        self._publish()

    # --- helpers

    def _publish(self) -> None:
        for service in self.services.values():
            service.monitor.status.publish()

    def _record_problem(self, operation: str, problem: str) -> str:
        if self._problems.get(operation) != problem:
            log.warning("%s", problem)
        self._problems[operation] = problem
        self.totals["errors"] += operation != "start"
        return problem

    async def _call[T](self, operation: Callable[[], T]) -> T:
        try:
            async with asyncio.timeout(constants.OPERATION_TIMEOUT_S):
                return await asyncio.get_running_loop().run_in_executor(self._executor, operation)
        except TimeoutError:
            raise DataPlaneError(f"no result within {constants.OPERATION_TIMEOUT_S:g} s") from None
        finally:
            self.operations += 1


def _intersect_plans(applied: ServicePlan, current: ServicePlan | None) -> ServicePlan:
    """Returns the applied plan with only those ending and dead backends that the current one has too."""
    if not (applied.ending or applied.dead):
        return applied
    current = current or ServicePlan(applied.config, {})
    ending = applied.ending & current.ending
    kept = applied.kept | (applied.ending - ending)
    return replace(applied, kept=kept, ending=ending, dead=applied.dead & current.dead)


def _may_delay_drain(service: BalancedService) -> bool:
    """Returns whether the count is unknown, or a backend that is out of service has flows. A guest that is merely not
    used for new flows does not qualify, because it can have them for days."""
    pool = service.monitor.pool
    report = service.monitor.connections
    return bool(report.problem) or any(
        backend in pool.states
        or ((record := pool.records.get(backend)) is not None and (not record.is_guest or pool.is_self_drained(record)))
        for backend in service.rules.planner.connected.intersection(report.counted)
    )


def _watches_a_backend(service: BalancedService) -> bool:
    """Returns whether a new flow to some backend would have to be cut, or would undo a drain."""
    return bool(service.monitor.connections.counted or service.rules.plan.evacuated)


def _has_flows_to_cut(service: BalancedService) -> bool:
    return not service.rules.plan.evacuated.isdisjoint(service.rules.planner.connected)
