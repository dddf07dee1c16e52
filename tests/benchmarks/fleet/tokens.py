"""Compares the leader's CPU time per claim for a token that is limited to services with that for `flows: write`.

Two fleets, one with each token, claim sessions in the same cluster. They take turns in short periods, because the
difference is much smaller than the variation between two clusters."""

from __future__ import annotations

from contextlib import ExitStack, closing
from statistics import median
from typing import Final

from rocinante.flows import FlowRecord, service_address, session_flow
from tests.benchmarks.fleet.balancers import WARM_UP_S, FleetShape, Metrics
from tests.benchmarks.fleet.generator import BATCH_FLOWS_MAX, LoadGenerator
from tests.benchmarks.fleet.scenarios import RunPlan
from tests.benchmarks.fleet.targets import RocinanteTarget
from tests.benchmarks.fleet.wire import BACKEND, FIRST_PORT, make_flow
from tests.benchmarks.systems import process_cpu_s
from tests.benchmarks.tls_auth import FLOWS_TOKEN, SCOPED_SERVICES, SERVICE_TOKEN

_PERIOD_S: Final = 0.25


def _make_session(service: str, number: int) -> FlowRecord:
    """Returns a session whose hash contains the key of a generated flow, which the generator finds and renumbers."""
    source = b"\xff" + make_flow(number).key()[:15]
    return FlowRecord(session_flow(service, "key")._replace(source=source), backend=BACKEND)


class _TokenFleet:
    def __init__(self, stack: ExitStack, target: RocinanteTarget, shape: FleetShape, token: str, service: str) -> None:
        self._target = target
        self._service = service
        templates = target.build_templates([_make_session(service, number) for number in range(BATCH_FLOWS_MAX)])
        self._generator = stack.enter_context(closing(LoadGenerator(templates, target.protocol, has_releases=False)))
        for balancer in target.connect_balancers(shape.balancers, token):
            self._generator.add_balancer(balancer, FIRST_PORT, 0)

    def measure_us(self, seconds: float) -> float:
        """Claims sessions, and returns the leader's CPU time for each."""
        counters = self._generator.counters
        confirmed = counters.confirmed
        before_s = process_cpu_s(self._target.leader_pid)
        self._generator.run(seconds, is_closed_loop=True)
        self._generator.run_until(lambda: counters.confirmed == counters.arrived, "all claims are confirmed")
        return float(1e6 * (process_cpu_s(self._target.leader_pid) - before_s) / (counters.confirmed - confirmed))

    def verify(self) -> None:
        stored = self._target.client.flows.count(address=service_address(self._service)).flows
        if stored != (confirmed := self._generator.counters.confirmed):
            raise SystemExit(f"{confirmed} sessions of {self._service} were confirmed, but {stored} are stored")


def measure_token_cpu(plan: RunPlan) -> Metrics:
    """Returns the median of the ratios of neighboring periods as a percentage, and the median time of each token."""
    with ExitStack() as stack:
        target = plan.start_target(stack)
        assert isinstance(target, RocinanteTarget)
        scoped = _TokenFleet(stack, target, plan.shape, SERVICE_TOKEN, SCOPED_SERVICES[-1])
        unscoped = _TokenFleet(stack, target, plan.shape, FLOWS_TOKEN, "unscoped")
        times_us: dict[_TokenFleet, list[float]] = {scoped: [], unscoped: []}
        for fleet in times_us:
            fleet.measure_us(WARM_UP_S)
        for number in range(max(1, round(plan.seconds / _PERIOD_S / 2))):
            for fleet in (scoped, unscoped) if number % 2 else (unscoped, scoped):
                times_us[fleet].append(fleet.measure_us(_PERIOD_S))
        for fleet in times_us:
            fleet.verify()
    return {
        "scoped_%": 100 * median(own / other for own, other in zip(times_us[scoped], times_us[unscoped], strict=True)),
        "scoped_us/flow": median(times_us[scoped]),
        "unscoped_us/flow": median(times_us[unscoped]),
    }
