"""Reports an affinity's state to the cluster, for `rocinante agent list`, the metrics and the web UI.

A report goes to one node, which relays it to the others (server/monitoring/balancers.py). The thread `affinity-report`
sends those of all affinities of a client together. A failed report never affects the affinity."""

import logging
import math
import os
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from rocinante.client import constants
from rocinante.client.affinity.assignment import AffinityStats
from rocinante.client.cluster import build_agent_report
from rocinante.client.connection import Connection
from rocinante.client.methods import REPORT_AGENT
from rocinante.client.shared_loop import SharedLoops
from rocinante.errors import InvalidArgument, PermissionDenied, RocinanteError
from rocinante.formats.agents import BALANCER_KIND, AgentView
from rocinante.formats.balancers import DEFAULT_NAME, RECENT_CONFLICTS_S
from rocinante.version import __version__

logger = logging.getLogger(__name__)


class ReportedAffinity(Protocol):
    """The properties of `FlowAffinity` that a report contains."""

    @property
    def name(self) -> str: ...
    @property
    def ready(self) -> bool: ...
    @property
    def age_s(self) -> float: ...
    @property
    def problem(self) -> RocinanteError | None: ...
    @property
    def stats(self) -> AffinityStats: ...


def seconds_until_report(instance: int, skipped: int = 0) -> float:
    """Returns the time until a balancer's next report. Reports are aligned to slots of the wall clock, because a node
    handles several that arrive together for much less CPU than it needs to wake up for each.
    `skipped` is the number of intervals without a report that follow each one."""
    interval_s = constants.AFFINITY_REPORT_INTERVAL_S * (1 + skipped)
    slot_s = interval_s * (instance % constants.AFFINITY_REPORT_SLOTS) / constants.AFFINITY_REPORT_SLOTS
    return (slot_s - time.time()) % interval_s


class AffinityReporter:
    """Reports until `finish` is called or the process exits."""

    def __init__(self, connection: Connection, affinity: ReportedAffinity) -> None:
        self._connection = connection
        self._affinity = affinity
        self._pid = os.getpid()
        self._place = f"pid {self._pid}"
        self._status_instance = ""
        self._get_program_problem: Callable[[], str] = str
        self._ends_with_connection = True
        """Whether SIGTERM may end the process without a last report, because an affinity has no signal handler."""
        self._instance = secrets.randbits(64) or 1
        self._started_s = time.monotonic()
        self._conflict_samples: deque[tuple[float, int]] = deque()
        """The time and the conflict count of each recent report."""
        self._old_conflicts = 0
        self._endpoint = ""
        """The node that accepted the last report."""
        self._due_s = self._started_s + constants.AFFINITY_FIRST_REPORT_S
        self._may_be_listed = False
        self._is_stopped = False
        self._finished = threading.Event()
        self._loop = _LOOPS.get(connection.caller)
        self._loop.add(self)

    def describe_program(self, name: str, status_instance: int, get_problem: Callable[[], str]) -> None:
        """Names the program that owns the affinity. It must report on its backends as `status_instance`, and close
        the affinity on SIGTERM, because any other exit counts as a crash. `get_problem` is called on the reporter's
        thread."""
        self._ends_with_connection = False
        self._status_instance = f"{status_instance:x}"
        self._place = f"{name}, pid {self._pid}"
        self._get_program_problem = get_problem

    def finish(self, timeout_s: float) -> None:
        """Tells the cluster that this balancer has closed, and waits for that. Idempotent."""
        if self._is_own_process:
            self._is_stopped = True
            self._loop.wake()
            self._finished.wait(timeout_s)

    @property
    def _is_own_process(self) -> bool:
        """False in a forked child, which with gevent inherits the thread."""
        return os.getpid() == self._pid

    def _report_if_due(self, slot: int) -> None:
        if self._is_stopped or self._connection.caller.closed:
            self._loop.remove(self)
            self._due_s = math.inf
            if self._may_be_listed and self._is_own_process:
                self._send_report(ends=True)
            self._finished.set()
        elif time.monotonic() >= self._due_s:
            self._may_be_listed = self._send_report()
            delay_s = seconds_until_report(slot) if self._may_be_listed else constants.AFFINITY_REPORT_REJECTED_S
            self._due_s = time.monotonic() + delay_s

    def _send_report(self, *, ends: bool = False) -> bool:
        """Tries each node until one accepts the report. Returns False if all reject it, as when the token may not
        write."""
        request = build_agent_report(self._build_view(), ends=ends)
        request.ends_with_connection = self._ends_with_connection
        router = self._connection.router
        tried: list[str] = []
        rejections = 0
        endpoint = self._endpoint if self._endpoint in router.endpoints else router.pick_endpoint()
        while endpoint:
            try:
                self._connection.query_node(REPORT_AGENT, request, endpoint, constants.AFFINITY_REQUEST_TIMEOUT_S)
            except RocinanteError as error:
                logger.debug("cannot report the flow affinity's state to %s: %s", endpoint, error.message)
                rejections += isinstance(error, InvalidArgument | PermissionDenied)
                tried.append(endpoint)
                endpoint = router.pick_endpoint(tried)
            else:
                self._endpoint = endpoint
                return True
        return rejections < len(tried)

    def _build_view(self) -> AgentView:
        affinity = self._affinity
        stats = affinity.stats
        age_s = affinity.age_s
        up_s = time.monotonic() - self._started_s
        problem = self._describe_problem(age_s)
        return AgentView(
            kind=BALANCER_KIND,
            name=affinity.name or DEFAULT_NAME,
            host=socket.gethostname() or "?",
            place=self._place,
            ready=not problem,
            problem=problem[: constants.AFFINITY_REPORT_PROBLEM_CHARS_MAX],
            about=f"flows in use: {stats.flows:,}",
            waiting=stats.pending,
            lag_ms=int(1000 * max(0.0, min(age_s, up_s))),
            up_ms=int(1000 * up_s),
            version=__version__,
            instance=self._instance,
            claims=stats.claims,
            fallbacks=stats.fallbacks,
            conflicts=stats.conflicts,
            recent_conflicts=self._count_recent_conflicts(stats.conflicts),
            pid=self._pid,
            status_instance=self._status_instance,
        )

    def _describe_problem(self, age_s: float) -> str:
        if (error := self._affinity.problem) is not None:
            return error.message
        if not self._affinity.ready or math.isinf(age_s):
            return "it is loading the flows"
        if age_s > constants.AFFINITY_REPORT_LAG_S_MAX:
            return f"its copy of the flows is {age_s:.0f} s old"
        return self._get_program_problem()

    def _count_recent_conflicts(self, conflicts: int) -> int:
        now_s = time.monotonic()
        self._conflict_samples.append((now_s, conflicts))
        while now_s - self._conflict_samples[0][0] > RECENT_CONFLICTS_S:
            _, self._old_conflicts = self._conflict_samples.popleft()
        return conflicts - self._old_conflicts


def _report_all(reporters: Sequence[AffinityReporter]) -> float:
    """All use the slot and the node of the first, so that a node that hangs delays the round only once."""
    first = reporters[0]
    for reporter in reporters:
        reporter._endpoint = first._endpoint
        reporter._report_if_due(first._instance)
        first._endpoint = reporter._endpoint
    return min(reporter._due_s for reporter in reporters) - time.monotonic()


_LOOPS: Final = SharedLoops(_report_all, thread_name="affinity-report")
