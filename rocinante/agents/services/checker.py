"""Decides when to check a service's backends, and records the results in its `BackendPool`.

Checks of one backend overlap, and a round is recorded only when its slowest check ends. A result is *outdated* if a
recorded check that ended after it began had another outcome, or if the backend has been enabled since. A round discards
such a result. Any other check is repeated once, because a caller waits for it.

A successful connection attempt outdates nothing, because it proves no health. The second failure of a repeated check
always counts, because the service's check may use a port that still works. Regular checks start in small batches, so
an overloaded agent checks less often and still serves requests."""

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from rocinante.agents.services.backend_tls import TrustLoader
from rocinante.agents.services.health_check import CheckPacer, check_backend
from rocinante.backends.backend_record import PASSED, BackendRecord, CheckOutcome, CheckResult, Health
from rocinante.backends.pool import BackendPool, CheckKind, Instant
from rocinante.backends.settings import TCP_CHECK, HealthCheckConfig, Protocol
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState


class _Observation(NamedTuple):
    result: CheckResult
    start_tick: int
    end_tick: int
    was_enabled: bool
    """Whether the backend was enabled when the check began."""


class BackendChecker:
    """Runs on the event loop. `on_results` is called after results have been recorded."""

    def __init__(self, pool: BackendPool, pacer: CheckPacer, on_results: Callable[[], None]) -> None:
        self._pool = pool
        self._pacer = pacer
        self._on_results = on_results
        self.trust = TrustLoader(pool.config.name)
        self._running: dict[tuple[Backend, CheckKind], asyncio.Task[CheckResult]] = {}
        """The checks outside the rounds. Concurrent callers share one."""
        self._ticks = count()
        """Orders the starts and ends of checks."""
        self._last_seen: dict[Backend, dict[CheckOutcome, int]] = {}
        """The tick at which the latest recorded check with each outcome ended."""

    @property
    def _connection_check(self) -> HealthCheckConfig | None:
        """The check that shows whether a backend takes new clients. A UDP port responds only to the service's own
        check, so without one, nothing can be found out."""
        config = self._pool.config
        if config.protocol is not Protocol.UDP:
            return TCP_CHECK
        if config.check is None or config.check.protocol is Protocol.UDP:
            return config.check
        return replace(TCP_CHECK, port=config.check.port)

    async def run_round(self, records: Collection[BackendRecord]) -> None:
        """Runs the regular checks of these backends, and records them together."""
        config = self._pool.config
        trust = await self.trust.load(config.check or TCP_CHECK)
        self._pool.record_ca(trust.ca_digest if trust else "")
        self._last_seen = {backend: seen for backend, seen in self._last_seen.items() if backend in self._pool}
        if config.check is None:
            if records and all(map(_is_settled, self._pool.records.values())):
                return
            # Only a connection attempt shows when a failure ends, and `moveAfter` counts from its beginning.
            can_probe = config.move_after_s and self._connection_check
            assumed = {record.backend: PASSED for record in records if not (can_probe and record.failure)}
            self._pool.record_checks(assumed, CheckKind.SKIPPED, _read_clocks())
            records = [record for record in records if record.backend not in assumed]
        backends = [record.backend for record in records]
        checks = []
        async with asyncio.TaskGroup() as group:
            for backend in backends:
                await self._pacer.wait_for_turn()
                checks.append(group.create_task(self._check(backend, config.check or TCP_CHECK)))
        observed = {backend: check.result() for backend, check in zip(backends, checks, strict=True)}
        current = {backend: item for backend, item in observed.items() if not self._is_outdated(backend, item)}
        self._record(current, CheckKind.REGULAR)
        self._on_results()

    def check_reported(self, backends: Iterable[Backend]) -> None:
        """Starts the checks with which this host responds to another observer's report."""
        if (check := self._pool.config.check or self._connection_check) is not None:
            for backend in backends:
                self._start_check(backend, CheckKind.REQUESTED, check)

    async def check_new_guest(self, backend: Backend) -> None:
        if (check := self._pool.config.check) is None:
            self._pool.record_checks({backend: PASSED}, CheckKind.SKIPPED, _read_clocks())
        else:
            await asyncio.shield(self._start_check(backend, CheckKind.FIRST, check))

    async def accepts_connections(self, backend: Backend) -> bool:
        """Connects to a backend now, on the port that the proxy uses. For UDP, the service's check takes that role."""
        if (check := self._connection_check) is None:
            return True
        return not (await asyncio.shield(self._start_check(backend, CheckKind.CONNECTION, check))).is_failure

    def _start_check(self, backend: Backend, kind: CheckKind, check: HealthCheckConfig) -> asyncio.Task[CheckResult]:
        async def run() -> CheckResult:
            try:
                observation = await self._check(backend, check)
                if self._is_outdated(backend, observation):
                    observation = await self._check(backend, check)
            finally:
                del self._running[backend, kind]
            # A second failure counts in any case: the service's check may use a port that still works.
            if observation.result.is_failure or not self._is_outdated(backend, observation):
                self._record({backend: observation}, kind)
            self._on_results()
            return observation.result

        if (backend, kind) not in self._running:
            self._running[backend, kind] = asyncio.create_task(run())
        return self._running[backend, kind]

    async def _check(self, backend: Backend, check: HealthCheckConfig) -> _Observation:
        record = self._pool.records.get(backend) if not check.only_connects else None
        host = str(record.config.address) if record and record.config else ""
        trust = await self.trust.get(check) if check.protocol.uses_tls else None
        start_tick = next(self._ticks)
        was_enabled = self._is_enabled(backend)
        result = await check_backend(backend, check, host, trust.context if trust else None)
        if trust and not trust.ca_digest and result.is_pass:
            result = CheckResult(CheckOutcome.UNKNOWN, "the certificate cannot be verified without tls.ca")
        return _Observation(result, start_tick, next(self._ticks), was_enabled)

    def _is_enabled(self, backend: Backend) -> bool:
        return self._pool.states.get(backend, BackendState.ENABLED) is BackendState.ENABLED

    def _is_outdated(self, backend: Backend, observation: _Observation) -> bool:
        if self._is_enabled(backend) and not observation.was_enabled:  # the process may have been replaced
            return True
        return any(
            outcome is not observation.result.outcome and end_tick > observation.start_tick
            for outcome, end_tick in self._last_seen.get(backend, {}).items()
        )

    def _record(self, observations: Mapping[Backend, _Observation], kind: CheckKind) -> None:
        for backend, (result, _, end_tick, _) in observations.items():
            if result.is_failure or (result.is_pass and kind is not CheckKind.CONNECTION):  # the others prove nothing
                seen = self._last_seen.setdefault(backend, {})
                seen[result.outcome] = max(end_tick, seen.get(result.outcome, end_tick))
        results = {backend: observation.result for backend, observation in observations.items()}
        self._pool.record_checks(results, kind, _read_clocks())


def _is_settled(record: BackendRecord) -> bool:
    """Returns whether another assumed pass would change nothing."""
    return record.health is Health.UP and not (record.failure or record.is_newly_enabled or record.drains_itself)


def _read_clocks() -> Instant:
    return Instant(time.monotonic(), int(1000 * time.time()))
