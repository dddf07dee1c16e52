"""Turns the results of a Python balancer's health checks into votes, by the rules of the agents. Performs no I/O.

An agent responds to another observer's failure with a new check. The application decides when it checks, so here its
last result is the response, until that expires. The backend then has no result, and follows the verdict again."""

from collections.abc import Collection, Mapping

from rocinante.backends.backend_record import CheckResult, Health
from rocinante.backends.pool import BackendPool, CheckKind, DiscoveredBackends, Instant
from rocinante.backends.records import parse_address_keys
from rocinante.backends.report import add_votes
from rocinante.backends.settings import BackendConfig, ServiceConfig
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.flows import Backend


class OwnHealth:
    """`result_lifetime_s` is the time for which a result counts. Not thread-safe."""

    def __init__(self, service: str, result_lifetime_s: float) -> None:
        self.pool = BackendPool(ServiceConfig(service, ()))
        self._result_lifetime_s = result_lifetime_s
        self._expiry_s: dict[Backend, float] = {}

    def update(self, view: ServiceView, instance: int, listed: Collection[str], now_s: float) -> None:
        """Applies the cluster's view, the balancer's backends and the time."""
        pool = self.pool
        backends = {backend: BackendConfig(backend) for backend in parse_address_keys(dict.fromkeys(listed))}
        self._expiry_s = {key: end_s for key, end_s in self._expiry_s.items() if key in backends and now_s < end_s}
        for backend in pool.records.keys() - self._expiry_s.keys():
            pool.forget(backend)
        pool.configure(pool.config, DiscoveredBackends(backends), now_s)
        pool.apply_states(parse_address_keys(view.states))
        pool.follow_verdict(view, instance)
        pool.advance(now_s)

    def record(self, results: Mapping[Backend, CheckResult], kind: CheckKind, now: Instant) -> bool:
        """Records results that belong together. Returns False if they only confirm that the backends are up."""
        known = {backend: result for backend, result in results.items() if result.is_pass or result.is_failure}
        records = {backend: record for backend in known if (record := self.pool.records.get(backend))}
        self._expiry_s |= dict.fromkeys(records, now.monotonic_s + self._result_lifetime_s)
        is_up = all(record.health is Health.UP and not record.is_newly_enabled for record in records.values())
        if is_up and all(result.is_pass for result in known.values()):
            return False
        self.pool.record_checks(known, kind, now)
        return True

    def is_failing(self, backend: Backend) -> bool:
        record = self.pool.records.get(backend)
        return record is not None and record.failure is not None

    def add_votes(self, entries: Mapping[str, BackendEntry], now_s: float) -> dict[str, BackendEntry]:
        """Returns the entries of a balancer without checks, completed with the votes."""
        reported = set(map(str, self.pool.verdicts))
        responses: dict[int, int] = {Vote.UP: Vote.PASSING, Vote.UNCHECKED: Vote.ABSTAINING}
        return {
            address: entry._replace(vote=responses.get(entry.vote, entry.vote)) if address in reported else entry
            for address, entry in add_votes(entries, self.pool, now_s).items()
        }
