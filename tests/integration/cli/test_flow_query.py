"""Tests flow filters that match only one endpoint, and counts by source and by destination."""

import json
import subprocess
from collections.abc import Callable

import pytest

from rocinante.cli.flow.options import build_flow_query
from rocinante.cli.flow.top import FlowRateTracker
from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple, encode_batch, validate_batch
from tests.integration.cli.runner import RunCli
from tests.integration.client.servers import InProcessCluster

ENDPOINTS_BY_MARK = {
    1: ("192.0.2.1:1000", "198.51.100.8:5432"),
    2: ("192.0.2.1:1001", "198.51.100.8:443"),
    3: ("192.0.2.2:5432", "198.51.100.8:443"),
    4: ("198.51.100.8:5432", "192.0.2.1:80"),
    5: ("[2001:db8::1]:1000", "[2001:db8::8]:5432"),
}
FLOWS = {
    mark: FlowRecord(FlowTuple.from_text("tcp", *endpoints), mark=mark, bytes_original=mark)
    for mark, endpoints in ENDPOINTS_BY_MARK.items()
}


@pytest.fixture
def sample_flows(cluster: InProcessCluster) -> None:
    with Client(cluster.endpoints) as client:
        client.flows.put(FLOWS.values())


@pytest.mark.slow
@pytest.mark.usefixtures("sample_flows")
def test_list_filters_by_direction_and_endpoint(cluster_cli: RunCli) -> None:
    for arguments, expected in [
        ("--source 192.0.2.1", [2, 1]),
        ("--destination 192.0.2.1", [4]),
        ("--source 192.0.2.0/24 --destination 198.51.100.8:https", [3, 2]),
        ("--source 192.0.2.1:1000,192.0.2.2", [3, 1]),
        ("--source 192.0.2.1 --port 443", [2]),
        ("--address 198.51.100.8:5432", [4, 1]),
        ("198.51.100.8:5432 192.0.2.2", [4, 3, 1]),
        ("--address 198.51.100.8:5432 --source 192.0.2.1", [1]),
        ("--destination [2001:db8::8]:5432", [5]),
        ("--source 2001:db8::8", []),
    ]:
        filters = arguments.split()
        listed = json.loads(cluster_cli("flow", "list", *filters, "-o", "json").out)
        assert sorted((flow["mark"] for flow in listed), reverse=True) == expected, arguments
        largest = json.loads(cluster_cli("flow", "list", *filters, "--sort", "bytes", "-n", "2", "-o", "json").out)
        assert [flow["mark"] for flow in largest] == expected[:2], arguments
        assert cluster_cli("flow", "list", *filters, "--count").text == f"{len(expected)}\n"
        assert json.loads(cluster_cli("flow", "count", *filters, "-o", "json").out)["flows"] == len(expected)


@pytest.mark.usefixtures("sample_flows")
def test_count_groups_by_source_and_destination(cluster_cli: RunCli) -> None:
    lines = [line.split()[:2] for line in cluster_cli("flow", "count", "--by", "source", "-n", "2").text.splitlines()]
    assert lines == [["SOURCE", "FLOWS"], ["192.0.2.1", "2"], ["192.0.2.2", "1"], ["total", "5"]]
    document = json.loads(cluster_cli("flow", "count", "--by", "destination", "--port", "443", "-o", "json").out)
    assert document == {"flows": 2, "counts": [{"destination": "198.51.100.8:443", "flows": 2}]}


@pytest.mark.slow
@pytest.mark.usefixtures("sample_flows")
def test_watch_filters_by_direction(
    cluster: InProcessCluster, spawn_cli: Callable[..., subprocess.Popen[bytes]]
) -> None:
    events = spawn_cli("flow", "watch", "--destination", "198.51.100.8:5432", "--snapshot", "-o", "json").stdout
    assert events is not None
    reset, put, synced = (json.loads(events.readline()) for _ in range(3))
    assert (reset["type"], [flow["mark"] for flow in put["flows"]], synced["type"]) == ("RESET", [1], "SYNCED")
    with Client(cluster.endpoints) as client:
        client.flows.delete(FLOWS[3])
        client.flows.delete(FLOWS[1])
    assert json.loads(events.readline())["ids"] == [FLOWS[1].key.hex()]


def test_top_filters_by_direction() -> None:
    rates, batch_limits = FlowRateTracker(), {"records_max": 10, "bytes_max": 10_000}
    (batch,) = encode_batch([FLOWS[1], FLOWS[2], FLOWS[4]], **batch_limits)
    rates.add_batch(
        "dc1", batch, validate_batch(batch, **batch_limits), 0, build_flow_query(source=["192.0.2.1"]).matches
    )
    assert (len(rates), rates.updates) == (2, 2)
