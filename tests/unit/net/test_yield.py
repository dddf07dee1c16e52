"""Tests that the sender of an urgent message yields the CPU to the threads it woke, unless yielding is slow."""

import os
import time

import pytest

from rocinante.net.scheduler import _CpuYielder


def test_slow_sched_yield_disables_cpu_yielding_for_one_second(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s, yield_duration_s, yield_count = 100.0, 0.0002, 0

    def fake_sched_yield() -> None:
        nonlocal now_s, yield_count
        now_s += yield_duration_s
        yield_count += 1

    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    monkeypatch.setattr(os, "sched_yield", fake_sched_yield)
    yield_cpu = _CpuYielder()
    for _ in range(3):
        yield_cpu()
    assert yield_count == 3
    yield_duration_s = 0.003  # a CPU-bound process shares the CPU
    for _ in range(100):
        yield_cpu()
        now_s += 0.005
    assert yield_count == 4
    now_s += 0.6
    yield_cpu()
    assert yield_count == 5
