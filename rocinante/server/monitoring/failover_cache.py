"""Shares one failover check among the metrics and the callers that poll, so that they take a bounded share of the CPU
time however large the fleet is. A small deployment's result is at most a fraction of a second old."""

import math
import threading
from collections.abc import Callable, Container
from dataclasses import replace

from rocinante.backends.evacuation.records import names_host
from rocinante.backends.failover import find_worst, summarize
from rocinante.flows.session import try_abbreviate
from rocinante.formats.failover import FailoverStatus
from rocinante.server.monitoring import constants


class FailoverCache:
    """Thread-safe. `check` returns the status of all services."""

    def __init__(self, check: Callable[[], FailoverStatus], monotonic: Callable[[], float]) -> None:
        self._check = check
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._status: FailoverStatus | None = None
        self._expires_s = -math.inf

    def get(self, services: Container[str] | None = None) -> FailoverStatus:
        """Returns a recent status of the services with these stored names, or of all."""
        with self._lock:
            if self._status is None or self._monotonic() >= self._expires_s:
                self._status = self._check()
                reports = sum(len(service.balancers) for service in self._status.services)
                self._expires_s = self._monotonic() + reports * constants.FAILOVER_REUSE_S_PER_REPORT
            status = self._status
        if services is None:
            return status
        selected = tuple(item for item in status.services if try_abbreviate(item.name) in services)
        outcome = find_worst(item.outcome for item in selected)
        balancers = [item for service in selected for item in service.balancers]
        moves = tuple(
            move
            for move in status.moves
            if any(names_host(move.place, item.host, item.datacenter) for item in balancers)
        )
        return replace(status, outcome=outcome, summary=summarize(selected), services=selected, moves=moves)
