"""Tests of the behavior that key, flow and stick table watches share: how they end and where they resume."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice
from typing import Any

import pytest

from rocinante.client import Client
from rocinante.client.channel import ClientChannel
from rocinante.errors import Closed, Unavailable
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.integration.client.flow_helpers import flow_number, tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until

WatchFactory = Callable[[Client], Iterator[Any]]
WATCHES = [
    pytest.param(lambda client: client.flows.watch(), id="flows"),
    pytest.param(lambda client: client.kv.watch("a"), id="keys"),
    pytest.param(lambda client: client.sticks.watch(), id="sticks"),
]


@pytest.mark.parametrize("is_node_down", [False, True], ids=["node up", "node down"])
@pytest.mark.parametrize("start_watch", WATCHES)
def test_client_close_ends_watch_in_other_thread(
    single_node: InProcessCluster, start_watch: WatchFactory, is_node_down: bool
) -> None:
    client, results = Client(single_node.endpoints), []

    def read() -> None:
        try:
            results.append(list(start_watch(client)))
        except Exception as error:  # noqa: BLE001  (any exception fails the test)
            results.append(error)

    reader = threading.Thread(target=read)
    reader.start()
    assert single_node.node.wait_until(lambda: single_node.node.watchers == 1, WAIT_TIMEOUT_S)
    if is_node_down:
        single_node.stop_server(0)
    client.close()
    reader.join(WAIT_TIMEOUT_S)
    assert results == [[]]


@pytest.mark.parametrize("start_watch", WATCHES)
def test_watch_on_closed_client_raises(single_node: InProcessCluster, start_watch: WatchFactory) -> None:
    client = Client(single_node.endpoints)
    client.close()
    with pytest.raises(Closed, match="closed"):
        next(start_watch(client))


@pytest.mark.slow
def test_watches_fail_over_without_gap(three_nodes: InProcessCluster) -> None:
    """The client's only seed is the node that fails first."""
    table, written = StickTable("ids", KeyType.INT, 4, 0, (Column(TYPES[0]),)), count()
    with (
        Client(three_nodes.endpoints[0], timeout_s=WAIT_TIMEOUT_S) as client,
        client.kv.watch("k", from_revision=1) as keys,
        client.flows.watch(from_index=1) as flows,
        client.sticks.watch(from_index=1) as sticks,
    ):
        for node_index in (None, 0, 1, 2):
            if node_index is not None:
                three_nodes.stop_server(node_index)
            for number in islice(written, 5):
                client.kv.put("k", str(number))
                client.flows.put(tcp_record(number))
                client.sticks.put(table, [StickEntry(number.to_bytes(4), b"\x01")])
                (entry,) = next(sticks).entries
                read = int(next(keys).item.value), flow_number(next(flows)), int.from_bytes(entry.key)
                assert read == (number,) * 3
            if node_index is not None:
                three_nodes.start_server(node_index)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["flows", "keys"])
def test_watch_waits_during_outage(single_node: InProcessCluster, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    """A watch waits longer than the client's call timeout, or until its own timeout, and then resumes from its
    position."""

    def write(number: int) -> None:
        with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as other:
            other.kv.put("a", str(number))
            other.flows.put(FlowRecord(FLOW.original, mark=number))

    def change_number(change: Any) -> int:
        return int(change.item.value) if kind == "keys" else change.flows[0].record.mark

    with Client(single_node.endpoints, timeout_s=0.5) as client, ThreadPoolExecutor() as threads:
        if kind == "keys":
            watches: list[Any] = [
                client.kv.watch("a", from_revision=1),
                client.kv.watch("a", from_revision=1, timeout_s=0.1),
            ]
        else:
            watches = [client.flows.watch(from_index=1), client.flows.watch(from_index=1, timeout_s=0.1)]
        untimed_watch, timed_watch = watches
        write(1)
        assert [change_number(next(watch)) for watch in watches] == [1, 1]
        single_node.stop_server(0)
        later = threads.submit(next, untimed_watch)
        for _ in range(2):
            with pytest.raises(Unavailable, match=r"could not reopen the stream within 0\.1 s"):
                next(timed_watch)
        wait_until(lambda: "still waiting" in caplog.text)
        single_node.start_server(0)
        write(2)
        assert [change_number(later.result(WAIT_TIMEOUT_S)), change_number(next(timed_watch))] == [2, 2]
    assert caplog.text.count("still waiting") == 1


FLOW = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))


def write_with_writer(client: Client) -> None:
    with client.flows.writer() as writer:
        writer.put([FLOW])


CALLS: list[Any] = [
    pytest.param(lambda client: next(client.flows.watch(snapshot=True)), id="flow watch"),
    pytest.param(lambda client: next(client.kv.watch("a", from_revision=2)), id="key watch"),
    pytest.param(lambda client: client.kv.get("a"), id="read"),
    pytest.param(lambda client: client.kv.put("a", "2"), id="write"),
    pytest.param(lambda client: client.flows.lookup([FLOW]).result(WAIT_TIMEOUT_S), id="lookup"),
    pytest.param(write_with_writer, id="writer"),
]


@pytest.mark.parametrize("call", CALLS)
def test_call_fails_over_from_removed_member(
    three_nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch, call: Callable[[Client], Any]
) -> None:
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.kv.put("a", "1")
        client.flows.put([FLOW])
        original_call, closed_channels = ClientChannel.call, []

        def close_then_call(channel: ClientChannel, *args: Any, **options: Any) -> Any:
            """Closes the connection just before the first call."""
            if not closed_channels:
                closed_channels.append(channel)
                client._connection.transport.close_other_connections([])
            return original_call(channel, *args, **options)

        monkeypatch.setattr(ClientChannel, "call", close_then_call)
        call(client)
        assert closed_channels
