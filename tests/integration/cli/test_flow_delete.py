"""Tests `rocinante flow del` and `flow cut` with specific flows and with filters, and the client calls behind them."""

import json
from dataclasses import replace

import pytest

from rocinante.client import Client, DeleteProgress, FlowSelection, RestClient
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.formats.agents import AGENT_SILENT_MS, AgentView, count_connected_gateways
from rocinante.formats.datacenter_links import LinkState, LinkView
from tests.integration.cli.runner import RunCli
from tests.integration.client.servers import InProcessCluster, in_process_cluster
from tests.support.tools import requires

GATEWAY = AgentView("conntrack", "gateway1", instance=1)


def put_sample_flows(cluster: InProcessCluster, origin: str = "") -> None:
    flows = [
        FlowRecord(FlowTuple.from_text("tcp" if number % 2 else "udp", f"192.0.2.{number}:1000", "198.51.100.7:443"))
        for number in range(1, 41)
    ]
    with Client(cluster.endpoints[0]) as client:
        client.flows.put(flows, origin=origin)


@pytest.mark.slow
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
        pytest.param(["--address", "198.51.100.7:https", "--origin", "*"], 80, marks=requires("/etc/services")),
        (["--zone", "0"], 40),
        (["--zone", "4"], 0),
        (["--state", "established"], 0),
        (["--origin", "dc2", "--all"], 40),
        (["--origin", "*", "--port", "443"], 80),
        (["--all"], 40),
    ],
)
def test_delete_removes_matching_flows(
    cluster_cli: RunCli, cluster: InProcessCluster, arguments: list[str], deleted: int
) -> None:
    for origin in ("", "dc2"):
        put_sample_flows(cluster, origin)
    assert cluster_cli("flow", "del", *arguments).text == f"deleted {deleted}\n"
    assert json.loads(cluster_cli("flow", "delete", *arguments, "-o", "json").out)["deleted"] == 0


@pytest.mark.slow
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
def test_flow_cut_command_marks_matching_flows_as_terminated(
    cluster_cli: RunCli, cluster: InProcessCluster, arguments: list[str], cut: int
) -> None:
    put_sample_flows(cluster)
    cluster.node.agents.record_report(GATEWAY)
    assert (
        cluster_cli("flow", "cut", *arguments, "--yes").text
        == f"cut {cut}{'; 1 gateway is connected' if cut else ''}\n"
    )
    assert json.loads(cluster_cli("flow", "cut", *arguments, "--yes", "-o", "json").out)["cut"] == 0
    assert cluster_cli("flow", "list").text.count("cut off") == cut


def test_delete_reports_skipped_flows_of_other_datacenters(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    put_sample_flows(cluster, "dc2")
    for filters in (["--protocol", "udp"], ["--protocol", "udp", "--address", "198.51.100.7:443"]):
        result = cluster_cli("flow", "del", *filters)
        assert (result.status, result.text) == (1, "deleted 0\n")
        assert result.err == "rocinante: skipped 20 flows that belong to dc2: use --origin dc2 to delete them\n"
    assert json.loads(cluster_cli("flow", "del", "--protocol", "udp", "-o", "json").out)["skipped"] == 20
    assert cluster_cli("flow", "del", "--protocol", "udp", "--origin", "dc1").status == 0
    result = cluster_cli("flow", "del", "--all", "--yes")
    assert (result.status, "skipped 40 flows" in result.err) == (0, True)


def test_flow_cut_command_fails_without_connected_gateway(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    put_sample_flows(cluster)
    cluster.node.agents.record_report(AgentView("haproxy", "lb1", instance=2))
    result = cluster_cli("flow", "cut", "--protocol", "udp", "--yes")
    assert (result.status, result.text) == (1, "20 records marked\n")
    assert "no gateway is connected to this cluster, so no connections were closed" in result.err
    result = cluster_cli("flow", "cut", "--protocol", "tcp", "--yes", "-o", "json")
    assert (result.status, json.loads(result.out)["cut"], json.loads(result.out)["gateways"]) == (1, 20, 0)


def test_flow_cut_reports_connected_gateway_count_over_grpc_and_rest() -> None:
    with (
        in_process_cluster(rest=True) as cluster,
        Client(cluster.endpoints) as grpc,
        RestClient(cluster.urls[0]) as rest,
    ):
        put_sample_flows(cluster)
        for gateways in (0, 1, 2):
            for number, client in enumerate((grpc, rest), 1 + 2 * gateways):
                result = client.flows.cut(FlowSelection(address=f"192.0.2.{number}"))
                assert (result.cut, result.gateways) == (1, gateways)
            cluster.node.agents.record_report(AgentView("conntrack", f"gateway{gateways}", instance=gateways + 1))


def test_connected_gateway_count_excludes_unresponsive_agents() -> None:
    assert count_connected_gateways([GATEWAY, replace(GATEWAY, last_contact_ms=AGENT_SILENT_MS + 1)]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("subcommand", ["del", "cut"])
def test_ambiguous_selection_is_rejected(cluster_cli: RunCli, cluster: InProcessCluster, subcommand: str) -> None:
    put_sample_flows(cluster)
    for arguments, message in (
        ([], "--all"),
        (["--all", "00000406c0000201c6336407a11201bb"], "not both"),
        (["--source", "192.0.2.1:1", "--port", "3"], "not both"),
        (["--source", "192.0.2.1:1"], "a tuple requires all of"),
        (["--backend", ""], "is a shell variable unset?"),
    ):
        result = cluster_cli("flow", subcommand, *arguments)
        assert (result.status, message in result.err) == (2, True), result.err
    assert (cluster_cli("flow", "list", "--count").text, "cut off" in cluster_cli("flow", "list").text) == (
        "40\n",
        False,
    )


def test_gateway_group_name_selects_zone(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    ends = ["--source", "192.0.2.1:1", "--destination", "198.51.100.7:443"]
    cluster_cli("flow", "put", "--protocol", "tcp", *ends, "--zone", "berlin")
    put_sample_flows(cluster)
    assert cluster_cli("flow", "cut", "--zone", "berlin", "--yes").text == "1 record marked\n"
    assert cluster_cli("flow", "list", "--zone", "ber/lin").status == 2


def test_delete_where_works_over_grpc_and_rest() -> None:
    progress: list[DeleteProgress] = []
    with in_process_cluster(rest=True) as cluster:
        put_sample_flows(cluster)
        with Client(cluster.endpoints[0]) as client:
            result = client.flows.delete_where(FlowSelection(protocol=["udp"]), on_progress=progress.append)
            assert (result.deleted, progress) == (20, [DeleteProgress(20, 40, 40)])
            with pytest.raises(InvalidArgument, match="all"):
                client.flows.delete_where()
            with pytest.raises(InvalidArgument, match="origin"):
                client.flows.delete_where(FlowSelection(origin="dc1"))
        with RestClient(cluster.urls[0]) as rest:
            assert rest.flows.delete_where(FlowSelection(address=["192.0.2.0/29"])).deleted == 4
            assert rest.flows.delete_where(everything=True).deleted == 16


def test_flow_cut_warns_about_datacenters_that_do_not_receive_it(
    cluster_cli: RunCli, cluster: InProcessCluster
) -> None:
    put_sample_flows(cluster)
    cluster.node.agents.record_report(GATEWAY)
    cluster.node.links.link_views = (
        LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.DOWN),
        LinkView("dc3", "dc3", LinkState.LIVE, out_state=LinkState.LIVE),
    )
    result = cluster_cli("flow", "cut", "--protocol", "udp", "--yes")
    assert result.status == 0
    assert "the link to dc2 is not live" in result.err
    assert "dc3" not in result.err
