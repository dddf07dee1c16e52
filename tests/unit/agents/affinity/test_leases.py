"""Tests how long leases last, and what waits for them."""

import pytest

from rocinante.agents import constants as agent_constants
from rocinante.agents.affinity.proxy_config.nginx_leases import derive_lease_key
from rocinante.agents.services import constants
from rocinante.agents.services.leases import ClockReading, LeaseLedger, compute_tag, sign_lease
from tests.unit.agents.affinity.pools import A, B

NOW_S = 1000.3
TTL_S = 600.0
LIFETIME_S = 900.0
AGENT = ("127.0.0.1", 8082)
KEY = b"0123456789abcdef" * 2


def at(time_s: float, error_s: float = 0.0) -> ClockReading:
    """Returns the clocks of a host whose wall clock is ahead by `error_s`."""
    return ClockReading(time_s + error_s, time_s - 900)


def create_ledger(saved: list[int] | None = None, inherited_end_s: int = 0) -> LeaseLedger:
    def save(end_s: int) -> bool:
        if saved is not None:
            saved.append(end_s)
        return True

    return LeaseLedger(inherited_end_s, save, at(NOW_S))


def test_lease_lasts_at_most_five_seconds() -> None:
    ledger = create_ledger()
    assert ledger.grant(A, at(NOW_S), TTL_S, LIFETIME_S) == 1005
    assert ledger.select_leased([A, B], at(1004.9)) == {A}
    assert ledger.select_leased([A, B], at(1005.0)) == set()


def test_lease_leaves_record_one_ttl() -> None:
    assert create_ledger().grant(A, at(NOW_S), TTL_S, TTL_S + 2.5) == 1002
    assert create_ledger().grant(A, at(NOW_S), TTL_S, TTL_S + 0.9) is None


def test_short_ttl_shortens_lease() -> None:
    assert create_ledger().grant(A, at(NOW_S), 10.0, 15.0) == 1002
    assert create_ledger().grant(A, at(NOW_S), 4.0, 6.0) is None


def test_connection_under_lease_is_within_reach_of_its_lookup() -> None:
    assert constants.LEASE_TTLS_MAX < agent_constants.REQUEST_LEAD_TTLS
    assert constants.LEASE_S_MAX < agent_constants.REQUEST_LEAD_S_MAX


def test_shorter_lease_does_not_hide_longer_one() -> None:
    ledger = create_ledger()
    ledger.grant(A, at(NOW_S), TTL_S, LIFETIME_S)
    ledger.grant(A, at(NOW_S), TTL_S, TTL_S + 2)
    ledger.grant(B, at(NOW_S + 2), TTL_S, LIFETIME_S)
    assert ledger.select_leased([A, B], at(1004.0)) == {A, B}


def test_end_is_saved_once_per_second() -> None:
    saved: list[int] = []
    ledger = create_ledger(saved)
    for delay_s in (0.0, 0.1, 0.8, 0.9):
        ledger.grant(A, at(NOW_S + delay_s), TTL_S, LIFETIME_S)
    assert saved == [1005, 1006]


def test_lease_that_cannot_be_saved_is_refused() -> None:
    ledger = LeaseLedger(0, lambda _: False, at(NOW_S))
    assert ledger.grant(A, at(NOW_S), TTL_S, LIFETIME_S) is None
    assert ledger.select_leased([A], at(NOW_S)) == set()


def test_inherited_leases_cover_every_backend() -> None:
    ledger = create_ledger(inherited_end_s=1003)
    assert ledger.select_leased([A, B], at(1002.9)) == {A, B}
    assert ledger.select_leased([A, B], at(1003.0)) == set()


@pytest.mark.parametrize("error_s", [2, 3600])
def test_lease_ends_with_its_cookie_after_clock_is_set_back(error_s) -> None:
    ledger = create_ledger()
    ledger.grant(A, at(NOW_S, error_s), TTL_S, TTL_S + 4)
    assert ledger.select_leased([A, B], at(NOW_S + 4.9)) == {A}
    assert ledger.get_remaining_s(at(NOW_S + 4)) == pytest.approx(1)
    assert ledger.select_leased([A, B], at(NOW_S + 5.1)) == set()
    assert ledger.get_remaining_s(at(NOW_S + 5.1)) == 0


def test_lease_ends_when_clock_is_set_forward() -> None:
    ledger = create_ledger()
    ledger.grant(A, at(NOW_S, -3600), TTL_S, LIFETIME_S)
    assert ledger.select_leased([A], at(NOW_S + 1)) == set()


def test_inherited_leases_end_five_seconds_after_start_if_clock_was_set_back() -> None:
    ledger = create_ledger(inherited_end_s=1003 + 3600)
    assert ledger.select_leased([A, B], at(NOW_S + 4.9)) == {A, B}
    assert ledger.select_leased([A, B], at(NOW_S + 5.1)) == set()
    ledger.grant(A, at(NOW_S + 10), TTL_S, LIFETIME_S)
    ledger.grant(B, at(NOW_S + 14), TTL_S, LIFETIME_S)
    assert ledger.select_leased([A, B], at(NOW_S + 14)) == {A, B}
    assert ledger.select_leased([A, B], at(NOW_S + 16)) == {B}


def test_closed_ledger_grants_nothing() -> None:
    ledger = create_ledger()
    ledger.close()
    assert ledger.grant(A, at(NOW_S), TTL_S, LIFETIME_S) is None


@pytest.mark.parametrize(
    "change", [{"key": KEY + b"lb2"}, {"service": "shop"}, {"backend": B}, {"end_s": 1006}, {"route_cookie": b"bob"}]
)
def test_signature_covers_every_term(change) -> None:
    terms = {"key": KEY + b"lb1", "service": "web", "backend": A, "end_s": 1005, "route_cookie": b"ann"}
    assert sign_lease(**terms).rpartition(".")[2] != sign_lease(**terms | change).rpartition(".")[2]


def test_key_is_stable_for_one_agent_of_one_host(tmp_path) -> None:
    key = derive_lease_key(AGENT, tmp_path / "a")
    assert derive_lease_key(AGENT, tmp_path / "a") == key
    assert derive_lease_key(AGENT, tmp_path / "b") != key
    assert derive_lease_key(("127.0.0.1", 8084), tmp_path / "a") != key
    assert (tmp_path / "a").stat().st_mode & 0o777 == 0o600


def test_key_is_random_if_the_secret_cannot_be_stored(tmp_path) -> None:
    (tmp_path / "id").mkdir()
    assert derive_lease_key(AGENT, tmp_path / "id") != derive_lease_key(AGENT, tmp_path / "id")


def test_tag_cannot_be_computed_from_address_alone() -> None:
    assert compute_tag(KEY, "web", A) != compute_tag(KEY[::-1], "web", A)
