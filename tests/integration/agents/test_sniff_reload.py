"""Tests that the sniffer reloads its configuration on SIGHUP, exits cleanly when its terminal closes, and keeps running
when the cluster's leader is killed."""

from __future__ import annotations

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
from rocinante.net.tokens import Tokens
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.policy_store import AccessKeyring
from tests.integration.agents.sniffer_process import WAIT_S, Served, Sniff, describe
from tests.support.cluster import Cluster
from tests.support.local_node import LocalNode
from tests.support.ports import free_port
from tests.unit.agents.sniffer.packets import frame, write_pcap

TOKEN = "0123456789abcdef-of-another-cluster"
LINES = ["udp 10.0.0.1:5000 > 10.0.0.2:53 data=9", "udp 10.0.0.1:5001 > 10.0.0.2:53 data=9"]


@pytest.fixture
def other() -> Iterator[Served]:
    """Serves a second cluster, which requires an access token."""
    with LocalNode() as node:
        server = GrpcServer(
            node, host="127.0.0.1", port=0, keyring=AccessKeyring(Tokens(TOKEN, (TOKEN,), anonymous=False))
        )
        server.start()
        server.set_serving(True)
        endpoint = f"127.0.0.1:{server.port}"
        with Client(endpoint, discover=False, token=TOKEN) as client:
            yield Served(node, server, endpoint, client)
        server.stop(0.5)


def write_cluster(path: Path, served: Served, tokens: Path | None = None) -> None:
    port = served.endpoint.rpartition(":")[2]
    auth = f", auth: {{tokenFile: {tokens}}}" if tokens else ""
    path.write_text(
        f"artifact: {{cluster: {{name: test, controllers: [{{address: 127.0.0.1, port: {port}, rest: 1}}]{auth}}}}}\n"
    )


def test_it_reads_the_cluster_file_and_the_token_again(tmp_path: Path, served: Served, other: Served) -> None:
    data = write_pcap(tmp_path / "a.pcap", [(1.0, frame(line)) for line in LINES]).read_bytes()
    cut = len(data) - 16 - len(frame(LINES[1]))
    config, tokens = tmp_path / "cluster.yaml", tmp_path / "tokens"
    write_cluster(config, served)
    reading, writing = os.pipe()
    with Sniff("--pcap", "-", "--config", str(config), stdin=reading) as run:
        os.close(reading)
        os.write(writing, data[:cut])
        served.wait_for(lambda texts: len(texts) == 1)
        run.process.send_signal(signal.SIGHUP)
        run.wait_line("are unchanged")
        config.write_text("artifact: {cluster: {name: test, controllers: nonsense}}\n")
        run.process.send_signal(signal.SIGHUP)
        run.wait_line("reload failed, keeping the previous configuration")
        tokens.write_text(f"{TOKEN}\n")
        tokens.chmod(0o600)
        write_cluster(config, other, tokens)
        run.process.send_signal(signal.SIGHUP)
        run.wait_line(f"configuration reloaded: writing to {other.endpoint}")
        os.write(writing, data[cut:])
        other.wait_for(lambda texts: any(":5001" in text for text in texts))
        os.close(writing)
        status, _, errors = run.end(None)
    assert status == 0, errors
    assert len(served.texts()) == 1


def test_a_terminal_that_goes_away_ends_it_after_a_last_write(tmp_path: Path, served: Served) -> None:
    path = write_pcap(tmp_path / "a.pcap", [(1.0, frame(line)) for line in LINES])
    arguments = ["agent", "sniff", "--pcap", str(path), "--follow", "-c", served.endpoint]
    ours, its = os.openpty()
    command = ["setsid", "--ctty", sys.executable, "-m", "rocinante.cli.main", *arguments]
    with subprocess.Popen(command, stdin=its, stdout=its, stderr=its) as run:
        os.close(its)
        served.wait_for(lambda texts: len(texts) == 2)
        os.close(ours)
        assert run.wait(WAIT_S) == 0


CONNECTIONS = 40


@pytest.mark.root
def test_every_connection_is_on_all_nodes_although_the_leader_was_killed(tmp_path: Path) -> None:
    port = free_port()
    with contextlib.ExitStack() as stack, Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        endpoints = [cluster.endpoint(number) for number in (1, 2, 3)]
        run = stack.enter_context(
            Sniff("-i", "lo", "-c", ",".join(endpoints), "--filter", f"tcp port {port}", "--flush-ms", "50")
        )
        run.wait_line("capturing from lo")
        listener = stack.enter_context(socket.create_server(("127.0.0.1", port)))
        expected = set()
        for number in range(CONNECTIONS):
            if number == CONNECTIONS // 2:
                cluster.kill(leader)
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            stack.enter_context(listener.accept()[0])
            expected.add(f"tcp 127.0.0.1:{client.getsockname()[1]} > 127.0.0.1:{port} ESTABLISHED 2/1")
        cluster.restart(leader)
        status, _, errors = run.end(signal.SIGTERM)
        assert status == 0, errors
        cluster.wait_equal_digests()
        for endpoint in endpoints:
            with Client(endpoint, discover=False) as client_of_one:
                found = client_of_one.flows.list(FlowSelection(port=(port,)), stale=True)
                assert {describe(entry.record) for entry in found} == expected
