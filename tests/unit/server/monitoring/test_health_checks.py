"""Tests of the cluster health summary: it includes every alert of a node, link or agent, and never reports an unknown
state as healthy."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from typing import Any

import pytest

from rocinante.formats.agents import SILENT_MS, AgentView
from rocinante.formats.health import GROWN, Concern, Headline, Level
from rocinante.protocol_texts import Alarm
from rocinante.server.interfaces import LinkState, LinkView, Member, NodeStatus, PeerView
from rocinante.server.monitoring.alert_catalog import PROBLEMS, alarm_concern
from rocinante.server.monitoring.health_checks import (
    Strain,
    Tracker,
    agent_concerns,
    headline,
    link_concerns,
    own_concerns,
    together,
)
from rocinante.server.monitoring.reports import Report
from rocinante.version import __version__
from tests.architecture.source import ROOT
from tests.support.markdown import anchors

NOW_MS = 1_800_000_000_000


def member(number: int, *, learner: bool = False) -> Member:
    return Member(number, f"node{number}", "127.0.0.1", 35000 + number, 8000 + number, learner)


def peer(number: int, *, connected: bool = True, role: str = "follower", heard_ms: int = 50) -> PeerView:
    return PeerView(member(number), connected, heard_ms, role=role, version="0.3.0")


STATUS = NodeStatus(
    id=1, name="node1", address="127.0.0.1", port=35001, rest=8001, role="leader", term=7, leader=1, commit=9,
    applied=9, last_index=9, first_index=1, revision=1, keys=0, flows=0, storage="leveldb", cluster="shop",
    datacenter="dc1", cluster_id=5, uptime_ms=60_000, grpc_enabled=True, peers=(peer(2), peer(3)),
)  # fmt: skip
WELL = Report(figures=(1.0,))
EASY = Strain()


def said(
    status: NodeStatus = STATUS,
    told: dict[int, Report | None] | None = None,
    around: list[Concern] | None = None,
    strain: Strain = EASY,
) -> Headline:
    own = own_concerns(status, strain, NOW_MS)
    reports = {2: WELL, 3: WELL} | (told or {})
    return headline(status, together(status, own, around or [], reports, NOW_MS))


def test_why_a_node_cannot_be_reached_is_said() -> None:
    away = replace(peer(3, connected=False), problem="cannot be resolved yet (Name or service not known)")
    status = replace(STATUS, peers=(peer(2), away))
    assert "node3 is not responding: cannot be resolved yet (Name or service not known)" in said(status).text


def test_all_is_well() -> None:
    assert said() == Headline(Level.GOOD, "Healthy: node1 is the leader in term 7, 3 of 3 nodes connected.", (), said().state)


def test_an_alarm_of_another_node_is_in_the_headline_with_what_to_do() -> None:
    told = Report((alarm_concern("node2", "the disk is nearly full (3 MiB left); writes are rejected"),))
    found = said(told={2: told})
    assert found.level is Level.BAD
    assert found.text.startswith(
        "Critical: node2: the disk is nearly full (3 MiB left); writes are rejected. Writes through node2 fail"
    )
    assert found.concerns[0].runbook == "a-full-disk"


def test_a_peer_that_says_nothing_of_itself_is_not_taken_for_healthy() -> None:
    found = said(replace(STATUS, peers=(peer(2), replace(peer(3), version="0.1.0"))), {3: None})
    assert found.level is Level.UNKNOWN
    assert "node3 runs version 0.1.0, which does not report its alarms to other nodes" in found.text
    new = said(replace(STATUS, peers=(peer(2), replace(peer(3), version=__version__))), {3: None})
    assert "node3 has not reported its health yet" in new.text


@pytest.mark.parametrize(
    ("voters", "away", "level", "effect"),
    [(2, 1, Level.BAD, "If one more node fails"), (4, 1, Level.WARN, ""), (4, 2, Level.BAD, "If one more node fails")],
)
def test_a_silent_member_is_worse_when_the_next_loss_stops_the_cluster(
    voters: int, away: int, level: Level, effect: str
) -> None:
    peers = tuple(peer(number + 2, connected=number >= away, heard_ms=3_500) for number in range(voters))
    reports = dict.fromkeys(range(2, voters + 2), WELL)
    found = said(replace(STATUS, peers=peers), dict(reports))
    assert [each.subject for each in found.concerns] == [f"node{number + 2}" for number in range(away)]
    assert {each.level for each in found.concerns} == {level}
    assert all(effect in each.effect for each in found.concerns)
    assert found.concerns[0].since_ms == NOW_MS - 3_500


def test_a_cut_between_two_nodes_is_told_from_a_dead_node() -> None:
    status = replace(STATUS, peers=(peer(2), peer(3, connected=False, heard_ms=60_000)))
    assert said(status).concerns[0].text == "node3 is unreachable from node1, but reachable from node2"
    silent = Concern("member-silent", Level.BAD, "node3", "node3 is not responding")
    assert said(status, {2: Report((silent,))}).concerns[0].text == "node3 is not responding"
    assert said(STATUS, {2: Report((silent,))}).concerns[0].text.startswith("node3 is unreachable from node2, but reachable from node1")


def test_no_leader_is_said_once_for_all_and_by_name_where_there_is_one() -> None:
    blind = Concern("no-leader", Level.BAD, "node2", "node2 has no leader")
    lost = replace(STATUS, role="follower", leader=0)
    found = said(lost, {2: Report((blind,))})
    assert [each.text for each in found.concerns] == ["there is no leader in term 7; writes are blocked until one is elected"]
    assert said(STATUS, {2: Report((blind,))}).concerns[0].text == "node2 has no leader, although the cluster has one"
    lost = replace(lost, peers=(peer(2, role="leader"), peer(3)))
    assert said(lost).concerns[0].text == "node1 has no leader, although the cluster has one"


def test_a_node_that_is_slow_says_so() -> None:
    found = said(strain=Strain(sync_ms=180, ticks_skipped=3, lag_entries=20_000))
    assert [each.kind for each in found.concerns] == ["disk-slow", "processor-short", "behind"]
    assert "node1 has a slow disk: a synced write takes 180 ms" in found.text


def test_links_and_agents_are_part_of_it() -> None:
    links = link_concerns(
        [
            LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE),
            LinkView("dc3", "dc3", LinkState.DOWN, "connection refused", since_ms=85_000),
            LinkView("dc4", "dc4", LinkState.PAUSED),
            LinkView("dc5", "dc5", LinkState.LIVE, lag_ms=40_000, out_state=LinkState.DOWN),
        ],
        NOW_MS,
    )
    assert [each.kind for each in links] == ["link-down", "link-paused", "link-behind", "link-out-down"]
    assert links[0].since_ms == NOW_MS - 85_000
    gone = AgentView("conntrack", "gateway1", instance=1, heard_ms=SILENT_MS + 1)
    agents = [
        gone,
        replace(gone, instance=2, host="gateway2"),
        AgentView("haproxy", "lb1", ready=False, problem="no HAProxy"),
    ]
    found = agent_concerns(agents, {2}, NOW_MS)
    assert [each.text for each in found] == [
        "agent conntrack on gateway1 has stopped reporting",
        "agent haproxy on lb1 is not ready: no HAProxy",
    ]
    assert said(around=[*links, *found]).concerns[0].level is Level.BAD


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"clock_skew_ms": 180_000}, "the clock of dc2 is 180.0 s ahead of this cluster's"),
        ({"clock_skew_ms": -5_100}, "the clock of dc2 is 5.1 s behind this cluster's"),
        ({"diverged": True}, "the local replica of dc2 differs from its source"),
        ({"out_ahead": True}, "dc2 has a newer replica of the local flows, which this datacenter is recovering"),
        ({"out_state": LinkState.PAUSED, "out_lag_ms": 90_000}, "replication to dc2 is paused in that datacenter"),
        ({"out_state": LinkState.REFUSED}, "replication to dc2 is down"),
    ],
)
def test_live_link_with_problem_is_not_healthy(fields: dict[str, Any], text: str) -> None:
    found = link_concerns([LinkView("dc2", "dc2", LinkState.LIVE, **fields)], NOW_MS, "dc1")
    assert [each.text for each in found] == [text]
    assert said(around=found).level is Level.WARN


def test_small_skew_and_repaired_mismatch_are_healthy() -> None:
    link = LinkView("dc2", "dc2", LinkState.LIVE, clock_skew_ms=5_000, mismatches_total=1)
    assert link_concerns([link], NOW_MS, "dc1") == []


@pytest.mark.parametrize(("via", "command"), [("dc2", "rocinante -c 192.0.2.20:35001 link resume dc1"), ("hub", "")])
def test_remote_pause_advice_names_both_datacenters(via: str, command: str) -> None:
    link = LinkView("dc2", via, LinkState.LIVE, endpoint="192.0.2.20:35001", out_state=LinkState.PAUSED)
    (found,) = link_concerns([link], NOW_MS, "dc1")
    assert (found.advice, found.command) == ("run `rocinante link resume dc1` in dc2", command)


def test_an_old_copy_is_a_problem_until_it_is_in_step() -> None:
    """The alert is not resolved between two connection attempts of a flapping link."""

    def kinds(tracker: Tracker, state: LinkState, lag_ms: int, now_ms: int) -> list[str]:
        found = link_concerns([LinkView("dc2", "dc2", LinkState.LIVE, out_state=state, out_lag_ms=lag_ms)], now_ms)
        return [change.text for change in tracker.look(found, now_ms)]

    tracker = Tracker()
    assert kinds(tracker, LinkState.SYNCING, 4_000, 1_000) == []
    assert kinds(tracker, LinkState.SYNCING, 85_000, 2_000) == ["replication to dc2 is lagging"]
    for now_ms in range(3_000, 60_000, 3_000):
        assert kinds(tracker, LinkState.LIVE, 0, now_ms) == []
        assert [each.since_ms for each in tracker.held([])] == [2_000]
        assert tracker.held([])[0].text.endswith(" (cleared a moment ago)")
        assert kinds(tracker, LinkState.SYNCING, 86_000, now_ms + 1_000) == []
    assert kinds(tracker, LinkState.LIVE, 0, 67_000) == []
    assert kinds(tracker, LinkState.LIVE, 0, 68_000) == ["over: replication to dc2 is lagging"]
    assert tracker.held([]) == []


def test_a_gateway_that_cannot_go_down_safely_is_named() -> None:
    agent = AgentView("conntrack", "gateway1", instance=1, coverage=0.957, up_ms=3_600_000)
    assert agent_concerns([agent], (), NOW_MS)[0].text == "only 95.7 % of the flows of gateway1 would survive a failover"
    assert agent_concerns([replace(agent, up_ms=5_000)], (), NOW_MS) == []
    assert agent_concerns([replace(agent, coverage=math.nextafter(1, 0))], (), NOW_MS) == []


def test_each_runbook_is_a_heading_of_the_manual() -> None:
    headings = anchors(ROOT / "docs" / "operations.md")
    source = (ROOT / "rocinante" / "server" / "monitoring" / "health_checks.py").read_text()
    others = set(re.findall(r'"(rocinante[a-z]+|a-lost-node)"', source))
    assert len(others) > 2
    assert {each.runbook for each in PROBLEMS.values()} - {""} | others <= headings


def test_a_command_is_for_a_shell_whatever_the_name() -> None:
    found = said(around=[Concern(GROWN, Level.WARN, "a; b", "a; b has 10 times its flows")])
    assert found.concerns[0].command == "rocinante -c 127.0.0.1:35001 flow list --backend 'a; b'"
    full = replace(STATUS, alarms=("the disk is nearly full (3 MiB left)",))
    (concern,) = own_concerns(full, EASY, NOW_MS, directory="/var/lib/its data")
    assert concern.command == "df -h '/var/lib/its data'"


@pytest.mark.parametrize("kind", [kind for kind, each in PROBLEMS.items() if each.alarm])
def test_each_alarm_that_is_known_is_one_that_some_part_raises(kind: str) -> None:
    parts = [path.read_text() for path in (ROOT / "rocinante").rglob("*.py") if "monitoring" not in path.parts]
    used = f"Alarm.{Alarm(PROBLEMS[kind].alarm).name}"
    assert any(used in text for text in parts)


def test_a_peer_that_a_new_node_has_not_heard_yet_is_not_taken_for_healthy() -> None:
    found = said(replace(STATUS, uptime_ms=2_000, peers=(peer(2), peer(3, connected=False, heard_ms=-1))))
    assert found.level is Level.UNKNOWN
    assert "node3" in found.text
