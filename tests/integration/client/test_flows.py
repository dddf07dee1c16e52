"""Tests of `client.flows` against a real server and state machine."""

import pytest

from rocinante.client import Client, EventKind, FlowSelection
from rocinante.client.flow_messages import entry_from_json, entry_to_json
from rocinante.errors import InvalidArgument, OutOfRange
from rocinante.flows import FlowRecord, FlowTuple, decode_batch, encode_batch
from rocinante.formats.flow_json import record_from_json, record_to_json
from tests.integration.client.flow_helpers import FULL_RECORD, NOW_MS, records_equal, tcp_record
from tests.integration.client.servers import InProcessCluster


def test_all_record_kinds_round_trip(client: Client) -> None:
    v6 = FlowRecord(FlowTuple.from_text("tcp", "[2001:db8::1]:1", "[2001:db8::2]:2"), updated_ms=NOW_MS)
    records = [tcp_record(1), v6, FULL_RECORD]
    assert client.flows.put(records).records == 3
    entries = client.flows.get(
        [tcp_record(1).original, v6.original.turned(), FULL_RECORD.key, FULL_RECORD.key.hex(), tcp_record(2)]
    )
    assert [entry and entry.origin for entry in entries] == ["dc1", "dc1", "dc1", "dc1", None]
    assert all(
        records_equal(entry.record, record) for entry, record in zip(entries, [*records, FULL_RECORD], strict=False)
    )
    assert entries[0].id == tcp_record(1).key.hex()


def test_encoded_batch_is_stored_unchanged(client: Client) -> None:
    (batch,) = encode_batch([tcp_record(number) for number in range(10)])
    with client.flows.watch(from_index=1, batches=True) as changes:
        client.flows.put(batch)
        change = next(changes)
    assert (change.kind, change.batch) == (EventKind.PUT, batch)
    assert len(decode_batch(change.batch)) == 10


def test_flow_delete_is_scoped_to_origin_datacenter(client: Client) -> None:
    client.flows.put([tcp_record(1)], origin="dc2")
    assert client.flows.get([tcp_record(1)])[0].origin == "dc2"
    assert client.flows.delete([tcp_record(1)]).deleted == 0, "the flow belongs to another datacenter"
    assert client.flows.delete([tcp_record(1)], origin="dc2").deleted == 1


def test_list_paginates_and_filters(client: Client) -> None:
    client.flows.put([tcp_record(number) for number in range(25)] + [FULL_RECORD])
    assert len(list(client.flows.list(page=7))) == 26
    assert len(client.flows.page(limit=7).flows) == 7
    for selection, count in [
        (FlowSelection(protocol=["tcp"]), 25),
        (FlowSelection(port=[40003, 40004]), 2),
        (FlowSelection(address=["2001:db8::/32"]), 1),
        (FlowSelection(tcp_state=["ESTABLISHED"], address=["192.0.2.1"]), 1),
        (FlowSelection(backend="web-1"), 1),
        (FlowSelection(zone=0), 25),
        (FlowSelection(zone=7, origin="dc1"), 1),
        (FlowSelection(origin="elsewhere"), 0),
    ]:
        assert len(list(client.flows.list(selection, stale=True))) == count, selection


def test_empty_put_appends_no_log_entry(client: Client, single_node: InProcessCluster) -> None:
    before = single_node.node.status().last_index
    assert client.flows.put([]).records == 0
    assert single_node.node.status().last_index == before


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda flows: flows.put([tcp_record(1), FlowRecord(tcp_record(1).original, mark=-1)]), r"flows\[1\].mark"),
        (lambda flows: flows.put(b"nonsense"), "batch"),
        (lambda flows: flows.get(["zz"]), r"flows\[0\]: 'zz' is neither a flow ID"),
        (lambda flows: flows.get([b"short"]), r"flows\[0\].key"),
        (lambda flows: list(flows.list(FlowSelection(address=["nowhere"]))), r"address\[0\]"),
        (lambda flows: list(flows.list(FlowSelection(protocol=["quic"]))), r"protocol\[0\]"),
        (lambda flows: flows.page(limit=0), "limit"),
        (lambda flows: flows.watch(from_index=-1), "from_index"),
        (lambda flows: flows.watch(from_index=5, snapshot=True), "from_index"),
        (lambda flows: flows.put([tcp_record(1)], origin="x" * 64), "origin"),
    ],
)
def test_invalid_flow_call_names_field(client: Client, single_node: InProcessCluster, call, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        call(client.flows)
    assert single_node.node.state_machine.count_flow_records() == 0


@pytest.mark.parametrize(
    ("name", "hint"),
    [("state", "did you mean 'tcp_state'"), ("ports", "did you mean 'port'"), ("vlan", "selected by address, port, ")],
)
def test_unknown_condition_error_suggests_valid_names(client: Client, name: str, hint: str) -> None:
    for method in (client.flows.page, client.flows.count, client.flows.watch, client.flows.delete_where):
        with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}': .*{hint}"):
            method(**{name: "ESTABLISHED"})


def test_watch_delivers_snapshot_then_changes(client: Client) -> None:
    client.flows.put([tcp_record(1), tcp_record(2)])
    with client.flows.watch(snapshot=True) as changes:
        assert next(changes).kind is EventKind.RESET
        table = next(changes)
        assert (table.kind, len(table.flows)) == (EventKind.PUT, 2)
        synced = next(changes)
        assert synced.kind is EventKind.SYNCED
        client.flows.put([tcp_record(3)])
        client.flows.delete([tcp_record(1)])
        written, deleted = next(changes), next(changes)
    assert records_equal(written.flows[0].record, tcp_record(3))
    assert written.index > synced.index
    assert (deleted.kind, deleted.keys, deleted.origin) == (EventKind.DELETE, (tcp_record(1).key,), "dc1")
    assert changes.index == written.index, "the index is that of the last fully consumed change"


def test_watch_delivers_snapshot_of_empty_table(client: Client) -> None:
    with client.flows.watch(snapshot=True) as changes:
        assert [next(changes).kind for _ in range(2)] == [EventKind.RESET, EventKind.SYNCED]


def test_watch_from_unavailable_index_raises(client: Client) -> None:
    client.flows.put([tcp_record(1)])
    with pytest.raises(OutOfRange, match="restart the watch with a snapshot"):
        next(client.flows.watch(from_index=10_000))


@pytest.mark.parametrize("record", [tcp_record(1), FULL_RECORD], ids=["plain", "full"])
def test_record_round_trips_through_json(record: FlowRecord) -> None:
    text = record_to_json(record, "dc1")
    assert records_equal(record_from_json(text, "flow", 0), record)
    assert entry_to_json(entry_from_json(text)) == text


@pytest.mark.parametrize(
    ("item", "message"),
    [
        ([], "flow: must be an object"),
        ({}, "flow.protocol: is missing"),
        ({"protocol": "tcp"}, "flow.source: is missing"),
        ({"protocol": "tcp", "source": "192.0.2.1:1", "destination": 7}, "flow.destination: must be like"),
        ({"protocol": "tcp", "source": {"address": 7}, "destination": "a"}, "flow.source.address"),
        ({"protocol": "tcp", "source": "192.0.2.1:1", "destination": "192.0.2.2:x"}, "flow.destination: port"),
        ({"protocl": "tcp"}, "flow.protocl: is not a field of a flow"),
        ({"protocol": True}, "flow.protocol: must be a name or a number"),
        ({"protocol": "tcp", "source": "1.2.3.4:1", "destination": "1.2.3.4:2", "mark": -1}, "flow.mark"),
        (
            {"protocol": "tcp", "source": "1.2.3.4:1", "destination": "1.2.3.4:2", "mark": "1.5"},
            "flow.mark: must be an integer",
        ),
        ({"protocol": "tcp", "source": "1.2.3.4:1", "destination": "1.2.3.4:2", "tcp_state": "OPEN"}, "flow.tcp_state"),
        ({"protocol": "tcp", "source": "1.2.3.4:1", "destination": "1.2.3.4:2", "flags": ["X"]}, "flow.flags"),
        ({"protocol": "tcp", "source": "1.2.3.4:1", "destination": "1.2.3.4:2", "flags": "X"}, "flow.flags"),
        ({"protocol": "tcp", "source": "1.2.3.4:1", "destination": "1.2.3.4:2", "reply": 1}, "flow.reply"),
        ({"protocol": "tcp", "source": "1.2.3.4:1", "destination": "1.2.3.4:2", "application_data": "%"}, "base64"),
    ],
)
def test_invalid_json_error_names_field(item: object, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        record_from_json(item, "flow", 0)
