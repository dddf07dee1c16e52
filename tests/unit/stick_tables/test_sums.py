"""Tests of aggregating counters from several load balancers, and of filtering entries by their values."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.stick_tables import TYPES, Column, KeyType, Rate, StickError, StickTable, Value, encode_data
from rocinante.stick_tables.values import SourceValues, StickEntryFilter, aggregate_entries, parse_thresholds, sum_rates

PERIOD_MS = 10_000
COLUMNS = tuple(Column(TYPES[number], period_ms=PERIOD_MS * (number == 10)) for number in (0, 4, 10, 19))
TABLE = StickTable("web", KeyType.IPV4, 4, 0, (*COLUMNS, Column(TYPES[22], items=2), Column(TYPES[23], items=2)))


def make_source(age_ms: int, server: str, **overrides: int) -> SourceValues:
    values: dict[str, Value] = {"server_id": 1, "conn_cnt": 5, "http_req_rate": Rate(0, 7, 0), "server_key": server}
    return SourceValues(values | {"gpt": (1, 2), "gpc": (1, 2)} | overrides, age_ms)


def test_aggregation_sums_counters_and_keeps_newest_server() -> None:
    total = aggregate_entries(
        TABLE, [make_source(50, "old", server_id=2), make_source(0, "new"), make_source(PERIOD_MS * 2, "oldest")]
    )
    assert total == {
        "server_id": 1,
        "conn_cnt": 15,
        "http_req_rate": total["http_req_rate"],
        "server_key": "new",
        "gpt": (1, 2),
        "gpc": (3, 6),
    }
    rate = total["http_req_rate"]
    assert isinstance(rate, Rate)
    assert rate.per_period(PERIOD_MS) == 14


def test_aggregation_maximizes_tags_and_clamps_for_haproxy() -> None:
    columns = (Column(TYPES[1]), Column(TYPES[4]), Column(TYPES[13]), Column(TYPES[22], items=2))
    table = StickTable("web", KeyType.IPV4, 4, 0, columns)
    large_counters = {"conn_cnt": 2**32 - 1, "bytes_in_cnt": 2**40}
    sources = [
        SourceValues({"gpt0": 5, "gpt": (1, 7)} | large_counters, 900),
        SourceValues({"gpt0": 3, "gpt": (2,)} | large_counters, 0),
    ]
    total = aggregate_entries(table, sources)
    assert total == {"gpt0": 5, "conn_cnt": 2**33 - 2, "bytes_in_cnt": 2**41, "gpt": (2, 7)}
    assert aggregate_entries(table, sources, for_haproxy=True) == total | {"conn_cnt": 2**32 - 1}


RATE = st.builds(Rate, st.integers(0, PERIOD_MS), st.integers(0, 10_000), st.integers(0, 10_000))


@given(st.lists(st.tuples(RATE, st.integers(0, 3 * PERIOD_MS)), max_size=5))
def test_rate_sum_approximates_sum_of_rates(rates: list[tuple[Rate, int]]) -> None:
    expected = sum(rate.per_period(PERIOD_MS, later_ms) for rate, later_ms in rates)
    assert expected - 1 <= sum_rates(rates, PERIOD_MS).per_period(PERIOD_MS) <= expected + len(rates) + 1


def test_filter_matches_by_server_and_thresholds() -> None:
    data = encode_data(TABLE, make_source(0, "s1").values)
    for entry_filter, should_match in (
        (StickEntryFilter(), True),
        (StickEntryFilter("s1"), True),
        (StickEntryFilter("s2"), False),
        (StickEntryFilter(above=parse_thresholds(["conn_cnt:4", "http_req_rate:6"])), True),
        (StickEntryFilter(above=parse_thresholds(["conn_cnt:5"])), False),
        (StickEntryFilter(above=parse_thresholds(["gpc:1"])), True),
        (StickEntryFilter(above=parse_thresholds(["sess_cnt:0"])), False),
    ):
        assert entry_filter.matches(TABLE, data, 0) is should_match, entry_filter
    assert not StickEntryFilter(above={"http_req_rate": 0}).matches(TABLE, data, 2 * PERIOD_MS)
    assert not StickEntryFilter("s1").matches(TABLE, data[:-1], 0)
    for text in ("", "conn_cnt", "conn_cnt:", "conn_cnt:-1", "many:1", f"conn_cnt:{'9' * 21}", "conn_cnt:٣"):
        with pytest.raises(StickError, match="expected a column and a number"):
            parse_thresholds([text])
