"""Measures what a deployment costs while no client sends a packet."""

import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import psutil

from tests.benchmarks.command_line import format_range
from tests.benchmarks.gateway_deployment import Deployment

_WARM_UP_S: Final = 10.0
"""Time for the work that follows a start, such as the first scans and probes."""
_PROCESS_CPU_CLOCK: Final = 2
"""The kernel's CPUCLOCK_SCHED, which has nanoseconds. The times in /proc are too coarse for an idle process."""


class _Reading(NamedTuple):
    cpu_s: float
    """Includes the threads that have ended, and the commands that the process has run."""
    thread_cpu_s: dict[tuple[str, str], float]
    """By the ID and the name of the thread."""
    wakeups: int


@dataclass(frozen=True)
class IdleResult:
    """The lists have one value for each window, and the dictionaries one for each process."""

    cpu_ms_per_s: list[float]
    """The CPU time of all replicating processes."""
    process_ms_per_s: dict[str, list[float]]
    thread_ms_per_s: dict[str, dict[str, float]]
    wakeups_per_s: dict[str, float]

    def __str__(self) -> str:
        lines = [f"{format_range(self.cpu_ms_per_s, '.1f')} ms of CPU time per second"]
        for name, values in self.process_ms_per_s.items():
            threads = ", ".join(f"{thread} {ms:.1f}" for thread, ms in self.thread_ms_per_s[name].items() if ms >= 0.05)
            lines.append(f"{name:10} {median(values):5.1f} ms/s, {self.wakeups_per_s[name]:3.0f} wakeups/s: {threads}")
        return "\n    ".join(lines)


def measure_idle(deployment: Deployment, window_s: float, windows: int) -> IdleResult:
    time.sleep(_WARM_UP_S)
    times_s: list[float] = []
    readings: dict[str, list[_Reading]] = {name: [] for name in deployment.processes}
    for number in range(windows + 1):
        time.sleep(window_s if number else 0)
        times_s.append(time.monotonic())
        for name, process in deployment.processes.items():
            readings[name].append(_read(process))
    processes = {
        name: [1000 * (own[i + 1].cpu_s - own[i].cpu_s) / (times_s[i + 1] - times_s[i]) for i in range(windows)]
        for name, own in readings.items()
    }
    duration_s = times_s[-1] - times_s[0]
    return IdleResult(
        cpu_ms_per_s=[sum(values) for values in zip(*processes.values(), strict=True)],
        process_ms_per_s=processes,
        thread_ms_per_s={name: _compare_threads(own[0], own[-1], duration_s) for name, own in readings.items()},
        wakeups_per_s={name: (own[-1].wakeups - own[0].wakeups) / duration_s for name, own in readings.items()},
    )


def _read(process: psutil.Process) -> _Reading:
    thread_cpu_s: dict[tuple[str, str], float] = {}
    wakeups = 0
    for task in Path(f"/proc/{process.pid}/task").iterdir():
        with suppress(OSError):  # the thread has just ended
            run_ns, _, timeslices = map(int, (task / "schedstat").read_text().split())
            thread_cpu_s[task.name, (task / "comm").read_text().strip()] = run_ns / 1e9
            wakeups += timeslices
    times = process.cpu_times()
    own_s = time.clock_gettime(~process.pid << 3 | _PROCESS_CPU_CLOCK)
    return _Reading(own_s + times.children_user + times.children_system, thread_cpu_s, wakeups)


def _compare_threads(first: _Reading, last: _Reading, duration_s: float) -> dict[str, float]:
    """Returns the ms per second of the threads with each name, the most expensive first."""
    totals_us = Counter[str]()
    for thread, cpu_s in last.thread_cpu_s.items():
        totals_us[thread[1]] += round(1e6 * (cpu_s - first.thread_cpu_s.get(thread, 0)))
    return {name: total_us / 1000 / duration_s for name, total_us in totals_us.most_common()}
