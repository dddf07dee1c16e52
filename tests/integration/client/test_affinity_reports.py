"""Tests what operators see of real affinities: the agent list, the metrics and the health summary."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import httpx
import pytest

from rocinante.cli.main import run
from rocinante.client import AgentView, Client, RestClient, constants
from rocinante.client.affinity import reporter
from rocinante.net.tokens import TokenSet
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.balancers import make_report
from tests.support.cluster import Cluster
from tests.support.forwarder import Network
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

FLOW = "tcp 192.0.2.1:0 > 198.51.100.7:443"
OTHER_FLOW = "tcp 192.0.2.2:0 > 198.51.100.7:443"


@pytest.fixture(autouse=True)
def frequent_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AFFINITY_FIRST_REPORT_S", "AFFINITY_REPORT_INTERVAL_S", "AFFINITY_REPORT_REJECTED_S"):
        monkeypatch.setattr(constants, name, 0.1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        yield cluster


def list_agents(cluster: Cluster, number: int) -> tuple[AgentView, ...]:
    with RestClient(cluster.url(number), discover=False) as client:
        return client.agents()


def wait_listed(cluster: Cluster, read: Callable[[AgentView], object], expected: list[object]) -> None:
    """Waits until every running node lists balancers with these values."""
    cluster.wait_until(
        lambda: all(
            sorted(map(read, list_agents(cluster, number)), key=str) == expected for number in cluster.running()
        ),
        f"all nodes list {expected}",
    )


def list_alerts(cluster: Cluster) -> list[str]:
    statuses = [httpx.get(f"{cluster.url(number)}/v1/status", trust_env=False).json() for number in cluster.running()]
    return [
        alert["kind"]
        for status in statuses
        for alert in status["headline"]["concerns"]
        if alert["subject"] == "balancers"
    ]


def test_conflict_raises_alert_on_all_nodes_but_move_does_not(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        network = stack.enter_context(closing(Network()))
        forwarder = network.forward(cluster.nodes[1].grpc)
        client = stack.enter_context(Client(cluster.endpoints()))
        remote = stack.enter_context(Client(f"127.0.0.1:{forwarder.port}", discover=False))
        first = client.flows.affinity(name="web", timeout_s=30)
        second = remote.flows.affinity(name="web")
        backend = first.get_or_assign(FLOW, lambda: "10.0.0.1:80")
        wait_until(lambda: second.get(FLOW) == backend)
        moved = first.reassign(FLOW, backend, lambda: "10.0.0.2:80")
        wait_until(lambda: second.get(FLOW) == moved)
        wait_listed(cluster, lambda view: (view.name, view.ready, view.about), [("web", True, "flows in use: 1")] * 2)
        assert list_alerts(cluster) == []

        network.cut([forwarder])
        first.get_or_assign(OTHER_FLOW, lambda: "10.0.0.1:80")
        second.get_or_assign(OTHER_FLOW, lambda: "10.0.0.2:80")
        network.open([forwarder])
        wait_listed(cluster, lambda view: (view.fallbacks, view.conflicts, view.ready), [(0, 0, True), (1, 1, True)])
        assert list_alerts(cluster) == ["balancer-conflicts"] * 3
        metrics = httpx.get(f"{cluster.url(3)}/metrics", trust_env=False).text.splitlines()
        assert 'rocinante_balancers{group="web",state="ready"} 2.0' in metrics
        assert 'rocinante_balancer_recent_conflicts{group="web"} 1.0' in metrics
        assert "rocinante_balancer_conflicts_total 1.0" in metrics

        monkeypatch.setattr(reporter, "RECENT_CONFLICTS_S", 0.2)
        cluster.wait_until(lambda: not list_alerts(cluster), "the alert ends")
    wait_listed(cluster, str, [])


def test_reports_move_to_another_node_without_duplicates(cluster: Cluster) -> None:
    with Client(cluster.endpoints()) as client, client.flows.affinity(mirror=False, timeout_s=30) as affinity:
        wait_listed(cluster, lambda view: (view.name, view.claims), [("default", 0)])
        leader = cluster.wait_leader()
        cluster.stop(leader)
        affinity.get_or_assign("tcp 192.0.2.3:0 > 198.51.100.7:443", lambda: "10.0.0.1:80")
        wait_listed(cluster, lambda view: view.claims, [1])
        cluster.start(leader)
        wait_listed(cluster, lambda view: view.claims, [1])
        assert len(client.cluster.agents()) == 1
    wait_listed(cluster, str, [])


FORKING_BALANCER = """
import os, signal, sys
from rocinante.client import Client
affinity = Client(sys.argv[1:]).flows.affinity()
if not os.fork():
    affinity.wait(30)
    sys.stdin.read()
    sys.exit()
os.wait()
while True:
    signal.pause()
"""


def test_forked_worker_is_listed_separately_and_exits_need_no_close(cluster: Cluster) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", FORKING_BALANCER, *cluster.endpoints()], stdin=subprocess.PIPE
    ) as parent:
        try:
            wait_listed(cluster, lambda view: view.place == f"pid {parent.pid}", [False, True])
            assert parent.stdin is not None
            parent.stdin.close()
            wait_listed(cluster, lambda view: view.place, [f"pid {parent.pid}"])
        finally:
            parent.terminate()
    assert parent.returncode in (-signal.SIGTERM, 128 + signal.SIGTERM)
    wait_listed(cluster, str, [])


def start_server(stack: ExitStack, node: LocalNode, **options: Any) -> str:
    server = GrpcServer(node, host="127.0.0.1", port=0, **options)
    server.start()
    stack.callback(server.stop, 0.5)
    server.set_serving(True)
    return f"127.0.0.1:{server.port}"


def test_agent_list_stays_short_with_1000_balancers(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalNode() as node, ExitStack() as stack:
        endpoint = start_server(stack, node)
        node.agents.record_report(AgentView("conntrack", "gateway1", instance=5_000))
        for number in range(1, 1_001):
            problem = "the table is full\x1b[2J" if number > 975 else ""
            node.balancers.record_report(make_report(number, ready=not problem, problem=problem, claims=2))

        def list_lines(*options: str) -> list[str]:
            assert run(["-c", endpoint, "agent", "list", *options]) == 0
            return capsys.readouterr().out.splitlines()

        lines = list_lines()
        assert len(lines) < 50
        assert lines[1].split()[:2] == ["conntrack", "gateway1"]
        assert lines[4].split()[:4] == ["web", "975", "25", "0"]
        assert lines[-1] == "5 more with a problem; --all lists every balancer"
        assert "\x1b" not in "".join(lines)
        assert sum(" ready " in line for line in list_lines("--all")) == 1_001
        assert len(list_lines("-o", "csv")) == 1_002
        assert sum(agent["claims"] for agent in json.loads("".join(list_lines("-o", "json")))["agents"]) == 2_000


def test_token_for_one_zone_may_report_and_read_only_token_is_not_disturbed(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", reporter.__name__)
    permissions = {"writer": "flows: write zone 7", "reader": "flows: read"}
    entries = [
        AccessFileEntry(name, (hash_token(4 * name),), (), (parse_permission(text),))
        for name, text in permissions.items()
    ]
    with LocalNode() as node, ExitStack() as stack:
        endpoint = start_server(stack, node, policy_store=PolicyStore(TokenSet("", (), anonymous=False), entries))
        affinities = [
            stack.enter_context(Client(endpoint, discover=False, token=4 * name)).flows.affinity(name=name, zone=7)
            for name in permissions
        ]
        wait_until(lambda: node.balancers.list_reports() and "cannot report" in caplog.text)
        assert [view.name for view in node.balancers.list_reports()] == ["writer"]
        assert [(affinity.wait(30), affinity.problem) for affinity in affinities] == [(True, None)] * 2
