"""Tests of the behavior that key, flow and stick table watches share: how they end and where they resume."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice
from typing import Any

import pytest

from rocinante.client import Client
from rocinante.client.channel import Channel
from rocinante.errors import Closed, Unavailable
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.sticks import TYPES, Column, KeyType, StickTable
from rocinante.sticks.batch import StickEntry
from tests.integration.client.flow_helpers import number_of, tcp
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.polling import wait_until

Begin = Callable[[Client], Iterator[Any]]
WATCHES = [
    pytest.param(lambda client: client.flows.watch(), id="flows"),
    pytest.param(lambda client: client.kv.watch("a"), id="keys"),
    pytest.param(lambda client: client.sticks.watch(), id="sticks"),
]


@pytest.mark.parametrize("is_away", [False, True], ids=["node up", "node down"])
@pytest.mark.parametrize("begin", WATCHES)
def test_closing_the_client_ends_a_watch_in_another_thread(one: Cluster, begin: Begin, is_away: bool) -> None:
    client, ends = Client(one.endpoints), []

    def read() -> None:
        try:
            ends.append(list(begin(client)))
        except Exception as error:  # noqa: BLE001  (any exception fails the test)
            ends.append(error)

    reader = threading.Thread(target=read)
    reader.start()
    assert one.node.wait_until(lambda: one.node.watchers == 1, PATIENCE_S)
    if is_away:
        one.shut(0)
    client.close()
    reader.join(PATIENCE_S)
    assert ends == [[]]


@pytest.mark.parametrize("begin", WATCHES)
def test_a_watch_of_a_closed_client_says_so(one: Cluster, begin: Begin) -> None:
    client = Client(one.endpoints)
    client.close()
    with pytest.raises(Closed, match="closed"):
        next(begin(client))


def test_watches_go_on_elsewhere_without_a_gap(three: Cluster) -> None:
    """The client's only seed is the node that fails first."""
    table, written = StickTable("ids", KeyType.INT, 4, 0, (Column(TYPES[0]),)), count()
    with (
        Client(three.endpoints[0], timeout_s=PATIENCE_S) as client,
        client.kv.watch("k", from_revision=1) as keys,
        client.flows.watch(from_index=1) as flows,
        client.sticks.watch(from_index=1) as sticks,
    ):
        for door in (None, 0, 1, 2):
            if door is not None:
                three.shut(door)
            for number in islice(written, 5):
                client.kv.put("k", str(number))
                client.flows.put(tcp(number))
                client.sticks.put(table, [StickEntry(number.to_bytes(4), b"\x01")])
                (entry,) = next(sticks).entries
                read = int(next(keys).item.value), number_of(next(flows)), int.from_bytes(entry.key)
                assert read == (number,) * 3
            if door is not None:
                three.open(door)


@pytest.mark.parametrize("kind", ["flows", "keys"])
def test_a_watch_waits_while_the_cluster_is_away(one: Cluster, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    """A watch waits longer than the client's call timeout, or until its own timeout, and then resumes from its
    position."""

    def write(number: int) -> None:
        with Client(one.endpoints, timeout_s=PATIENCE_S) as other:
            other.kv.put("a", str(number))
            other.flows.put(FlowRecord(FLOW.original, mark=number))

    def number_of(change: Any) -> int:
        return int(change.item.value) if kind == "keys" else change.flows[0].record.mark

    with Client(one.endpoints, timeout_s=0.5) as client, ThreadPoolExecutor() as threads:
        if kind == "keys":
            watches: list[Any] = [
                client.kv.watch("a", from_revision=1),
                client.kv.watch("a", from_revision=1, timeout_s=0.1),
            ]
        else:
            watches = [client.flows.watch(from_index=1), client.flows.watch(from_index=1, timeout_s=0.1)]
        patient, impatient = watches
        write(1)
        assert [number_of(next(watch)) for watch in watches] == [1, 1]
        one.shut(0)
        later = threads.submit(next, patient)
        for _ in range(2):
            with pytest.raises(Unavailable, match=r"could not reopen the stream within 0\.1 s"):
                next(impatient)
        wait_until(lambda: "still waiting" in caplog.text)
        one.open(0)
        write(2)
        assert [number_of(later.result(PATIENCE_S)), number_of(next(impatient))] == [2, 2]
    assert caplog.text.count("still waiting") == 1


FLOW = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))


def write_by_writer(client: Client) -> None:
    with client.flows.writer() as writer:
        writer.put([FLOW])


CALLS: list[Any] = [
    pytest.param(lambda client: next(client.flows.watch(snapshot=True)), id="flow watch"),
    pytest.param(lambda client: next(client.kv.watch("a", from_revision=2)), id="key watch"),
    pytest.param(lambda client: client.kv.get("a"), id="read"),
    pytest.param(lambda client: client.kv.put("a", "2"), id="write"),
    pytest.param(lambda client: client.flows.look_up([FLOW]).result(PATIENCE_S), id="lookup"),
    pytest.param(write_by_writer, id="writer"),
]


@pytest.mark.parametrize("call", CALLS)
def test_what_meets_a_member_that_just_left_goes_on_elsewhere(
    three: Cluster, monkeypatch: pytest.MonkeyPatch, call: Callable[[Client], Any]
) -> None:
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client:
        client.kv.put("a", "1")
        client.flows.put([FLOW])
        begin, left = Channel.call, []

        def leaving(channel: Channel, *given: Any, **options: Any) -> Any:
            """Closes the connection just before the first call."""
            if not left:
                left.append(channel)
                client._connection.transport.keep_only([])
            return begin(channel, *given, **options)

        monkeypatch.setattr(Channel, "call", leaving)
        call(client)
        assert left
