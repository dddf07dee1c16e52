"""Tests the rules by which scans of the socket table become reported counts."""

from rocinante.backends import constants
from rocinante.backends.connection_counter import ConnectionCounter, compute_scan_pause
from rocinante.flows import Backend

BACKEND = Backend("10.0.0.5", 8000)


def create_counter(*cookies: int) -> ConnectionCounter:
    """Returns a counter whose first scan, at 1 s, has found these connections."""
    counter = ConnectionCounter()
    counter.watch([BACKEND], 0.0)
    scan(counter, 1.0, *cookies)
    return counter


def scan(counter: ConnectionCounter, now_s: float, *cookies: int) -> int | None:
    counter.record_scan({BACKEND: set(cookies)}, now_s)
    return counter.get_count(BACKEND)


def test_count_is_unknown_until_proxy_has_had_time_to_connect() -> None:
    counter = ConnectionCounter()
    counter.watch([BACKEND], 10.0)
    assert counter.get_count(BACKEND) is None
    assert scan(counter, 10.0 + constants.CONNECTION_SETTLE_S / 2) is None
    assert scan(counter, 10.0 + constants.CONNECTION_SETTLE_S) == 0


def test_count_is_unknown_after_scan_that_omitted_backend() -> None:
    counter = ConnectionCounter()
    counter.watch([BACKEND], 0.0)
    counter.record_scan({}, 1.0)
    assert counter.get_count(BACKEND) is None


def test_first_scan_is_awaited_only_when_it_would_give_count() -> None:
    counter = ConnectionCounter()
    counter.watch([BACKEND], 0.0)
    assert not counter.awaits_first_scan(0.0)
    assert counter.awaits_first_scan(1.0)
    scan(counter, 1.0)
    assert not counter.awaits_first_scan(2.0)
    counter.record_failure("no permission")
    assert not counter.awaits_first_scan(3.0)


def test_first_count_includes_connections_seen_once() -> None:
    assert create_counter(1, 2).get_count(BACKEND) == 2


def test_overlapping_health_checks_do_not_count() -> None:
    counter = create_counter(1)
    assert [scan(counter, float(cookie), cookie) for cookie in (2, 3, 4)] == [0, 0, 0]


def test_connection_counts_from_its_second_scan() -> None:
    counter = create_counter()
    assert scan(counter, 2.0, 7) == 0
    assert scan(counter, 3.0, 7) == 1


def test_new_connection_counts_at_once_after_request() -> None:
    counter = create_counter()
    counter.record_scan({BACKEND: {7}}, 2.0, used={BACKEND})
    assert counter.get_count(BACKEND) == 1


def test_only_changes_from_or_to_zero_are_reported_at_once() -> None:
    counter = create_counter(1, 2, 3)
    assert scan(counter, 2.0, 1, 2) == 3
    assert scan(counter, 1.0 + constants.CONNECTION_REPORT_INTERVAL_S, 1, 2) == 2
    assert scan(counter, 1.5 + constants.CONNECTION_REPORT_INTERVAL_S) == 0


def test_count_does_not_flap_while_backend_gets_requests() -> None:
    counter = create_counter(1)
    counter.record_scan({BACKEND: ()}, 2.0, used={BACKEND})
    assert counter.get_count(BACKEND) == 1
    assert scan(counter, 3.0) == 0


def test_failed_scan_makes_count_unknown_until_next_scan() -> None:
    counter = create_counter()
    counter.record_failure("no permission")
    assert counter.get_count(BACKEND) is None
    assert counter.problem == "no permission"
    assert scan(counter, 3.0, 7) == 1
    assert counter.problem == ""


def test_count_survives_repeated_watch_but_not_return_to_service() -> None:
    counter = create_counter()
    counter.watch([BACKEND], 2.0)
    assert counter.get_count(BACKEND) == 0
    counter.watch([], 3.0)
    counter.watch([BACKEND], 4.0)
    assert counter.get_count(BACKEND) is None


def test_pause_grows_with_cost_of_scan() -> None:
    assert compute_scan_pause(0.001) == constants.CONNECTION_SCAN_INTERVAL_S
    assert 0.1 / compute_scan_pause(0.1) < 0.05
