"""Runs the services of a kernel balancer on the thread `balancer`, so that neither they nor the data plane can delay
the agent's replication.

Three tasks sleep until they are woken, so that an idle balancer is idle:

| Task | Woken by |
| --- | --- |
| `_keep_deciding` | a change of a service or of the host's facts; an operation of the data plane |
| `_synchronize` | a new plan; a change of the rules; its next deadline; each decision |
| `_maintain_services` | a write to the file; each decision |

Decisions repeat every `TICK_S` only while the passage of time can change them, as during a move or a fault."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import uvloop

from rocinante.agents.balancer import constants
from rocinante.agents.balancer.config import load_balanced_services
from rocinante.agents.balancer.data_plane import ConnectionCounts, DataPlane
from rocinante.agents.balancer.evacuation import EvacuationParticipant
from rocinante.agents.balancer.fault_file import FaultFile
from rocinante.agents.balancer.host import BalancerHost
from rocinante.agents.balancer.metrics import BalancingMetrics
from rocinante.agents.balancer.reachability import ReachabilityMonitor
from rocinante.agents.balancer.readiness import decide_readiness
from rocinante.agents.balancer.service_rules import ServiceRules
from rocinante.agents.balancer.serving import PASSED, UNKNOWN
from rocinante.agents.balancer.synchronizer import NOT_COUNTED, BalancedService, DataPlaneSynchronizer
from rocinante.agents.balancer.traffic_meter import TrafficMeter
from rocinante.agents.services import constants as service_constants
from rocinante.agents.services.service_file import ServiceFile
from rocinante.agents.services.service_runtime import RuntimeOptions, Service, ServiceRuntime
from rocinante.agents.wakeup import Wakeup
from rocinante.backends.backend_record import Health, Membership
from rocinante.backends.connection_counter import compute_scan_pause
from rocinante.backends.constants import BACKENDS_MAX, CONNECTION_REPORT_INTERVAL_S
from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import ServiceConfig
from rocinante.backends.view import ServiceView
from rocinante.client import Client
from rocinante.errors import ConfigError, RocinanteError, Unavailable
from rocinante.flows import Backend
from rocinante.formats.failover import BalancerState

log = logging.getLogger(__name__)
_NO_RULES: Final = "the rules have not been applied yet"
_READY_STATES: Final = (BalancerState.ACTIVE, BalancerState.STANDBY)


@dataclass(frozen=True, slots=True)
class BalancerOptions:
    services: Path
    kind: str
    """The kind of balancer in the reports, such as `CONNTRACK_AGENT`."""
    location: str = ""
    """What tells apart several agents of one kind on a host. It must be the same after a restart."""
    state_directory: Path | None = None
    startup_wait_s: float = service_constants.STARTUP_WAIT_S
    control: Path | None = None
    """The agent's control socket, next to which the fault file is kept."""
    return_addresses: tuple[str, ...] = ()
    list_used_return_addresses: Callable[[], tuple[str, ...]] = tuple
    """Returns those of other gateways that flows have. Must not block."""
    uses_last_valid: bool = False
    take_scanned_counts: Callable[[Plan], ConnectionCounts | None] | None = None
    """See `DataPlaneSynchronizer`. Must not block."""
    get_idle_times: Callable[[], Mapping[str, Mapping[Backend, float]]] = dict
    """Returns, by service and backend, the seconds for which none of the connections in the last count has had a packet
    at this host. A missing key is unknown. Must not block."""
    meter: TrafficMeter | None = None
    wait_for_rules_change: Callable[[], Awaitable[None]] | None = None
    """Returns as soon as `DataPlane.is_intact` may be false. Without it, the rules are polled."""


class BalancerRunner:
    """Balances the TCP and UDP services of a file through a data plane. `report` receives messages for the operator.

    The constructor raises ConfigError if the file is invalid. The public methods are for the agent's own thread."""

    def __init__(
        self,
        plane: DataPlane,
        host: BalancerHost,
        options: BalancerOptions,
        make_client: Callable[[], Client],
        report: Callable[[str], None],
    ) -> None:
        self._options = options
        self._fault_file = FaultFile(options.control)
        self._host = host
        self._serving = host.resume(self._fault_file.load())
        self._evacuation = EvacuationParticipant(options.meter, options.state_directory)
        self._reachability = ReachabilityMonitor()
        self._backend_path = UNKNOWN
        self._make_client = make_client
        self._report = report
        load = partial(load_balanced_services, explain_unsupported=plane.explain_unsupported)
        self._file = ServiceFile(
            options.services, load, None, options.state_directory if options.uses_last_valid else None
        )
        runtime_options = RuntimeOptions(
            options.kind,
            [options.kind, options.location],
            options.startup_wait_s,
            state_directory=options.state_directory,
            has_sessions=False,
        )
        self._runtime = ServiceRuntime(make_client(), runtime_options, report)
        self._synchronizer = DataPlaneSynchronizer(
            plane,
            self._runtime.database,
            take_scanned_counts=options.take_scanned_counts,
            get_idle_times=options.get_idle_times,
        )
        self._services: dict[str, Service] = {}
        self._rules: dict[str, ServiceRules] = {}
        self._removal_due_s = self._flow_counts_due_s = 0.0
        self._loop = uvloop.new_event_loop()
        self._result: Future[None] | None = None
        self._decision_wakeup = Wakeup()
        self._step_wakeup = Wakeup()
        self._maintenance_wakeup = Wakeup()
        self._guest_wakeup = Wakeup()
        self._is_starting_services = True
        self._stepped = asyncio.Event()
        self._stopping = asyncio.Event()
        self.get_address_conflict: Callable[[], str] = str
        self.is_started = False
        """Whether the first plan has been applied, has failed, or must wait for the cluster."""
        self.metrics = BalancingMetrics(services=tuple(self.configs), fault=self._fault, state=self._serving.state)

    @property
    def configs(self) -> dict[str, ServiceConfig]:
        return self._file.configs

    def start(self) -> None:
        """Returns at once. Raises AgentError for an unusable state directory."""
        self._runtime.open()
        executor = ThreadPoolExecutor(1, thread_name_prefix="balancer")
        self._result = executor.submit(self._run_event_loop)
        executor.shutdown(wait=False)

    def raise_if_failed(self) -> None:
        """Raises the exception that has ended the thread, so that the agent never runs on with frozen rules."""
        if self._result is not None and self._result.done():
            self._result.result()

    def request_reload(self) -> None:
        """Requests a reload of the file, even if it appears unchanged. Safe in a signal handler."""
        self._file.watcher.request_reload()
        self._call_on_loop(self._maintenance_wakeup.request)

    def request_decision(self) -> None:
        """Decides again, because the host's facts may have changed. Thread-safe."""
        self._call_on_loop(self._decision_wakeup.request)

    def replace_client(self) -> None:
        """Switches to a new client, because the cluster's address or credentials have changed."""
        try:
            client = self._make_client()
        except (ConfigError, RocinanteError) as error:
            self._report(f"the services keep the previous cluster configuration: {error}")
        else:
            self._call_on_loop(partial(self._runtime.replace_client, client))

    def recount(self) -> None:
        """Discards the counts, because flows have been added at once, as by a takeover. Thread-safe."""
        self._call_on_loop(self._synchronizer.recount)
        self._call_on_loop(self._step_wakeup.request)

    async def stop(self) -> None:
        """Stops the thread, and leaves the rules in effect. It may be called without `start`."""
        if self._result is None:
            self._loop.close()
        elif not self._result.done():
            self._call_on_loop(self._stopping.set)
            await asyncio.wait([asyncio.wrap_future(self._result)])
        self._synchronizer.close()
        self._evacuation.close()
        self._file.watcher.close()
        self._runtime.close()

    def _call_on_loop(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop has been closed
            self._loop.call_soon_threadsafe(callback)

    # --- the balancer's thread

    def _run_event_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        tasks = [asyncio.create_task(self._balance()), asyncio.create_task(self._stopping.wait())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            # The rules keep sending new flows, so drains must wait for the next process.
            await asyncio.gather(*(self._close_service(name, is_serving=True) for name in list(self._services)))

    async def _balance(self) -> None:
        await self._synchronizer.inspect_rules()
        self._update_serving()
        self._update_metrics()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_deciding())
            await self._start_services()
            group.create_task(self._synchronize())
            group.create_task(self._watch_rules())
            group.create_task(self._watch_file())
            group.create_task(self._find_guests())
            group.create_task(self._evacuation.measure(self._synchronizer.collect_plan, self._report_window))
            await self._maintain_services()

    async def _keep_deciding(self) -> None:
        """Never waits for the cluster or the data plane, so it follows the host's facts also during a reload."""
        while True:
            self._decide()
            decided_s = time.monotonic()
            self._step_wakeup.request()
            self._maintenance_wakeup.request()
            await self._decision_wakeup.wait(constants.DECISION_INTERVAL_S if self._is_settled else 0.0)
            # The services publish one after another, and a decision visits all of them.
            if (pause_s := decided_s + service_constants.TICK_S - time.monotonic()) > 0:
                await asyncio.sleep(pause_s)
            self._decision_wakeup.cancel_request()

    def _decide(self) -> None:
        if self._is_starting_services:
            self._update_serving()
            return
        pools = (service.pool for name, service in self._services.items() if name in self.configs)
        self._backend_path = self._reachability.check_path(pools, time.monotonic())
        self._update_serving()
        self._update_reports()
        self._update_metrics()
        if any(map(_list_unknown_backends, self._synchronizer.services.values())):
            self._guest_wakeup.request()

    @property
    def _is_settled(self) -> bool:
        """Whether this host is in service, and no deadline of a move, a suspicion or a reload is running."""
        return (
            self.metrics.ready
            and self._backend_path == PASSED
            and all(rules.readiness.state in _READY_STATES for rules in self._rules.values())
            and not (self._evacuation.is_moving or self._evacuation.handover or self._file.watcher.has_change)
        )

    async def _maintain_services(self) -> None:
        while True:
            await self._maintenance_wakeup.wait()
            file_state = self._file.problem, self._file.reloads
            await self._file.reload_if_due(self._reload_services, self._report)
            if self._file.watcher.has_change or (self._file.problem, self._file.reloads) != file_state:
                self._decision_wakeup.request()
            if time.monotonic() >= self._removal_due_s:
                await self._close_removed_services()
            await self._runtime.maintain(list(self._services.values()))

    async def _watch_file(self) -> None:
        while True:
            await self._file.watcher.wait_for_event()
            self._maintenance_wakeup.request()
            await asyncio.sleep(service_constants.TICK_S)  # other files in its directory may change all the time

    async def _synchronize(self) -> None:
        synchronizer = self._synchronizer
        while True:
            stepped = self._stepped
            self._stepped = asyncio.Event()
            operations = synchronizer.operations
            await synchronizer.step()
            stepped.set()
            if not self.is_started:
                self._update_serving()
                self._update_metrics()
                self.is_started = True
            if synchronizer.operations != operations:
                self._decision_wakeup.request()
            await self._step_wakeup.wait(max(synchronizer.due_s - time.monotonic(), constants.TIMER_RESOLUTION_S))

    async def _watch_rules(self) -> None:
        while True:
            if self._options.wait_for_rules_change is not None:
                await self._options.wait_for_rules_change()
            self._synchronizer.request_verification()
            self._step_wakeup.request()
            await asyncio.sleep(constants.VERIFY_INTERVAL_S)

    async def _find_guests(self) -> None:
        """Adds the backends that have flows here and that another host lists, so that they are checked too."""
        while True:
            await self._guest_wakeup.wait()
            for service in list(self._synchronizer.services.values()):
                with suppress(Unavailable):
                    for backend in sorted(_list_unknown_backends(service), key=str)[:BACKENDS_MAX]:
                        await service.monitor.listings.look_up(backend)
            await asyncio.sleep(service_constants.LISTING_INTERVAL_S)

    async def _start_services(self) -> None:
        """Applies the file. The frontends of all services change together, and only after the first checks."""
        self._is_starting_services = True
        configs = self.configs
        added = [self._create_service(config) for name, config in configs.items() if name not in self._services]
        kept = [service for name, service in self._services.items() if name in configs and service not in added]
        for service in kept:
            service.config = configs[service.config.name]
        await asyncio.gather(
            *map(self._runtime.start_service, added), *(service.monitor.start(service.config) for service in kept)
        )
        frontends = [frontend for config in configs.values() for frontend in config.frontends]
        for name, config in configs.items():
            self._rules[name].planner.configure(config, frontends)
            self._services[name].monitor.status.publish()
        self._synchronizer.set_services(
            {name: BalancedService(self._services[name].monitor, self._rules[name]) for name in configs}
        )
        self._is_starting_services = False
        self._step_wakeup.request()
        self._decision_wakeup.request()

    async def _reload_services(self) -> None:
        await self._start_services()
        await self._stepped.wait()
        await self._close_removed_services()

    async def _close_removed_services(self) -> None:
        """Withdraws from the services that have left the file. Each blocks drains until its last flow has ended."""
        started_s = time.monotonic()
        for name in self._services.keys() - self.configs.keys():
            self._services[name].monitor.connections.record_failure("the service was removed, but may still have flows")
            self._services[name].monitor.status.publish()
            if not await self._synchronizer.may_have_flows(name, self._rules[name].plan):
                await self._close_service(name, is_serving=False)
                await self._runtime.delete_saved_state(name)
        pause_s = min(compute_scan_pause(time.monotonic() - started_s), constants.COUNT_PAUSE_S_MAX)
        self._removal_due_s = time.monotonic() + pause_s

    def _create_service(self, config: ServiceConfig) -> Service:
        def get_problem() -> str:
            service = self._services.get(config.name)
            own = (service.monitor.status.denial or service.monitor.problem) if service else ""
            return self._find_shared_problem() or own

        rules = self._rules[config.name] = ServiceRules(
            config,
            self._options.kind,
            self._step_wakeup.request,
            self._options.return_addresses,
            self._decision_wakeup.request,
        )
        service, _ = self._runtime.create_service(config, get_problem, rules)
        service.monitor.connections.record_failure(NOT_COUNTED)
        self._services[config.name] = service
        return service

    async def _close_service(self, name: str, *, is_serving: bool) -> None:
        service = self._services[name]
        await service.store.flush()
        await self._runtime.close_service(service, is_serving=is_serving)
        del self._services[name], self._rules[name]

    def _report_window(self) -> None:
        """Adds current counts to each measurement of a move, so that the status shows where the traffic is."""
        self._flow_counts_due_s = 0.0
        self._update_reports()

    def _update_reports(self) -> None:
        """Adds the facts of the host to each service's report."""
        addresses = self._options.list_used_return_addresses()
        facts, conflict = self._host.collect_takeover_facts(), self.get_address_conflict()
        rules_problem = "" if self._synchronizer.applied is not None else self._synchronizer.problem or _NO_RULES
        flow_counts = None
        if time.monotonic() >= self._flow_counts_due_s:
            self._flow_counts_due_s = time.monotonic() + CONNECTION_REPORT_INTERVAL_S
            flow_counts = self._collect_flow_counts()
        for name, rules in self._rules.items():
            problem = rules_problem if name in self.configs else "the service has been removed from its file"
            readiness = decide_readiness(self._serving, facts, self._services[name].config, conflict or problem)
            readiness = self._evacuation.complete(name, readiness)
            counts = rules.flow_counts if flow_counts is None else flow_counts.get(name, {})
            if (rules.used_return_addresses, rules.readiness, rules.flow_counts) != (addresses, readiness, counts):
                rules.used_return_addresses = addresses
                rules.readiness = readiness
                rules.flow_counts = counts
                self._services[name].monitor.status.publish()

    def _collect_flow_counts(self) -> dict[str, dict[Backend, tuple[int, int]]]:
        """Returns the `KernelRules.flow_counts` of each service."""
        counts = self._synchronizer.counts
        carried = self._host.select_carried(counts)
        return {
            name: {
                backend: (count, min(count, carried.get(name, {}).get(backend, 0))) for backend, count in own.items()
            }
            for name, own in counts.items()
        }

    def _update_serving(self) -> None:
        previous, previous_fault = self._serving, self._fault
        evacuation, was_evacuated = self._evacuation, self._evacuation.is_evacuated
        views = {name: service.monitor.status.view for name, service in self._services.items()}
        evacuation.update(dict.fromkeys(self.configs, ServiceView()) | views)
        if evacuation.is_evacuated != was_evacuated:
            self._flow_counts_due_s = 0.0
        if evacuation.is_moving:
            self._host.share_flows()
        self._serving = self._host.decide(
            previous, self._backend_path, has_rules=self._synchronizer.has_rules, is_evacuated=evacuation.is_evacuated
        )
        self._fault_file.update(self._serving._replace(handover=self._serving.handover or evacuation.handover))
        if self._serving != previous or evacuation.is_moving:
            self._synchronizer.request_count()
        if self._serving != previous:  # routes and VRRP priorities follow at once, so the status must too
            self._update_metrics()
        if self._fault != previous_fault:
            log.warning("%s", f"cannot serve clients: {self._fault}" if self._fault else "can serve clients again")

    @property
    def _fault(self) -> str:
        """The text of the fault file, for display."""
        return self._serving.reason if self._serving.state.is_fault else ""

    def _find_shared_problem(self) -> str:
        parts = (self._synchronizer, self._file, self._runtime.database, self._fault_file)
        return self._fault or next((part.problem for part in parts if part.problem), "")

    def _update_metrics(self) -> None:
        services = {name: service for name, service in self._services.items() if name in self.configs}
        synchronizer = self._synchronizer
        problems = (f"{name}: {problem}" for name, service in services.items() if (problem := service.problem))
        why = self._find_shared_problem() or next(problems, "")
        if not why and synchronizer.applied is None:
            why = _NO_RULES
        listed = {name: service.pool.list_records(Membership.LISTED) for name, service in services.items()}
        down = _format_backends(
            {name: [item.backend for item in items if item.health is not Health.UP] for name, items in listed.items()}
        )
        backends = sum(map(len, listed.values()))
        self.metrics = BalancingMetrics(
            ready=not why,
            why=why,
            forwarding=synchronizer.has_rules,
            can_serve=self._serving.state.can_serve,
            evacuated=self._evacuation.is_evacuated,
            fault=self._fault,
            state=self._serving.state,
            services=tuple(self.configs),
            targets=_format_backends({name: plan.targets for name, plan in (synchronizer.applied or {}).items()}),
            down=down,
            out_of_service=_format_backends({name: service.pool.states for name, service in services.items()}),
            backends=backends,
            backends_up=backends - len(down),
            reloads=self._file.reloads,
            **synchronizer.totals,
        )


def _list_unknown_backends(service: BalancedService) -> Collection[Backend]:
    return service.rules.planner.connected - service.monitor.pool.records.keys()


def _format_backends(by_service: Mapping[str, Collection[Backend]]) -> tuple[str, ...]:
    return tuple(sorted(f"{name}/{backend}" for name, backends in by_service.items() for backend in backends))
