"""Tests when a kernel balancer applies, cuts and counts, and what it reports meanwhile. The time is virtual."""

import asyncio
import threading
import time
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from rocinante.agents.balancer import constants
from rocinante.agents.balancer.service_rules import ServiceRules
from rocinante.agents.balancer.synchronizer import BalancedService, DataPlaneSynchronizer
from rocinante.agents.services import constants as service_constants
from rocinante.agents.services import shared_status
from rocinante.agents.services.saved_state import StateDatabase
from rocinante.backends.backend_record import PASSED, CheckOutcome, CheckResult
from rocinante.backends.constants import CONNECTION_SETTLE_S
from rocinante.backends.pool import CheckKind, Instant
from rocinante.backends.records import CONNTRACK_AGENT, IPVS_AGENT
from rocinante.backends.settings import BackendConfig, Protocol, ServiceConfig
from rocinante.backends.verdicts import ServiceVerdict
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import Vote
from rocinante.errors import Unavailable
from rocinante.formats.backends import BackendState
from tests.support.event_loop import on_event_loop
from tests.support.polling import TIMEOUT_S
from tests.unit.agents.affinity.pools import DOWN, A, B, C
from tests.unit.agents.affinity.surroundings import Surroundings
from tests.unit.agents.balancer.fake_plane import FakePlane

DRAINING, DISABLED = BackendState.DRAINING, BackendState.DISABLED


class Gateway(Surroundings):
    def __init__(self, database, monkeypatch):
        super().__init__(database, monkeypatch)
        self.follower.view = ServiceView(is_loaded=True, is_current=True)
        self.database = database
        self.plane = FakePlane()
        self.take_scanned_counts = None
        self.idle_times = {}
        self.now_s = time.monotonic()
        monkeypatch.setattr(service_constants, "LISTING_INTERVAL_S", 3600)
        monkeypatch.setattr(shared_status, "time", SimpleNamespace(monotonic=lambda: self.now_s, time=time.time))

    @asynccontextmanager
    async def start(self, kind="test agent", **settings):
        """Runs one process of the agent."""
        self.store.affinity.ready = self.follower.view.is_loaded
        rules = ServiceRules(ServiceConfig("web", (), **settings), kind, list)
        async with self.run(A, B, rules=rules, **settings) as monitor:
            self.monitor = monitor
            sync = DataPlaneSynchronizer(
                self.plane, self.database, lambda: self.now_s, self.take_scanned_counts, lambda: self.idle_times
            )
            with closing(sync) as self.sync:
                self.sync.set_services({"web": BalancedService(monitor, rules)})
                await self.step()
                yield

    async def step(self, seconds=0.0):
        self.now_s += seconds
        self.sync.request_verification()
        await self.sync.step()

    async def declare_dead(self, backend):
        await self.fail_checks(backend)
        await self.step()

    def revive(self, backend):
        self.dead.discard(backend)
        self.monitor.pool.record_checks({backend: PASSED}, CheckKind.REGULAR, Instant(self.now_s, 1))
        self.show(verdict=ServiceVerdict())
        self.monitor.status.publish()

    async def fail_checks(self, backend):
        """Fails a backend's checks, and makes the observers agree."""
        pool = self.monitor.pool
        self.dead.add(backend)
        for _ in range(2):
            result = CheckResult(CheckOutcome.REFUSED, "refused")
            pool.record_checks({backend: result}, CheckKind.REGULAR, Instant(self.now_s, 1))
        self.show(verdict=ServiceVerdict(backends={str(backend): DOWN}))
        await asyncio.sleep(0)

    async def reload(self, *backends):
        await self.monitor.start(replace(self.monitor.pool.config, backends=tuple(map(BackendConfig, backends))))

    async def set_states(self, states):
        digest = self.follower.view.intents_digest + 2
        self.show(states={str(key): value for key, value in states.items()}, intents_digest=digest)
        await asyncio.sleep(0)
        async with asyncio.timeout(TIMEOUT_S):
            while self.monitor.pool.list_unverified():  # so that only the rules can delay a confirmation
                await asyncio.sleep(0)

    @asynccontextmanager
    async def pause_in(self, operation, seconds=0.0):
        """Runs a step, which stays in an operation of the data plane during the context."""
        entered, resumed = threading.Event(), threading.Event()
        self.plane.hooks[operation] = lambda: (entered.set(), resumed.wait(TIMEOUT_S))
        step = asyncio.create_task(self.step(seconds))
        try:
            assert await asyncio.to_thread(entered.wait, TIMEOUT_S)
            yield
        finally:
            del self.plane.hooks[operation]
            resumed.set()
            await step

    @property
    def is_confirmed(self):
        return self.publisher.publish.call_args.args[1] == self.follower.view.intents_digest

    def get_count(self, backend):
        entries = self.publisher.publish.call_args.args[0]
        if self.publisher.publish.call_args.kwargs["problem"]:
            return None
        return entries[str(backend)].connections if str(backend) in entries else 0


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    with closing(StateDatabase()) as database:
        database.open(tmp_path, ["127.0.0.1:1"])
        yield Gateway(database, monkeypatch)


@on_event_loop
async def test_drain_is_confirmed_and_counted_only_after_it_is_applied(gateway):
    async with gateway.start():
        gateway.plane.flows[B] = 2
        await gateway.set_states({B: DRAINING})
        async with gateway.pause_in("apply", seconds=10):
            assert not gateway.is_confirmed
        assert gateway.is_confirmed
        assert gateway.get_count(B) is None
        await gateway.step(0.6)
        assert gateway.get_count(B) == 2
        gateway.plane.flows.clear()
        await gateway.step(0.6)
        assert gateway.get_count(B) == 0
        assert not gateway.plane.calls["cut"]


@on_event_loop
async def test_enabling_is_confirmed_only_after_it_is_applied(gateway):
    async with gateway.start():
        await gateway.set_states({B: DRAINING})
        await gateway.step()
        await gateway.set_states({})
        assert not gateway.is_confirmed
        await gateway.step()
        assert gateway.is_confirmed


@on_event_loop
async def test_new_backend_is_not_ready_until_the_rules_have_it(gateway):
    async with gateway.start():
        await gateway.reload(A, B, C)
        assert gateway.get_entry(C).vote == Vote.UP
        assert not gateway.is_confirmed
        async with gateway.pause_in("apply"):
            assert not gateway.is_confirmed
        assert gateway.is_confirmed


@on_event_loop
async def test_backend_that_returns_while_its_removal_is_applied_is_not_ready(gateway):
    async with gateway.start():
        await gateway.reload(A)
        async with gateway.pause_in("apply"):
            await gateway.reload(A, B)
            assert not gateway.is_confirmed
        assert not gateway.is_confirmed
        await gateway.step()
        assert gateway.is_confirmed


@on_event_loop
async def test_state_that_changes_no_rule_is_confirmed_at_once(gateway):
    gateway.dead.add(B)
    async with gateway.start():
        await gateway.set_states({B: DRAINING})
        assert gateway.is_confirmed


@on_event_loop
async def test_second_drain_is_not_confirmed_while_the_enabling_is_applied(gateway):
    async with gateway.start():
        await gateway.set_states({B: DRAINING})
        await gateway.step()
        await gateway.set_states({})
        async with gateway.pause_in("apply"):
            await gateway.set_states({B: DRAINING})
            assert not gateway.is_confirmed
        assert not gateway.is_confirmed
        await gateway.step()
        assert gateway.is_confirmed


@on_event_loop
async def test_failed_apply_confirms_and_cuts_nothing_until_a_retry_succeeds(gateway):
    async with gateway.start():
        gateway.plane.flows[B] = 2
        gateway.plane.failing.add("apply")
        await gateway.set_states({B: DISABLED})
        await gateway.step(1)
        await gateway.step(0.1)
        assert gateway.plane.calls["apply"] == 2
        assert gateway.sync.problem == "cannot apply the rules: apply is broken"
        assert not gateway.is_confirmed
        assert gateway.get_count(C) is None
        assert gateway.plane.flows[B] == 2
        gateway.plane.failing.clear()
        await gateway.step(1)
        assert not gateway.sync.problem
        assert gateway.is_confirmed
        assert not gateway.plane.flows


@on_event_loop
async def test_operation_that_hangs_counts_as_failed(gateway, monkeypatch):
    async with gateway.start():
        released = threading.Event()
        gateway.plane.hooks["count"] = lambda: released.wait(TIMEOUT_S)
        monkeypatch.setattr(constants, "OPERATION_TIMEOUT_S", 0.01)
        gateway.sync.recount()
        await gateway.step()
        released.set()
        assert "no result within" in gateway.sync.problem


@on_event_loop
async def test_lost_rules_are_restored(gateway):
    async with gateway.start():
        gateway.plane.plan = None
        await gateway.step(0.6)
        assert gateway.plane.targets == {A, B}
        assert gateway.sync.totals["restores"] == 1


@on_event_loop
async def test_failed_count_is_unknown(gateway):
    async with gateway.start():
        await gateway.set_states({B: DRAINING})
        await gateway.step()
        await gateway.step(0.6)
        assert gateway.get_count(B) == 0
        gateway.plane.failing.add("count")
        await gateway.step(3)
        assert gateway.get_count(B) is None
        assert "count is broken" in gateway.sync.problem
        gateway.plane.failing.clear()
        await gateway.step(0.6)
        assert gateway.get_count(B) == 0
        assert not gateway.sync.problem


@on_event_loop
async def test_recount_discards_a_count_in_progress(gateway):
    async with gateway.start():
        async with gateway.pause_in("count", seconds=3):
            gateway.sync.recount()
        assert gateway.get_count(C) is None
        await gateway.step()
        assert gateway.get_count(C) == 0


@on_event_loop
async def test_flows_of_an_unknown_backend_count_and_stay(gateway):
    gateway.plane.flows[C] = 5
    async with gateway.start():
        assert gateway.get_count(C) is None
        await gateway.step(0.6)
        assert gateway.get_count(C) == 5


@on_event_loop
async def test_flows_that_reappear_are_cut_again(gateway):
    async with gateway.start():
        await gateway.set_states({C: DISABLED})
        for seconds in (0, 0.6, 3):
            await gateway.step(seconds)
        assert gateway.plane.calls["cut"] == 1
        gateway.plane.flows[C] = 5
        await gateway.step(3)
        await gateway.step()
        assert gateway.sync.totals["cuts"] == 5


@pytest.mark.parametrize(("protocol", "is_repeated"), [(Protocol.TCP, False), (Protocol.UDP, True)])
@on_event_loop
async def test_flows_of_a_dead_backend_are_cut_repeatedly_only_for_udp(gateway, protocol, is_repeated):
    gateway.plane.flows[B] = 2
    async with gateway.start(protocol=protocol):
        assert not gateway.plane.calls["cut"]
        await gateway.declare_dead(B)
        assert gateway.plane.calls["cut"] == 1
        gateway.plane.calls.clear()
        for _ in range(10):
            await gateway.step(0.6)
        assert (gateway.plane.calls["cut"] >= 8) if is_repeated else (gateway.plane.calls["cut"] == 0)
        assert (gateway.plane.calls["count"] >= 8) is is_repeated


@on_event_loop
async def test_dead_backend_is_cut_again_when_it_is_disabled(gateway):
    gateway.plane.flows[B] = 2
    async with gateway.start(protocol=Protocol.TCP):
        await gateway.declare_dead(B)
        assert gateway.plane.flows[B] == 2
        await gateway.set_states({B: DISABLED})
        await gateway.step()
        assert not gateway.plane.flows


@on_event_loop
async def test_plane_learns_of_each_death_and_recovery_unless_it_is_outdated(gateway):
    async with gateway.start(protocol=Protocol.TCP):
        for cuts in (1, 3):
            await gateway.declare_dead(B)
            assert gateway.plane.calls["cut"] == cuts
            gateway.revive(B)
            await gateway.step()
        await gateway.fail_checks(B)
        async with gateway.pause_in("apply"):
            gateway.revive(B)
        assert gateway.plane.calls["cut"] == 4


@pytest.mark.parametrize(
    ("kind", "has_failover", "uses_standbys", "queries"),
    [(CONNTRACK_AGENT, True, True, 1), (IPVS_AGENT, True, False, 1), (IPVS_AGENT, False, False, 0)],
)
@on_event_loop
async def test_director_uses_no_standbys_and_can_opt_out_of_failover(
    gateway, kind, has_failover, uses_standbys, queries
):
    gateway.store.client.backends.list = query = mock.Mock(return_value=[])
    async with gateway.start(kind, has_failover=has_failover):
        assert gateway.publisher.publish.call_args.kwargs["has_failover"] is uses_standbys
        assert query.call_count == queries


@on_event_loop
async def test_failed_cut_is_retried(gateway):
    async with gateway.start():
        gateway.plane.flows[B] = 2
        gateway.plane.failing.add("cut")
        await gateway.set_states({B: DISABLED})
        await gateway.step()
        assert "cut is broken" in gateway.sync.problem
        gateway.plane.failing.clear()
        await gateway.step(0.6)
        assert not gateway.plane.flows
        assert not gateway.sync.problem


@on_event_loop
async def test_backend_that_is_enabled_before_the_cut_keeps_its_flows(gateway):
    async with gateway.start():
        gateway.plane.flows[B] = 2
        await gateway.set_states({B: DISABLED})
        async with gateway.pause_in("apply"):
            await gateway.set_states({})
        assert gateway.plane.flows[B] == 2


@on_event_loop
async def test_cut_lists_only_backends_that_are_still_disabled(gateway, monkeypatch):
    plans = []
    monkeypatch.setattr(gateway.plane, "cut", lambda plan: plans.append(plan["web"]) or 0)
    async with gateway.start():
        await gateway.set_states({B: DISABLED, C: DISABLED})
        async with gateway.pause_in("apply"):
            await gateway.set_states({C: DISABLED})
        assert [plan.ending for plan in plans] == [{C}]


@on_event_loop
async def test_slow_counts_are_rare_unless_a_drain_waits(gateway):
    def take_a_while():
        gateway.now_s += 0.4

    async def count_counts(steps):
        before = gateway.plane.calls["count"]
        for _ in range(steps):
            await gateway.step(1.1)
        return gateway.plane.calls["count"] - before

    gateway.plane.hooks["count"] = take_a_while
    gateway.plane.flows.update({B: 1, C: 1})
    async with gateway.start():
        assert await count_counts(20) == 2
        await gateway.set_states({B: DRAINING})
        assert await count_counts(20) == 10


@on_event_loop
async def test_outage_awaits_no_sessions(gateway):
    gateway.store.affinity.problem = Unavailable("the cluster is slow")
    async with gateway.start():
        await gateway.set_states({B: DRAINING})
        await gateway.step()
        assert not gateway.get_entry(B).awaits_sessions


@pytest.mark.parametrize("is_readable", [True, False])
@on_event_loop
async def test_start_without_states_keeps_the_previous_rules(gateway, is_readable):
    gateway.follower.view = ServiceView()
    gateway.plane.plan = previous = {}
    gateway.plane.failing = set() if is_readable else {"inspect"}
    for _ in range(2):  # the first process saves a state, but has never known the operator's
        async with gateway.start():
            assert gateway.plane.plan is previous
    async with gateway.start():
        gateway.show(is_loaded=True, is_current=True)
        await gateway.set_states({B: DRAINING})
        await gateway.step()
        assert gateway.plane.targets == {A}
        assert not gateway.sync.problem


@on_event_loop
async def test_start_without_states_or_rules_serves(gateway):
    gateway.follower.view = ServiceView()
    async with gateway.start():
        assert gateway.plane.targets == {A, B}


@on_event_loop
async def test_start_during_an_outage_uses_the_saved_state(gateway):
    async with gateway.start():
        await gateway.set_states({B: DRAINING})
    gateway.follower.view = ServiceView()
    async with gateway.start():
        assert gateway.plane.targets == {A}


@on_event_loop
async def test_start_during_an_outage_keeps_rules_that_may_use_standbys(gateway):
    async with gateway.start():
        previous = gateway.plane.plan
    gateway.follower.view = ServiceView()
    gateway.dead = {A, B}
    gateway.store.client.backends.list = lambda *_, **_options: []
    async with gateway.start(has_failover=True):
        assert gateway.plane.plan is previous


@on_event_loop
async def test_counts_of_a_scan_replace_the_routine_count(gateway):
    scans = []
    gateway.take_scanned_counts = lambda _plan: scans.pop() if scans else None
    async with gateway.start():
        own_counts = gateway.plane.calls["count"]
        for count in range(1, 6):
            await gateway.step(10)
            scans.append({"web": {A: count}})
            await gateway.step()
            assert gateway.sync.counts == {"web": {A: count}}
        assert gateway.plane.calls["count"] == own_counts
        await gateway.step(constants.COUNT_PAUSE_S_MAX)
        assert gateway.plane.calls["count"] == own_counts + 1


@on_event_loop
async def test_requested_count_waits_for_no_scan(gateway):
    gateway.take_scanned_counts = lambda _plan: None
    async with gateway.start():
        gateway.plane.flows[A] = 3
        gateway.sync.request_count()
        await gateway.step(constants.ROUTINE_COUNT_PAUSE_S)
        assert gateway.sync.counts == {"web": {A: 3}}
        gateway.plane.flows[A] = 4
        await gateway.step(constants.ROUTINE_COUNT_PAUSE_S)
        assert gateway.sync.counts == {"web": {A: 3}}


@on_event_loop
async def test_count_of_a_drained_backend_waits_for_no_scan(gateway):
    gateway.take_scanned_counts = lambda _plan: None
    async with gateway.start():
        await gateway.set_states({A: DRAINING})
        await gateway.step()
        await gateway.step(1)
        gateway.plane.flows[A] = 3
        await gateway.step(constants.ROUTINE_COUNT_PAUSE_S)
        assert gateway.sync.counts == {"web": {A: 3}}


@on_event_loop
async def test_next_step_is_due_only_for_pending_work(gateway):
    gateway.take_scanned_counts = lambda _plan: None
    async with gateway.start():
        sync = gateway.sync
        assert sync.due_s == gateway.now_s + constants.COUNT_PAUSE_S_MAX
        sync.request_verification()
        assert sync.due_s == gateway.now_s + constants.VERIFY_INTERVAL_S
        await gateway.step(1)
        await gateway.set_states({A: DRAINING})
        await sync.step()
        assert sync.due_s == gateway.now_s + CONNECTION_SETTLE_S


@pytest.mark.parametrize("operation", ["apply", "cut"])
@on_event_loop
async def test_failed_operation_is_due_again(gateway, operation):
    async with gateway.start():
        await gateway.step(1)
        gateway.plane.failing.add(operation)
        await gateway.set_states({A: DISABLED})
        await gateway.sync.step()
        for _ in range(4):
            calls = gateway.plane.calls[operation]
            assert gateway.sync.due_s == gateway.now_s + constants.VERIFY_INTERVAL_S
            gateway.now_s = gateway.sync.due_s
            await gateway.sync.step()
            assert gateway.plane.calls[operation] == calls + 1


@on_event_loop
async def test_each_count_is_reported_with_its_own_idle_times(gateway):
    async with gateway.start(ttl_s=600):
        for idle_s in 900, 0:
            gateway.idle_times = {"web": {A: idle_s}}
            gateway.sync.recount()
            await gateway.step()
            reported = gateway.publisher.publish.call_args.kwargs
            assert (reported["idle_times"], reported["ttl_s"]) == ({str(A): idle_s}, 600)
