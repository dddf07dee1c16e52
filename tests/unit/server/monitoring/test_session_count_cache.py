"""Tests the session counts that a node gives to balancers, and the limits on their cost."""

from collections import Counter

import pytest

from rocinante.flows import Backend, FlowRecord
from rocinante.flows.session import listing_flow, session_flow
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.session_count_cache import SessionCountCache
from rocinante.tables.aggregation import FlowGroup
from tests.unit.server.monitoring.status_records import UP, StatusNode

A = Backend("10.0.0.5", 80)


class Node:
    """Stands in for the flows and the index."""

    def __init__(self, sessions=10, rows=0, **balancers):
        self.sessions = sessions
        self.rows = rows
        self.now_s = 0.0
        self.scans = 0
        self.during_scan = lambda: None
        self.cache = SessionCountCache(self, lambda: balancers or {"web": 1}, lambda: 1, lambda: self.now_s)

    def count_flows_by_group(self, _selection, _now_ms):
        self.scans += 1
        self.during_scan()
        return Counter({FlowGroup(0, b"", A.address, A.port): self.sessions})

    def count_flow_rows(self):
        return self.rows


def test_counts_have_only_the_live_sessions_of_the_service():
    node = StatusNode()
    for instance in range(1, 41):
        node.report(instance, {str(A): UP})
    live_ms = node.now_ms() + 60_000
    node.put(
        [
            FlowRecord(session_flow("web", "ann"), backend=A, deadline_ms=live_ms),
            FlowRecord(session_flow("web", "bob"), backend=A, deadline_ms=live_ms),
            FlowRecord(session_flow("web", "expired"), backend=A, deadline_ms=node.now_ms() - 1),
            FlowRecord(session_flow("web", "without a backend"), deadline_ms=live_ms),
            FlowRecord(session_flow("shop", "ann"), backend=A, deadline_ms=live_ms),
            FlowRecord(listing_flow("web", A), backend=A, deadline_ms=live_ms),
        ]
    )
    result = node.directory.session_counts.count("web")
    assert result.counts == {A: 2}
    assert result.refresh_after_s == 40 / constants.SESSION_COUNT_REQUESTS_PER_S


def test_requests_share_a_scan_until_it_expires():
    node = Node()
    assert node.cache.get_fresh("web") is None
    first = node.cache.count("web")
    node.sessions = 11
    assert node.cache.count("web") == node.cache.get_fresh("web") == first
    node.now_s += first.refresh_after_s
    assert node.cache.get_fresh("web") is None
    assert node.cache.count("web").counts == {A: 11}
    assert node.scans == 2


@pytest.mark.parametrize(
    ("settings", "expected_s"),
    [
        ({}, 1),
        ({"web": 600, "shop": 400}, 50),
        ({"sessions": 100_000}, 40),
        ({"rows": 10_000_000}, 100),
        ({"sessions": 10_000_000}, 300),
    ],
)
def test_interval_grows_with_the_fleet_and_the_flows(settings, expected_s):
    assert Node(**settings).cache.count("web").refresh_after_s == pytest.approx(expected_s, rel=0.01)


def test_services_share_the_time_for_scans():
    node = Node(sessions=100_000, web=1, shop=1)
    alone_s = node.cache.count("web").refresh_after_s
    assert node.cache.count("shop").refresh_after_s == pytest.approx(2 * alone_s)


def test_unknown_service_is_not_kept():
    node = Node()
    assert node.cache.count("other").counts == {A: 10}
    assert node.cache.get_fresh("other") is None


def test_request_during_a_scan_gets_recent_counts_or_none():
    node = Node()
    concurrent = []
    node.during_scan = lambda: concurrent.append(node.cache.count("web").counts)
    for node.now_s in (0.0, 1.5, 60.0):
        node.cache.count("web")
    assert concurrent == [None, {A: 10}, None]
