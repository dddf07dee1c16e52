"""Decides whether this host has lost its path to the backends. Performs no I/O, and takes the time as an argument.

Failed checks alone do not show that, because the backends may be down for all balancers. Moving the traffic would then
not help, and withdrawing every gateway's route would end the connections that still work."""

from collections.abc import Iterable
from typing import Final

from rocinante.agents.balancer import constants
from rocinante.agents.balancer.serving import PASSED, UNKNOWN, Finding, Outcome, get_ip_version
from rocinante.backends.backend_record import BackendRecord, CheckOutcome, Health
from rocinante.backends.pool import BackendPool
from rocinante.backends.view import NO_FAILURE

DISPUTED: Final = Finding.failed("this host reaches no backend, although other balancers do: check its network")
ISOLATED: Final = Finding.failed("this host reaches neither a backend nor the cluster: check its network")


class ReachabilityMonitor:
    def __init__(self) -> None:
        self._suspicions: dict[int, tuple[Finding, float]] = {}
        """The suspicion about each family, and the time at which it began."""

    def check_path(self, pools: Iterable[BackendPool], now_s: float) -> Finding:
        pools = list(pools)
        versions = sorted({get_ip_version(item.address) for pool in pools for item in pool.config.listen}) or [4]
        return Finding.combine({version: self._check_family(pools, version, now_s) for version in versions})

    def _check_family(self, pools: list[BackendPool], version: int, now_s: float) -> Finding:
        checked = [(pool, check) for pool in pools if (check := pool.config.check)]
        records = [record for pool, _ in checked for record in pool.records.values()]
        suspicion = _find_suspicion([item for item in records if get_ip_version(item.backend.address) == version])
        if suspicion is ISOLATED:  # not if the other family's backends respond
            suspicion = ISOLATED if _find_suspicion(records) is ISOLATED else PASSED
        previous, since_s = self._suspicions.get(version, (UNKNOWN, now_s))
        since_s = since_s if suspicion is previous else now_s
        self._suspicions[version] = suspicion, since_s
        if suspicion.outcome is not Outcome.FAILED:
            return suspicion
        # Observers see a common failure, and its end, up to one check apart.
        check_s = max(check.interval_s + check.timeout_s for _, check in checked)
        wait_s = check_s + constants.DISPUTE_MARGIN_S if suspicion is DISPUTED else constants.ISOLATION_S
        return suspicion if now_s - since_s >= wait_s else UNKNOWN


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
