"""Replaces the cluster and the backends of a `BackendMonitor`."""

from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest import mock

from rocinante.agents.services import checker, constants, shared_status
from rocinante.agents.services.backend_monitor import BackendMonitor
from rocinante.agents.services.health_check import CheckPacer
from rocinante.agents.services.saved_state import ServiceState
from rocinante.backends.backend_record import PASSED, CheckOutcome, CheckResult
from rocinante.backends.records import BalancerIdentity
from rocinante.backends.settings import BackendConfig, HealthCheckConfig, ServiceConfig
from rocinante.backends.view import ServiceView
from rocinante.formats.backends import BackendState
from tests.unit.agents.affinity.pools import B

INSTANCE = 7
DRAINED = ServiceView(is_loaded=True, is_current=True, states={str(B): BackendState.DRAINING})


class Surroundings:
    """The cluster, the backends and the state directory of one agent."""

    def __init__(self, database, monkeypatch):
        self.state = ServiceState(database, "web")
        self.store = mock.AsyncMock(
            affinity=SimpleNamespace(ready=True, problem=None, get=lambda _: None, stats=SimpleNamespace(flows=0))
        )
        self.publisher = mock.Mock(problem="", denial="")
        self.follower = mock.Mock(view=DRAINED, denial="")
        self.checks = Counter()
        self.dead = set()
        self.last_check = None
        monkeypatch.setattr(shared_status, "StatusFollower", self._follow)
        monkeypatch.setattr(shared_status, "StatusPublisher", lambda *_, **_options: self.publisher)
        monkeypatch.setattr(checker, "check_backend", self._check)
        monkeypatch.setattr(constants, "LISTING_INTERVAL_S", 0.001)

    def _follow(self, _connection, _service, _instance, on_change):
        self.notify = self.follower.start = on_change
        return self.follower

    async def _check(self, backend, check, *_):
        self.checks[backend] += 1
        self.last_check = check
        return CheckResult(CheckOutcome.REFUSED, "refused") if backend in self.dead else PASSED

    def show(self, **fields):
        self.follower.view = self.follower.view._replace(**fields)
        self.notify()

    def get_entry(self, backend):
        return self.publisher.publish.call_args.args[0][str(backend)]

    @asynccontextmanager
    async def run(self, *backends, rules=None, **settings):
        settings = {"check": HealthCheckConfig(interval_s=3600)} | settings
        config = ServiceConfig("web", tuple(map(BackendConfig, backends)), **settings)
        monitor = BackendMonitor(
            config, self.store, self.state, mock.Mock(), CheckPacer(), BalancerIdentity(INSTANCE), rules
        )
        await monitor.start(config)
        try:
            yield monitor
        finally:
            await monitor.stop()
