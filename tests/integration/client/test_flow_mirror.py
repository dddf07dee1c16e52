"""Tests that a flow mirror equals the cluster's flow table at every log index, even when nodes fail."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.client import Client, EventKind, FlowChange, FlowSelection
from rocinante.client.mirror.flow_mirror import FlowMirror, joined_batch, together
from rocinante.client.mirror.table import MirrorTable
from rocinante.errors import Closed, FailedPrecondition, InvalidArgument, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import Backend, FlowColumns, FlowFilter, FlowRecord, FlowTuple, TcpState, encode_batch, encode_keys
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.grpc.bounds import FLOW_WATCH_RESPONSE_BYTES_MAX
from tests.integration.client.flow_helpers import FULL, NOW_MS, rows, tcp, write
from tests.integration.client.servers import PATIENCE_S, WHILE_S, Cluster
from tests.support.forwarder import Network
from tests.support.polling import wait_until

V6 = FlowTuple.from_text("tcp", "[2001:db8::1]:1024", "[2001:db8::2]:443")
MAPPED = FlowTuple(0, 6, bytes(10) + b"\xff\xff\xc0\0\2\7", 7, bytes(10) + b"\xff\xff\xc0\0\2\1", 443)


@pytest.fixture(params=["singles", "columns only", "shared"])
def mirror(request: pytest.FixtureRequest, client: Client, tmp_path: Path) -> Iterator[FlowMirror]:
    shared = tmp_path if request.param == "shared" else False
    with client.flows.mirror(columns_only=request.param == "columns only", shared=shared) as mirror:
        yield mirror


def replayed(changes: list[FlowChange]) -> dict[str, FlowRecord]:
    """Returns the table that an application would build from the changes alone."""
    table: dict[str, FlowRecord] = {}
    for change in changes:
        if change.kind is EventKind.RESET:
            table = {}
        table |= {entry.id: entry.record for entry in change.flows}
        for key in change.keys:
            table.pop(key.hex(), None)
    return table


def test_it_is_equal_to_the_table_at_each_index(client: Client, mirror: FlowMirror) -> None:
    rng = random.Random(7)
    known = [*(tcp(number) for number in range(40)), FULL, FlowRecord(V6, updated_ms=NOW_MS, backend="10.0.0.1:80")]
    for step in range(30):
        some = rng.sample(known, rng.randint(1, 12))
        if rng.random() < 0.6:
            for number, record in enumerate(some):
                state, name = rng.choice(list(TcpState)), rng.choice(["", "", "", "web-1"])
                some[number] = replace(record, updated_ms=NOW_MS + step, tcp_state=state, backend_name=name)
            index = client.flows.put(some, origin=rng.choice(["", "", "dc9"])).index
        else:
            index = client.flows.delete(some).index
        assert mirror.wait(index) == index
        assert rows(mirror) == rows(client)
        assert mirror.get(some[0]) == client.flows.get(some[0])
    assert len(mirror) == client.flows.count().flows


def test_it_begins_with_the_table_and_tells_each_change_once(one: Cluster, client: Client) -> None:
    client.flows.put([tcp(number) for number in range(3000)])
    changes: list[FlowChange] = []
    with client.flows.mirror(on_change=changes.append) as mirror:
        client.flows.put([tcp(number, mark=1) for number in range(10)])
        client.flows.delete([tcp(5), tcp(6)])
        index = client.flows.put(tcp(5, mark=2)).index
        mirror.wait(index)
        wait_until(lambda: bool(changes) and changes[-1].index == index)
        assert replayed(changes) == {entry.id: entry.record for entry in client.flows.list()}
    kinds = [change.kind for change in changes]
    assert kinds[0] is EventKind.RESET
    assert kinds[kinds.index(EventKind.SYNCED) + 1 :] == [EventKind.PUT, EventKind.DELETE, EventKind.PUT]


def test_what_the_application_raises_does_not_stop_the_copy(client: Client) -> None:
    with client.flows.mirror(on_change=lambda change: {}[change]) as mirror:  # type: ignore[index]
        mirror.wait(client.flows.put(tcp(1)))
        mirror.wait(client.flows.put(tcp(2)))
        assert tcp(2) in mirror


def test_flows_that_stop_to_meet_the_selection_go(client: Client) -> None:
    """The flows' keys still match the selection, but their updated state or backend does not."""
    chosen = FlowSelection(port=443, tcp_state="ESTABLISHED", backend="10.0.0.0/24")
    meant = {"tcp_state": TcpState.ESTABLISHED, "backend": Backend(b"\n\0\0\5", 80)}
    changes: list[FlowChange] = []
    with client.flows.mirror(chosen, on_change=changes.append) as mirror:
        client.flows.put([tcp(number, **meant) for number in range(6)])
        client.flows.put([tcp(7, **meant, backend_name="by name"), FULL])
        client.flows.put([tcp(0, **(meant | {"tcp_state": TcpState.CLOSE})), tcp(1, **meant), tcp(8)])
        client.flows.put(tcp(2, **(meant | {"backend": Backend(b"\n\0\1\5", 80)})))
        client.flows.put(tcp(3, **(meant | {"tcp_state": TcpState.CLOSE}), backend_name="now by name"))
        client.flows.put([tcp(4), tcp(4, **meant), tcp(5, **meant), tcp(5)])
        index = client.flows.put(tcp(7, backend_name="by name")).index
        mirror.wait(index)
        assert rows(mirror) == rows(client, chosen)
        assert sorted(entry.record.original.source_port for entry in mirror) == [40001, 40004]
        wait_until(lambda: changes[-1].index == index)
        assert replayed(changes).keys() == {entry.id for entry in mirror}
        assert sum(len(change.keys) for change in changes) == 5, "only mirrored flows are reported as deleted"


def test_one_datacenters_flows_or_the_newest_of_all(client: Client, mirror: FlowMirror) -> None:
    here, there = tcp(1, mark=1), tcp(1, mark=2)
    there.updated_ms += 1
    client.flows.put(here)
    mirror.wait(client.flows.put(there, origin="dc2"))
    with client.flows.mirror(FlowSelection(origin="dc1")) as own:
        for copy, mark in ((mirror, 2), (own, 1)):
            found = copy.get(here)
            assert found is not None
            assert found.record.mark == mark
        mirror.wait(client.flows.delete(here, origin="dc2"))
        found = mirror.get(here)
        assert found is not None
        assert (found.record.mark, found.origin) == (1, "dc1")


def test_look_ups_in_all_their_forms(client: Client, mirror: FlowMirror) -> None:
    wanted = tcp(1, backend=Backend(b"\n\0\0\5", 8443))
    mirror.wait(client.flows.put([wanted, tcp(2), FULL, FlowRecord(V6, updated_ms=NOW_MS)]))
    for name in (wanted, wanted.original, wanted.original.turned(), wanted.key, wanted.key.hex()):
        found = mirror.get(name)
        assert found is not None
        assert (found, found.id) == (client.flows.get(name), wanted.key.hex())
        assert str(found.backend) == "10.0.0.5:8443"
        assert mirror.get(found) == found
    plain, full = mirror.get(tcp(2)), mirror.get(FULL)
    assert plain is not None
    assert full is not None
    assert (plain.backend, full.backend, full.record.backend_name) == (None, FULL.backend, "web-1")
    assert V6.turned() in mirror
    assert tcp(3) not in mirror
    assert [entry and entry.record for entry in mirror.get_many([tcp(2), tcp(3)]).entries()] == [plain.record, None]
    assert mirror.count(by_backend=True, by_tcp_state=True) == client.flows.count(by_backend=True, by_tcp_state=True)
    assert mirror.first("packets", limit=1) == client.flows.first("packets", limit=1)
    with pytest.raises(InvalidArgument, match="must be a FlowTuple"):
        mirror.get(None)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match=r"destination\.address"):
        mirror.get(wanted.original._replace(destination=V6.destination))


def test_a_flow_with_mapped_addresses_is_found_by_its_own(one: Cluster, client: Client, mirror: FlowMirror) -> None:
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


def test_columns(client: Client, mirror: FlowMirror) -> None:
    mirror.wait(client.flows.put([tcp(number, backend=Backend(b"\n\0\0\5", number + 1)) for number in range(50)]))
    asked = encode_keys(
        FlowColumns(
            source=[tcp(number).original.source for number in (7, 99, 8)],
            destination="198.51.100.7",
            protocol=6,
            source_port=[40007, 40099, 40008],
            destination_port=443,
        )
    )
    for only in ((), ("backend", "backend_port")):
        numbers, found = mirror.get_columns(asked, only)
        assert found is not None
        assert numbers.tolist() == [0, 2]
        assert found.backend.tolist() == [0x0A000005] * 2
        assert found.backend_port.tolist() == [8, 9]
    mirror.wait(client.flows.put(FULL))  # the mirror now has a flow that cannot be represented as columns
    assert mirror.get_columns(asked, ["backend_port"])[0].tolist() == [0, 2]
    assert mirror.get_columns(b"", ["mark"])[1] is None
    with pytest.raises(InvalidArgument, match="has 32769 keys, but a lookup accepts at most 32768"):
        mirror.get_columns(tcp(1).key * 32_769, ["mark"])
    with pytest.raises(InvalidArgument, match="only: 'backends' is not one of"):
        mirror.get_columns(asked, ["backends"])


def test_many_small_writes_are_taken_together() -> None:
    """Merging events yields the same table as applying them one by one: the last record of each flow wins."""
    rng = random.Random(7)
    events = []
    for number in range(400):
        records = [tcp(rng.randint(0, 30), mark=number) for _ in range(rng.randint(1, 5))]
        if not number % 11:
            records = [replace(FULL, mark=number)]
        if not number % 13:
            records = [FlowRecord(V6, mark=number)]
        (batch,) = encode_batch(records)
        events.append(flow_pb2.FlowEvent(index=number, origin=f"dc{number // 7 % 2}", batch=batch))
    found = []
    for parts in (list(together(events)), [[event] for event in events]):
        table = MirrorTable(FlowFilter(), columns_only=False)
        for some in parts:
            table.put(some[0].origin, joined_batch([event.batch for event in some]))
        found.append(sorted(table.flows_list(FlowFilter(), 1000, b"", 0).flows))
    assert found[0] == found[1]
    assert len(list(together(events))) < len(events) / 2
    assert [event for some in together(events) for event in some] == events


def test_an_entry_that_comes_in_parts_is_taken_as_a_whole(
    one: Cluster, client: Client, mirror: FlowMirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a write is too large for one response, readers of the mirror see either all of it or none of it."""
    count = FLOW_WATCH_RESPONSE_BYTES_MAX // 90 + 1000
    sources = [(10 << 24 | number).to_bytes(4, "big") for number in range(count)]
    records = [FlowRecord(FlowTuple(0, 6, source, 7, b"\xc0\0\2\1", 443), updated_ms=1) for source in sources]
    seen, over = set(), threading.Event()

    def read() -> None:
        while not over.is_set():
            seen.add(mirror.count().flows)

    reader = threading.Thread(target=read)
    reader.start()
    try:
        mirror.wait(write(one, *records), timeout_s=PATIENCE_S)
    finally:
        over.set()
        reader.join()
    assert seen <= {0, count}
    assert len(mirror) == count


def test_it_goes_on_over_the_death_of_nodes_and_says_how_old_it_is(three: Cluster) -> None:
    with (
        Client(three.endpoints, timeout_s=PATIENCE_S) as client,
        client.flows.mirror(FlowSelection(port=443)) as mirror,
    ):
        mirror.wait(write(three, tcp(1)))
        assert mirror.age_s < PATIENCE_S
        for door in range(3):
            three.shut(door)
        began_s = time.monotonic()
        index = write(three, tcp(2))
        wait_until(lambda: mirror.age_s > 1 and mirror.problem is not None)
        assert mirror.get(tcp(1)) is not None, "the mirror must keep serving stale data"
        with pytest.raises(Unavailable, match=f"has not reached position {index}"):
            mirror.wait(index, timeout_s=0.1)
        three.open(2)
        mirror.wait(index)
        assert tcp(2) in mirror
        wait_until(lambda: mirror.age_s < time.monotonic() - began_s - 1)
        assert mirror.problem is None


def test_where_no_node_keeps_what_follows_the_table_is_read_anew(three: Cluster) -> None:
    changes: list[FlowChange] = []
    with (
        Client(three.endpoints, timeout_s=PATIENCE_S) as client,
        client.flows.mirror(on_change=changes.append) as mirror,
    ):
        mirror.wait(write(three, tcp(1), tcp(2)))
        for door in range(3):
            three.shut(door)
        three.node.forget_history()
        write(three, tcp(3))
        three.node.state_machine.flows_count()
        three.node.forget_history()
        assert tcp(1) in mirror
        three.open(1)
        index = client.flows.delete(tcp(1)).index
        mirror.wait(index)
        assert rows(mirror) == rows(client)
        wait_until(lambda: replayed(changes).keys() == {entry.id for entry in mirror})


def test_a_cluster_that_was_restored_is_read_anew(one: Cluster) -> None:
    """After a restore, the cluster's commit index is lower than the mirror's position."""
    changes: list[FlowChange] = []
    with Client(one.endpoints, timeout_s=PATIENCE_S) as client, client.flows.mirror(on_change=changes.append) as mirror:
        mirror.wait(client.flows.put(tcp(1)))
        mirror._cluster_position = mirror._position = 1 << 40  # type: ignore[attr-defined]
        wait_until(lambda: sum(change.kind is EventKind.SYNCED for change in changes) == 2)
        index = client.flows.put(tcp(2)).index
        assert mirror.wait(index) == index
        assert rows(mirror) == rows(client)


def test_a_callback_cannot_wait_for_its_own_mirror(one: Cluster) -> None:
    raised: list[Exception] = []

    def wait(change: FlowChange) -> None:
        try:
            mirror.wait(change.index + 1000)
        except RocinanteError as error:
            raised.append(error)

    with (
        Client(one.endpoints, timeout_s=PATIENCE_S) as client,
        client.flows.mirror(timeout_s=0, on_change=wait) as mirror,
    ):
        wait_until(lambda: bool(raised))
        assert isinstance(raised[0], FailedPrecondition)


def test_it_leaves_a_node_that_is_cut_off(three: Cluster) -> None:
    """A partitioned node does not close its connections; it just stops responding."""
    with closing(Network()) as network:
        ways = {f"127.0.0.1:{way.port}": way for way in map(network.forward, three.grpc_ports)}
        with (
            Client(ways, discover=False, timeout_s=PATIENCE_S, try_timeout_s=0.3) as client,
            client.flows.mirror() as mirror,
            client.kv.mirror() as keys,
        ):
            mirror.wait(write(three, tcp(1)))
            network.silence([ways[mirror._stream.endpoint]])
            mirror.wait(write(three, tcp(2)))
            assert tcp(2) in mirror
            keys.wait(client.kv.put("a", "1"))


def test_it_may_begin_before_the_cluster_does(one: Cluster) -> None:
    one.shut(0)
    with Client(one.endpoints, timeout_s=0.3) as client:
        with pytest.raises(Unavailable, match=r"the mirror is still not loaded after 2 s: no node responded \(127.*refused"):
            client.flows.mirror(timeout_s=WHILE_S)
        with client.flows.mirror(timeout_s=0) as mirror:
            assert mirror.age_s == float("inf")
            with pytest.raises(Unavailable):
                mirror.get(tcp(1))
            one.open(0)
            mirror.wait(write(one, tcp(1)), timeout_s=PATIENCE_S)
            assert len(mirror) == 1
        with pytest.raises(Closed, match="this mirror is closed"):
            mirror.get(tcp(1))
        with pytest.raises(Closed, match="this mirror is closed"):
            mirror.wait()


def test_its_memory_is_bounded(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    client.flows.put([tcp(number) for number in range(100)])
    with pytest.raises(ResourceExhausted, match="increase bytes_max or narrow the selection"):
        client.flows.mirror(bytes_max=10_000)
    with pytest.raises(InvalidArgument, match="bytes_max: is 0"):
        client.flows.mirror(bytes_max=0)
    monkeypatch.setattr("rocinante.client.bounds.MIRROR_FULL_PAUSE_S", 0.01)
    with client.flows.mirror(FlowSelection(address="192.0.2.1"), bytes_max=10_000) as mirror:
        more = [FlowRecord(FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "192.0.2.9:1")) for port in range(1, 100)]
        client.flows.put(more)
        wait_until(lambda: isinstance(mirror.problem, ResourceExhausted))
        client.flows.delete(more)
        wait_until(lambda: mirror.problem is None)
        mirror.wait(client.flows.put(tcp(0)))
        assert len(mirror) == 1


def test_a_refusal_is_told_at_once(client: Client) -> None:
    with pytest.raises(InvalidArgument, match="address"):
        client.flows.mirror(FlowSelection(address="nowhere"))


def test_it_ends_with_its_client(one: Cluster) -> None:
    client = Client(one.endpoints, timeout_s=PATIENCE_S)
    mirror = client.flows.mirror()
    client.close()
    with pytest.raises(RocinanteError):
        mirror.wait(1 << 40)
    thread = mirror._thread
    assert thread is not None
    thread.join(PATIENCE_S)
    assert not thread.is_alive()
