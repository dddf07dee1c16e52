"""Tests of the consecutive failure count that determines when a link is reported as down."""

from __future__ import annotations

from rocinante.server.links.puller import End, Tries

BROKE = End("Stream removed", broke=True)


def test_one_connection_that_breaks_is_no_failure_in_a_row() -> None:
    tries = Tries()
    assert [tries.count(BROKE, heard_s) for heard_s in (60.0, 0.5, 60.0)] == [1, 1, 1]
    assert [tries.count(End("unreachable"), -1.0) for _ in range(3)] == [2, 3, 4]
    assert tries.count(End("out of capacity"), 60.0) == 1, "a long period of received data resets the count"


def test_connections_that_break_again_and_again_are_failures() -> None:
    tries = Tries()
    counts = [tries.count(BROKE, 0.1) for _ in range(12)]
    assert counts[:8] == [1] * 8
    assert counts[-1] > 3


def test_a_connection_over_which_nothing_came_failed() -> None:
    tries = Tries()
    assert [tries.count(BROKE, -1.0) for _ in range(2)] == [1, 2]
