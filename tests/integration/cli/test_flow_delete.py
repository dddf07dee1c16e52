"""Tests `rocinante flow del` and `flow cut` with specific flows and with filters, and the client calls behind them."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from rocinante.client import Client, DeleteProgress, FlowSelection, RestClient
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.formats.agents import SILENT_MS, AgentView, connected_gateways
from tests.integration.cli.runner import Run
from tests.integration.client.servers import Cluster, serving

GATEWAY = AgentView("conntrack", "gateway1", instance=1)


def fill(cluster: Cluster, origin: str = "") -> None:
    flows = [
        FlowRecord(FlowTuple.from_text("tcp" if number % 2 else "udp", f"192.0.2.{number}:1000", "198.51.100.7:443"))
        for number in range(1, 41)
    ]
    with Client(cluster.endpoints[0]) as client:
        client.flows.put(flows, origin=origin)


@pytest.mark.parametrize(
    ("arguments", "deleted"),
    [
        (["--address", "192.0.2.0/29"], 7),
        (["--address", "192.0.2.1", "--address", "192.0.2.2"], 2),
        (["--protocol", "udp"], 20),
        (["--protocol", "udp", "--address", "192.0.2.0/29"], 3),
        (["--protocol", "udp", "--source", "192.0.2.2:1000", "--destination", "198.51.100.7:443"], 1),
        (["--address", "192.0.2.3:1000"], 1),
        (["--address", "192.0.2.3:443"], 0),
        (["--address", "198.51.100.7:https", "--origin", "*"], 80),
        (["--zone", "0"], 40),
        (["--zone", "4"], 0),
        (["--state", "established"], 0),
        (["--origin", "dc2"], 40),
        (["--origin", "*", "--port", "443"], 80),
        (["--all"], 40),
    ],
)
def test_conditions(on: Run, cluster: Cluster, arguments: list[str], deleted: int) -> None:
    for origin in ("", "dc2"):
        fill(cluster, origin)
    assert on("flow", "del", *arguments).text == f"deleted {deleted}\n"
    assert json.loads(on("flow", "delete", *arguments, "-o", "json").out)["deleted"] == 0


@pytest.mark.parametrize(
    ("arguments", "cut"),
    [
        (["--address", "192.0.2.0/29"], 7),
        (["--protocol", "udp", "--port", "443"], 20),
        (["--protocol", "udp", "--source", "192.0.2.2:1000", "--destination", "198.51.100.7:443"], 1),
        (["--zone", "4"], 0),
        (["--address", "192.0.2.3:1000"], 1),
        (["--address", "192.0.2.3:443"], 0),
        (["--all"], 40),
    ],
)
def test_conditions_of_a_cut(on: Run, cluster: Cluster, arguments: list[str], cut: int) -> None:
    fill(cluster)
    cluster.node.agents.heard(GATEWAY)
    assert on("flow", "cut", *arguments, "--yes").text == f"cut {cut}{'; 1 gateway is connected' if cut else ''}\n"
    assert json.loads(on("flow", "cut", *arguments, "--yes", "-o", "json").out)["cut"] == 0
    assert on("flow", "list").text.count("cut off") == cut


def test_delete_reports_skipped_flows_of_other_origins(on: Run, cluster: Cluster) -> None:
    fill(cluster, "dc2")
    for filters in (["--protocol", "udp"], ["--protocol", "udp", "--address", "198.51.100.7:443"]):
        ran = on("flow", "del", *filters)
        assert (ran.status, ran.text) == (1, "deleted 0\n")
        assert ran.err == "rocinante: skipped 20 flows that belong to dc2: use --origin dc2 to delete them\n"
    assert json.loads(on("flow", "del", "--protocol", "udp", "-o", "json").out)["skipped"] == 20
    assert on("flow", "del", "--protocol", "udp", "--origin", "dc1").status == 0
    ran = on("flow", "del", "--all", "--yes")
    assert (ran.status, "skipped 40 flows" in ran.err) == (0, True)


def test_cut_fails_without_gateway(on: Run, cluster: Cluster) -> None:
    fill(cluster)
    cluster.node.agents.heard(AgentView("haproxy", "lb1", instance=2))
    ran = on("flow", "cut", "--protocol", "udp", "--yes")
    assert (ran.status, ran.text) == (1, "20 records marked\n")
    assert "no gateway is connected to this cluster, so no connections were closed" in ran.err
    ran = on("flow", "cut", "--protocol", "tcp", "--yes", "-o", "json")
    assert (ran.status, json.loads(ran.out)["cut"], json.loads(ran.out)["gateways"]) == (1, 20, 0)


def test_cut_result_counts_gateways_in_both_clients() -> None:
    with serving(rest=True) as cluster, Client(cluster.endpoints) as grpc, RestClient(cluster.urls[0]) as rest:
        fill(cluster)
        for gateways in (0, 1, 2):
            for number, client in enumerate((grpc, rest), 1 + 2 * gateways):
                done = client.flows.cut(FlowSelection(address=f"192.0.2.{number}"))
                assert (done.cut, done.gateways) == (1, gateways)
            cluster.node.agents.heard(AgentView("conntrack", f"gateway{gateways}", instance=gateways + 1))


def test_connected_gateways_excludes_silent_agents() -> None:
    assert connected_gateways([GATEWAY, replace(GATEWAY, heard_ms=SILENT_MS + 1)]) == 1


@pytest.mark.parametrize("verb", ["del", "cut"])
def test_what_is_not_clear_is_refused(on: Run, cluster: Cluster, verb: str) -> None:
    fill(cluster)
    for arguments, text in (
        ([], "--all"),
        (["--all", "00000406c0000201c6336407a11201bb"], "not both"),
        (["--source", "192.0.2.1:1", "--port", "3"], "not both"),
        (["--source", "192.0.2.1:1"], "a tuple requires all of"),
        (["--backend", ""], "is a shell variable unset?"),
    ):
        ran = on("flow", verb, *arguments)
        assert (ran.status, text in ran.err) == (2, True), ran.err
    assert (on("flow", "list", "--count").text, "cut off" in on("flow", "list").text) == ("40\n", False)


def test_a_group_of_gateways_is_a_zone(on: Run, cluster: Cluster) -> None:
    ends = ["--source", "192.0.2.1:1", "--destination", "198.51.100.7:443"]
    on("flow", "put", "--protocol", "tcp", *ends, "--zone", "berlin")
    fill(cluster)
    assert on("flow", "cut", "--zone", "berlin", "--yes").text == "1 record marked\n"
    assert on("flow", "list", "--zone", "ber/lin").status == 2


def test_the_client_tells_its_progress_over_both_ways() -> None:
    told: list[DeleteProgress] = []
    with serving(rest=True) as cluster:
        fill(cluster)
        with Client(cluster.endpoints[0]) as client:
            done = client.flows.delete_where(FlowSelection(protocol=["udp"]), on_progress=told.append)
            assert (done.deleted, told) == (20, [DeleteProgress(20, 40, 40)])
            with pytest.raises(InvalidArgument, match="all"):
                client.flows.delete_where()
            with pytest.raises(InvalidArgument, match="origin"):
                client.flows.delete_where(FlowSelection(origin="dc1"))
        with RestClient(cluster.urls[0]) as rest:
            assert rest.flows.delete_where(FlowSelection(address=["192.0.2.0/29"])).deleted == 4
            assert rest.flows.delete_where(everything=True).deleted == 16
