"""Tests `rocinante link` against a real server."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from rocinante.errors import FailedPrecondition
from rocinante.formats.links import (
    KeyConflict,
    KeyConflicts,
    KeyWrite,
    LinkAction,
    LinkDone,
    LinkState,
    LinkView,
    link_to_json,
)
from tests.integration.cli.runner import TUPLE, Run, columns
from tests.integration.client.servers import Cluster

DC2 = LinkView("dc2", "dc2", LinkState.LIVE, "", "192.0.2.20:35001", 1200, 34, 5, records_per_second=12.4, since_ms=90)
DC3 = LinkView("dc3", "dc2", LinkState.DOWN, "connection refused", lag_ms=200_000, out_state=LinkState.DOWN)


def test_links_are_listed(on: Run, cluster: Cluster) -> None:
    assert on("link").text == "dc1 has no links: no other datacenters are configured\n"
    cluster.node.links.shown = (DC2, DC3)
    lines = on("link", "list").text.splitlines()
    assert columns(lines[0])[:6] == ["DATACENTER", "STATE", "SINCE", "LAG", "BEHIND", "FLOWS"]
    assert columns(lines[1]) == [
        "dc2", "live", "90 ms", "1 s", "34", "5", "12", "-", "-", "192.0.2.20:35001", "-",
    ]  # fmt: skip
    assert columns(lines[2])[3] == "3 min"
    assert "dc2 -" in lines[2], "the hub datacenter must be shown"
    assert lines[3:] == ["dc3: connection refused"]
    found = json.loads(on("link", "-o", "json").out)
    assert found == {"datacenter": "dc1", "links": [link_to_json(DC2), link_to_json(DC3)]}


def test_list_shows_skew_column_only_if_large_or_wide(on: Run, cluster: Cluster) -> None:
    cluster.node.links.shown = (replace(DC2, clock_skew_ms=40, verifications_total=9, mismatches_total=1),)
    assert "SKEW" not in on("link").text
    titles, row = map(columns, on("link", "list", "-o", "wide").text.splitlines())
    assert (titles[-3:], row[-3:]) == (["SKEW", "VERIFIED", "MISMATCHES"], ["+40 ms", "9", "1"])
    cluster.node.links.shown = (replace(DC2, clock_skew_ms=-180_000),)
    header, line, note = on("link").text.splitlines()
    assert (columns(header)[-1], columns(line)[-1]) == ("SKEW", "-3 min")
    assert note == "dc2: its clock is 3 min behind the local clock; check NTP in both datacenters"


def test_list_explains_divergence_recovery_and_remote_pause(on: Run, cluster: Cluster) -> None:
    link = replace(DC2, diverged=True, out_ahead=True, out_state=LinkState.PAUSED, clock_skew_ms=-7)
    cluster.node.links.shown = (link,)
    assert on("link").text.splitlines()[2:] == [
        "dc2: the local replica differs from its source; the node is repairing it with a full sync",
        "dc2: it has a newer replica of the local flows, which dc1 is recovering; recovery requires a connection to it",
        "dc2: it has paused its link from this datacenter; run `rocinante link resume dc1` in dc2",
    ]
    assert json.loads(on("link", "-o", "json").out)["links"] == [link_to_json(link)]


def test_conflicts_of_keys_are_listed_with_both_values(on: Run, cluster: Cluster) -> None:
    links = cluster.node.links
    assert on("link", "conflicts").text.startswith("no conflicts: ")
    won, lost = KeyWrite("dc2", 4, b"two words", 9, False), KeyWrite("dc1", 3, b"", 0, True)
    links.found = KeyConflicts((KeyConflict(b"k/a", 5000, won, lost),), 1200)
    lines = on("link", "conflicts").text.splitlines()
    assert columns(lines[0]) == ["KEY", "WHEN", "KEPT", "VALUE", "LOST", "ITS-VALUE"]
    assert lines[1].startswith("k/a  19")
    assert lines[1].split("  ")[2:] == ["dc2", " two words", "dc1", " (deleted)"]
    assert lines[2:] == ["1200 conflicts in total"]
    found = json.loads(on("link", "conflicts", "-o", "json").out)
    assert found["total"] == 1200
    assert found["conflicts"][0]["lost"]["deleted"] is True
    links.shown = (replace(DC2, keys_apart="'a/' only here", conflicts_total=2),)
    assert on("link").text.splitlines()[2:] == ["dc2: 'a/' only here", "2 key conflicts: see `rocinante link conflicts`"]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["pause"], "dc2: paused\n"),
        (["resume"], "dc2: resumed\n"),
        (["resync"], "dc2: full sync requested\n"),
        (["takeover", "--yes"], "dc2: 3 flows taken over\n"),
        (["forget", "--yes"], "dc2: 3 flows deleted\n"),
    ],
)
def test_an_action_is_done_and_told(on: Run, cluster: Cluster, arguments: list[str], says: str) -> None:
    cluster.node.links.shown = (DC2,)
    assert on("link", *arguments, "dc2").text == says
    assert json.loads(on("link", *arguments, "dc2", "-o", "json").out)["index"] == 2
    assert cluster.node.links.asked == [("dc2", LinkAction(arguments[0]))] * 2
    ran = on("link", *arguments, "dc9")
    assert (ran.status, "'dc9' is not in the configuration" in ran.err) == (1, True)


def test_what_cannot_be_undone_says_how_much_it_is_and_wants_a_word(on: Run, cluster: Cluster) -> None:
    cluster.node.links.shown = (DC2,)
    on("flow", "put", *TUPLE, "--origin", "dc2")
    ran = on("link", "takeover", "dc2")
    assert (ran.status, ran.err) == (2, "rocinante: --yes: is required without a terminal: 1 flow of dc2 would be taken over by dc1\n")
    assert "1 flow of dc2 would be deleted from dc1" in on("link", "forget", "dc2").err
    ran = on("link", "forget", "dc9")
    assert (ran.status, ran.err) == (1, "rocinante: unknown datacenter 'dc9'; linked datacenters: dc2\n")
    assert cluster.node.links.asked == []


def test_delete_by_filter_suggests_origin_of_linked_datacenter(on: Run, cluster: Cluster) -> None:
    on("flow", "put", *TUPLE, "--origin", "dc2")
    cluster.node.links.shown = (DC2,)
    ran = on("flow", "del", "--protocol", "tcp")
    assert ran.text == "deleted 0\n"
    assert "belongs to dc2: use --origin dc2 to delete it" in ran.err


def test_what_is_refused_is_status_1(on: Run, cluster: Cluster) -> None:
    cluster.node.links.shown = (DC2,)
    cluster.node.links.refusal = FailedPrecondition("dc2 is already paused")
    ran = on("link", "pause", "dc2")
    assert (ran.status, ran.err) == (1, "rocinante: dc2 is already paused\n")


def test_how_far_it_is_is_told_beside_the_answer(on: Run, cluster: Cluster) -> None:
    cluster.node.links.shown = (DC2,)
    cluster.node.links.steps = [LinkDone(1, 5, 7)]
    ran = on("link", "takeover", "--yes", "dc2")
    assert (ran.status, ran.text) == (0, "dc2: 8 flows taken over\n")
    assert ran.err == "dc2: 5 flows taken over, about 7 remaining\n"
