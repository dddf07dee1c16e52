"""Tests which connections an affinity agent reports, and when it reports that it cannot know them."""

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


def settle_removed_backend() -> tuple[BackendPool, ConnectionReport]:
    """Returns a report that has found no connection to GUEST, which is drained and not in the pool."""
    pool, report = create_report(GUEST)
    get_counts(pool, report)
    report.record_scan({GUEST: ()}, 1.0)
    assert GUEST not in get_counts(pool, report, 1.0)
    return pool, report


def test_removed_backend_without_connection_is_no_longer_scanned() -> None:
    pool, report = settle_removed_backend()
    assert not report.counted
    assert not report.lacks_a_count
    pool.apply_states({**pool.states, A: BackendState.DRAINING})
    get_counts(pool, report, 2.0)
    assert report.counted == {A}


def test_removed_backend_is_counted_again_when_its_state_changes() -> None:
    pool, report = settle_removed_backend()
    pool.apply_states({GUEST: BackendState.DISABLED})
    assert get_counts(pool, report, 2.0)[GUEST] is None


def test_removed_backend_is_counted_again_when_full_scan_finds_connection() -> None:
    pool, report = settle_removed_backend()
    report.record_scan({backend: {1} for backend in report.list_backends()}, 2.0)
    assert get_counts(pool, report, 2.0)[GUEST] is None


def test_removed_backend_is_counted_again_after_it_was_a_guest() -> None:
    pool, report = settle_removed_backend()
    pool.record_listing(GUEST, 2.0, exists=True)
    get_counts(pool, report, 2.0)
    pool.advance(1e6)
    assert GUEST not in pool
    assert get_counts(pool, report, 1e6)[GUEST] is None


def test_drained_backend_is_scanned_once_more_after_it_leaves_pool() -> None:
    pool, report = create_report(GUEST)
    pool.record_listing(GUEST, 0.0, exists=True)
    get_counts(pool, report)
    report.record_scan({GUEST: ()}, 1.0)
    pool.advance(1e6)
    get_counts(pool, report, 1e6)
    report.record_scan({GUEST: ()}, 1e6 + 0.1)  # the proxy has yet to connect for its last request
    get_counts(pool, report, 1e6 + 0.1)
    assert report.counted == {GUEST}


def test_kernel_balancer_stops_counting_removed_backend_without_flows() -> None:
    pool, report = create_report(GUEST)
    get_counts(pool, report)
    report.record_counts({}, 1.0)
    get_counts(pool, report, 1.0)
    assert not report.counted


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
