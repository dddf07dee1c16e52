"""Tests of the client's connections: all calls to a node share one connection, and each watch has its own."""

import gc
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from rocinante.client import Client, EventKind
from rocinante.client.channel import ClientCall, ClientChannel
from rocinante.client.constants import CLIENT_IDLE_TIMEOUT_S, CLIENT_STREAMS_MAX
from rocinante.client.streams import ResumableWatch
from rocinante.errors import OutcomeUnknown
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded
from rocinante.net.resolver import HostResolver
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.forwarder import Network

FLOW = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))
PUT, RANGE, WATCH = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/rocinante.v1.Flow/Watch"
WATCH_ALL = flow_pb2.WatchFlowsRequest(snapshot=True).SerializeToString()


@pytest.fixture
def channel(single_node: InProcessCluster) -> Iterator[ClientChannel]:
    opened = ClientChannel.open(single_node.endpoints[0], WAIT_TIMEOUT_S, HostResolver())
    yield opened
    opened.close()


def start_call(channel: ClientChannel, path: str, request: bytes, **options: Any) -> ClientCall:
    call = channel.call(path, request, **options)
    assert call is not None
    return call


def unary_call(channel: ClientChannel, path: str, request: bytes) -> tuple[bytes, CallEnded]:
    call, response = start_call(channel, path, request, timeout_s=WAIT_TIMEOUT_S), b""
    while isinstance(message := call.receive(), bytes):
        response = message
    return response, message


def test_channel_serves_consecutive_calls(channel: ClientChannel) -> None:
    for number in range(3):
        value = bytes([number]) * 500_000 * (number + 1)  # larger than the buffers on both sides
        _, end = unary_call(channel, PUT, rpc_pb2.PutRequest(key=b"a", value=value).SerializeToString())
        assert end.status is GrpcStatus.OK
        response, end = unary_call(channel, RANGE, rpc_pb2.RangeRequest(key=b"a").SerializeToString())
        assert end.status is GrpcStatus.OK
        assert rpc_pb2.RangeResponse.FromString(response).kvs[0].value == value


def test_rejection_carries_server_status_and_metadata(channel: ClientChannel) -> None:
    _, end = unary_call(channel, PUT, rpc_pb2.PutRequest().SerializeToString())
    assert end.status is GrpcStatus.INVALID_ARGUMENT
    assert "rocinante-leader" in dict(end.metadata)


@pytest.mark.parametrize("is_background_read", [False, True])
def test_call_fails_at_deadline(single_node: InProcessCluster, is_background_read: bool) -> None:
    request = rpc_pb2.PutRequest(key=b"a").SerializeToString()
    with closing(Network()) as network:
        route = network.forward(single_node.grpc_ports[0])
        with closing(ClientChannel.open(f"127.0.0.1:{route.port}", WAIT_TIMEOUT_S, HostResolver())) as channel:
            network.stall([route])  # a slow node would report its own timeout at the same moment
            end = start_call(channel, PUT, request, timeout_s=0.05, is_background_read=is_background_read).receive()
    assert isinstance(end, CallEnded)
    assert end.status is GrpcStatus.DEADLINE_EXCEEDED


@pytest.mark.parametrize("readers", [1, 3])
def test_close_from_other_thread_ends_calls(channel: ClientChannel, readers: int) -> None:
    ends: list[bytes | CallEnded] = []
    calls = [start_call(channel, WATCH, WATCH_ALL) for _ in range(readers)]
    assert all(isinstance(call.receive(), bytes) for call in calls)
    threads = [threading.Thread(target=lambda call=call: ends.append(call.receive())) for call in calls]
    for thread in threads:
        thread.start()
    channel.close()
    for thread in threads:
        thread.join(WAIT_TIMEOUT_S)
    assert [isinstance(end, CallEnded) and end.status for end in ends] == [GrpcStatus.UNAVAILABLE] * readers
    assert channel.call(WATCH, WATCH_ALL) is None


def test_channel_rejects_calls_after_server_stops(single_node: InProcessCluster, channel: ClientChannel) -> None:
    single_node.stop_server(0)
    request = rpc_pb2.RangeRequest(key=b"a").SerializeToString()
    assert single_node.node.wait_until(lambda: channel.call(RANGE, request, timeout_s=0.1) is None, WAIT_TIMEOUT_S)


@pytest.mark.parametrize("greeting", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\x15\x03\x01\x00\x02\x02\x46", b""])
def test_open_fails_on_other_protocol(greeting: bytes) -> None:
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
            ClientChannel.open(f"127.0.0.1:{server.getsockname()[1]}", WAIT_TIMEOUT_S, HostResolver())
        thread.join(WAIT_TIMEOUT_S)


def test_open_times_out_on_unresponsive_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(TimeoutError):
        ClientChannel.open(f"127.0.0.1:{server.getsockname()[1]}", 0.05, HostResolver())


def test_open_tries_all_resolved_addresses(single_node: InProcessCluster) -> None:
    resolver = HostResolver(lambda _host: ("127.0.0.9", "127.0.0.1", "127.0.0.8"))
    for _ in range(5):
        ClientChannel.open(f"nodes.example:{single_node.grpc_ports[0]}", WAIT_TIMEOUT_S, resolver).close()


# --- client connections


def shared_channels(client: Client) -> list[ClientChannel]:
    return list(client._connection.transport._channels.values())


def test_calls_share_one_connection(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client, client.flows.writer() as writer:
        client.kv.put("a", "1")
        (channel,) = shared_channels(client)
        threads = [
            threading.Thread(target=lambda name=name: [client.kv.put(name, "x") for _ in range(20)])
            for name in "abcdefgh"
        ]
        for thread in threads:
            thread.start()
        for number in range(20):
            writer.put(FlowRecord(FlowTuple.from_text("tcp", f"192.0.2.1:{number}", "192.0.2.2:2")))
            client.flows.lookup(FLOW).result(WAIT_TIMEOUT_S)
        for thread in threads:
            thread.join(WAIT_TIMEOUT_S)
        writer.flush()
        assert [single_node.key_version(name.encode()) for name in "abcdefgh"] == [21] + [20] * 7
        assert single_node.node.state.count_flow_records() == 20
        assert shared_channels(client) == [channel]
    assert channel.is_closed


def test_idle_connection_is_not_reused(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints) as client:
        client.kv.put("a", "1")
        (first,) = shared_channels(client)
        first._last_used_s -= CLIENT_IDLE_TIMEOUT_S
        client.kv.put("a", "2")
        assert first.is_closed
        assert single_node.key_version(b"a") == 2


@pytest.mark.slow
def test_unresponsive_connection_is_not_reused(single_node: InProcessCluster) -> None:
    with closing(Network()) as network:
        route = network.forward(single_node.grpc_ports[0])
        with Client(f"127.0.0.1:{route.port}", discover=False, timeout_s=WAIT_TIMEOUT_S) as client:
            client.kv.put("a", "1")
            (first,) = shared_channels(client)
            network.stall([route])
            with pytest.raises(OutcomeUnknown):
                client.kv.put("a", "2", timeout_s=1)
            network.open([route])
            client.kv.put("a", "3")
            assert first.is_closed


# --- watches


def dedicated_channel(watch: ResumableWatch[Any]) -> ClientChannel | None:
    assert watch.stream._call is not None
    return watch.stream._call._channel


@pytest.mark.parametrize(
    "close", [lambda client, _: client.close(), lambda _, watch: watch.close()], ids=["client", "watch"]
)
def test_watch_uses_dedicated_connection(single_node: InProcessCluster, close: Callable[[Client, Any], None]) -> None:
    client = Client(single_node.endpoints)
    watch = client.flows.watch(snapshot=True)
    assert [next(watch).kind, next(watch).kind] == [EventKind.RESET, EventKind.SYNCED]
    channel = dedicated_channel(watch)
    written = client.flows.put(FLOW)
    assert next(watch).index == written.index
    close(client, watch)
    assert list(watch) == []
    assert channel is not None
    assert channel.is_closed
    client.close()


@pytest.mark.slow
def test_garbage_collected_watch_cancels_call(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints) as client:
        watches = [client.flows.watch(snapshot=True) for _ in range(CLIENT_STREAMS_MAX + 1)]
        assert all(next(watch).kind is EventKind.RESET for watch in watches)
        assert single_node.node.watchers == len(watches)
        del watches
        gc.collect()
        assert single_node.node.wait_until(lambda: single_node.node.watchers == 0, WAIT_TIMEOUT_S)


def test_watches_beyond_limit_share_connection(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        watches = [client.flows.watch(snapshot=True) for _ in range(CLIENT_STREAMS_MAX + 3)]
        for watch in watches:
            assert [next(watch).kind, next(watch).kind] == [EventKind.RESET, EventKind.SYNCED]
        assert [dedicated_channel(watch) is None for watch in watches] == [False] * CLIENT_STREAMS_MAX + [True] * 3
        client.flows.put(FLOW)
        assert {next(watch).kind for watch in watches} == {EventKind.PUT}
        shared_channels(client)[0].close()
        client.flows.put(FLOW)
        assert {next(watch).kind for watch in watches} == {EventKind.PUT}
        ends: list[list[Any]] = []
        reader = threading.Thread(target=lambda: ends.append(list(watches[-1])))
        reader.start()
        time.sleep(0.05)
        watches[-1].close()
        reader.join(WAIT_TIMEOUT_S)
        assert ends == [[]]
        watches[0].close()
        watches.append(client.flows.watch(snapshot=True))
        assert next(watches[-1]).kind is EventKind.RESET
        assert dedicated_channel(watches[-1]) is not None
