"""Tests the rate search, the statistics and the system names of the fleet benchmark."""

import itertools
from collections.abc import Container

import pytest

from tests.benchmarks.fleet.results import Runs, compute_ratios, format_details, format_summary, order_turns
from tests.benchmarks.fleet.search import PRECISION, PROBES_MAX, PROBES_MIN, find_highest_rate
from tests.benchmarks.fleet.setups import parse_setups

CAPACITIES = [700, 4_000, 13_000, 20_000, 90_000]


def simulate_search(
    capacity: int, previous: int = 0, stalled: Container[int] = (), lucky: Container[int] = ()
) -> tuple[int, int]:
    """Returns the result and the number of probes. A stalled probe always fails, and a lucky one always passes."""
    numbers = itertools.count()

    def probe(rate: int) -> bool:
        number = next(numbers)
        return number in lucky or (number not in stalled and rate <= capacity)

    return find_highest_rate(probe, previous), next(numbers)


@pytest.mark.parametrize("previous", [0, 20_000])
@pytest.mark.parametrize("capacity", CAPACITIES)
def test_rate_search_finds_capacity_despite_any_two_stalls(capacity: int, previous: int) -> None:
    for stalled in itertools.combinations_with_replacement(range(PROBES_MAX), 2):
        rate, _ = simulate_search(capacity, previous, stalled)
        assert capacity / PRECISION <= rate <= capacity, f"with stalls in the probes {stalled}"


@pytest.mark.parametrize("previous", [0, 20_000])
@pytest.mark.parametrize("capacity", CAPACITIES)
def test_rate_search_finds_capacity_despite_long_stall(capacity: int, previous: int) -> None:
    for first in range(PROBES_MAX):
        rate, _ = simulate_search(capacity, previous, range(first, first + 4))
        assert capacity / PRECISION <= rate <= capacity, f"with a stall from probe {first}"


@pytest.mark.parametrize("capacity", CAPACITIES)
def test_rate_search_ignores_one_lucky_probe(capacity: int) -> None:
    for lucky in range(PROBES_MAX):
        rate, _ = simulate_search(capacity, lucky=[lucky])
        assert capacity / PRECISION <= rate <= capacity, f"with luck in probe {lucky}"


def test_rate_search_returns_zero_if_no_probe_passes() -> None:
    assert simulate_search(0)[0] == 0


def test_repeated_rate_search_needs_fewest_probes() -> None:
    rate, _ = simulate_search(40_000)
    assert simulate_search(40_000, rate) == (rate, PROBES_MIN)


def test_rate_search_stops_at_probe_limit_with_sustained_rate() -> None:
    rates: list[int] = []

    def probe(rate: int) -> bool:
        rates.append(rate)
        return True

    assert find_highest_rate(probe, probes_max=4) == rates[2]
    assert len(rates) == 4


def make_runs(*runs: list[float]) -> Runs:
    return [[{"leader_us/flow": value, "flows/s": 1} for value in run] for run in runs]


def test_summary_shows_median_ratio_within_rounds() -> None:
    """The host slows down in the second round, and stalls during one turn of the third."""
    comparison = {"redis": make_runs([30, 60, 300], [30]), "rocinante": make_runs([60, 120, 60], [45])}
    assert format_summary({"cpu": comparison}).splitlines()[2:] == [
        "| cpu | redis | leader_us/flow | 60.0; 30.0 |  |  |",
        "| cpu | rocinante | leader_us/flow | 60.0; 45.0 | 2.00; 1.50 | 0.20 to 2.00 |",
    ]
    details = format_details("cpu", comparison)
    assert "rounds   60.0 120 60.0 | 45.0" in details
    assert "ratios   2.00 2.00 0.20 | 1.50" in details


def test_reference_of_zero_gives_no_ratio() -> None:
    comparison = {"redis": make_runs([0], [10]), "rocinante": make_runs([5], [5])}
    assert compute_ratios(comparison["rocinante"], comparison["redis"]) == [[], [0.5]]
    assert "| none; 0.50 |" in format_summary({"rate": comparison})


def test_turns_alternate_their_order() -> None:
    assert [order_turns("abc", number) for number in range(3)] == ["abc", "cba", "abc"]


def test_repeated_system_gets_own_name() -> None:
    setups = parse_setups(["rocinante", "redis+tls", "rocinante"])
    assert [setup.name for setup in setups] == ["rocinante", "redis+tls", "rocinante #2"]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("memcached", "is not one of"),
        ("redis+audit", "has no option 'audit'"),
        ("rocinante+grpcio+unary", "exclude each other"),
        ("rocinante+scoped", "needs `tls`"),
        ("rocinante+grpcio+tls", "only in plaintext"),
        ("rocinante@/nonexistent", "is not a source tree"),
    ],
)
def test_invalid_system_is_rejected(name: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_setups([name])
