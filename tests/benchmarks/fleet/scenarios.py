"""The measurements of the fleet benchmark that need the whole host. Each runs on a new cluster."""

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np

from rocinante.flows import FlowColumns
from tests.benchmarks.fleet.balancers import (
    CpuMeter,
    Fleet,
    FleetShape,
    meets_limits,
)
from tests.benchmarks.fleet.flows import FIRST_PORT
from tests.benchmarks.fleet.generator import FleetFailure, percentile_ms
from tests.benchmarks.fleet.results import Metrics, format_metrics
from tests.benchmarks.fleet.search import PRECISION, PROBES_MAX, RATE_MIN, find_highest_rate
from tests.benchmarks.fleet.targets import RocinanteTarget, Target
from tests.benchmarks.fleet.wire import TIMEOUT_S

PROBE_S: Final = 2.0
SUSTAINED_S: Final = 30.0
_LEFTOVER_FLOWS_MAX: Final = 250_000
"""A probe gets a new cluster if the earlier ones have left more flows."""
_RECOVERY_WINDOW_S: Final = 0.25
_RECOVERED_S: Final = 2.0
"""The time for which a fleet must meet the latency limits to count as recovered."""
_START_RATE: Final = 500
"""New flows per second while a fleet starts."""
_PRELOAD_BATCH_FLOWS: Final = 50_000
_FIRST_PRELOADED_CLIENT: Final = 0x6400_0000


@dataclass(frozen=True, slots=True)
class RunPlan:
    start_target: Callable[[ExitStack], Target]
    shape: FleetShape
    seconds: float
    flows: int
    """The size of the table when a fleet starts."""
    rate: int | None = None
    previous_rate: float = 0
    """The latest result of a search with this fleet and system."""
    precision: float = PRECISION
    probes_max: int = PROBES_MAX
    sustained_s: float = SUSTAINED_S

    def start_fleet(self, stack: ExitStack) -> Fleet:
        fleet = Fleet(stack, self.start_target(stack), self.shape)
        fleet.start()
        return fleet


def _log(text: str) -> None:
    print(f"    {text}", file=sys.stderr, flush=True)


def measure_rate(plan: RunPlan) -> Metrics:
    """Probes the plan's rate, or searches for the highest one."""
    if plan.rate is None:
        return _search_rate(plan)
    with ExitStack() as stack:
        fleet = plan.start_fleet(stack)
        _log("the load starts")
        result = fleet.probe(plan.rate, plan.seconds)
        fleet.verify()
        return result


def measure_latency(plan: RunPlan) -> Metrics:
    probe = measure_rate(plan)
    return {"claim_p50_ms": probe["claim_p50_ms"], **probe}


def _search_rate(plan: RunPlan) -> Metrics:
    """Searches with short probes, and then lowers the rate until it holds for a long one."""
    probes: dict[int, Metrics] = {0: {"flows/s": 0}}
    fleets: list[Fleet] = []
    with ExitStack() as stack:

        def is_sustained(rate: int, seconds: float = plan.seconds) -> bool:
            if not fleets:
                stack.close()
                fleets.append(plan.start_fleet(stack))
            try:
                probe = fleets[0].probe(rate, seconds, stops_early=True)
                fleets[0].verify()
                fleets[0].target.verify()
            except FleetFailure as failure:
                _log(f"fail flows/s {rate:,}: {failure}")
                fleets.clear()
                return False
            if fleets[0].stored_flows > _LEFTOVER_FLOWS_MAX:
                fleets.clear()
            has_passed = probe["seconds"] >= seconds and meets_limits(probe)
            if has_passed:
                probes[rate] = probe
            _log(f"{'pass' if has_passed else 'fail'} {format_metrics(probe)}")
            return has_passed

        rate = find_highest_rate(is_sustained, plan.previous_rate, plan.precision, plan.probes_max)
        while rate >= RATE_MIN and not is_sustained(rate, plan.sustained_s):
            rate = round(rate / plan.precision)
        return probes[rate if rate >= RATE_MIN else 0]


def measure_overload(plan: RunPlan, idle_flows: int = 0) -> Metrics:
    """Offers twice the sustainable rate, and then half of it. `recovery_s` is missing if the fleet did not recover."""
    rate = plan.rate or plan.previous_rate or _search_rate(replace(plan, seconds=PROBE_S))["flows/s"]
    if not rate:
        raise FleetFailure("the cluster sustains no rate, so there is none to double")
    with ExitStack() as stack:
        target = plan.start_target(stack)
        assert isinstance(target, RocinanteTarget)
        _preload(target, idle_flows)
        fleet = Fleet(stack, target, plan.shape)
        fleet.start()
        term = target.system.highest_term()
        metrics: Metrics = {"recovered": 0, "offered_flows/s": 2 * rate}
        try:
            with fleet.checking():
                fleet.start_measurement()
                fleet.generator.allow_reloads()
                fleet.generator.run(plan.seconds, 2 * rate)
                metrics["confirmed_flows/s"] = fleet.counters.confirmed / plan.seconds
                metrics["claim_p99_ms"] = percentile_ms(fleet.counters.claim_latency, 0.99)
                recovery = _await_recovery(fleet, rate / 2)
                metrics["catch_up_ms"] = fleet.catch_up()
            fleet.verify()
            metrics |= {"recovered": 1, **recovery, "reloads": fleet.counters.reloads}
        except FleetFailure as failure:
            _log(str(failure))
        return {"elections": target.system.highest_term() - term, **metrics}


def _await_recovery(fleet: Fleet, rate: float) -> Metrics:
    """Offers `rate`, and returns the seconds until claims meet their latency limit again, and until mirrors do too."""
    counters = fleet.counters
    started_s = last_late_s = last_late_claim_s = time.monotonic()
    while time.monotonic() - last_late_s < _RECOVERED_S:
        if last_late_s - started_s > TIMEOUT_S:
            raise FleetFailure(f"the fleet did not recover within {TIMEOUT_S:g} s")
        arrived, confirmed, delivered = counters.arrived, counters.confirmed, counters.delivered
        is_delivery_due = counters.expected > delivered
        counters.late = counters.late_deliveries = 0
        fleet.generator.run(_RECOVERY_WINDOW_S, rate)
        if counters.confirmed < arrived or counters.late > 0.01 * (counters.confirmed - confirmed):
            last_late_s = last_late_claim_s = time.monotonic()
        elif (
            not fleet.has_loaded()
            or (is_delivery_due and counters.delivered == delivered)
            or counters.late_deliveries > 0.01 * (counters.delivered - delivered)
        ):
            last_late_s = time.monotonic()
    return {"recovery_s": last_late_s - started_s, "claim_recovery_s": last_late_claim_s - started_s}


def measure_idle_cpu(plan: RunPlan) -> Metrics:
    """Measures the CPU use of all nodes with an idle fleet, and before it connects."""
    with ExitStack() as stack:
        target = plan.start_target(stack)
        meter = CpuMeter(target)
        time.sleep(plan.seconds / 10)
        without_fleet = meter.read()["nodes_cpu_%"]
        fleet = Fleet(stack, target, plan.shape)
        fleet.start()
        meter = CpuMeter(target)
        fleet.generator.run(plan.seconds)
        usage = meter.read()
        fleet.catch_up()
        fleet.verify()
    return usage | {"without_fleet_%": without_fleet}


def measure_start(plan: RunPlan) -> Metrics:
    """Starts all mirrors together on a large table, during claims. `extra_MB` is the peak of the worst node."""
    with ExitStack() as stack:
        target = plan.start_target(stack)
        assert isinstance(target, RocinanteTarget)
        _preload(target, plan.flows)
        term = target.system.highest_term()
        before_mb = {pid: _reset_peak_memory_mb(pid) for pid in target.system.pids()}
        fleet = Fleet(stack, target, plan.shape, measures_lag=False)
        fleet.start_measurement()
        meter = CpuMeter(target)
        fleet.start_watches()
        try:
            fleet.generator.run_until(
                fleet.has_loaded, "all mirrors are loaded", plan.rate or _START_RATE, plan.seconds
            )
            fleet.catch_up()
            fleet.verify()
            finished = plan.shape.balancers
        except FleetFailure as failure:
            _log(f"{failure}; {fleet.counters.loaded} snapshots were complete")
            finished = fleet.counters.caught_up
        return {
            "extra_MB": max(_read_peak_memory_mb(pid) - size_mb for pid, size_mb in before_mb.items()),
            "finished": finished,
            "elections": target.system.highest_term() - term,
            "seconds": meter.elapsed_s,
            "sent_MB": fleet.counters.received_bytes / 1e6,
            "claim_p99_ms": percentile_ms(fleet.counters.claim_latency, 0.99),
            **meter.read(),
        }


def _preload(target: RocinanteTarget, flows: int) -> None:
    for first in range(0, flows, _PRELOAD_BATCH_FLOWS):
        columns = FlowColumns(
            protocol="tcp",
            source=_FIRST_PRELOADED_CLIENT
            + np.arange(first, min(first + _PRELOAD_BATCH_FLOWS, flows), dtype=np.uint32),
            source_port=0,
            destination="198.51.100.7",
            destination_port=FIRST_PORT,
            backend="10.0.0.5",
            backend_port=8443,
            deadline_ms=int(1000 * (time.time() + 3_600)),
        )
        target.client.flows.put(columns)
    target.system.wait_until_applied()


def _reset_peak_memory_mb(pid: int) -> float:
    """Resets a process's peak resident size to the current one, and returns it."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return _read_peak_memory_mb(pid)


def _read_peak_memory_mb(pid: int) -> float:
    size_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    return int(size_kib) * 1024 / 1e6
