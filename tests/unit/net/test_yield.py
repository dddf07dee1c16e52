"""Tests that the sender of an urgent message yields the CPU to the threads it woke, unless yielding is slow."""

from __future__ import annotations

import os
import time

import pytest

from rocinante.net.scheduler import _GivingWay


def test_nobody_gives_way_for_a_second_after_that_took_long(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s, takes_s, gave_way = 100.0, 0.0002, 0

    def give_way() -> None:
        nonlocal now_s, gave_way
        now_s += takes_s
        gave_way += 1

    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    monkeypatch.setattr(os, "sched_yield", give_way)
    giving_way = _GivingWay()
    for _ in range(3):
        giving_way()
    assert gave_way == 3
    takes_s = 0.003  # a CPU-bound process shares the CPU
    for _ in range(100):
        giving_way()
        now_s += 0.005
    assert gave_way == 4
    now_s += 0.6
    giving_way()
    assert gave_way == 5
