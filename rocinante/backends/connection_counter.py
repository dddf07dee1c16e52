"""Turns scans of the socket table into the counts that a balancer reports.

A count of zero lets an operator stop the backend, so it must not miss a user. It must also be reachable while health
checks keep opening connections. The rules are:

- A count is unknown until a scan that began `CONNECTION_SETTLE_S` after the backend was first watched, and again
  after a failed scan.
- The first count includes every connection, and so does one of a backend that has just been given a request.
- Otherwise, a connection counts from the second scan that finds it. A health check ends before that.
- A change from zero is reported at once, and so is a change to zero unless the backend still gets requests. Other
  changes wait for `CONNECTION_REPORT_INTERVAL_S`, because each one is a write to the cluster."""

import math
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass

from rocinante.backends import constants
from rocinante.backends.votes import BackendEntry
from rocinante.flows import Backend


@dataclass(slots=True)
class _Count:
    watched_s: float
    cookies: Collection[int] = ()
    """The connections in the last scan."""
    reported: int | None = None
    reported_s: float = -math.inf


class ConnectionCounter:
    """Counts the connections to the backends to which a balancer sends no new sessions."""

    def __init__(self) -> None:
        self._counts: dict[Backend, _Count] = {}
        self.problem = ""
        """Why the last scan failed, or ""."""
        self.describe_owners: Callable[[Backend], str] = lambda _: ""
        """Returns a backend's `BackendEntry.owners`."""

    @property
    def backends(self) -> frozenset[Backend]:
        """The backends that the next scan must include."""
        return frozenset(self._counts)

    def watch(self, backends: Iterable[Backend], now_s: float) -> None:
        """Sets the backends that get no new sessions. Call it before each report, so that no count is outdated."""
        self._counts = {backend: self._counts.get(backend) or _Count(now_s) for backend in backends}

    def get_count(self, backend: Backend) -> int | None:
        """Returns the number to report, or None if it is unknown."""
        return count.reported if (count := self._counts.get(backend)) else None

    def add_count(self, entry: BackendEntry, backend: Backend) -> BackendEntry:
        count = self.get_count(backend)
        return entry._replace(connections=count, owners=self.describe_owners(backend) if count else "")

    @property
    def first_scan_due_s(self) -> float:
        """The time from which a scan gives a backend its first count, or infinity."""
        uncounted = (count.watched_s for count in self._counts.values() if count.reported is None)
        return math.inf if self.problem else min(uncounted, default=math.inf) + constants.CONNECTION_SETTLE_S

    def awaits_first_scan(self, now_s: float) -> bool:
        """Returns whether a scan would now give a backend its first count."""
        return now_s >= self.first_scan_due_s

    def record_scan(
        self, found: Mapping[Backend, Collection[int]], started_s: float, used: Container[Backend] = ()
    ) -> None:
        """Records the cookies that a scan has found. `used` has the backends that were given a request recently."""
        self.problem = ""
        for backend, count in self._counts.items():
            if backend not in found or started_s < count.watched_s + constants.CONNECTION_SETTLE_S:
                continue
            cookies = found[backend]
            if count.reported is None or backend in used:
                number = len(cookies)
            else:
                number = sum(map(count.cookies.__contains__, cookies))
            count.cookies = cookies
            _update_count(count, number, started_s, is_used=backend in used)

    def record_counts(self, counts: Mapping[Backend, int], started_s: float) -> None:
        """Records exact counts, which include no health check. An omitted backend has no connection."""
        self.problem = ""
        for backend, count in self._counts.items():
            if count.watched_s + constants.CONNECTION_SETTLE_S <= started_s:
                _update_count(count, counts.get(backend, 0), started_s, is_used=False)

    def record_failure(self, problem: str) -> None:
        """Makes all counts unknown until the next scan."""
        self.problem = problem
        self._counts = {backend: _Count(count.watched_s) for backend, count in self._counts.items()}


def _update_count(count: _Count, number: int, started_s: float, *, is_used: bool) -> None:
    is_due = started_s - count.reported_s >= constants.CONNECTION_REPORT_INTERVAL_S
    is_urgent = not count.reported or not (number or is_used)
    if number != count.reported and (is_due or is_urgent):
        count.reported = number
        count.reported_s = started_s


def compute_scan_pause(cpu_s: float) -> float:
    """Returns the time to wait after a scan that took this much CPU time."""
    return max(constants.CONNECTION_SCAN_INTERVAL_S, cpu_s / constants.CONNECTION_SCAN_CPU_SHARE)
