"""Decides whether this host has lost its path to the backends. Performs no I/O, and takes the time as an argument.

Failed checks alone do not show that, because the backends may be down for all balancers. Moving the traffic would then
not help, and withdrawing every gateway's route would end the connections that still work."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from rocinante.agents.balancer import constants
from rocinante.agents.balancer.serving import PASSED, UNKNOWN, Finding, Outcome
from rocinante.backends.backend_record import BackendRecord, CheckOutcome, Health
from rocinante.backends.pool import BackendPool
from rocinante.backends.view import NO_FAILURE

DISPUTED: Final = Finding.failed("this host reaches no backend, although other balancers do: check its network")
ISOLATED: Final = Finding.failed("this host reaches neither a backend nor the cluster: check its network")


class ReachabilityMonitor:
    def __init__(self) -> None:
        self._suspicion = UNKNOWN
        self._since_s = 0.0

    def check_path(self, pools: Iterable[BackendPool], now_s: float) -> Finding:
        checked = [(pool, check) for pool in pools if (check := pool.config.check)]
        suspicion = _find_suspicion([record for pool, _ in checked for record in pool.records.values()])
        if suspicion != self._suspicion:
            self._suspicion = suspicion
            self._since_s = now_s
        if suspicion.outcome is not Outcome.FAILED:
            return suspicion
        # Observers see a common failure, and its end, up to one check apart.
        check_s = max(check.interval_s + check.timeout_s for _, check in checked)
        wait_s = check_s + constants.DISPUTE_MARGIN_S if suspicion is DISPUTED else constants.ISOLATION_S
        return suspicion if now_s - self._since_s >= wait_s else UNKNOWN


def _find_suspicion(records: list[BackendRecord]) -> Finding:
    own = [record for record in records if not record.is_guest]
    if not own or any(record.health is Health.UP for record in own):
        return PASSED
    if any(record.health is not Health.DEAD for record in own):
        return UNKNOWN
    if any(record.verdict.revision and not record.verdict.is_watched for record in own):
        return DISPUTED
    if any(record.verdict != NO_FAILURE for record in own):
        return PASSED
    is_silent = all(record.failure and record.failure.outcome is CheckOutcome.UNREACHABLE for record in records)
    return ISOLATED if is_silent else PASSED
