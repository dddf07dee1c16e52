"""Drives a `BackendPool` in virtual time."""

from collections import Counter
from dataclasses import replace

from rocinante.backends.backend_record import CheckOutcome, CheckResult
from rocinante.backends.policy import choose_backend
from rocinante.backends.pool import BackendPool, CheckKind, DiscoveredBackends, Instant
from rocinante.backends.report import build_entries
from rocinante.backends.settings import BackendConfig, BackendName, HealthCheckConfig, ServiceConfig
from rocinante.backends.votes import BackendVerdict
from rocinante.flows import Backend

A, B, C, D = BACKENDS = tuple(Backend(f"10.0.0.{number}", 80) for number in (5, 6, 7, 8))
NAME = BackendName("app.test", 80)
TTL_S = 600
SUSPECT = BackendVerdict(revision=4)
DOWN = BackendVerdict(is_down=True, revision=10, is_watched=True)
OUTCOMES = {
    "+": CheckOutcome.PASSED,
    "d": CheckOutcome.DRAINING,
    "r": CheckOutcome.REFUSED,
    "t": CheckOutcome.UNREACHABLE,
    "5": CheckOutcome.UNHEALTHY,
    "?": CheckOutcome.UNKNOWN,
}


class Host:
    """An agent's pool. It begins as the only observer, so its own result is a majority."""

    def __init__(self, *entries, **settings):
        self.now_s = 0.0
        self.config = ServiceConfig("web", (), ttl_s=TTL_S, **{"check": HealthCheckConfig()} | settings)
        self.pool = BackendPool(self.config)
        self.pool.apply_verdicts({}, is_alone=True)
        self.reload(*entries)

    def reload(self, *entries, response=(), is_new=False, has_failed=False):
        """Applies a file. `response` has the addresses of `NAME`, or is None if the lookup fails. With `has_failed`,
        they are those of the last successful lookup."""
        items = tuple(entry if isinstance(entry, BackendConfig) else BackendConfig(entry) for entry in entries)
        self.config = replace(self.config, backends=items)
        listed = {item.address: item for item in items if item.address != NAME}
        listed |= dict.fromkeys(response or (), BackendConfig(NAME))
        found = DiscoveredBackends(
            listed, [NAME.host] * (response is not None and not has_failed), [NAME.host] * is_new
        )
        self.pool.configure(self.config, found, self.now_s)
        self.pool.check_invariants()

    def resolve(self, response, times=1):
        for _ in range(times):
            self.wait(5)
            self.reload(NAME, response=response)

    def wait(self, seconds):
        self.now_s += seconds
        self.pool.advance(self.now_s)
        self.pool.check_invariants()

    def check(self, results, times=1, kind=CheckKind.REGULAR):
        """Runs one round per second. `results` has one of `OUTCOMES`, or a space, for each backend."""
        for _ in range(times):
            self.wait(1)
            pairs = zip(BACKENDS, results, strict=False)
            outcomes = {backend: CheckResult(OUTCOMES[code], code) for backend, code in pairs if code != " "}
            self.pool.record_checks(outcomes, kind, Instant(self.now_s, 1))
            self.pool.check_invariants()

    def hear(self, verdicts):
        """Applies the verdicts of a service with several observers, and returns the requested checks."""
        return self.pool.apply_verdicts(verdicts, is_alone=False)

    def decide(self, backend):
        pool = self.pool
        if pool.admit_request(backend):
            return "KEEP"
        return pool.decide(backend, self.now_s, reaches_observers=pool.is_connected).name

    def list_moved(self):
        return [backend for backend in self.pool.records if self.decide(backend) == "MOVE"]

    def count_choices(self, seeds=200):
        return Counter(choose_backend(self.pool, number.to_bytes(2)) for number in range(seeds))

    def list_choices(self):
        return sorted(self.count_choices(), key=str)

    def get_membership(self, backend):
        return record.membership.name if (record := self.pool.records.get(backend)) else None

    def get_entry(self, backend, *, is_occasional=False):
        return build_entries(self.pool, self.now_s, is_occasional=is_occasional).get(str(backend))
