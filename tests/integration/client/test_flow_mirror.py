"""Tests that a flow mirror equals the cluster's flow table at every log index, even when nodes fail."""

import random
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.client import Client, EventKind, FlowChange, FlowSelection
from rocinante.client.mirror.flow_mirror import FlowMirror
from rocinante.client.mirror.flow_stream import group_mergeable_events, merge_batches
from rocinante.client.mirror.table import MirrorTable
from rocinante.errors import Closed, FailedPrecondition, InvalidArgument, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import Backend, FlowColumns, FlowFilter, FlowRecord, FlowTuple, TcpState, encode_batch, encode_keys
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.grpc.constants import FLOW_WATCH_RESPONSE_BYTES_MAX
from tests.integration.client.flow_helpers import FULL_RECORD, NOW_MS, sorted_rows, tcp_record, write_to_node
from tests.integration.client.servers import SHORT_TIMEOUT_S, WAIT_TIMEOUT_S, InProcessCluster
from tests.support.forwarder import Network
from tests.support.polling import wait_until

V6 = FlowTuple.from_text("tcp", "[2001:db8::1]:1024", "[2001:db8::2]:443")
MAPPED = FlowTuple(0, 6, bytes(10) + b"\xff\xff\xc0\0\2\7", 7, bytes(10) + b"\xff\xff\xc0\0\2\1", 443)


@pytest.fixture(params=["singles", "columns only", "shared"])
def mirror(request: pytest.FixtureRequest, client: Client, tmp_path: Path) -> Iterator[FlowMirror]:
    shared = tmp_path if request.param == "shared" else False
    with client.flows.mirror(columns_only=request.param == "columns only", shared=shared) as mirror:
        yield mirror


def replay_changes(changes: list[FlowChange]) -> dict[str, FlowRecord]:
    """Returns the table that an application would build from the changes alone."""
    table: dict[str, FlowRecord] = {}
    for change in changes:
        if change.kind is EventKind.RESET:
            table = {}
        table |= {entry.id: entry.record for entry in change.flows}
        for key in change.keys:
            table.pop(key.hex(), None)
    return table


@pytest.mark.slow
def test_flow_mirror_matches_cluster_table_after_each_write(client: Client, mirror: FlowMirror) -> None:
    rng = random.Random(7)
    candidates = [
        *(tcp_record(number) for number in range(40)),
        FULL_RECORD,
        FlowRecord(V6, updated_ms=NOW_MS, backend="10.0.0.1:80"),
    ]
    for step in range(30):
        records = rng.sample(candidates, rng.randint(1, 12))
        if rng.random() < 0.6:
            for number, record in enumerate(records):
                state, name = rng.choice(list(TcpState)), rng.choice(["", "", "", "web-1"])
                records[number] = replace(record, updated_ms=NOW_MS + step, tcp_state=state, backend_name=name)
            index = client.flows.put(records, origin=rng.choice(["", "", "dc9"])).index
        else:
            index = client.flows.delete(records).index
        assert mirror.wait(index) == index
        assert sorted_rows(mirror) == sorted_rows(client)
        assert mirror.get(records[0]) == client.flows.get(records[0])
    assert len(mirror) == client.flows.count().flows


def test_on_change_gets_snapshot_then_each_change(single_node: InProcessCluster, client: Client) -> None:
    client.flows.put([tcp_record(number) for number in range(3000)])
    changes: list[FlowChange] = []
    with client.flows.mirror(on_change=changes.append) as mirror:
        client.flows.put([tcp_record(number, mark=1) for number in range(10)])
        client.flows.delete([tcp_record(5), tcp_record(6)])
        index = client.flows.put(tcp_record(5, mark=2)).index
        mirror.wait(index)
        wait_until(lambda: bool(changes) and changes[-1].index == index)
        assert replay_changes(changes) == {entry.id: entry.record for entry in client.flows.list()}
    kinds = [change.kind for change in changes]
    assert kinds[0] is EventKind.RESET
    assert kinds[kinds.index(EventKind.SYNCED) + 1 :] == [EventKind.PUT, EventKind.DELETE, EventKind.PUT]


def test_flow_mirror_survives_callback_exception(client: Client) -> None:
    with client.flows.mirror(on_change=lambda change: {}[change]) as mirror:  # type: ignore[index]
        mirror.wait(client.flows.put(tcp_record(1)))
        mirror.wait(client.flows.put(tcp_record(2)))
        assert tcp_record(2) in mirror


def test_flow_mirror_drops_flows_that_stop_matching_filter(client: Client) -> None:
    """The flows' keys still match the selection, but their updated state or backend does not."""
    selection = FlowSelection(port=443, tcp_state="ESTABLISHED", backend="10.0.0.0/24")
    matching = {"tcp_state": TcpState.ESTABLISHED, "backend": Backend(b"\n\0\0\5", 80)}
    changes: list[FlowChange] = []
    with client.flows.mirror(selection, on_change=changes.append) as mirror:
        client.flows.put([tcp_record(number, **matching) for number in range(6)])
        client.flows.put([tcp_record(7, **matching, backend_name="by name"), FULL_RECORD])
        client.flows.put(
            [tcp_record(0, **(matching | {"tcp_state": TcpState.CLOSE})), tcp_record(1, **matching), tcp_record(8)]
        )
        client.flows.put(tcp_record(2, **(matching | {"backend": Backend(b"\n\0\1\5", 80)})))
        client.flows.put(tcp_record(3, **(matching | {"tcp_state": TcpState.CLOSE}), backend_name="now by name"))
        client.flows.put([tcp_record(4), tcp_record(4, **matching), tcp_record(5, **matching), tcp_record(5)])
        index = client.flows.put(tcp_record(7, backend_name="by name")).index
        mirror.wait(index)
        assert sorted_rows(mirror) == sorted_rows(client, selection)
        assert sorted(entry.record.original.source_port for entry in mirror) == [40001, 40004]
        wait_until(lambda: changes[-1].index == index)
        assert replay_changes(changes).keys() == {entry.id for entry in mirror}
        assert sum(len(change.keys) for change in changes) == 5, "only mirrored flows are reported as deleted"


def test_flow_mirror_returns_newest_record_unless_filtered_by_origin(client: Client, mirror: FlowMirror) -> None:
    local, remote = tcp_record(1, mark=1), tcp_record(1, mark=2)
    remote.updated_ms += 1
    client.flows.put(local)
    mirror.wait(client.flows.put(remote, origin="dc2"))
    with client.flows.mirror(FlowSelection(origin="dc1")) as local_mirror:
        for current_mirror, mark in ((mirror, 2), (local_mirror, 1)):
            entry = current_mirror.get(local)
            assert entry is not None
            assert entry.record.mark == mark
        mirror.wait(client.flows.delete(local, origin="dc2"))
        entry = mirror.get(local)
        assert entry is not None
        assert (entry.record.mark, entry.origin) == (1, "dc1")


def test_flow_mirror_supports_all_lookup_forms(client: Client, mirror: FlowMirror) -> None:
    record = tcp_record(1, backend=Backend(b"\n\0\0\5", 8443))
    mirror.wait(client.flows.put([record, tcp_record(2), FULL_RECORD, FlowRecord(V6, updated_ms=NOW_MS)]))
    for flow_arg in (record, record.original, record.original.turned(), record.key, record.key.hex()):
        entry = mirror.get(flow_arg)
        assert entry is not None
        assert (entry, entry.id) == (client.flows.get(flow_arg), record.key.hex())
        assert str(entry.backend) == "10.0.0.5:8443"
        assert mirror.get(entry) == entry
    plain, full = mirror.get(tcp_record(2)), mirror.get(FULL_RECORD)
    assert plain is not None
    assert full is not None
    assert (plain.backend, full.backend, full.record.backend_name) == (None, FULL_RECORD.backend, "web-1")
    assert V6.turned() in mirror
    assert tcp_record(3) not in mirror
    assert [entry and entry.record for entry in mirror.get_many([tcp_record(2), tcp_record(3)]).entries()] == [
        plain.record,
        None,
    ]
    assert mirror.count(by_backend=True, by_tcp_state=True) == client.flows.count(by_backend=True, by_tcp_state=True)
    assert mirror.first("packets", limit=1) == client.flows.first("packets", limit=1)
    with pytest.raises(InvalidArgument, match="must be a FlowTuple"):
        mirror.get(None)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match=r"destination\.address"):
        mirror.get(record.original._replace(destination=V6.destination))


def test_flow_mirror_finds_ipv4_mapped_flow(single_node: InProcessCluster, client: Client, mirror: FlowMirror) -> None:
    """A batch that mixes IPv4-mapped and IPv6 addresses keeps the mapped form."""
    columns = FlowColumns(
        source=[MAPPED.source, V6.source],
        destination=[MAPPED.destination, V6.destination],
        protocol=6,
        source_port=[7, 8],
        destination_port=443,
        backend=[V6.source, V6.source],
        updated_ms=NOW_MS,
    )
    with client.flows.writer() as writer:
        writer.put(columns)
        mirror.wait(writer.flush())
    plain = MAPPED.plain()
    assert mirror.get(plain) == client.flows.get(plain)
    assert mirror.get(plain) is not None


def test_flow_mirror_bulk_lookup_returns_columnar_results(client: Client, mirror: FlowMirror) -> None:
    mirror.wait(
        client.flows.put([tcp_record(number, backend=Backend(b"\n\0\0\5", number + 1)) for number in range(50)])
    )
    keys = encode_keys(
        FlowColumns(
            source=[tcp_record(number).original.source for number in (7, 99, 8)],
            destination="198.51.100.7",
            protocol=6,
            source_port=[40007, 40099, 40008],
            destination_port=443,
        )
    )
    for only in ((), ("backend", "backend_port")):
        numbers, columns = mirror.get_columns(keys, only)
        assert columns is not None
        assert numbers.tolist() == [0, 2]
        assert columns.backend.tolist() == [0x0A000005] * 2
        assert columns.backend_port.tolist() == [8, 9]
    mirror.wait(client.flows.put(FULL_RECORD))  # the mirror now has a flow that cannot be represented as columns
    assert mirror.get_columns(keys, ["backend_port"])[0].tolist() == [0, 2]
    assert mirror.get_columns(b"", ["mark"])[1] is None
    with pytest.raises(InvalidArgument, match="has 32769 keys, but a lookup accepts at most 32768"):
        mirror.get_columns(tcp_record(1).key * 32_769, ["mark"])
    with pytest.raises(InvalidArgument, match="only: 'backends' is not one of"):
        mirror.get_columns(keys, ["backends"])


def test_merging_events_yields_same_table_as_applying_them_one_by_one() -> None:
    """Merging events yields the same table as applying them one by one: the last record of each flow wins."""
    rng = random.Random(7)
    events = []
    for number in range(400):
        records = [tcp_record(rng.randint(0, 30), mark=number) for _ in range(rng.randint(1, 5))]
        if not number % 11:
            records = [replace(FULL_RECORD, mark=number)]
        if not number % 13:
            records = [FlowRecord(V6, mark=number)]
        (batch,) = encode_batch(records)
        events.append(flow_pb2.FlowEvent(index=number, origin=f"dc{number // 7 % 2}", batch=batch))
    tables = []
    for groups in (list(group_mergeable_events(events)), [[event] for event in events]):
        table = MirrorTable(FlowFilter(), columns_only=False)
        for group in groups:
            table.put(group[0].origin, merge_batches([event.batch for event in group]))
        tables.append(sorted(table.list_flows(FlowFilter(), 1000, b"", 0).flows))
    assert tables[0] == tables[1]
    assert len(list(group_mergeable_events(events))) < len(events) / 2
    assert [event for group in group_mergeable_events(events) for event in group] == events


def test_flow_mirror_applies_multi_response_write_atomically(
    single_node: InProcessCluster, client: Client, mirror: FlowMirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a write is too large for one response, readers of the mirror see either all of it or none of it."""
    count = FLOW_WATCH_RESPONSE_BYTES_MAX // 90 + 1000
    sources = [(10 << 24 | number).to_bytes(4, "big") for number in range(count)]
    records = [FlowRecord(FlowTuple(0, 6, source, 7, b"\xc0\0\2\1", 443), updated_ms=1) for source in sources]
    observed_counts, stop = set(), threading.Event()

    def read() -> None:
        while not stop.is_set():
            observed_counts.add(mirror.count().flows)

    reader = threading.Thread(target=read)
    reader.start()
    try:
        mirror.wait(write_to_node(single_node, *records), timeout_s=WAIT_TIMEOUT_S)
    finally:
        stop.set()
        reader.join()
    assert observed_counts <= {0, count}
    assert len(mirror) == count


@pytest.mark.slow
def test_flow_mirror_survives_outage_and_reports_age(three_nodes: InProcessCluster) -> None:
    with (
        Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
        client.flows.mirror(FlowSelection(port=443)) as mirror,
    ):
        mirror.wait(write_to_node(three_nodes, tcp_record(1)))
        assert mirror.age_s < WAIT_TIMEOUT_S
        for node_index in range(3):
            three_nodes.stop_server(node_index)
        start_s = time.monotonic()
        index = write_to_node(three_nodes, tcp_record(2))
        wait_until(lambda: mirror.age_s > 1 and mirror.problem is not None)
        assert mirror.get(tcp_record(1)) is not None, "the mirror must keep serving stale data"
        with pytest.raises(Unavailable, match=f"has not reached position {index}"):
            mirror.wait(index, timeout_s=0.1)
        three_nodes.start_server(2)
        mirror.wait(index)
        assert tcp_record(2) in mirror
        wait_until(lambda: mirror.age_s < time.monotonic() - start_s - 1)
        assert mirror.problem is None


def test_flow_mirror_reloads_after_log_compaction(three_nodes: InProcessCluster) -> None:
    changes: list[FlowChange] = []
    with (
        Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
        client.flows.mirror(on_change=changes.append) as mirror,
    ):
        mirror.wait(write_to_node(three_nodes, tcp_record(1), tcp_record(2)))
        for node_index in range(3):
            three_nodes.stop_server(node_index)
        three_nodes.node.clear_watch_history()
        write_to_node(three_nodes, tcp_record(3))
        three_nodes.node.state_machine.count_flow_records()
        three_nodes.node.clear_watch_history()
        assert tcp_record(1) in mirror
        three_nodes.start_server(1)
        index = client.flows.delete(tcp_record(1)).index
        mirror.wait(index)
        assert sorted_rows(mirror) == sorted_rows(client)
        wait_until(lambda: replay_changes(changes).keys() == {entry.id for entry in mirror})


@pytest.mark.slow
def test_flow_mirror_reloads_after_cluster_restore(
    single_node: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, the cluster's commit index is lower than the mirror's position."""
    monkeypatch.setattr(
        "rocinante.client.constants.MIRROR_HEARTBEAT_TIMEOUT_S", 0
    )  # a real restore ends the heartbeats
    changes: list[FlowChange] = []
    with (
        Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
        client.flows.mirror(on_change=changes.append) as mirror,
    ):
        mirror.wait(client.flows.put(tcp_record(1)))
        mirror._cluster_position = mirror._position = 1 << 40  # type: ignore[attr-defined]
        wait_until(lambda: sum(change.kind is EventKind.SYNCED for change in changes) == 2)
        index = client.flows.put(tcp_record(2)).index
        assert mirror.wait(index) == index
        assert sorted_rows(mirror) == sorted_rows(client)


def test_callback_cannot_wait_for_own_mirror(single_node: InProcessCluster) -> None:
    raised: list[Exception] = []

    def wait(change: FlowChange) -> None:
        try:
            mirror.wait(change.index + 1000)
        except RocinanteError as error:
            raised.append(error)

    with (
        Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
        client.flows.mirror(timeout_s=0, on_change=wait) as mirror,
    ):
        wait_until(lambda: bool(raised))
        assert isinstance(raised[0], FailedPrecondition)


@pytest.mark.slow
def test_flow_mirror_fails_over_from_partitioned_node(three_nodes: InProcessCluster) -> None:
    """A partitioned node does not close its connections; it just stops responding."""
    with closing(Network()) as network:
        routes = {f"127.0.0.1:{route.port}": route for route in map(network.forward, three_nodes.grpc_ports)}
        with (
            Client(routes, discover=False, timeout_s=WAIT_TIMEOUT_S, try_timeout_s=0.3) as client,
            client.flows.mirror() as mirror,
            client.kv.mirror() as keys,
        ):
            mirror.wait(write_to_node(three_nodes, tcp_record(1)))
            network.stall([routes[mirror._stream.endpoint]])
            mirror.wait(write_to_node(three_nodes, tcp_record(2)))
            assert tcp_record(2) in mirror
            keys.wait(client.kv.put("a", "1"))


@pytest.mark.slow
def test_flow_mirror_can_start_before_cluster(single_node: InProcessCluster) -> None:
    single_node.stop_server(0)
    with Client(single_node.endpoints, timeout_s=0.3) as client:
        with pytest.raises(
            Unavailable, match=r"the mirror is still not loaded after 2 s: no node responded \(127.*refused"
        ):
            client.flows.mirror(timeout_s=SHORT_TIMEOUT_S)
        with client.flows.mirror(timeout_s=0) as mirror:
            assert mirror.age_s == float("inf")
            with pytest.raises(Unavailable):
                mirror.get(tcp_record(1))
            single_node.start_server(0)
            mirror.wait(write_to_node(single_node, tcp_record(1)), timeout_s=WAIT_TIMEOUT_S)
            assert len(mirror) == 1
        with pytest.raises(Closed, match="this mirror is closed"):
            mirror.get(tcp_record(1))
        with pytest.raises(Closed, match="this mirror is closed"):
            mirror.wait()


def test_flow_mirror_enforces_memory_limit(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    client.flows.put([tcp_record(number) for number in range(100)])
    with pytest.raises(ResourceExhausted, match="increase bytes_max or narrow the selection"):
        client.flows.mirror(bytes_max=10_000)
    with pytest.raises(InvalidArgument, match="bytes_max: is 0"):
        client.flows.mirror(bytes_max=0)
    monkeypatch.setattr("rocinante.client.constants.MIRROR_OVERFLOW_RETRY_S", 0.01)
    with client.flows.mirror(FlowSelection(address="192.0.2.1"), bytes_max=10_000) as mirror:
        extra_records = [
            FlowRecord(FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "192.0.2.9:1")) for port in range(1, 100)
        ]
        client.flows.put(extra_records)
        wait_until(lambda: isinstance(mirror.problem, ResourceExhausted))
        client.flows.delete(extra_records)
        wait_until(lambda: mirror.problem is None)
        mirror.wait(client.flows.put(tcp_record(0)))
        assert len(mirror) == 1


def test_flow_mirror_rejects_invalid_selection_immediately(client: Client) -> None:
    with pytest.raises(InvalidArgument, match="address"):
        client.flows.mirror(FlowSelection(address="nowhere"))


def test_flow_mirror_stops_when_client_closes(single_node: InProcessCluster) -> None:
    client = Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S)
    mirror = client.flows.mirror()
    client.close()
    with pytest.raises(RocinanteError):
        mirror.wait(1 << 40)
    thread = mirror._thread
    assert thread is not None
    thread.join(WAIT_TIMEOUT_S)
    assert not thread.is_alive()


@pytest.mark.slow
@pytest.mark.parametrize("condition", [{"backend": "10.0.0.1:80"}, {"tcp_state": "ESTABLISHED"}], ids=str)
def test_filtered_mirror_returns_what_list_returns_with_several_origins(
    client: Client, tmp_path: Path, condition
) -> None:
    rng = random.Random(3)
    selection = FlowSelection(**condition)
    with client.flows.mirror(selection) as local, client.flows.mirror(selection, shared=tmp_path) as shared:
        for step in range(60):
            origin = rng.choice(["dc1", "dc2", "dc3"][: 1 + step // 5])
            records = [
                replace(
                    tcp_record(number, backend=f"10.0.0.{rng.randint(1, 2)}:80", backend_name=rng.choice(["", "web"])),
                    tcp_state=rng.choice([TcpState.ESTABLISHED, TcpState.TIME_WAIT]),
                    updated_ms=NOW_MS + rng.randrange(20),
                )
                for number in rng.sample(range(12), 4)
            ]
            if rng.random() < 0.3:
                client.flows.delete(records[:2], origin=origin)
            written = client.flows.put(records[2:], origin=origin)
            for mirror in (local, shared):
                mirror.wait(written)
                assert sorted_rows(mirror) == sorted_rows(client, selection)
        with client.flows.mirror(selection) as late:
            assert sorted_rows(late) == sorted_rows(client, selection) != []
