"""Tests that the result of a slow check never overrides what is known to be newer."""

import asyncio
import time
from collections import deque

import pytest

from rocinante.agents.services import checker
from rocinante.agents.services.checker import BackendChecker
from rocinante.agents.services.health_check import CheckPacer
from rocinante.backends.backend_record import CheckResult, Health
from rocinante.backends.settings import HealthCheckConfig
from rocinante.formats.backends import BackendState
from tests.support.event_loop import on_event_loop
from tests.unit.agents.affinity.pools import OUTCOMES, SUSPECT, A, B, Host


class Checks:
    """A checker for A and B, which are up. The test completes each check with one of `OUTCOMES`."""

    def __init__(self, monkeypatch):
        self.host = Host(A, B, check=HealthCheckConfig(rise=1, fall=1))
        self.host.check("++")
        self.record = self.host.pool.records[A]
        self.checker = BackendChecker(self.host.pool, CheckPacer(), list)
        self.pending = {A: deque(), B: deque()}
        monkeypatch.setattr(checker, "check_backend", self._check)

    async def _check(self, backend, *_):
        self.pending[backend].append(future := asyncio.get_running_loop().create_future())
        return await future

    async def complete(self, backend, code, index=0):
        await settle()
        self.pending[backend][index].set_result(CheckResult(OUTCOMES[code]))
        del self.pending[backend][index]
        await settle()

    async def start_round(self, *backends):
        task = asyncio.create_task(self.checker.run_round([self.host.pool.records[item] for item in backends]))
        await settle()
        return task

    async def run_round(self, code):
        task = await self.start_round(A)
        await self.complete(A, code, -1)
        await task

    async def connect(self, code):
        task = asyncio.create_task(self.checker.accepts_connections(A))
        await self.complete(A, code, -1)
        return await task

    async def confirm(self, code):
        self.checker.check_reported([A])
        await self.complete(A, code, -1)


async def settle():
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.fixture
def checks(monkeypatch):
    return Checks(monkeypatch)


@pytest.mark.parametrize(
    ("old", "method", "new", "health"),
    [
        ("+", "connect", "r", Health.DEAD),
        ("+", "confirm", "5", Health.FAILING),
        ("t", "confirm", "+", Health.UP),
        ("+", "confirm", "d", Health.UP),
        ("d", "confirm", "+", Health.UP),
        ("t", "connect", "r", Health.DEAD),
    ],
)
@on_event_loop
async def test_round_discards_a_result_that_a_newer_one_contradicts(checks, old, method, new, health):
    checks.host.hear({A: SUSPECT})
    slow_round = await checks.start_round(A, B)
    await checks.complete(A, old)
    await getattr(checks, method)(new)
    await checks.complete(B, "r")
    await slow_round
    record = checks.record
    assert record.health is health
    assert record.drains_itself == (new == "d")
    assert record.has_responded == (health is Health.UP)
    assert record.failure is None or record.failure.outcome is OUTCOMES[new]
    assert checks.host.pool.records[B].health is Health.DEAD
    await checks.run_round("+")
    assert record.health is Health.UP


@pytest.mark.parametrize(("method", "new"), [("confirm", "5"), ("confirm", "?"), ("connect", "+")])
@on_event_loop
async def test_round_counts_a_failure_that_nothing_contradicts(checks, method, new):
    slow_round = await checks.start_round(A, B)
    await checks.complete(A, "5")
    await getattr(checks, method)(new)
    await checks.complete(B, "+")
    await slow_round
    assert checks.record.health is Health.DEAD


@on_event_loop
async def test_round_discards_a_pass_from_during_a_check_that_then_fails(checks):
    checks.checker.check_reported([A])
    await settle()
    slow_round = await checks.start_round(A, B)
    await checks.complete(A, "+", -1)
    await checks.complete(A, "5")
    await checks.complete(B, "+")
    await slow_round
    assert checks.record.health is Health.FAILING


@on_event_loop
async def test_round_does_not_verify_a_backend_that_was_enabled_after_its_check(checks):
    pool = checks.host.pool
    pool.apply_states({A: BackendState.DISABLED})
    slow_round = await checks.start_round(A, B)
    await checks.complete(A, "+")
    pool.apply_states({})
    await checks.complete(B, "+")
    await slow_round
    assert pool.list_unverified() == [A]
    await checks.run_round("+")
    assert pool.list_unverified() == []


@on_event_loop
async def test_outdated_first_check_is_repeated_and_revives_no_backend(checks):
    first = asyncio.create_task(checks.checker.check_new_guest(A))
    await settle()
    for _ in range(2):
        assert not await checks.connect("r")
        await checks.complete(A, "+")
    await first
    assert checks.record.health is Health.DEAD


@on_event_loop
async def test_second_failed_connection_counts_although_the_check_passes(checks):
    attempt = asyncio.create_task(checks.checker.accepts_connections(A))
    await settle()
    for _ in range(2):
        assert checks.record.failure is None
        await checks.run_round("+")
        await checks.complete(A, "t")
    assert not await attempt
    assert checks.record.health is Health.DEAD


@on_event_loop
async def test_connection_attempt_is_not_repeated_for_a_pass_from_before_it(checks):
    slow_round = await checks.start_round(A, B)
    await checks.complete(A, "+")
    attempt = asyncio.create_task(checks.checker.accepts_connections(A))
    await checks.complete(B, "+")
    await slow_round
    await checks.complete(A, "t")
    assert not checks.pending[A]
    assert not await attempt


def test_rounds_of_all_services_come_to_coincide_and_are_never_late():
    pacer = CheckPacer()
    starts_s = [time.monotonic() + offset_s for offset_s in (0.02, 0.31, 0.6)]
    for _ in range(10):
        previous_s, starts_s = starts_s, [pacer.schedule_round(start_s, 1.0) for start_s in starts_s]
        assert all(0.899 < new_s - old_s < 1.001 for old_s, new_s in zip(previous_s, starts_s, strict=True))
    assert max(starts_s) - min(starts_s) < 1e-5
