"""Tests that clients and agents of the previous release and of this version work with the nodes of both, and through an
upgrade."""

import itertools
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from rocinante import __version__
from rocinante.client import Client, FlowSelection
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.integration.agents.haproxy.processes import ADDRESS, STICKY_CONFIG, LoadBalancer, create_backend_servers
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.node_versions import finalize_upgrade, restart_with_version, select_version
from tests.support.ports import free_port
from tests.support.tools import ROOT, requires
from tests.unit.agents.sniffer.packets import ethernet_frame, write_pcap

pytestmark = pytest.mark.slow


def start_python(stack: ExitStack, tree: Path, *arguments: str) -> subprocess.Popen[str]:
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}
    process = subprocess.Popen(
        [sys.executable, *arguments], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def start_old_cluster(stack: ExitStack, directory: Path, nodes: int) -> Cluster:
    cluster = stack.enter_context(Cluster(directory, nodes, timers=FAST_TIMERS))
    for number in cluster.nodes:
        select_version(cluster, number, extract_release(PREVIOUS_RELEASE))
    cluster.start()
    cluster.wait_cluster_version(OLDEST_SERVED_VERSION.number)
    return cluster


def upgrade_node(cluster: Cluster, number: int) -> None:
    restart_with_version(cluster, number, None)
    if number == len(cluster.nodes):
        finalize_upgrade(cluster)


def test_old_and_new_affinities_and_mirrors_work_through_rolling_upgrade(tmp_path: Path) -> None:
    with ExitStack() as stack:
        cluster = start_old_cluster(stack, tmp_path, 3)
        script = str(Path(__file__).with_name("client_scenario.py"))
        round_numbers = itertools.count()

        def start_client(version: str, tree: Path) -> subprocess.Popen[str]:
            process = start_python(stack, tree, script, *cluster.endpoints())
            assert process.stdout is not None
            assert process.stdout.readline().startswith(version)
            return process

        def run_rounds(*processes: subprocess.Popen[str]) -> None:
            for process in processes:
                print(next(round_numbers), file=process.stdin, flush=True)
                assert process.stdout is not None
                assert process.stdout.readline() == "ok\n"

        previous = extract_release(PREVIOUS_RELEASE)
        clients = start_client(PREVIOUS_RELEASE, previous), start_client(__version__, ROOT)
        run_rounds(*clients)
        for number in cluster.nodes:
            upgrade_node(cluster, number)
            run_rounds(*clients)
        run_rounds(start_client(PREVIOUS_RELEASE, previous))  # loads its snapshots from the new nodes
        cluster.wait_equal_digests()


@requires("haproxy")
def test_old_and_new_agents_share_state_before_and_after_upgrade(tmp_path: Path) -> None:
    with ExitStack() as stack:
        cluster = start_old_cluster(stack, tmp_path / "nodes", 1)
        client = stack.enter_context(Client(cluster.endpoints()))
        agent = ("-m", "rocinante", "-c", cluster.endpoint(1), "agent")
        backends, ports = create_backend_servers(tmp_path, 4)
        stack.callback(backends.stop)
        backends.start()
        balancers: dict[Path, LoadBalancer] = {}
        for name, tree in (("old", extract_release(PREVIOUS_RELEASE)), ("new", ROOT)):
            port = free_port()
            start_python(
                stack,
                tree,
                *agent,
                "haproxy",
                "--listen",
                f"{ADDRESS}:{port}",
                "--control",
                f"{tmp_path}/{name}.control",
            )
            balancers[tree] = LoadBalancer(tmp_path, name, port, STICKY_CONFIG, ports)
        cluster.wait_until(lambda: len({view.version for view in client.cluster.agents()}) == 2, "both agents report")
        for balancer in balancers.values():
            stack.callback(balancer.stop)
            balancer.start()

        def write_with_agents(tree: Path, number: int) -> None:
            address = f"127.0.1.{number}"
            server = balancers[tree].get(address)
            cluster.wait_until(
                lambda: all(len(each.table("app")) == number for each in balancers.values()), "both have the entry"
            )
            assert {each.get(address) for each in balancers.values()} == {server}
            capture = write_pcap(
                tmp_path / "flow.pcap", [(1e9, ethernet_frame(f"tcp 10.0.0.1:{number} > 10.0.0.2:80 S seq=1"))]
            )
            assert start_python(stack, tree, *agent, "sniff", "--pcap", str(capture)).wait(60) == 0
            assert client.flows.count(FlowSelection(port=number)).flows == 1

        for number, tree in enumerate(balancers, 1):
            write_with_agents(tree, number)
        upgrade_node(cluster, 1)
        for number, tree in enumerate(balancers, 3):
            write_with_agents(tree, number)
