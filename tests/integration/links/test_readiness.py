"""Tests of the remote datacenters that a starting cluster waits for before it reports its links as ready."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rocinante.formats.links import LinkState, LinkView
from rocinante.server.links.subscribers import Arrivals

DC2 = LinkView("dc2", "dc2")
HOLD_S = 120


def names(view: LinkView, *, told: tuple[LinkView, ...] = (), led: bool = True) -> set[str]:
    arrivals = Arrivals(0)
    arrivals.look(1, HOLD_S, led=led, views=[view], told=told)
    return set(arrivals.names)


@pytest.mark.parametrize(
    ("view", "has_arrived"),
    [
        (DC2, False),
        (replace(DC2, state=LinkState.SYNCING), False),
        (replace(DC2, state=LinkState.LIVE, lag_ms=5000), False),
        (replace(DC2, state=LinkState.LIVE, lag_ms=900), True),
        (replace(DC2, state=LinkState.PAUSED, lag_ms=5_000_000), True),
        (replace(DC2, state=LinkState.DOWN, since_ms=119_000), False),
        (replace(DC2, state=LinkState.DOWN, since_ms=120_000), True),
        (replace(DC2, state=LinkState.REFUSED, since_ms=999_000), False),
    ],
)
def test_a_link_counts_when_its_flows_are_here_or_nobody_can_bring_them(view: LinkView, has_arrived: bool) -> None:
    assert names(view) == ({"dc2"} if has_arrived else set())


def test_a_node_that_restarts_takes_the_word_of_its_cluster_once_it_has_what_the_leader_has() -> None:
    dead = replace(DC2, state=LinkState.DOWN)
    assert names(dead, told=(dead,)) == set()
    assert names(dead, told=(dead, replace(dead, arrived=True))) == {"dc2"}
    assert names(dead, told=(replace(dead, arrived=True),), led=False) == set()


def test_what_has_come_counts_until_the_cluster_stood_still_for_long() -> None:
    arrivals = Arrivals(0)
    live, dead = replace(DC2, state=LinkState.LIVE), replace(DC2, state=LinkState.DOWN)
    arrivals.look(1, HOLD_S, led=True, views=[live], told=())
    arrivals.look(2, HOLD_S, led=True, views=[dead], told=())
    arrivals.look(121, HOLD_S, led=False, views=[dead], told=())
    assert arrivals.names == {"dc2"}
    arrivals.look(123, HOLD_S, led=False, views=[dead], told=())
    assert arrivals.names == set()
    arrivals.look(124, HOLD_S, led=True, views=[dead], told=())
    assert arrivals.names == set(), "the cluster has recovered and must sync again"
