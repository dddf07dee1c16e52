"""Tests of aggregating counters from several load balancers, and of filtering entries by their values."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.sticks import TYPES, Column, KeyType, Rate, StickError, StickTable, Value, encode_data
from rocinante.sticks.values import Counted, Selection, add_up, read_above, sum_rates

PERIOD_MS = 10_000
COLUMNS = tuple(Column(TYPES[number], period_ms=PERIOD_MS * (number == 10)) for number in (0, 4, 10, 19))
TABLE = StickTable("web", KeyType.IPV4, 4, 0, (*COLUMNS, Column(TYPES[22], items=2), Column(TYPES[23], items=2)))


def counted(age_ms: int, server: str, **more: int) -> Counted:
    values: dict[str, Value] = {"server_id": 1, "conn_cnt": 5, "http_req_rate": Rate(0, 7, 0), "server_key": server}
    return Counted(values | {"gpt": (1, 2), "gpc": (1, 2)} | more, age_ms)


def test_counters_are_added_and_of_servers_the_last_counts() -> None:
    made = add_up(TABLE, [counted(50, "old", server_id=2), counted(0, "new"), counted(PERIOD_MS * 2, "oldest")])
    assert made == {
        "server_id": 1,
        "conn_cnt": 15,
        "http_req_rate": made["http_req_rate"],
        "server_key": "new",
        "gpt": (1, 2),
        "gpc": (3, 6),
    }
    rate = made["http_req_rate"]
    assert isinstance(rate, Rate)
    assert rate.per_period(PERIOD_MS) == 14


def test_of_marks_the_greatest_stands_and_what_haproxy_is_taught_fits_its_counters() -> None:
    columns = (Column(TYPES[1]), Column(TYPES[4]), Column(TYPES[13]), Column(TYPES[22], items=2))
    table = StickTable("web", KeyType.IPV4, 4, 0, columns)
    most = {"conn_cnt": 2**32 - 1, "bytes_in_cnt": 2**40}
    of_two = [Counted({"gpt0": 5, "gpt": (1, 7)} | most, 900), Counted({"gpt0": 3, "gpt": (2,)} | most, 0)]
    made = add_up(table, of_two)
    assert made == {"gpt0": 5, "conn_cnt": 2**33 - 2, "bytes_in_cnt": 2**41, "gpt": (2, 7)}
    assert add_up(table, of_two, for_haproxy=True) == made | {"conn_cnt": 2**32 - 1}


RATE = st.builds(Rate, st.integers(0, PERIOD_MS), st.integers(0, 10_000), st.integers(0, 10_000))


@given(st.lists(st.tuples(RATE, st.integers(0, 3 * PERIOD_MS)), max_size=5))
def test_the_sum_of_rates_says_what_they_say_together(rates: list[tuple[Rate, int]]) -> None:
    together = sum(rate.per_period(PERIOD_MS, later_ms) for rate, later_ms in rates)
    assert together - 1 <= sum_rates(rates, PERIOD_MS).per_period(PERIOD_MS) <= together + len(rates) + 1


def test_entries_are_looked_for_by_server_and_figures() -> None:
    data = encode_data(TABLE, counted(0, "s1").values)
    for asked, is_meant in (
        (Selection(), True),
        (Selection("s1"), True),
        (Selection("s2"), False),
        (Selection(above=read_above(["conn_cnt:4", "http_req_rate:6"])), True),
        (Selection(above=read_above(["conn_cnt:5"])), False),
        (Selection(above=read_above(["gpc:1"])), True),
        (Selection(above=read_above(["sess_cnt:0"])), False),
    ):
        assert asked.means(TABLE, data, 0) is is_meant, asked
    assert not Selection(above={"http_req_rate": 0}).means(TABLE, data, 2 * PERIOD_MS)
    assert not Selection("s1").means(TABLE, data[:-1], 0)
    for text in ("", "conn_cnt", "conn_cnt:", "conn_cnt:-1", "many:1", f"conn_cnt:{'9' * 21}", "conn_cnt:٣"):
        with pytest.raises(StickError, match="expected a column and a number"):
            read_above([text])
