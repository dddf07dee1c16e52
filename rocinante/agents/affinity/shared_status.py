"""Connects a service's `BackendPool` to the cluster: applies the operator's states, publishes this host's check
results, and finds out whether the other observers agree with a failure."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.backends import BackendPool
from rocinante.agents.affinity.config import TCP_CHECK, ServiceConfig
from rocinante.client import Client
from rocinante.client.backends.follower import ServiceView, StatusFollower
from rocinante.client.backends.publisher import StatusPublisher
from rocinante.flows import Backend, FlowError
from rocinante.formats.backend_records import AFFINITY_AGENT, parse_backend_address
from rocinante.formats.backend_votes import BackendEntry, Vote
from rocinante.formats.backends import BackendState


class Verdict(Enum):
    """What happens to the stored sessions of a backend that fails here."""

    KEEP = auto()
    MOVE = auto()
    SUBSTITUTE = auto()
    """No other observer is reachable. Requests go to another backend, and the records stay as they are."""


class SharedStatus:
    """Runs on the event loop. `check` is called with a backend whose failure another observer has reported, and
    `on_states` after the operator's states have changed."""

    def __init__(
        self,
        config: ServiceConfig,
        pool: BackendPool,
        instance: int,
        check: Callable[[Backend], None],
        on_states: Callable[[], None],
    ) -> None:
        self.config = config
        self._pool = pool
        self._instance = instance
        self._check = check
        self._on_states = on_states
        self._client: Client | None = None
        self._workers: tuple[StatusFollower, StatusPublisher] | None = None
        self._view = ServiceView()
        self._view_changed = asyncio.Event()
        self._reported: dict[Backend, int] = {}
        self.passed: set[Backend] = set()
        """The reported backends that have passed a check since."""
        self.awaited_until_s: dict[Backend, float] = {}
        """Until when a client that was sent to a backend can still cause a session to be stored for it."""

    def connect(self, client: Client) -> None:
        """Starts following the cluster, or switches to another client."""
        if client is not self._client:
            self.close(withdraws=False)
            loop = asyncio.get_running_loop()

            def notify_loop() -> None:
                with suppress(RuntimeError):  # the loop has been closed
                    loop.call_soon_threadsafe(self._apply_view)

            name = self.config.name
            follower = StatusFollower(client._connection, name, self._instance, notify_loop)
            publisher = StatusPublisher(client._connection, name, AFFINITY_AGENT, self._instance, is_persistent=True)
            self._client = client
            self._workers = follower, publisher
            follower.start()

    def close(self, *, withdraws: bool = True) -> None:
        """Stops the threads. With `withdraws`, blocks briefly."""
        workers = self._workers
        self._workers = self._client = None
        if workers is not None:
            workers[0].close()
            workers[1].close(constants.WITHDRAW_WAIT_S, withdraws=withdraws)

    async def wait_loaded(self, timeout_s: float) -> None:
        await self._wait_for_view(lambda: self._view.is_loaded, time.monotonic() + timeout_s)

    async def _wait_for_view(self, condition: Callable[[], bool], deadline_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline_s - time.monotonic()):
                while not condition():
                    await self._view_changed.wait()

    def _apply_view(self) -> None:
        if self._workers is None or not (view := self._workers[0].view).is_loaded:
            return
        pool = self._pool
        previous = self._view
        self._view = view
        if view.states != previous.states or not previous.is_loaded:
            states = {parse_backend_address(address): state for address, state in view.states.items()}
            pool.closed = frozenset(states)
            pool.disabled = frozenset(backend for backend, state in states.items() if state is BackendState.DISABLED)
            self._on_states()
        pool.agreed_down = frozenset(filter(None, map(_parse_address, view.down if view.is_current else ())))
        reported = {backend: count for text, count in view.reported.items() if (backend := _parse_address(text))}
        for backend, count in reported.items():
            if count > self._reported.get(backend, 0) and backend in pool and backend not in pool.failures:
                self._check(backend)
        self._reported = reported
        if previous.is_listed and not view.is_listed:
            self._workers[1].restore()
        self.publish()
        self._view_changed.set()
        self._view_changed = asyncio.Event()

    def publish(self) -> None:
        """Updates this host's report from the pool. Only a change is written."""
        now_s = time.monotonic()
        self.passed.intersection_update(self._reported)
        self.awaited_until_s = {backend: end_s for backend, end_s in self.awaited_until_s.items() if end_s > now_s}
        if self._workers is None or not self._view.is_loaded:
            return
        pool = self._pool
        backends = {*pool.listed, *pool.failures, *self._reported, *self.awaited_until_s}
        self._workers[1].publish(
            {str(backend): self._build_entry(backend) for backend in backends},
            self._view.intents_digest,
            check_timeout_s=(self.config.check or TCP_CHECK).timeout_s,
            has_failover=self.config.has_failover,
        )

    def _build_entry(self, backend: Backend) -> BackendEntry:
        pool = self._pool
        config = pool.listed.get(backend)
        if (failure := pool.failures.get(backend)) is not None:
            vote = Vote.FAILING if failure.dead_since_s is None else Vote.DEAD
        elif backend not in pool:
            vote = Vote.ABSTAINING if backend in self._reported else Vote.UNCHECKED
        elif backend in self.passed:
            vote = Vote.PASSING
        else:
            vote = Vote.UP if self.config.check and backend in pool.up else Vote.UNCHECKED
        return BackendEntry(
            vote=vote,
            is_guest=config is None,
            is_draining=config is not None and config.is_draining,
            awaits_sessions=backend in pool.closed and backend in self.awaited_until_s,
            since_ms=failure.since_ms if failure else 0,
            cause=failure.cause if failure else "",
        )

    def await_session(self, backend: Backend, duration_s: float) -> None:
        """Keeps a drain of the backend from completing for `duration_s`."""
        self.awaited_until_s[backend] = max(time.monotonic() + duration_s, self.awaited_until_s.get(backend, 0.0))

    async def judge(self, backend: Backend) -> Verdict:
        """Returns the verdict on a backend that this host has found dead. Waits while the others may still respond."""
        failure = self._pool.failures.get(backend)
        if failure is None or failure.dead_since_s is None:
            return Verdict.KEEP
        address = str(backend)

        def is_agreed() -> bool:
            return self._view.is_alone or address in self._view.down

        if self._reaches_observers:
            deadline_s = failure.dead_since_s + self._view.response_wait_s + constants.VERDICT_MARGIN_S
            await self._wait_for_view(is_agreed, deadline_s)
        if self._pool.failures.get(backend) is not failure:
            return Verdict.KEEP
        if is_agreed():
            return Verdict.MOVE
        is_lasting = time.monotonic() - failure.dead_since_s >= constants.SUBSTITUTE_AFTER_S
        return Verdict.SUBSTITUTE if is_lasting and not self._reaches_observers else Verdict.KEEP

    @property
    def _reaches_observers(self) -> bool:
        if self._workers is None:
            return False
        follower, publisher = self._workers
        return follower.view.is_current and not publisher.problem


@lru_cache(maxsize=4 * constants.BACKENDS_MAX)
def _parse_address(text: str) -> Backend | None:
    try:
        return parse_backend_address(text)
    except FlowError:
        return None
