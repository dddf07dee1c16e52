"""Measures a deployment under a fixed rate of new flows, once its tables have stopped growing."""

import itertools
import math
import random
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from statistics import median
from typing import Final, NamedTuple

from rocinante.limits import MIB
from tests.benchmarks.command_line import format_range
from tests.benchmarks.gateway_deployment import Deployment, count_entries, count_responses, read_cpu_s
from tests.benchmarks.gateway_long_flows import LongFlows
from tests.e2e.layer4.echo import TCP, UDP

_OLD_FLOWS: Final = {"short": [TCP] * 100, "mix": [TCP] * 75 + [UDP] * 25}
"""The long flows that are opened before the load."""
_KEEPALIVE_INTERVAL_S: Final = 5.0
_PROBE_PAUSE_S_MAX: Final = 0.3
_GROWTH_CHECK_S: Final = 2.0
_GROWTH_SHARE_MAX: Final = 0.1
"""A table is steady when it grows by less than this share of the new flows."""
_GROWTH_TIMEOUT_S: Final = 240.0
_EXPIRY_SHARE: Final = 0.15
"""The share of a window that the processes get to handle the expired entries before its end."""


class Settings(NamedTuple):
    rate: float
    """Infinite for as many flows as the generator can send."""
    time_wait_s: int
    window_s: float
    windows: int
    tolerance: float
    """The share by which the achieved rate of a window may differ from `rate`."""
    is_synthetic: bool = False
    counts_events: bool = False


class Reading(NamedTuple):
    time_s: float
    responses: int
    cpu_s: dict[str, float]
    entries: list[int]
    wan_bytes: int


@dataclass(frozen=True)
class SteadyResult:
    """The lists of rates and CPU times have one value for each window."""

    per_second: list[float]
    cpu_us: list[float]
    """The CPU time of all replicating processes per new flow."""
    cores: dict[str, list[float]]
    active_flows_per_cpu_s: list[float]
    """The new flows per second of CPU time in a pair's active agent or conntrackd."""
    memory_mib: dict[str, float]
    entries: list[list[int]]
    """The size of each gateway's table, before the first window and after each."""
    copy_ages_s: list[float]
    wan_bytes_per_s: list[float]
    long_flows: int
    survivors: int
    events_us: float = 0.0
    """The forwarding path's CPU time per flow for its conntrack events, if `cpu_us` includes that."""

    def __str__(self) -> str:
        rate = max(median(self.per_second), 1)
        lines = [f"{format_range(self.cpu_us, '.0f')} µs per connection at {rate:,.0f}/s"]
        lines += (
            f"{name:10} {1e6 * median(cores) / rate:4.0f} µs, {self.memory_mib[name]:4.0f} MiB, "
            f"{format_range([100 * value for value in cores], '.1f')} % of a core"
            for name, cores in self.cores.items()
        )
        if self.events_us:
            lines.append(f"events     {self.events_us:4.0f} µs in the forwarding path")
        if self.active_flows_per_cpu_s:
            lines.append(f"capacity   {format_capacity(self.active_flows_per_cpu_s)}")
        lines.append(f"entries    {self.entries[0]} before the windows, {self.entries[-1]} after them")
        if ages_ms := sorted(1000 * age_s for age_s in self.copy_ages_s):
            lines.append(
                f"copy age   p50 {median(ages_ms):.1f} ms, p90 {ages_ms[len(ages_ms) * 9 // 10]:.1f} ms, "
                f"maximum {ages_ms[-1]:.1f} ms of {len(ages_ms)} connections"
            )
        if self.wan_bytes_per_s:
            kilobytes = format_range([value / 1000 for value in self.wan_bytes_per_s], ".1f")
            lines.append(f"WAN        {kilobytes} kB/s, {median(self.wan_bytes_per_s) / rate:.0f} bytes per connection")
        lines.append(f"failover   {self.survivors} of {self.long_flows} long flows survived")
        return "\n    ".join(lines)


def format_capacity(flows_per_cpu_s: Sequence[float]) -> str:
    return f"{format_range(flows_per_cpu_s, ',.0f')} flows per second of CPU time in the active process"


class SteadyRun:
    def __init__(self, deployment: Deployment, workload: str, settings: Settings) -> None:
        self._deployment = deployment
        self._workload = workload
        self._settings = settings
        self._long_flows = LongFlows(deployment)
        self._is_measuring = False

    def measure(self) -> SteadyResult:
        deployment = self._deployment
        deployment.set_time_wait(self._settings.time_wait_s)
        with self._long_flows as long_flows:
            for kind in _OLD_FLOWS[self._workload]:
                long_flows.open(kind)
            is_synthetic = self._settings.is_synthetic
            self._client = deployment.start_load(self._workload, self._settings.rate, is_synthetic=is_synthetic)
            with self._use_long_flows() as copy_ages_s:
                readings = [self._wait_until_steady()]
                self._is_measuring = True
                for _ in range(self._settings.windows):
                    readings.append(self._read_after(readings[-1], self._settings.window_s))
                    self._check_rate(*readings[-2:])
            memory_mib = {name: process.memory_info().rss / MIB for name, process in deployment.processes.items()}
            deployment.fail_over()
            result = self._summarize(readings, memory_mib, copy_ages_s, long_flows.count_survivors())
        events_us = deployment.measure_events_us(self._workload) if self._settings.counts_events else 0.0
        return replace(result, cpu_us=[cpu_us + events_us for cpu_us in result.cpu_us], events_us=events_us)

    @contextmanager
    def _use_long_flows(self) -> Iterator[list[float]]:
        """Keeps the long flows alive, and adds new ones during the windows. Yields the ages of their copies."""
        stopped, ages_s = threading.Event(), list[float]()

        def use() -> None:
            keepalive_s = time.monotonic()
            generator = random.Random(0)  # a fixed pause could stay in phase with an agent's timer
            is_stopped = False
            while not is_stopped:
                is_stopped = stopped.wait(generator.uniform(0, _PROBE_PAUSE_S_MAX))
                if time.monotonic() > keepalive_s:
                    keepalive_s += _KEEPALIVE_INTERVAL_S
                    self._long_flows.send_keepalives()
                if self._is_measuring:
                    ages_s.append(self._long_flows.measure_copy_age_s())

        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(use)
            try:
                yield ages_s
            finally:
                stopped.set()
            future.result()

    def _wait_until_steady(self) -> Reading:
        time.sleep(self._settings.time_wait_s)
        first = previous = self._read()
        while previous.time_s < first.time_s + _GROWTH_TIMEOUT_S:
            reading = self._read_after(previous, _GROWTH_CHECK_S)
            growth = max(after - before for before, after in zip(previous.entries, reading.entries, strict=True))
            if growth <= _GROWTH_SHARE_MAX * (reading.responses - previous.responses):
                return reading
            previous = reading
        raise SystemExit(f"the tables still grow {_GROWTH_TIMEOUT_S:.0f} s after TIME_WAIT: {previous.entries} entries")

    def _read_after(self, previous: Reading, duration_s: float) -> Reading:
        time.sleep(max(0, previous.time_s + duration_s - self._expiry_s - time.monotonic()))
        return self._read()

    @property
    def _expiry_s(self) -> float:
        return _EXPIRY_SHARE * min(self._settings.window_s, 10)

    def _read(self) -> Reading:
        """Removes the expired entries first. Without a dump, the kernel may keep them for a minute, and their events
        would then fall into another window."""
        deployment, due_s = self._deployment, time.monotonic() + self._expiry_s
        for gateway in deployment.gateways:
            gateway.run("conntrack", "-L", "--mark", "1")  # matches no entry
        entries = [count_entries(gateway) for gateway in deployment.gateways]
        time.sleep(max(0, due_s - time.monotonic()))
        responses, time_s = count_responses(self._client), time.monotonic()
        cpu_s = {name: read_cpu_s(process) for name, process in deployment.processes.items()}
        wan_bytes = deployment.count_wan_bytes() if deployment.count_wan_bytes else 0
        return Reading(time_s, responses, cpu_s, entries, wan_bytes)

    def _check_rate(self, before: Reading, after: Reading) -> None:
        rate = (after.responses - before.responses) / (after.time_s - before.time_s)
        if math.isfinite(self._settings.rate) and abs(rate / self._settings.rate - 1) > self._settings.tolerance:
            raise SystemExit(
                f"the rate was not held: {rate:,.0f} of {self._settings.rate:,.0f} flows/s got a response, with "
                f"{after.entries} entries. Stop other work on this host, or lower --rate"
            )

    def _summarize(
        self, readings: Sequence[Reading], memory_mib: dict[str, float], copy_ages_s: list[float], survivors: int
    ) -> SteadyResult:
        def compute_rates(values: Sequence[float]) -> list[float]:
            points = zip(values, (reading.time_s for reading in readings), strict=True)
            return [(end - start) / (end_s - start_s) for (start, start_s), (end, end_s) in itertools.pairwise(points)]

        per_second = compute_rates([reading.responses for reading in readings])

        def compute_us_per_flow(cpu_s: Sequence[float]) -> list[float]:
            return [1e6 * cores / max(rate, 1) for cores, rate in zip(compute_rates(cpu_s), per_second, strict=True)]

        active_cpu_s = [reading.cpu_s.get("active", 0.0) for reading in readings]
        wan_bytes_per_s = compute_rates([reading.wan_bytes for reading in readings])
        return SteadyResult(
            per_second=per_second,
            cpu_us=compute_us_per_flow([sum(reading.cpu_s.values()) for reading in readings]),
            cores={name: compute_rates([reading.cpu_s[name] for reading in readings]) for name in memory_mib},
            active_flows_per_cpu_s=[1e6 / cpu_us for cpu_us in compute_us_per_flow(active_cpu_s) if cpu_us],
            memory_mib=memory_mib,
            entries=[reading.entries for reading in readings],
            copy_ages_s=copy_ages_s,
            wan_bytes_per_s=wan_bytes_per_s if self._deployment.count_wan_bytes else [],
            long_flows=len(self._long_flows),
            survivors=survivors,
        )
