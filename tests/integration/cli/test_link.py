"""Tests `rocinante link` against a real server."""

import json
from dataclasses import replace

import pytest

from rocinante.errors import FailedPrecondition
from rocinante.formats.datacenter_links import (
    KeyConflict,
    KeyConflicts,
    KeyWrite,
    LinkAction,
    LinkActionResult,
    LinkState,
    LinkView,
    link_to_json,
)
from tests.integration.cli.runner import TUPLE_OPTIONS, RunCli, split_columns
from tests.integration.client.servers import InProcessCluster

DC2_LINK = LinkView(
    "dc2", "dc2", LinkState.LIVE, "", "192.0.2.20:35001", 1200, 34, 5, records_per_second=12.4, since_ms=90
)
DC3_LINK = LinkView("dc3", "dc2", LinkState.DOWN, "connection refused", lag_ms=200_000, out_state=LinkState.DOWN)


def test_list_shows_state_of_each_link(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    assert cluster_cli("link").text == "dc1 has no links: no other datacenters are configured\n"
    cluster.node.links.link_views = (DC2_LINK, DC3_LINK)
    lines = cluster_cli("link", "list").text.splitlines()
    assert split_columns(lines[0])[:6] == ["DATACENTER", "STATE", "SINCE", "LAG", "BEHIND", "FLOWS"]
    assert split_columns(lines[1]) == [
        "dc2", "live", "90 ms", "1 s", "34", "5", "12", "-", "-", "192.0.2.20:35001", "-",
    ]  # fmt: skip
    assert split_columns(lines[2])[3] == "3 min"
    assert "dc2 -" in lines[2], "the hub datacenter must be shown"
    assert lines[3:] == ["dc3: connection refused"]
    document = json.loads(cluster_cli("link", "-o", "json").out)
    assert document == {"datacenter": "dc1", "links": [link_to_json(DC2_LINK), link_to_json(DC3_LINK)]}


def test_list_shows_clock_skew_only_if_large_or_in_wide_output(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.links.link_views = (replace(DC2_LINK, clock_skew_ms=40, verifications_total=9, mismatches_total=1),)
    assert "SKEW" not in cluster_cli("link").text
    titles, row = map(split_columns, cluster_cli("link", "list", "-o", "wide").text.splitlines())
    assert (titles[-3:], row[-3:]) == (["SKEW", "VERIFIED", "MISMATCHES"], ["+40 ms", "9", "1"])
    cluster.node.links.link_views = (replace(DC2_LINK, clock_skew_ms=-180_000),)
    header, line, note = cluster_cli("link").text.splitlines()
    assert (split_columns(header)[-1], split_columns(line)[-1]) == ("SKEW", "-3 min")
    assert note == "dc2: its clock is 3 min behind the local clock; check NTP in both datacenters"


def test_list_explains_divergence_recovery_and_remote_pause(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    link = replace(DC2_LINK, diverged=True, out_ahead=True, out_state=LinkState.PAUSED, clock_skew_ms=-7)
    cluster.node.links.link_views = (link,)
    assert cluster_cli("link").text.splitlines()[2:] == [
        "dc2: the local replica differs from its source; the node is repairing it with a full sync",
        "dc2: it has a newer replica of the local flows, which dc1 is recovering; recovery requires a connection to it",
        "dc2: it has paused its link from this datacenter; run `rocinante link resume dc1` in dc2",
    ]
    assert json.loads(cluster_cli("link", "-o", "json").out)["links"] == [link_to_json(link)]


@pytest.mark.slow
def test_key_conflicts_show_both_values(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    links = cluster.node.links
    assert cluster_cli("link", "conflicts").text.startswith("no conflicts: ")
    won, lost = KeyWrite("dc2", 4, b"two words", 9, False), KeyWrite("dc1", 3, b"", 0, True)
    links.key_conflicts = KeyConflicts((KeyConflict(b"k/a", 5000, won, lost),), 1200)
    lines = cluster_cli("link", "conflicts").text.splitlines()
    assert split_columns(lines[0]) == ["KEY", "WHEN", "KEPT", "VALUE", "LOST", "ITS-VALUE"]
    assert lines[1].startswith("k/a  19")
    assert lines[1].split("  ")[2:] == ["dc2", " two words", "dc1", " (deleted)"]
    assert lines[2:] == ["1200 conflicts in total"]
    document = json.loads(cluster_cli("link", "conflicts", "-o", "json").out)
    assert document["total"] == 1200
    assert document["conflicts"][0]["lost"]["deleted"] is True
    links.link_views = (replace(DC2_LINK, keys_apart="'a/' only here", conflicts_total=2),)
    assert cluster_cli("link").text.splitlines()[2:] == [
        "dc2: 'a/' only here",
        "2 key conflicts: see `rocinante link conflicts`",
    ]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["pause"], "dc2: paused\n"),
        (["resume"], "dc2: resumed\n"),
        (["resync"], "dc2: full sync requested\n"),
        (["takeover", "--yes"], "dc2: 3 flows taken over\n"),
        (["forget", "--yes"], "dc2: 3 flows deleted\n"),
    ],
)
def test_link_action_is_applied_and_reported(
    cluster_cli: RunCli, cluster: InProcessCluster, arguments: list[str], expected: str
) -> None:
    cluster.node.links.link_views = (DC2_LINK,)
    assert cluster_cli("link", *arguments, "dc2").text == expected
    assert json.loads(cluster_cli("link", *arguments, "dc2", "-o", "json").out)["index"] == 2
    assert cluster.node.links.control_calls == [("dc2", LinkAction(arguments[0]))] * 2
    result = cluster_cli("link", *arguments, "dc9")
    assert (result.status, "'dc9' is not in the configuration" in result.err) == (1, True)


@pytest.mark.slow
def test_irreversible_action_requires_yes_without_terminal(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.links.link_views = (DC2_LINK,)
    cluster_cli("flow", "put", *TUPLE_OPTIONS, "--origin", "dc2")
    result = cluster_cli("link", "takeover", "dc2")
    assert (result.status, result.err) == (
        2,
        "rocinante: --yes: is required without a terminal: 1 flow of dc2 would be taken over by dc1\n",
    )
    assert "1 flow of dc2 would be deleted from dc1" in cluster_cli("link", "forget", "dc2").err
    result = cluster_cli("link", "forget", "dc9")
    assert (result.status, result.err) == (1, "rocinante: unknown datacenter 'dc9'; linked datacenters: dc2\n")
    assert cluster.node.links.control_calls == []


@pytest.mark.slow
def test_delete_by_filter_suggests_origin_option_for_remote_flows(
    cluster_cli: RunCli, cluster: InProcessCluster
) -> None:
    cluster_cli("flow", "put", *TUPLE_OPTIONS, "--origin", "dc2")
    cluster.node.links.link_views = (DC2_LINK,)
    result = cluster_cli("flow", "del", "--protocol", "tcp")
    assert result.text == "deleted 0\n"
    assert "belongs to dc2: use --origin dc2 to delete it" in result.err


def test_rejected_action_exits_1(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.links.link_views = (DC2_LINK,)
    cluster.node.links.error = FailedPrecondition("dc2 is already paused")
    result = cluster_cli("link", "pause", "dc2")
    assert (result.status, result.err) == (1, "rocinante: dc2 is already paused\n")


def test_takeover_reports_progress_on_stderr(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.links.link_views = (DC2_LINK,)
    cluster.node.links.control_results = [LinkActionResult(1, 5, 7)]
    result = cluster_cli("link", "takeover", "--yes", "dc2")
    assert (result.status, result.text) == (0, "dc2: 8 flows taken over\n")
    assert result.err == "dc2: 5 flows taken over, about 7 remaining\n"


def test_forget_says_that_the_link_stays_paused(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.links.link_views = (replace(DC2_LINK, state=LinkState.PAUSED),)
    assert "stays paused until you run `rocinante link resume dc2`" in cluster_cli("link", "forget", "dc2", "--yes").err
