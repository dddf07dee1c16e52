"""Tests of the remote datacenters that a starting cluster waits for before it reports its links as ready."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.dataclass_convert import dataclass_to_message
from rocinante.pb.v1.link_pb2 import LinkStatus, ListLinksResponse
from rocinante.server.datacenter_links.catch_up import CatchUpTracker
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.manager import LinkManager
from tests.integration.client.affinity_helpers import A, B, make_flow, stored_backend
from tests.integration.links import sample_config
from tests.integration.links.fake_source import SynchronousNode
from tests.integration.links.sites import TIMERS, wait_equal
from tests.integration.node.helpers import send_rest
from tests.support.datacenters import Datacenters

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


@pytest.mark.parametrize("report_term", [4, 5])
def test_node_adopts_only_reports_of_current_term(report_term: int, monkeypatch: pytest.MonkeyPatch) -> None:
    report = ListLinksResponse(links=[dataclass_to_message(LinkStatus, replace(LIVE, arrived=True))])
    leader = SimpleNamespace(member=SimpleNamespace(id=2), connected=True, term=report_term, applied=0)
    with SynchronousNode() as node:
        monkeypatch.setattr(node, "status", lambda: SimpleNamespace(leader=2, term=5, applied=9, peers=[leader]))
        manager = LinkManager(node, CONFIG, LinkDialer(dial=Mock()), lambda: {2: report.SerializeToString()})
        manager.register_subscriber("dc2", 1)  # refreshes the status
        assert [view.arrived for view in manager.link_statuses()] == [report_term == 5]


@pytest.mark.slow
def test_cluster_that_regains_quorum_waits_for_link_and_moves_no_client(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=2, timers=TIMERS) as sites:
        sites.start()
        sites.wait_links()
        dc1 = sites["dc1"]

        def get_readiness() -> set[int]:
            return {send_rest(dc1, number, "GET", "/readyz?links").status for number in dc1.nodes}

        first = sites.clients("dc1").flows.affinity(timeout_s=0.1)
        second = sites.clients("dc2").flows.affinity(timeout_s=30)
        wait_equal(get_readiness, {200}, "ready links")
        dc1.kill(2)
        sites.partition("dc1", "dc2")
        assert first.get_or_assign(make_flow(0), lambda: A) == A
        assert second.get_or_assign(make_flow(0), lambda: B) == B
        wait_equal(lambda: sites.links("dc1")["dc2"]["arrived"], False, "the survivor has noticed the outage")
        dc1.start(2)
        dc1.wait_leader()
        dc1.wait_applied()
        assert get_readiness() == {503}
        sites.heal()
        wait_equal(get_readiness, {200}, "ready links")
        wait_equal(lambda: (first.stats.pending, first.get(make_flow(0))), (0, B), "the later assignment")
        assert [stored_backend(sites.clients(name), 0) for name in sites] == [B, B]
