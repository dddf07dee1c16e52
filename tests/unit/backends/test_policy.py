"""Tests the rules that all kinds of balancers share. `tests/sim/affinity/balancers` runs them in each kind."""

import math
from collections import Counter

import pytest

from rocinante.agents.affinity.idle_sessions import IdleSessionFinder
from rocinante.agents.session_holds import RequestLog, Scan, SessionHolds
from rocinante.backends.balancing import SessionBalancer
from rocinante.backends.connection_report import CallerHistory, ConnectionReport
from rocinante.backends.policy import plan_from_view
from rocinante.backends.report import find_report_due_s
from rocinante.backends.settings import HealthCheckConfig, Protocol, RemoteProxy
from rocinante.backends.verdicts import ServiceVerdict
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import Loss
from rocinante.formats.backends import BackendState
from tests.unit.agents.affinity.pools import DOWN, A, B, C, Host

a, b = str(A), str(B)
HELD = DOWN._replace(holds_sessions=True)


@pytest.mark.parametrize(
    ("verdict", "drained", "targets", "ending"),
    [
        (ServiceVerdict({a: DOWN}), [], [b], [a]),
        (ServiceVerdict({a: HELD}), [], [b], []),
        (ServiceVerdict({a: DOWN, b: DOWN}), [], [a, b], []),
        (ServiceVerdict({a: DOWN}), [b], [a], []),
        (ServiceVerdict({str(C): DOWN}), [], [a, b], [str(C)]),
        (ServiceVerdict(flapping={a}), [], [b], []),
        (ServiceVerdict({b: DOWN}, flapping={a}), [], [a], [b]),
        (ServiceVerdict(self_drained={a}), [], [b], []),
        (ServiceVerdict(self_drained={a}), [b], [a], []),
        (ServiceVerdict({b: HELD}, self_drained={a}), [], [a], []),
    ],
)
def test_plan_follows_a_current_verdict(verdict, drained, targets, ending):
    view = ServiceView(True, True, dict.fromkeys(drained, BackendState.DRAINING), verdict=verdict)
    plan = plan_from_view(view, [a, b])
    assert list(plan.targets) == targets
    assert list(plan.ending) == ending
    assert plan.out_of_service.keys().isdisjoint(targets)
    assert set(plan_from_view(view._replace(is_current=False), [a, b]).targets) == {a, b}.difference(drained)


@pytest.mark.parametrize(
    ("results", "settings", "loss"),
    [
        ("5" * 40, {}, Loss.NONE),
        ("t" * 30, {}, Loss.NONE),
        ("t" * 31, {}, Loss.CONNECTIONS),
        ("t" * 29 + "5ttt", {}, Loss.NONE),
        ("r" * 40, {}, Loss.SESSIONS),
        ("r", {"protocol": Protocol.UDP}, Loss.CONNECTIONS),
        ("r", {"check": HealthCheckConfig(port=81)}, Loss.NONE),
    ],
)
def test_failure_proves_only_what_has_ended(results, settings, loss):
    host = Host(A, B, **settings)
    for result in results:
        host.check(f"{result}+")
    assert host.get_entry(A).loss is loss


def test_sessions_are_held_while_the_first_backend_rises():
    host = Host(A, B, check=HealthCheckConfig(rise=3))
    host.check("++")
    host.check("55", 70)
    assert not host.get_entry(B).holds_sessions
    host.check("+5")
    assert host.get_entry(B).holds_sessions


def test_next_report_is_due_after_a_hold():
    host = Host(A, B, move_after_s=20)
    host.check("r+")
    assert find_report_due_s(host.pool, 1) == 24
    assert find_report_due_s(host.pool, 21) == math.inf


@pytest.mark.parametrize("setting", RemoteProxy)
def test_remote_proxy_blocks_drains_unless_a_warning_is_accepted(setting):
    report = ConnectionReport(Host(A, remote_proxy=setting).pool, (), CallerHistory(has_foreign_proxy=True))
    assert report.is_required == (setting is RemoteProxy.WAIT)
    assert ("remoteProxy: warn" in report.problem) == report.is_required


def test_idle_sessions_are_no_load():
    host = Host(A, B, C)
    host.check("+++")
    balancer = SessionBalancer(host.pool)
    balancer.update_counts({A: 77})
    balancer.idle_sessions = {A: 76}
    assert 25 <= Counter(map(balancer.choose, range(90)))[A] <= 35


def test_held_session_is_idle_after_a_ttl_without_requests():
    holds, finder = SessionHolds("web", 0), IdleSessionFinder()
    for now_s in range(10, 200, 10):
        requests = RequestLog(dict.fromkeys([b"active", b"idle"] if now_s == 20 else [b"active"], A), {})
        holds.record_scan(Scan({A: {1: 1000 * now_s} if now_s >= 20 else {}}, now_s, now_s), requests, 40)
        idle = finder.update(holds, requests.sessions, now_s, 40)
        assert idle == ({A: (1, [b"idle"], 1)} if now_s >= 60 else {})
