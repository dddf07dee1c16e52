"""Tests of the client's connections: all calls to a node share one connection, and each watch has its own."""

from __future__ import annotations

import gc
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from rocinante.client import Client, EventKind
from rocinante.client.bounds import CLIENT_IDLE_S, CLIENT_STREAMS_MAX
from rocinante.client.channel import Call, Channel
from rocinante.client.streams import Watch
from rocinante.errors import OutcomeUnknown
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.codes import Status
from rocinante.net.connection import CallEnded
from rocinante.net.resolver import Resolver
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.forwarder import Network

FLOW = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))
PUT, RANGE, WATCH = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/rocinante.v1.Flow/Watch"
WATCH_ALL = flow_pb2.WatchFlowsRequest(snapshot=True).SerializeToString()


@pytest.fixture
def channel(one: Cluster) -> Iterator[Channel]:
    made = Channel.open(one.endpoints[0], PATIENCE_S, Resolver())
    yield made
    made.cut()


def begin(channel: Channel, path: str, request: bytes, **options: Any) -> Call:
    call = channel.call(path, request, **options)
    assert call is not None
    return call


def ask(channel: Channel, path: str, request: bytes) -> tuple[bytes, CallEnded]:
    call, answer = begin(channel, path, request, timeout_s=PATIENCE_S), b""
    while isinstance(found := call.next(), bytes):
        answer = found
    return answer, found


def test_calls_follow_each_other(channel: Channel) -> None:
    for number in range(3):
        value = bytes([number]) * 500_000 * (number + 1)  # larger than the buffers on both sides
        _, end = ask(channel, PUT, rpc_pb2.PutRequest(key=b"a", value=value).SerializeToString())
        assert end.status is Status.OK
        answer, end = ask(channel, RANGE, rpc_pb2.RangeRequest(key=b"a").SerializeToString())
        assert end.status is Status.OK
        assert rpc_pb2.RangeResponse.FromString(answer).kvs[0].value == value


def test_a_refusal_has_the_servers_status_and_metadata(channel: Channel) -> None:
    _, end = ask(channel, PUT, rpc_pb2.PutRequest().SerializeToString())
    assert end.status is Status.INVALID_ARGUMENT
    assert "rocinante-leader" in dict(end.metadata)


def test_a_call_ends_with_its_time(one: Cluster, channel: Channel) -> None:
    one.node.be_slow()
    request = rpc_pb2.PutRequest(key=b"a").SerializeToString()
    for is_read_aside in (False, True):
        end = begin(channel, PUT, request, timeout_s=0.05, is_background_read=is_read_aside).next()
        assert isinstance(end, CallEnded)
        assert end.status is Status.DEADLINE_EXCEEDED


@pytest.mark.parametrize("readers", [1, 3])
def test_another_thread_ends_the_calls_of_a_connection(channel: Channel, readers: int) -> None:
    ends: list[bytes | CallEnded] = []
    calls = [begin(channel, WATCH, WATCH_ALL) for _ in range(readers)]
    assert all(isinstance(call.next(), bytes) for call in calls)
    threads = [threading.Thread(target=lambda call=call: ends.append(call.next())) for call in calls]
    for thread in threads:
        thread.start()
    channel.cut()
    for thread in threads:
        thread.join(PATIENCE_S)
    assert [isinstance(end, CallEnded) and end.status for end in ends] == [Status.UNAVAILABLE] * readers
    assert channel.call(WATCH, WATCH_ALL) is None


def test_a_server_that_left_takes_no_call(one: Cluster, channel: Channel) -> None:
    one.shut(0)
    request = rpc_pb2.RangeRequest(key=b"a").SerializeToString()
    assert one.node.wait_until(lambda: channel.call(RANGE, request, timeout_s=0.1) is None, PATIENCE_S)


@pytest.mark.parametrize("greeting", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\x15\x03\x01\x00\x02\x02\x46", b""])
def test_a_server_of_another_protocol_is_refused(greeting: bytes) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def greet() -> None:
            client, _ = server.accept()
            with client:
                client.sendall(greeting)
                client.shutdown(socket.SHUT_WR)
                while client.recv(1024):
                    pass

        thread = threading.Thread(target=greet)
        thread.start()
        with pytest.raises(OSError, match=r"\w"):
            Channel.open(f"127.0.0.1:{server.getsockname()[1]}", PATIENCE_S, Resolver())
        thread.join(PATIENCE_S)


def test_a_silent_server_is_given_up() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(TimeoutError):
        Channel.open(f"127.0.0.1:{server.getsockname()[1]}", 0.05, Resolver())


def test_all_addresses_of_a_name_are_tried(one: Cluster) -> None:
    resolver = Resolver(lambda _host: ("127.0.0.9", "127.0.0.1", "127.0.0.8"))
    for _ in range(5):
        Channel.open(f"nodes.example:{one.grpc_ports[0]}", PATIENCE_S, resolver).cut()


# --- client connections


def channels(client: Client) -> list[Channel]:
    return list(client._connection.transport._channels.values())


def test_one_connection_carries_all_calls(one: Cluster) -> None:
    with Client(one.endpoints, timeout_s=PATIENCE_S) as client, client.flows.writer() as writer:
        client.kv.put("a", "1")
        (channel,) = channels(client)
        threads = [
            threading.Thread(target=lambda name=name: [client.kv.put(name, "x") for _ in range(20)])
            for name in "abcdefgh"
        ]
        for thread in threads:
            thread.start()
        for number in range(20):
            writer.put(FlowRecord(FlowTuple.from_text("tcp", f"192.0.2.1:{number}", "192.0.2.2:2")))
            client.flows.look_up(FLOW).result(PATIENCE_S)
        for thread in threads:
            thread.join(PATIENCE_S)
        writer.flush()
        assert [one.version(name.encode()) for name in "abcdefgh"] == [21] + [20] * 7
        assert one.node.state.flows_count() == 20
        assert channels(client) == [channel]
    assert channel.is_cut


def test_an_idle_connection_is_not_used_again(one: Cluster) -> None:
    with Client(one.endpoints) as client:
        client.kv.put("a", "1")
        (first,) = channels(client)
        first._used_s -= CLIENT_IDLE_S
        client.kv.put("a", "2")
        assert first.is_cut
        assert one.version(b"a") == 2


def test_a_silent_connection_is_not_used_again(one: Cluster) -> None:
    with closing(Network()) as network:
        way = network.forward(one.grpc_ports[0])
        with Client(f"127.0.0.1:{way.port}", discover=False, timeout_s=PATIENCE_S) as client:
            client.kv.put("a", "1")
            (first,) = channels(client)
            network.silence([way])
            with pytest.raises(OutcomeUnknown):
                client.kv.put("a", "2", timeout_s=1)
            network.open([way])
            client.kv.put("a", "3")
            assert first.is_cut


# --- watches


def own_channel(watch: Watch[Any]) -> Channel | None:
    assert watch.stream._call is not None
    return watch.stream._call._channel


@pytest.mark.parametrize(
    "end", [lambda client, _: client.close(), lambda _, watch: watch.close()], ids=["client", "watch"]
)
def test_a_watch_has_a_connection_of_its_own(one: Cluster, end: Callable[[Client, Any], None]) -> None:
    client = Client(one.endpoints)
    watch = client.flows.watch(snapshot=True)
    assert [next(watch).kind, next(watch).kind] == [EventKind.RESET, EventKind.SYNCED]
    channel = own_channel(watch)
    written = client.flows.put(FLOW)
    assert next(watch).index == written.index
    end(client, watch)
    assert list(watch) == []
    assert channel is not None
    assert channel.is_cut
    client.close()


def test_a_forgotten_watch_ends_its_call(one: Cluster) -> None:
    with Client(one.endpoints) as client:
        watches = [client.flows.watch(snapshot=True) for _ in range(CLIENT_STREAMS_MAX + 1)]
        assert all(next(watch).kind is EventKind.RESET for watch in watches)
        assert one.node.watchers == len(watches)
        del watches
        gc.collect()
        assert one.node.wait_until(lambda: one.node.watchers == 0, PATIENCE_S)


def test_many_watches_share_a_connection(one: Cluster) -> None:
    with Client(one.endpoints, timeout_s=PATIENCE_S) as client:
        watches = [client.flows.watch(snapshot=True) for _ in range(CLIENT_STREAMS_MAX + 3)]
        for watch in watches:
            assert [next(watch).kind, next(watch).kind] == [EventKind.RESET, EventKind.SYNCED]
        assert [own_channel(watch) is None for watch in watches] == [False] * CLIENT_STREAMS_MAX + [True] * 3
        client.flows.put(FLOW)
        assert {next(watch).kind for watch in watches} == {EventKind.PUT}
        channels(client)[0].cut()
        client.flows.put(FLOW)
        assert {next(watch).kind for watch in watches} == {EventKind.PUT}
        ends: list[list[Any]] = []
        reader = threading.Thread(target=lambda: ends.append(list(watches[-1])))
        reader.start()
        time.sleep(0.05)
        watches[-1].close()
        reader.join(PATIENCE_S)
        assert ends == [[]]
        watches[0].close()
        watches.append(client.flows.watch(snapshot=True))
        assert next(watches[-1]).kind is EventKind.RESET
        assert own_channel(watches[-1]) is not None
