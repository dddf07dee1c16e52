"""Tests of the remote datacenters that a starting cluster waits for before it reports its links as ready."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.server.datacenter_links.subscriber_registry import InitialSyncTracker

DC2 = LinkView("dc2", "dc2")
HOLD_S = 120


def synced_datacenters(view: LinkView, *, peer_views: tuple[LinkView, ...] = (), is_current: bool = True) -> set[str]:
    tracker = InitialSyncTracker(0)
    tracker.update(1, HOLD_S, is_current=is_current, views=[view], peer_views=peer_views)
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


def test_synced_state_resets_after_long_cluster_stall() -> None:
    tracker = InitialSyncTracker(0)
    live, down = replace(DC2, state=LinkState.LIVE), replace(DC2, state=LinkState.DOWN)
    tracker.update(1, HOLD_S, is_current=True, views=[live], peer_views=())
    tracker.update(2, HOLD_S, is_current=True, views=[down], peer_views=())
    tracker.update(121, HOLD_S, is_current=False, views=[down], peer_views=())
    assert tracker.synced_datacenters == {"dc2"}
    tracker.update(123, HOLD_S, is_current=False, views=[down], peer_views=())
    assert tracker.synced_datacenters == set()
    tracker.update(124, HOLD_S, is_current=True, views=[down], peer_views=())
    assert tracker.synced_datacenters == set(), "the cluster has recovered and must sync again"
