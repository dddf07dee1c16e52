"""Tests of the remote datacenters that a starting cluster waits for before it reports its links as ready."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.server.datacenter_links.catch_up import CatchUpTracker
from tests.integration.links import sample_config

DC2 = LinkView("dc2", "dc2")
LIVE = replace(DC2, state=LinkState.LIVE)
DOWN = replace(DC2, state=LinkState.DOWN)
CONFIG = replace(sample_config.CONFIG, datacenters=(replace(sample_config.SOURCE, name="dc2"),))


def synced_datacenters(view: LinkView, *, peer_views: tuple[LinkView, ...] = (), is_current: bool = True) -> set[str]:
    tracker = CatchUpTracker()
    tracker.update(1, CONFIG, has_leader=True, is_current=is_current, views=[view], peer_views=peer_views)
    return set(tracker.synced_datacenters)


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
def test_link_counts_as_ready_if_caught_up_paused_or_down_for_long(view: LinkView, has_arrived: bool) -> None:
    assert synced_datacenters(view) == ({"dc2"} if has_arrived else set())


def test_restarted_node_adopts_link_readiness_of_peers_once_caught_up() -> None:
    down = replace(DC2, state=LinkState.DOWN)
    assert synced_datacenters(down, peer_views=(down,)) == set()
    assert synced_datacenters(down, peer_views=(down, replace(down, arrived=True))) == {"dc2"}
    assert synced_datacenters(down, peer_views=(replace(down, arrived=True),), is_current=False) == set()


def simulate(*phases: tuple[int, LinkView | None]) -> tuple[bool, bool]:
    """Returns whether the gate is open and the links are ready. Each phase has a duration in seconds and the status of
    the link, or None if there is no leader."""
    tracker = CatchUpTracker()
    views = [view for seconds, view in phases for _ in range(seconds)]
    for now_s, view in enumerate(views):
        tracker.update(now_s, CONFIG, has_leader=bool(view), is_current=bool(view), views=[view or DC2], peer_views=())
    return not tracker.list_awaited(len(views) - 1, CONFIG), bool(tracker.synced_datacenters)


def test_election_closes_neither_gate_nor_readiness() -> None:
    assert simulate((1, LIVE), (2, None), (1, DC2)) == (True, True)


def test_loss_of_quorum_waits_for_links() -> None:
    assert simulate((60, LIVE), (4, None), (29, DOWN)) == (False, False)
    assert simulate((60, LIVE), (4, None), (1, LIVE)) == (True, True)


def test_wait_after_loss_of_quorum_is_bounded() -> None:
    assert simulate((1, LIVE), (60, None), (31, DOWN)) == (True, True)


def test_readiness_outlasts_gate_after_start_or_long_outage() -> None:
    assert simulate((60, None), (29, replace(DOWN, lag_ms=60_000))) == (False, False)
    assert simulate((31, DOWN)) == (True, False)
    assert simulate((1, LIVE), (122, None), (31, DOWN)) == (True, False)


def test_loss_of_quorum_does_not_wait_for_datacenter_that_was_already_lost() -> None:
    lost = replace(DOWN, lag_ms=60_000)
    assert simulate((1, LIVE), (1, lost), (10, None), (1, DC2)) == (True, True)
    assert simulate((1, LIVE), (1, lost), (1, LIVE), (10, None), (1, DC2)) == (False, False)


def test_suspended_node_closes_gate_before_its_next_update() -> None:
    tracker = CatchUpTracker()
    tracker.update(0, CONFIG, has_leader=True, is_current=True, views=[LIVE], peer_views=())
    assert (tracker.list_awaited(1, CONFIG), tracker.list_awaited(60, CONFIG)) == ([], ["dc2"])
