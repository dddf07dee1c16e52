"""The local lookup with which a Python balancer follows drains, and shares the health of its backends."""

import math
import os
import threading
import time
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from functools import lru_cache

from rocinante.backends.backend_record import CheckResult
from rocinante.backends.constants import CHECK_TIMEOUT_S, CONNECTION_SETTLE_S
from rocinante.backends.policy import plan_from_view
from rocinante.backends.pool import CheckKind, Instant
from rocinante.backends.readiness import describe_proxy
from rocinante.backends.records import PYTHON_BALANCER, encode_confirmation, parse_address_keys
from rocinante.backends.report import PlanReport, find_report_due_s
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendEntry
from rocinante.client import atfork, constants
from rocinante.client.affinity.arguments import parse_backend
from rocinante.client.backends.check_rounds import CheckRounds, HealthCheck, judge_result
from rocinante.client.backends.connection_counts import ConnectionCounts
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.backends.own_health import OwnHealth
from rocinante.client.backends.process_slot import ProcessSlot
from rocinante.client.backends.publisher import StatusPublisher
from rocinante.client.blocking_primitives import TaskAwareEvent, run_blocking
from rocinante.client.callbacks import find_event_loop
from rocinante.client.connection import ClosingContext, Connection
from rocinante.client.denials import wait_unless_denied
from rocinante.client.key_types import Ttl, ttl_to_exact_seconds
from rocinante.client.shutdown import register_exit_hook
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend
from rocinante.flows.session import abbreviate_service
from rocinante.formats.backends import BackendPlan, BackendState
from rocinante.limits import FORGET_AFTER_S_MAX


class BackendTracker(ClosingContext):
    """A local copy of the states of a service's backends. Created by `client.backends.track`.

    Lookups are thread-safe and never block. Until the copy is loaded, every backend counts as enabled. During an outage
    of the cluster, the states keep their last values, and only this balancer's own checks find a backend down. A forked
    child registers as a balancer of its own at its first lookup, and starts without connections and results."""

    _slot: ProcessSlot | None = None

    def __init__(
        self,
        connection: Connection,
        service: str,
        backends: Iterable[Backend | str],
        counts_connections: bool = False,
        check: HealthCheck | None = None,
        check_interval_s: float = constants.BACKEND_CHECK_INTERVAL_S,
        forget_after: Ttl | None = None,
    ) -> None:
        abbreviate_service(service)
        if not 0 < check_interval_s <= constants.BACKEND_CHECK_INTERVAL_S_MAX:
            raise InvalidArgument("check_interval_s", f"is {check_interval_s!r}, must be above 0 and at most an hour")
        self._connection = connection
        self._service = service
        self._counts_connections = counts_connections
        self._check = check
        self._check_loop = None if check is None else find_event_loop(check, "check")
        self._check_interval_s = check_interval_s
        self._forget_after_s = _parse_forget_after(forget_after)
        self._view = ServiceView()
        self._is_closed = False
        self._reset_state()
        self.set_backends(backends)
        self._start()
        atfork.register_fork_reset(self)
        connection.writers.add(self)

    def after_fork(self) -> None:
        """Resets the state in a forked child, which keeps the parent's view until it has loaded its own."""
        if self._slot is not None:
            self._slot.release()
        self._check_loop = None  # it does not run in the child
        self._reset_state()

    def _reset_state(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._counts = ConnectionCounts()
        self._sessions: int | None = None
        self._report = PlanReport()
        self._health: OwnHealth | None = None
        """Exists once the balancer has a check, or has reported a result."""
        self._is_updating = False
        self._instance = 0
        self._loaded = TaskAwareEvent()
        self._closed = threading.Event()
        self._workers: tuple[StatusFollower, StatusPublisher] | None = None

    def _start(self) -> None:
        with self._lock:
            if self._workers is not None or self._is_closed:
                return
            self._slot = ProcessSlot(self._service)
            self._instance = self._slot.identity.instance
            follower = StatusFollower(self._connection, self._service, self._instance, self._update, is_shared=False)
            publisher = StatusPublisher(self._connection, self._service, PYTHON_BALANCER, self._slot.identity)
            self._workers = follower, publisher
            if self._check is not None:
                rounds = CheckRounds(self._check, self._check_interval_s, self._check_loop)
                arguments = rounds, self._begin_observing()
                threading.Thread(target=self._run_checks, args=arguments, name="backend-checks", daemon=True).start()
            follower.start()
            if self._counts_connections:
                self._start_updates()
            register_exit_hook(self, handles_sigterm=False)

    def _begin_observing(self) -> OwnHealth:
        if self._health is None:
            lifetime_s = max(constants.BACKEND_RESULT_LIFETIME_S, 3 * self._check_interval_s)
            self._health = OwnHealth(self._service, lifetime_s)
            self._update()
            self._start_updates()
        return self._health

    def _start_updates(self) -> None:
        if not self._is_updating:
            self._is_updating = True
            threading.Thread(target=self._run_updates, name="backend-count", daemon=True).start()

    def _is_running(self, counts: ConnectionCounts) -> bool:
        """Returns whether a thread that has begun with these counts must continue. With gevent, it survives a fork."""
        return counts is self._counts and not (self._is_closed or self._connection.caller.closed)

    def _run_updates(self) -> None:
        """Reports the connections, and what time changes about the results."""
        counts = self._counts
        while self._is_running(counts):
            counts.changed.wait(CONNECTION_SETTLE_S)
            counts.changed.clear()
            self._update()
            time.sleep(constants.BACKEND_REPORT_PAUSE_S)

    def _run_checks(self, rounds: CheckRounds, health: OwnHealth) -> None:
        counts = self._counts
        while self._is_running(counts):
            due_s = time.monotonic() + self._check_interval_s
            states = self._view.states
            results = rounds.run_round(parse_address_keys(self._backends))
            with self._lock:  # a backend that has been enabled during its check may be a new process
                enabled = states.keys() - self._view.states.keys()
                current = {backend: result for backend, result in results.items() if str(backend) not in enabled}
                self._record(health, current, CheckKind.REGULAR)
            self._closed.wait(max(due_s - time.monotonic(), 0.0))

    def _record(self, health: OwnHealth, results: dict[Backend, CheckResult], kind: CheckKind) -> None:
        if health.record(results, kind, Instant(time.monotonic(), int(1000 * time.time()))):
            self._update()

    def _update(self, *, has_new_backends: bool = False) -> None:
        """Recomputes the plan from the latest view and results, and publishes the report."""
        with self._lock:
            loaded = self._workers[0].view if self._workers is not None else ServiceView()
            view = loaded if loaded.is_loaded else self._view
            now_s, health = time.monotonic(), self._health
            if health is not None:
                health.update(view, self._instance, self._backends, now_s)
                self._plan = plan_from_view(view, self._backends, health.pool, now_s)
            elif has_new_backends or view is not self._view:
                self._plan = plan_from_view(view, self._backends)
            self._view = view
            if self._workers is not None and loaded.is_loaded:
                self._publish(self._workers[1], view, now_s)
                self._loaded.set()

    def _publish(self, publisher: StatusPublisher, view: ServiceView, now_s: float) -> None:
        health = self._health
        entries = self._describe_backends(view, now_s)
        is_confirmed = health is None or not health.pool.list_unverified()
        publisher.publish(
            entries if health is None else health.add_votes(entries, now_s),
            encode_confirmation(view.intents_digest, is_confirmed=is_confirmed),
            disruptions=view.disruptions,
            check_timeout_s=0.0 if health is None else CHECK_TIMEOUT_S,
            check_group=0 if health is None else self._instance % 2**32 or 1,  # no other balancer has the same check
            due_s=math.inf if health is None else find_report_due_s(health.pool, now_s),
            counts_connections=self._counts_connections,
            forget_after_s=self._forget_after_s,
            readiness=describe_proxy()._replace(sessions=self._sessions),
        )

    def _describe_backends(self, view: ServiceView, now_s: float) -> dict[str, BackendEntry]:
        states = self._plan.out_of_service
        if self._counts_connections:
            self._report.counter.record_counts(parse_address_keys(self._counts.watch(states)), now_s)
        entries = self._report.build_entries(view, self._plan, self._backends, states, now_s)
        return entries if self._counts_connections else {address: entries[address] for address in self._backends}

    def report_health(self, backend: Backend | str, result: bool | BaseException) -> None:
        """Reports the result of the balancer's own check: True, False, or the exception with which it has failed.

        Unlike the results of `track`'s `check`, one failure suffices. A result counts for 30 s, or for three times
        `check_interval_s` if that is longer. It is ignored unless this balancer lists the backend."""
        if not isinstance(result, bool | BaseException):
            raise InvalidArgument("result", f"must be True, False or an exception, not {type(result).__name__}")
        results = {parse_backend(backend, "backend"): judge_result(result)}
        self._get_view()
        with self._lock:
            if not self._is_closed:
                self._record(self._begin_observing(), results, CheckKind.FIRST)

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
            self._update(has_new_backends=True)

    def set_session_count(self, count: int) -> None:
        """Sets the number of sessions that this balancer serves, which `rocinante failover status` and the web UI show
        after its next report. Raises InvalidArgument."""
        if not isinstance(count, int) or not 0 <= count < 1 << 64:
            raise InvalidArgument("count", "must be a number of sessions")
        with self._lock:
            self._sessions = count
            self._update()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until the states are loaded, by default for the client's timeout, and returns whether they are. Raises
        Unauthenticated or PermissionDenied if the token does not let this process be a balancer of the service."""
        self._start()
        if timeout_s == 0 or (workers := self._workers) is None:
            return self._loaded.is_set()
        follower, publisher = workers
        deadline = self._connection.caller.deadline(timeout_s)
        if wait_unless_denied(self._loaded.wait, lambda: follower.problem, deadline):
            wait_unless_denied(publisher.first_write.wait, lambda: publisher.error, deadline)
        return self._loaded.is_set()

    def get_plan(self) -> BackendPlan:
        """Returns the backends for new sessions, and those whose sessions must move, as the agents choose them. Unlike
        `gets_new_sessions` and `keeps_sessions`, it avoids a flapping backend, and keeps serving if all checks fail."""
        self._get_view()
        return self._plan

    def gets_new_sessions(self, backend: Backend | str) -> bool:
        """Returns whether `choose` may pick a backend: it is enabled and healthy, and does not drain itself."""
        view = self._get_view()
        address = _format_backend(backend)
        is_drained = address in view.states or (address in self._backends and address in self._plan.out_of_service)
        is_failing = self._health is not None and self._health.is_failing(parse_backend(address))
        return not (is_drained or is_failing or view.get_current_verdict(address).is_down)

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
        self._closed.set()
        if workers is not None:
            follower, publisher = workers
            follower.close()
            try:
                run_blocking(lambda: publisher.close(constants.CLIENT_CLOSE_TIMEOUT_S))
            finally:
                if self._slot is not None:
                    self._slot.release()

    def finish(self) -> None:
        """Closes the tracker when its process exits."""
        if os.getpid() == self._pid:
            self.close()


def _parse_forget_after(forget_after: Ttl | None) -> float:
    """Returns the seconds for a report, in which 0 is the maximum."""
    if forget_after is None:
        return 0.0
    with suppress(InvalidArgument):
        if 1 <= (seconds := ttl_to_exact_seconds(forget_after)) <= FORGET_AFTER_S_MAX:
            return seconds
    raise InvalidArgument("forget_after", f"is {forget_after!r}, must be a duration from 1s to 168h, such as 5m")


@lru_cache(maxsize=4096)
def _format_backend(backend: Backend | str) -> str:
    return str(parse_backend(backend))
