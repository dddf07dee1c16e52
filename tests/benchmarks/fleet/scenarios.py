"""The measurements of the fleet benchmark. Each runs on a new cluster, and its first metric is its result."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from rocinante.flows import FlowColumns
from tests.benchmarks.fleet.balancers import (
    CLAIM_P99_MS_MAX,
    WARM_UP_S,
    CpuMeter,
    Fleet,
    FleetShape,
    Metrics,
    meets_limits,
)
from tests.benchmarks.fleet.generator import FleetFailure, percentile_ms
from tests.benchmarks.fleet.search import find_highest_rate
from tests.benchmarks.fleet.targets import RocinanteTarget, Target
from tests.benchmarks.fleet.wire import FIRST_CLIENT_ADDRESS, FIRST_PORT

_FIRST_RATE: Final = 4_000
_REPEAT_STEP: Final = 1.2
"""The first step of a search that starts at the previous round's result."""
_START_RATE: Final = 500
"""New flows per second while a fleet starts."""
_PRELOAD_BATCH_FLOWS: Final = 50_000


@dataclass(frozen=True, slots=True)
class RunPlan:
    start_target: Callable[[ExitStack], Target]
    shape: FleetShape
    seconds: float
    flows: int
    """The size of the table when a fleet starts."""
    rate: int | None = None
    previous: Metrics | None = None
    """The result of the previous round."""

    def start_fleet(self, stack: ExitStack) -> Fleet:
        fleet = Fleet(stack, self.start_target(stack), self.shape)
        fleet.start()
        return fleet


def format_metrics(metrics: Metrics) -> str:
    return "  ".join(f"{name} {value:,.{0 if value >= 100 else 1}f}" for name, value in metrics.items())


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


def _search_rate(plan: RunPlan) -> Metrics:
    probes: dict[int, Metrics] = {0: {"flows/s": 0}}
    fleets: list[Fleet] = []
    with ExitStack() as stack:

        def is_sustained(rate: int) -> bool:
            if not fleets:
                fleets.append(plan.start_fleet(stack))
            try:
                probes[rate] = fleets[0].probe(rate, plan.seconds, stops_early=True)
            except FleetFailure as failure:
                _log(f"fail flows/s {rate:,}: {failure}")
                fleets.clear()
                stack.close()
                return False
            _log(f"{'pass' if meets_limits(probes[rate]) else 'fail'} {format_metrics(probes[rate])}")
            return meets_limits(probes[rate])

        if plan.previous and plan.previous["flows/s"]:
            highest = find_highest_rate(is_sustained, int(plan.previous["flows/s"]), _REPEAT_STEP)
        else:
            highest = find_highest_rate(is_sustained, _FIRST_RATE)
        for fleet in fleets:
            fleet.verify()
    return probes[highest]


def measure_claim_cpu(plan: RunPlan) -> Metrics:
    """Measures the CPU time of all nodes per claim, while each balancer has one single claim in flight."""
    with ExitStack() as stack:
        fleet = plan.start_fleet(stack)
        fleet.generator.run(WARM_UP_S, is_closed_loop=True)
        confirmed = fleet.counters.confirmed
        meter = CpuMeter(fleet.target)
        fleet.generator.run(plan.seconds, is_closed_loop=True)
        fleet.drain()
        usage = meter.read()
        rate = (fleet.counters.confirmed - confirmed) / meter.elapsed_s
        fleet.verify()
    return {"cpu_us/claim": 1e6 * usage["nodes_cpu_%"] / 100 / rate, "flows/s": rate, **usage}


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
        term = _read_term(target)
        before_mb = {pid: _reset_peak_memory_mb(pid) for pid in target.system.pids()}
        fleet = Fleet(stack, target, plan.shape, measures_lag=False)
        fleet.generator.start_measurement(CLAIM_P99_MS_MAX / 1000)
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
            "elections": _read_term(target) - term,
            "seconds": meter.elapsed_s,
            "sent_MB": fleet.counters.received_bytes / 1e6,
            "claim_p99_ms": percentile_ms(fleet.counters.claim_latency, 0.99),
            **meter.read(),
        }


def _preload(target: RocinanteTarget, flows: int) -> None:
    for first in range(0, flows, _PRELOAD_BATCH_FLOWS):
        columns = FlowColumns(
            protocol="tcp",
            source=FIRST_CLIENT_ADDRESS + np.arange(first, min(first + _PRELOAD_BATCH_FLOWS, flows), dtype=np.uint32),
            source_port=0,
            destination="198.51.100.7",
            destination_port=FIRST_PORT,
            backend="10.0.0.5",
            backend_port=8443,
            deadline_ms=int(1000 * (time.time() + 3_600)),
        )
        target.client.flows.put(columns)
    target.system.cluster.wait_applied()


def _read_term(target: RocinanteTarget) -> int:
    return max(int(str(status["term"])) for status in target.system.cluster.statuses().values())


def _reset_peak_memory_mb(pid: int) -> float:
    """Resets a process's peak resident size to the current one, and returns it."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return _read_peak_memory_mb(pid)


def _read_peak_memory_mb(pid: int) -> float:
    size_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    return int(size_kib) * 1024 / 1e6
