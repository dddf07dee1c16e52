"""Tests `rocinante flow top`, both its one-time JSON and table output and its live view on a terminal."""

import json
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from rocinante.cli.output import format_scaled_number
from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple
from tests.integration.cli.runner import RunCli
from tests.integration.cli.terminal import Terminal
from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.slow


def make_flows(iteration: int) -> list[FlowRecord]:
    now_ms = int(time.time() * 1000)
    return [
        FlowRecord(
            FlowTuple.from_text("udp", f"192.0.2.{number}:5000", "198.51.100.7:53"),
            updated_ms=now_ms,
            packets_original=iteration * (10 - number),
            bytes_original=iteration * number * 100,
        )
        for number in range(1, 6)
    ]


@contextmanager
def generate_traffic(cluster: InProcessCluster) -> Iterator[None]:
    """Keeps increasing the counters of five flows in a background thread."""
    stop = threading.Event()

    def write_flows() -> None:
        with Client(cluster.endpoints[0]) as client:
            iteration = 0
            while not stop.wait(0.05):
                iteration += 1
                client.flows.put(make_flows(iteration))

    thread = threading.Thread(target=write_flows)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_top_prints_json_or_table_once(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    with generate_traffic(cluster):
        busiest = json.loads(cluster_cli("flow", "top", "-o", "json", "-n", "2", "--interval", "2").out)
        assert [flow["source"]["address"] for flow in busiest] == ["192.0.2.5", "192.0.2.4"]
        assert busiest[0]["bytes_per_second"] > busiest[1]["bytes_per_second"] > 0
        assert busiest[0]["packets_per_second"] > 0
        lines = cluster_cli(
            "flow", "top", "--sort", "packets", "--address", "192.0.2.0/30", "--interval", "2"
        ).text.splitlines()
    assert lines[0].split() == ["BYTES/S", "PACKETS/S", "PROTO", "SOURCE", "DESTINATION", "STATE", "BACKEND", "ORIGIN"]
    assert [re.findall(r"192\.0\.2\.\d", line)[0] for line in lines[1:]] == ["192.0.2.1", "192.0.2.2", "192.0.2.3"]


def test_top_is_empty_without_traffic(cluster_cli: RunCli) -> None:
    assert json.loads(cluster_cli("flow", "top", "-o", "json", "--interval", "0.2").out) == []


def test_top_exits_3_without_cluster(cli: RunCli) -> None:
    result = cli("--timeout", "1", "flow", "top", "-o", "json")
    assert result.status == 3


def test_top_refreshes_on_terminal(cluster: InProcessCluster) -> None:
    terminal = Terminal("-c", cluster.endpoints[0], "flow", "top", "--interval", "0.2")
    try:
        with generate_traffic(cluster):
            terminal.read_until(r"5 flows, \d+ updates: [\d.]+ ?k?B/s")
            terminal.read_until(r"BYTES/S.*192\.0\.2\.5:5000.*192\.0\.2\.4:5000.*192\.0\.2\.1:5000")
            updates = {int(number) for number in re.findall(r"flows, (\d+) updates", terminal.text)}
            terminal.text = ""
            terminal.read_until(r"updates.*updates.*updates")
            updates |= {int(number) for number in re.findall(r"flows, (\d+) updates", terminal.text)}
            assert len(updates) >= 3, "the view must be refreshed"
    finally:
        status = terminal.close()
    assert status == 0, terminal.text
    assert "Traceback" not in terminal.text


def test_live_top_exits_3_when_cluster_stops(cluster: InProcessCluster) -> None:
    with generate_traffic(cluster):
        terminal = Terminal("-c", cluster.endpoints[0], "--timeout", "5", "flow", "top", "--interval", "0.2")
        terminal.read_until("BYTES/S")
    cluster.node.be_not_ready("stopping")
    cluster.stop_server(0)
    assert terminal.end() == 3
    assert "rocinante: " in terminal.text


@pytest.mark.parametrize(
    ("number", "text"),
    [(0, "0"), (7.46, "7.46"), (999.4, "999"), (999.6, "1 k"), (1254, "1.25 k"), (43e6, "43 M"), (2e19, "2e+04 P")],
)
def test_scaled_number_is_formatted_with_three_significant_digits(number: float, text: str) -> None:
    assert format_scaled_number(number) == text
