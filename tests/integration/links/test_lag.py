"""Tests of the reported replication lag, which grows while the source is unresponsive but not while it is idle."""

from __future__ import annotations

import time

import pytest

from rocinante.formats.links import LinkState
from rocinante.pb.v1.link_pb2 import PullResponse
from rocinante.server.links.progress import LIVE_S, PullFigures, as_of_ms, unheard_ms
from rocinante.tables.links import Imported, LinkPlace


@pytest.mark.parametrize(
    ("waits_since_ms", "silent_s", "lag_ms"),
    [
        (0, 0.4, 0),
        (0, 30.0, 30_000),
        (9_800, 0.1, 300),
        (9_800, 30.0, 30_200),
    ],
)
def test_silence_is_lag_and_idleness_is_none(waits_since_ms: int, silent_s: float, lag_ms: int) -> None:
    """The source has reported a current time of 10 s and the time of its oldest pending write."""
    figures = PullFigures()
    figures.source_ms, figures.waits_since_ms, figures.heard = 10_000, waits_since_ms, 100.0
    assert figures.lag_ms(100.0 + silent_s) == pytest.approx(lag_ms, abs=1)


def test_a_live_link_is_down_after_some_silence_until_the_next_message() -> None:
    figures = PullFigures()
    figures.be(LinkState.LIVE)
    figures.heard = time.monotonic()
    figures.look()
    assert figures.state is LinkState.LIVE
    figures.heard -= LIVE_S + 1
    figures.look()
    assert (figures.state, figures.problem) == (LinkState.DOWN, "no data received for 5 s")


def test_a_new_leader_counts_from_what_came_last_and_not_where_nothing_ever_came() -> None:
    """A link can be paused before it has received any data, in which case its lag is zero."""
    assert unheard_ms(Imported(here_ms=7_000), 10_000) == 3_000
    assert unheard_ms(Imported(paused=True), 10_000) == unheard_ms(None, 10_000) == 0


def test_while_a_table_comes_a_new_leader_knows_how_old_the_rest_is() -> None:
    imported = Imported(place=LinkPlace(5, 9, 3), source_ms=4_000, here_ms=9_990)
    assert unheard_ms(imported, 10_000) == 6_000
    assert unheard_ms(imported._replace(place=LinkPlace(5, 9)), 10_000) == 10


@pytest.mark.parametrize(("since_ms", "as_of"), [(0, 90_000), (30_000, 29_500), (90_400, 89_900), (91_000, 90_000)])
def test_flows_end_by_the_time_of_what_has_come_and_not_by_that_of_what_waits(since_ms: int, as_of: int) -> None:
    """A link that lags by a minute has not yet delivered the update that renewed a flow with a TTL of 30 s."""
    assert as_of_ms(PullResponse(now_ms=90_000, since_ms=since_ms)) == as_of
