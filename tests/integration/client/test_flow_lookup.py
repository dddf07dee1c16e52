"""Tests of bulk flow lookups over a real socket."""

import time
from typing import Any

import numpy as np
import pytest

from rocinante.client import Client
from rocinante.errors import Closed, InvalidArgument, Unavailable
from rocinante.flows import FlowColumns, FlowRecord, FlowTuple
from tests.support.ports import free_port


def make_record(number: int, **fields: Any) -> FlowRecord:
    return FlowRecord(
        FlowTuple.from_text("tcp", f"10.0.{number // 256}.{number % 256}:7", "192.0.2.1:443"), mark=number, **fields
    )


def make_columns(count: int) -> FlowColumns:
    return FlowColumns(
        source=np.arange(0x0A000000, 0x0A000000 + count),
        destination="192.0.2.1",
        protocol=6,
        source_port=7,
        destination_port=443,
    )


@pytest.mark.slow
@pytest.mark.parametrize("stale", [False, True])
def test_bulk_lookup_returns_flows_in_columnar_and_object_form(client: Client, stale: bool) -> None:
    stored = [make_record(number, updated_ms=1) for number in range(3_000) if number % 3]
    stored[10].backend_name = "web"
    client.flows.put(stored)
    result = client.flows.get_many(make_columns(3_000), stale=stale)
    by_key = {flow.key: flow for flow in stored}
    expected = [by_key.get(make_record(number).key) for number in range(3_000)]
    entries = result.entries()
    assert [None if entry is None else entry.record for entry in entries] == expected
    assert result.found.tolist() == [flow is not None for flow in expected]
    assert {result.origin(number) for number in range(3_000)} == {"", "dc1"}
    assert len(result) == 3_000
    rows, found_columns = client.flows.get_columns(make_columns(3_000), stale=stale)
    assert found_columns is not None
    assert (
        found_columns.mark.tolist()
        == rows.tolist()
        == [f.mark for f in expected if f is not None and not f.backend_name]
    )


def test_lookup_accepts_all_flow_forms(client: Client) -> None:
    flows = [make_record(1, updated_ms=1), make_record(2, updated_ms=1)]
    client.flows.put(flows)
    keys = b"".join(flow.key for flow in flows)
    forms: list[Any] = [keys, flows, [flow.original for flow in flows], [flow.key.hex() for flow in flows]]
    for form in forms:
        assert [entry and entry.record for entry in client.flows.get_many(form).entries()] == flows


def test_lookup_handles_empty_input_and_misses(client: Client) -> None:
    assert client.flows.get_many([]).entries() == ()
    rows, found_columns = client.flows.get_columns([make_record(1)])
    assert (rows.tolist(), found_columns) == ([], None)


@pytest.mark.parametrize(
    ("flows", "message"),
    [
        (b"\0" * 15, "packed_keys: the 15 bytes"),
        (["zz"], r"flows\[0\]: 'zz' is neither a flow ID"),
        (
            [make_record(1), FlowTuple.from_text("tcp", "[::1]:1", "[::2]:2")],
            r"flows\[1\]: has a different address family",
        ),
        (FlowColumns(source=["10.0.0.1", "::1"], destination=["10.0.0.2", "::2"], protocol=6), r"flows\[1\]\.source"),
        (make_record(1).key * 32_769, "has 32769 keys, but a lookup accepts at most 32768"),
    ],
)
def test_lookup_rejects_invalid_input(client: Client, flows: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        client.flows.get_many(flows)


def test_lookup_returns_future(client: Client) -> None:
    client.flows.put([make_record(1, updated_ms=1)])
    before_ms = time.time_ns() // 1_000_000
    result = client.flows.lookup([make_record(0), make_record(1)]).result(10)
    assert [entry and entry.record for entry in result.entries()] == [None, make_record(1, updated_ms=1)]
    assert result.entries({0}) == (None, None)
    assert before_ms <= result.now_ms <= time.time_ns() // 1_000_000
    assert client.flows.lookup([]).result(0).entries() == ()
    with pytest.raises(InvalidArgument, match="15 bytes"):
        client.flows.lookup(b"\0" * 15).result(10)


def test_lookup_fails_without_reachable_node() -> None:
    client = Client(f"127.0.0.1:{free_port()}", timeout_s=1)
    with pytest.raises(Unavailable, match="connection refused"):
        client.flows.lookup([make_record(1)]).result(10)
    client.close()
    with pytest.raises(Closed, match="closed"):
        client.flows.lookup([make_record(1)]).result(10)


def test_lookup_fails_over_to_other_node(client: Client) -> None:
    client.flows.put([make_record(1, updated_ms=1)])
    with Client([f"127.0.0.1:{free_port()}", *client.endpoints], discover=False) as other:
        for _ in range(4):
            (entry,) = other.flows.lookup([make_record(1)]).result(10).entries()
            assert entry is not None
