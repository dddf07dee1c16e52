"""Tests what a drain says about connections without packets."""

import pytest

from rocinante.backends.drains import has_doubts
from rocinante.formats.backends import BackendState
from tests.unit.server.monitoring.fleet import IDLE
from tests.unit.server.monitoring.idle_gateways import Gateways
from tests.unit.server.monitoring.status_records import START_MS


def test_drain_names_the_idle_time_and_what_ends_the_connections():
    backend = Gateways().get_backend()
    assert (backend.idle_ms, backend.safe_to_stop) == (750_000, False)
    assert backend.waiting_for == (
        "the remaining 3 connections have had no packet for at least 12 min: an idle connection counts until it closes "
        "or expires, or until `rocinante backend disable` or a drain's --deadline cuts it",
    )


def test_disabled_backend_gets_no_advice_to_disable_it():
    fleet = Gateways(BackendState.DISABLED)
    fleet.count(1, 1, 45)
    assert fleet.get_backend().waiting_for == ("the remaining connection has had no packet for at least 45 s",)


@pytest.mark.parametrize(
    ("connections", "idle_s", "expected_ms"),
    [(3, 900, 750_000), (3, 29, 29_000), (1, 0, 0), (1, None, None), (0, None, 750_000)],
)
def test_idle_time_is_the_smallest_of_the_balancers_with_connections(connections, idle_s, expected_ms):
    fleet = Gateways()
    fleet.count(2, connections, idle_s)
    backend = fleet.get_backend()
    assert backend.idle_ms == expected_ms
    assert bool(backend.waiting_for) is (expected_ms == 750_000)


@pytest.mark.parametrize(
    "fields", [{"stopped_ms": START_MS}, {"problem": "no scan"}, {"counts_connections": False}, {"intents_digest": 1}]
)
def test_idle_time_is_unknown_while_a_count_is(fields):
    fleet = Gateways()
    fleet.count(2, 0, None, **fields)
    assert fleet.get_backend().idle_ms is None


def test_connections_of_a_proxy_are_never_idle():
    fleet = Gateways()
    fleet.confirm(2, IDLE._replace(connections=1))
    assert fleet.get_backend().idle_ms is None
    assert fleet.describe("lb2").backends[0].idle_ms == 750_000


@pytest.mark.parametrize(("stopped_ms", "expected_ms"), [(0, 1000), (START_MS, 20_000)])
def test_excluded_gateway_counts_with_its_report_or_with_its_silence(stopped_ms, expected_ms):
    fleet = Gateways()
    fleet.count(2, 3, 1, stopped_ms=stopped_ms)
    fleet.now_s += 20
    assert fleet.describe("lb2").backends[0].idle_ms == expected_ms


@pytest.mark.parametrize(
    ("idle_s", "ttl_ms", "is_safe"),
    [(600, 600_000, True), (599, 600_000, False), (None, 600_000, False), (700, 701_000, False), (700, 0, False)],
    ids=["idle", "recent", "unknown", "longer-ttl", "older-agent"],
)
def test_connections_delay_no_drain_once_all_gateways_have_seen_them_idle_for_the_ttl(idle_s, ttl_ms, is_safe):
    fleet = Gateways()
    fleet.count(1, 3, 750, ttl_ms=600_000)
    fleet.count(2, 3, idle_s, ttl_ms=ttl_ms)
    backend = fleet.get_backend()
    assert backend.safe_to_stop is is_safe
    assert (backend.connections, backend.idle_connections) == (3, 3 if is_safe else 0)


def test_idle_connections_count_while_another_count_is_unknown():
    fleet = Gateways()
    fleet.count(1, 3, 750, ttl_ms=600_000)
    fleet.count(2, 0, None, counts_connections=False)
    assert fleet.get_backend().idle_connections == 0


def test_drain_waits_for_sessions_but_not_for_idle_connections():
    fleet = Gateways()
    fleet.count(1, 3, 750, ttl_ms=600_000)
    fleet.add_session("ann")
    backend = fleet.get_backend()
    assert (backend.safe_to_stop, backend.idle_connections, backend.waiting_for) == (False, 3, ())


def test_drain_says_when_idle_connections_stop_counting():
    fleet = Gateways()
    fleet.count(1, 3, 750, ttl_ms=1_800_000)
    backend = fleet.get_backend()
    assert "counts until it has been idle for 30 min (`ttl`)" in backend.waiting_for[0]
    assert not has_doubts(backend)
    fleet.count(2, 0, None, problem="no scan")
    assert has_doubts(fleet.get_backend())
