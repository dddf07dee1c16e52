"""Tests that the sniffer reloads its configuration on SIGHUP, exits cleanly when its terminal closes, and keeps running
when the cluster's leader is killed."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.client import Client, FlowSelection
from rocinante.net.tokens import TokenSet
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.policy_store import PolicyStore
from tests.integration.agents.sniffer_process import WAIT_S, FlowServer, SnifferProcess, format_flow
from tests.support.cluster import Cluster
from tests.support.local_node import LocalNode
from tests.support.ports import free_port
from tests.unit.agents.sniffer.packets import ethernet_frame, write_pcap

pytestmark = pytest.mark.slow

TOKEN = "0123456789abcdef-of-another-cluster"
PACKET_LINES = ["udp 10.0.0.1:5000 > 10.0.0.2:53 data=9", "udp 10.0.0.1:5001 > 10.0.0.2:53 data=9"]


@pytest.fixture
def second_server() -> Iterator[FlowServer]:
    """Serves a second cluster, which requires an access token."""
    with LocalNode() as node:
        server = GrpcServer(
            node, host="127.0.0.1", port=0, policy_store=PolicyStore(TokenSet(TOKEN, (TOKEN,), anonymous=False))
        )
        server.start()
        server.set_serving(True)
        endpoint = f"127.0.0.1:{server.port}"
        with Client(endpoint, discover=False, token=TOKEN) as client:
            yield FlowServer(node, server, endpoint, client)
        server.stop(0.5)


def write_cluster_file(path: Path, served: FlowServer, tokens: Path | None = None) -> None:
    port = served.endpoint.rpartition(":")[2]
    auth = f", auth: {{tokenFile: {tokens}}}" if tokens else ""
    path.write_text(
        f"artifact: {{cluster: {{name: test, controllers: [{{address: 127.0.0.1, port: {port}, rest: 1}}]{auth}}}}}\n"
    )


def test_sighup_reloads_cluster_file_and_token(
    tmp_path: Path, flow_server: FlowServer, second_server: FlowServer
) -> None:
    data = write_pcap(tmp_path / "a.pcap", [(1.0, ethernet_frame(line)) for line in PACKET_LINES]).read_bytes()
    split_at = len(data) - 16 - len(ethernet_frame(PACKET_LINES[1]))
    config, tokens = tmp_path / "cluster.yaml", tmp_path / "tokens"
    write_cluster_file(config, flow_server)
    read_fd, write_fd = os.pipe()
    with SnifferProcess("--pcap", "-", "--config", str(config), stdin=read_fd) as sniffer:
        os.close(read_fd)
        os.write(write_fd, data[:split_at])
        flow_server.wait_for(lambda texts: len(texts) == 1)
        sniffer.process.send_signal(signal.SIGHUP)
        sniffer.wait_line("are unchanged")
        config.write_text("artifact: {cluster: {name: test, controllers: nonsense}}\n")
        sniffer.process.send_signal(signal.SIGHUP)
        sniffer.wait_line("reload failed, keeping the previous configuration")
        tokens.write_text(f"{TOKEN}\n")
        tokens.chmod(0o600)
        write_cluster_file(config, second_server, tokens)
        sniffer.process.send_signal(signal.SIGHUP)
        sniffer.wait_line(f"configuration reloaded: writing to {second_server.endpoint}")
        os.write(write_fd, data[split_at:])
        second_server.wait_for(lambda texts: any(":5001" in text for text in texts))
        os.close(write_fd)
        status, _, errors = sniffer.end(None)
    assert status == 0, errors
    assert len(flow_server.format_flows()) == 1


def test_terminal_hangup_exits_after_final_write(tmp_path: Path, flow_server: FlowServer) -> None:
    path = write_pcap(tmp_path / "a.pcap", [(1.0, ethernet_frame(line)) for line in PACKET_LINES])
    arguments = ["agent", "sniff", "--pcap", str(path), "--follow", "-c", flow_server.endpoint]
    master_fd, slave_fd = os.openpty()
    command = ["setsid", "--ctty", sys.executable, "-m", "rocinante.cli.main", *arguments]
    with subprocess.Popen(command, stdin=slave_fd, stdout=slave_fd, stderr=slave_fd) as sniffer:
        os.close(slave_fd)
        flow_server.wait_for(lambda texts: len(texts) == 2)
        os.close(master_fd)
        assert sniffer.wait(WAIT_S) == 0


CONNECTION_COUNT = 40


@pytest.mark.root
def test_all_connections_replicate_despite_leader_kill(tmp_path: Path) -> None:
    port = free_port()
    with contextlib.ExitStack() as stack, Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        endpoints = [cluster.endpoint(number) for number in (1, 2, 3)]
        sniffer = stack.enter_context(
            SnifferProcess("-i", "lo", "-c", ",".join(endpoints), "--filter", f"tcp port {port}", "--flush-ms", "50")
        )
        sniffer.wait_line("capturing from lo")
        listener = stack.enter_context(socket.create_server(("127.0.0.1", port)))
        expected = set()
        for number in range(CONNECTION_COUNT):
            if number == CONNECTION_COUNT // 2:
                cluster.kill(leader)
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            stack.enter_context(listener.accept()[0])
            expected.add(f"tcp 127.0.0.1:{client.getsockname()[1]} > 127.0.0.1:{port} ESTABLISHED 2/1")
        cluster.restart(leader)
        status, _, errors = sniffer.end(signal.SIGTERM)
        assert status == 0, errors
        cluster.wait_equal_digests()
        for endpoint in endpoints:
            with Client(endpoint, discover=False) as node_client:
                entries = node_client.flows.list(FlowSelection(port=(port,)), stale=True)
                assert {format_flow(entry.record) for entry in entries} == expected
