"""The local lookup with which a Python balancer follows drains and the agents' health checks."""

import os
import secrets
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import AbstractContextManager, suppress
from functools import lru_cache

from rocinante.backends.constants import CONNECTION_SETTLE_S
from rocinante.backends.policy import plan_from_view
from rocinante.backends.readiness import describe_proxy
from rocinante.backends.records import PYTHON_BALANCER, BalancerIdentity, parse_address_keys
from rocinante.backends.report import PlanReport
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendEntry
from rocinante.client import atfork, constants
from rocinante.client.affinity.arguments import parse_backend
from rocinante.client.backends.connection_counts import ConnectionCounts
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.backends.publisher import StatusPublisher
from rocinante.client.blocking_primitives import run_blocking, wait_for_result
from rocinante.client.connection import ClosingContext, Connection
from rocinante.client.shutdown import register_exit_hook
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend
from rocinante.flows.session import abbreviate_service
from rocinante.formats.backends import BackendPlan, BackendState


class BackendTracker(ClosingContext):
    """A local copy of the states of a service's backends. Created by `client.backends.track`.

    Lookups are thread-safe and never block. Until the copy is loaded, every backend counts as enabled. During an outage
    of the cluster, the states keep their last values and no backend counts as down. A forked child registers as a
    balancer of its own at its first lookup, and starts without connections."""

    def __init__(
        self, connection: Connection, service: str, backends: Iterable[Backend | str], counts_connections: bool = False
    ) -> None:
        abbreviate_service(service)
        self._connection = connection
        self._service = service
        self._counts_connections = counts_connections
        self._view = ServiceView()
        self._is_closed = False
        self.after_fork()
        self.set_backends(backends)
        self._start()
        atfork.register_fork_reset(self)
        connection.writers.add(self)

    def after_fork(self) -> None:
        """Resets the state in a forked child, which keeps the parent's view until it has loaded its own."""
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._counts = ConnectionCounts()
        self._sessions: int | None = None
        self._report = PlanReport()
        self._loaded: Future[None] = Future()
        self._workers: tuple[StatusFollower, StatusPublisher] | None = None

    def _start(self) -> None:
        with self._lock:
            if self._workers is None and not self._is_closed:
                instance = secrets.randbits(64) or 1
                follower = StatusFollower(self._connection, self._service, instance, self._apply_view, is_shared=False)
                publisher = StatusPublisher(
                    self._connection, self._service, PYTHON_BALANCER, BalancerIdentity(instance)
                )
                self._workers = follower, publisher
                follower.start()
                if self._counts_connections:
                    threading.Thread(target=self._report_counts, name="backend-count", daemon=True).start()
                register_exit_hook(self, handles_sigterm=False)

    def _apply_view(self) -> None:
        with self._lock:
            if self._workers is not None and (view := self._workers[0].view).is_loaded:
                if view is not self._view:
                    self._plan = plan_from_view(view, self._backends)
                    self._view = view
                self._workers[1].publish(
                    self._describe_backends(view),
                    view.intents_digest,
                    disruptions=view.disruptions,
                    counts_connections=self._counts_connections,
                    forget_after_s=constants.BACKEND_FORGET_AFTER_S,
                    readiness=describe_proxy()._replace(sessions=self._sessions),
                )
                if not self._loaded.done():
                    self._loaded.set_result(None)

    def _describe_backends(self, view: ServiceView) -> dict[str, BackendEntry]:
        now_s = time.monotonic()
        states = self._plan.out_of_service
        if self._counts_connections:
            self._report.counter.record_counts(parse_address_keys(self._counts.watch(states)), now_s)
        entries = self._report.build_entries(view, self._plan, self._backends, states, now_s)
        return entries if self._counts_connections else {address: entries[address] for address in self._backends}

    def _report_counts(self) -> None:
        counts = self._counts
        while counts is self._counts and not (self._is_closed or self._connection.caller.closed):
            counts.changed.wait(CONNECTION_SETTLE_S)
            counts.changed.clear()
            self._apply_view()
            time.sleep(constants.BACKEND_REPORT_PAUSE_S)

    def connection(self, backend: Backend | str) -> AbstractContextManager[None]:
        """Returns a context manager that counts one open connection to a backend, so that a drain waits for it. Enter
        it before you connect. Raises InvalidArgument unless the tracker was created with `counts_connections`."""
        if not self._counts_connections:
            raise InvalidArgument("counts_connections", "must be set in `track` before connections can be counted")
        self._get_view()
        return self._counts.count(_format_backend(backend))

    def set_backends(self, backends: Iterable[Backend | str]) -> None:
        """Replaces the list of this balancer's backends. Raises InvalidArgument."""
        if isinstance(backends, str | Backend):
            raise InvalidArgument("backends", "must be a list of backends")
        with self._lock:
            self._backends = dict.fromkeys(map(_format_backend, backends))
            self._plan = plan_from_view(self._view, self._backends)
            self._apply_view()

    def set_session_count(self, count: int) -> None:
        """Sets the number of sessions that this balancer serves, which `rocinante failover status` and the web UI show
        after its next report. Raises InvalidArgument."""
        if not isinstance(count, int) or not 0 <= count < 1 << 64:
            raise InvalidArgument("count", "must be a number of sessions")
        with self._lock:
            self._sessions = count
            self._apply_view()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until the states are loaded, by default for the client's timeout, and returns whether they are."""
        self._start()
        if timeout_s != 0:
            with suppress(FutureTimeoutError):
                wait_for_result(self._loaded, self._connection.caller.deadline(timeout_s).timeout_s)
        return self._loaded.done()

    def get_plan(self) -> BackendPlan:
        """Returns the backends for new sessions, and those whose sessions must move, as the agents choose them. Unlike
        `gets_new_sessions` and `keeps_sessions`, it avoids a flapping backend, and keeps serving if all checks fail."""
        self._get_view()
        return self._plan

    def gets_new_sessions(self, backend: Backend | str) -> bool:
        """Returns whether `choose` may pick a backend: it is enabled, not down, and does not drain itself."""
        view = self._get_view()
        address = _format_backend(backend)
        is_drained = address in view.states or (address in self._backends and address in self._plan.out_of_service)
        return not (is_drained or view.get_current_verdict(address).is_down)

    def keeps_sessions(self, backend: Backend | str) -> bool:
        """Returns False if a backend's flows should be reassigned: it is disabled, or it is down and the agents move
        its sessions."""
        view = self._get_view()
        address = _format_backend(backend)
        is_disabled = view.states.get(address) is BackendState.DISABLED
        return not (is_disabled or view.get_current_verdict(address).moves_sessions)

    def _get_view(self) -> ServiceView:
        if self._workers is None:
            self._start()
        return self._view

    def close(self) -> None:
        """Unregisters this balancer, and stops the threads. Idempotent."""
        with self._lock:
            workers = None if self._is_closed else self._workers
            self._is_closed = True
        self._counts.changed.set()
        if workers is not None:
            follower, publisher = workers
            follower.close()
            run_blocking(lambda: publisher.close(constants.CLIENT_CLOSE_TIMEOUT_S))

    def finish(self) -> None:
        """Closes the tracker when its process exits."""
        if os.getpid() == self._pid:
            self.close()


@lru_cache(maxsize=4096)
def _format_backend(backend: Backend | str) -> str:
    return str(parse_backend(backend))
