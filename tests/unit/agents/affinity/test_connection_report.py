"""Tests which connections an affinity agent reports, and when it reports that it cannot know them."""

from __future__ import annotations

import math

from rocinante.backends.connection_report import FOREIGN_PROXY, CallerHistory, ConnectionReport
from rocinante.backends.pool import BackendPool
from rocinante.backends.report import build_entries
from rocinante.backends.settings import BackendConfig, ServiceConfig
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState

A, B, GUEST = (Backend(f"10.0.0.{number}", 8000) for number in (5, 6, 7))
TTL_S = 60.0


def create_report(*drained: Backend, previous=()) -> tuple[BackendPool, ConnectionReport]:
    members = {backend: BackendConfig(backend) for backend in (A, B)}
    pool = BackendPool(ServiceConfig("web", tuple(members.values())))
    pool.restore(members, members, -math.inf)
    pool.apply_states(dict.fromkeys(drained, BackendState.DRAINING))
    return pool, ConnectionReport(pool, previous, CallerHistory())


def get_counts(pool: BackendPool, report: ConnectionReport, now_s: float = 0.0) -> dict[str, int | None]:
    entries = build_entries(pool, now_s, is_occasional=False)
    report.add_counts(entries, now_s)
    return {address: entry.connections for address, entry in entries.items()}


def test_only_backend_without_new_sessions_is_counted() -> None:
    pool, report = create_report(A)
    assert get_counts(pool, report) == {A: None, B: None}
    assert report.record_scan({A: {1, 2}, B: {3}}, 1.0)
    assert get_counts(pool, report) == {A: 2, B: None}
    assert not report.record_scan({A: {1, 2}, B: {3}}, 2.0)


def test_drained_address_outside_pool_has_entry_until_it_has_no_connection() -> None:
    pool, report = create_report(GUEST)
    assert get_counts(pool, report)[GUEST] is None
    report.record_scan({GUEST: {1}}, 1.0)
    assert get_counts(pool, report)[GUEST] == 1
    report.record_scan({GUEST: ()}, 2.0)
    assert GUEST not in get_counts(pool, report)


def test_guest_of_previous_process_is_counted_until_it_has_no_connection() -> None:
    pool, report = create_report(previous=[GUEST])
    assert get_counts(pool, report)[GUEST] is None
    report.record_scan({GUEST: {1}}, 1.0)
    assert get_counts(pool, report)[GUEST] == 1
    report.record_scan({GUEST: ()}, 2.0)
    assert GUEST not in get_counts(pool, report)
    assert not report.counted


def test_new_connection_counts_at_once_after_request() -> None:
    pool, report = create_report(A)
    get_counts(pool, report)
    report.record_scan({A: ()}, 1.0)
    pool.admit_request(A)
    report.record_scan({A: {1}}, 2.0)
    assert get_counts(pool, report)[A] == 1


def test_count_is_unknown_with_foreign_proxy() -> None:
    pool, report = create_report(A)
    get_counts(pool, report)
    report.record_scan({A: ()}, 1.0)
    report.callers.record_requests(2.0, TTL_S, has_local=True, has_foreign=True)
    assert report.problem == FOREIGN_PROXY
    assert get_counts(pool, report)[A] is None


def test_foreign_proxy_is_forgotten_after_one_ttl_of_only_local_requests() -> None:
    callers = CallerHistory(has_foreign_proxy=True)
    for now_s, is_local in ((10 * TTL_S, True), (10.5 * TTL_S, False), (11 * TTL_S, True), (11.9 * TTL_S, True)):
        callers.record_requests(now_s, TTL_S, has_local=is_local, has_foreign=not is_local)
        assert callers.has_foreign_proxy
    callers.record_requests(12 * TTL_S, TTL_S, has_local=True, has_foreign=False)
    assert not callers.has_foreign_proxy


def test_connections_are_unknown_until_leases_have_ended() -> None:
    pool, report = create_report(A, GUEST)

    def scan(now_s: float, *leased) -> list[int | None]:
        report.record_scan({A: (), GUEST: ()}, now_s)
        entries = build_entries(pool, now_s, is_occasional=False)
        report.add_counts(entries, now_s, leased)
        return [entries[str(backend)].connections for backend in (A, GUEST) if str(backend) in entries]

    assert scan(0.0, A, GUEST) == [None, None]
    assert scan(4.0, A, GUEST) == [None, None]
    assert scan(5.0) == [None, None]
    assert scan(5.2) == [None, None]
    assert scan(6.0) == [0]
