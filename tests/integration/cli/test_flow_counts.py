"""Tests `flow count`, `flow list --count` and `flow list --sort`, and their equivalents in the Python client."""

import json
import time
from dataclasses import replace

import pytest

from rocinante.cli.flow.format import FLOW_COLUMNS, format_flow_row
from rocinante.client import Client, FlowEntry, FlowSelection
from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState
from tests.integration.cli.runner import RunCli
from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.slow

NOW_MS = int(time.time() * 1000)


def make_flow(number: int, **overrides: object) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"192.0.2.{number}:1000", "198.51.100.7:443")
    if number % 2:
        original = FlowTuple.from_text("tcp", f"[2001:db8::{number}]:1000", "[2001:db8::]:443")
    state = TcpState.TIME_WAIT if number > 6 else TcpState.ESTABLISHED
    backend = Backend(bytes((10, 0, 0, number % 3)), 80) if number < 9 else None
    overrides = {
        "deadline_ms": NOW_MS + 100_000_000 - number,
        "updated_ms": NOW_MS - number,
        "packets_reply": number,
    } | overrides
    record = FlowRecord(original, tcp_state=state, backend=backend, bytes_original=number * 100)
    return replace(record, **overrides)  # type: ignore[arg-type]


def put_sample_flows(cluster: InProcessCluster) -> None:
    with Client(cluster.endpoints) as client:
        client.flows.put(
            [*map(make_flow, range(1, 10)), make_flow(10, backend_name="web-1"), make_flow(11, deadline_ms=NOW_MS - 1)]
        )


def test_count_groups_by_backend_and_state(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    put_sample_flows(cluster)
    lines = [line.split() for line in cluster_cli("flow", "count").text.splitlines()]
    assert lines == [
        ["BACKEND", "FLOWS", "ESTABLISHED", "TIME_WAIT"],
        ["10.0.0.1:80", "3", "2", "1"],
        ["10.0.0.2:80", "3", "2", "1"],
        ["10.0.0.0:80", "2", "2", "0"],
        ["-", "1", "0", "1"],
        ["web-1", "1", "0", "1"],
        ["total", "10", "6", "4"],
    ]
    document = json.loads(
        cluster_cli("flow", "count", "--backend", "10.0.0.0/31", "--state", "ESTABLISHED", "-o", "json").out
    )
    assert document["flows"] == 4
    assert {(item["backend"]["address"], item["tcp_state"], item["flows"]) for item in document["counts"]} == {
        ("10.0.0.0", "ESTABLISHED", 2),
        ("10.0.0.1", "ESTABLISHED", 2),
    }
    assert cluster_cli("flow", "list", "--count").text == "10\n"
    assert json.loads(cluster_cli("flow", "list", "--count", "--address", "2001:db8::/32", "-o", "json").out) == {
        "flows": 5
    }
    assert cluster_cli("flow", "list", "--count", "--backend", "web-2").text == "0\n"


def test_list_sorts_by_each_order(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    put_sample_flows(cluster)
    for order, expected in [
        ("bytes", [10, 9, 8]),
        ("packets", [10, 9, 8]),
        ("updated", [1, 2, 3]),
        ("expires", [10, 9, 8]),
    ]:
        listed = json.loads(cluster_cli("flow", "list", "--sort", order, "-n", "3", "-o", "json").out)
        assert [item["packets_reply"] for item in listed] == expected, order
    assert len(json.loads(cluster_cli("flow", "list", "--sort", "bytes", "--port", "443", "-o", "json").out)) == 10
    with Client(cluster.endpoints) as client:
        (entry,) = client.flows.first("bytes", FlowSelection(backend="10.0.0.2"), limit=1)
        assert entry.record == make_flow(8)


@pytest.mark.parametrize(("limit", "count"), [("0", 10), ("5", 5), ("10001", 10)])
def test_sorted_list_is_complete_beyond_limit_of_node(
    cluster_cli: RunCli, cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, limit: str, count: int
) -> None:
    put_sample_flows(cluster)
    monkeypatch.setattr("rocinante.cli.flow.query.FLOW_LIST_RECORDS_MAX", 4)
    listed = json.loads(cluster_cli("flow", "list", "--sort", "bytes", "-n", limit, "-o", "json").out)
    assert [item["packets_reply"] for item in listed] == list(range(10, 10 - count, -1))


def test_cli_resolves_named_ports_and_shows_dash_for_unknown_time(cluster_cli: RunCli) -> None:
    """An update time of 0 means unknown. A takeover adds a millisecond to it, so 1 must be shown as unknown as well."""
    tuple_options = ["--protocol", "tcp", "--source", "192.0.2.1:41234", "--destination", "198.51.100.7:https"]
    cluster_cli("flow", "put", *tuple_options, "--backend", "10.0.0.5:https")
    (stored,) = json.loads(cluster_cli("flow", "get", *tuple_options, "-o", "json").out)
    assert (stored["destination"]["port"], stored["backend"]["port"]) == (443, 443)
    assert json.loads(cluster_cli("flow", "list", "--count", "--backend", "10.0.0.5:https", "-o", "json").out) == {
        "flows": 1
    }
    record = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:41234", "198.51.100.7:443"))
    updated_column = FLOW_COLUMNS.index("UPDATED")
    for updated_ms, expected in ((0, "-"), (1, "-"), (NOW_MS - 5000, "5 s ago")):
        entry = FlowEntry(replace(record, updated_ms=updated_ms), "dc2", "")
        assert format_flow_row(entry, NOW_MS)[updated_column] == expected
