"""Tests that a write stream behaves the same whether or not its DATA frames bypass the HTTP/2 library."""

from __future__ import annotations

import asyncio
import random
import zlib

import pytest
from h2 import events
from h2.settings import SettingCodes

from rocinante import limits
from rocinante.net import bypass, constants
from rocinante.net.bypass import FRAME_BYTES_MAX, WINDOW_BYTES_MAX, SuspendedLibrary
from rocinante.net.connection import GrpcConnection
from rocinante.server.api.grpc.flow_writes.sources import WriteStream
from tests.support.native_backends import each_backend
from tests.unit.net.echo_server import run_async
from tests.unit.net.strict_client import StrictClient

__all__ = ["each_backend"]


def frame(message):
    return len(message).to_bytes(5) + message


def is_bypassing(client):
    return isinstance(client.protocol.connection._http2, SuspendedLibrary)


async def call(client, *messages):
    client.h2.send_data(client.stream, b"".join(map(frame, messages)))
    await client.exchange()
    client.respond()
    await client.exchange()


async def connect(*headers):
    """Returns a client that has received one response."""
    client = StrictClient(*headers)
    await client.exchange()
    await call(client, b"first")
    return client


class RandomClient:
    """Sends a sequence of requests that depends only on the seed, in random frames, reads and turns."""

    def __init__(self, client, seed):
        self.client = client
        self.h2 = client.h2
        self.rng = rng = random.Random(seed)
        sizes = rng.choices([0, 30, 700, 3_000, 17_000], [5, 150, 30, 10, 1], k=500)
        self.requests = list(map(rng.randbytes, sizes))
        self.pending = [frame(request) for request in self.requests]
        for position in rng.sample(range(len(sizes)), 5):
            self.pending[position] = b"\1" + frame(zlib.compress(self.requests[position]))[1:]
        self.pinged_at = self.pings = self.echoes = 0

    def send_requests(self):
        rng = self.rng
        count = rng.choices([1, 2, 70], [60, 20, 1])[0]
        data = b"".join(self.pending[:count])
        window = self.h2.local_flow_control_window(self.client.stream)
        size = min(rng.randrange(1, 60) if rng.random() < 0.05 else FRAME_BYTES_MAX - 9, window - 9)
        if data and size > 0:
            self.h2.send_data(self.client.stream, data[:size], pad_length=8 if rng.random() < 0.03 else None)
            self.pending[:count] = [data[size:]] if data[size:] else []

    def grant_credit(self):
        if self.h2.inbound_flow_control_window < 3_000:
            self.h2.increment_flow_control_window(self.rng.choice([1, 500, 9_000]))
        if self.h2.streams[self.client.stream].inbound_flow_control_window < 3_000:
            self.h2.increment_flow_control_window(self.rng.choice([1, 500, 9_000]), self.client.stream)

    def ping(self):
        """Pings after new data, as gRPC clients do to estimate the bandwidth."""
        received = len(self.client.messages[self.client.stream])
        if self.pings > len(self.client.list_events(events.PingAckReceived)):
            self.pinged_at = received + limits.FLOW_STREAM_REQUESTS_MAX * 2  # responses can wait for the window
        elif received > self.pinged_at:
            self.pings += 1
            self.h2.ping(self.pings.to_bytes(8))

    def change_window(self):
        if len(self.client.list_events(events.SettingsAcknowledged)) < 20:
            self.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: self.rng.choice([60_000, 65_535])})

    def call_other_method(self):
        if self.h2.outbound_flow_control_window > 200:
            self.echoes += 1
            self.h2.send_data(self.client.start_call("/echo"), frame(bytes(150)), end_stream=True)

    def fill_or_drain_socket(self):
        if self.client.protocol.is_write_paused:
            self.client.protocol.resume_writing()
        elif self.rng.random() < 0.1:
            self.client.protocol.pause_writing()

    async def run(self):
        client = self.client
        weights = {
            self.send_requests: 30,
            client.deliver: 60,
            client.respond: 60,
            client.receive: 30,
            self.grant_credit: 30,
            self.ping: 10,
            self.fill_or_drain_socket: 5,
            lambda: client.deliver(self.rng.randrange(1, 50)): 3,
            self.change_window: 0.5,
            self.call_other_method: 1,
        }
        for _ in range(50_000):
            if len(client.messages[client.stream]) > len(self.requests):
                return
            self.rng.choices(list(weights), list(weights.values()))[0]()
            if self.rng.random() < 0.5:
                await asyncio.sleep(0)
        pytest.fail("the stream has stalled")


@pytest.mark.slow
@pytest.mark.usefixtures("each_backend")
@pytest.mark.parametrize("seed", range(2))
def test_bypass_delivers_same_messages_as_library_and_keeps_windows_exact(monkeypatch, seed):
    monkeypatch.setattr(constants, "STREAM_WINDOW_BYTES", 70_000)
    monkeypatch.setattr(constants, "CONNECTION_WINDOW_BYTES", 100_000)
    monkeypatch.setattr(bypass, "BACKOFF_SENDS", 0)
    results = []
    bypassed = []
    enqueue = WriteStream._enqueue_bypassed
    monkeypatch.setattr(WriteStream, "_enqueue_bypassed", lambda it, new: (bypassed.extend(new), enqueue(it, new)))

    async def scenario():
        client = await connect()
        bypassed.clear()
        sender = RandomClient(client, seed)
        await sender.run()
        client.protocol.resume_writing()
        client.h2.increment_flow_control_window(50_000)
        for _ in range(3):
            await client.exchange()
            client.protocol.flush()
        assert client.responses == [b"first", *sender.requests]
        assert sum(messages == [bytes(150)] for messages in client.messages.values()) == sender.echoes
        assert len(client.list_events(events.PingAckReceived)) == sender.pings
        state = client.h2.streams[client.stream]
        assert client.protocol.connection._http2.get_windows(client.stream) == (
            client.h2.inbound_flow_control_window,
            state.inbound_flow_control_window,
            client.h2.outbound_flow_control_window,
            state.outbound_flow_control_window,
        )
        results.append((client.messages[client.stream], len(bypassed)))

    run_async(scenario)
    monkeypatch.setattr(GrpcConnection, "start_bypass", lambda _connection, _stream: False)
    run_async(scenario)
    (with_bypass, bypassed_count), without_bypass = results
    assert bypassed_count > 20
    assert without_bypass == (with_bypass, 0)


def test_bypass_continues_through_window_updates_and_pings_after_each_response():
    async def scenario():
        client = await connect()
        library = client.protocol.connection._http2
        for number in range(20):
            client.h2.increment_flow_control_window(20)
            client.h2.increment_flow_control_window(20, client.stream)
            client.h2.ping(number.to_bytes(8))
            await call(client, b"a", b"b")
        assert is_bypassing(client)
        assert client.protocol.connection._http2 is library
        assert client.responses == [b"first", *[b"a", b"b"] * 20]
        assert [int.from_bytes(ack.ping_data) for ack in client.list_events(events.PingAckReceived)] == [*range(20)]

    run_async(scenario)


def test_bypass_accepts_client_that_keeps_maximum_window():
    async def scenario():
        client = await connect()
        for _ in range(5):
            client.h2.increment_flow_control_window(WINDOW_BYTES_MAX - client.h2.inbound_flow_control_window)
            await call(client, b"a")
        client.h2.end_stream(client.stream)
        await client.exchange()
        await client.exchange()
        assert dict(client.list_events(events.TrailersReceived)[0].headers) == {b"grpc-status": b"0"}

    run_async(scenario)


def test_bypass_leaves_requests_beyond_queue_limit_to_flow_control():
    async def scenario():
        client = await connect()
        requests = [b"%d" % number for number in range(100)]
        for request in requests:
            client.h2.send_data(client.stream, frame(request))
            await client.exchange()
        assert len(client.ready[0].queue) == limits.FLOW_STREAM_REQUESTS_MAX
        while client.ready:
            client.respond()
            await client.exchange()
        assert client.responses == [b"first", *requests]

    run_async(scenario)


def test_bypass_sends_nothing_to_full_socket():
    async def scenario():
        client = await connect()
        client.protocol.pause_writing()
        await call(client, b"a")
        assert client.responses == [b"first"]
        client.protocol.resume_writing()
        await client.exchange()
        assert client.responses == [b"first", b"a"]

    run_async(scenario)


def test_reset_ends_bypass_and_drops_queued_requests():
    async def scenario():
        client = await connect()
        client.h2.send_data(client.stream, frame(b"a"))
        client.deliver()
        assert is_bypassing(client)
        client.h2.reset_stream(client.stream)
        await client.exchange()
        client.respond()
        assert client.requests == [b"first"]
        other = client.start_call("/echo")
        client.h2.send_data(other, frame(b"b"), end_stream=True)
        await client.exchange()
        assert client.messages[other] == [b"b"]

    run_async(scenario)


def test_bypass_without_requests_is_not_restarted_at_once():
    async def scenario():
        client = await connect()
        client.h2.send_data(client.start_call("/echo"), frame(b"a"), end_stream=True)
        states = []
        for _ in range(bypass.BACKOFF_SENDS + 1):
            await call(client, b"b")
            states.append(is_bypassing(client))
        assert states == [False] * bypass.BACKOFF_SENDS + [True]

    run_async(scenario)


def test_two_streams_of_one_connection_get_their_own_requests(monkeypatch):
    monkeypatch.setattr(bypass, "BACKOFF_SENDS", 0)

    async def scenario():
        client = await connect()
        second = client.start_call("/write")
        for stream, request in [(second, b"a"), (second, b"b"), (client.stream, b"c"), (client.stream, b"d")] * 2:
            client.h2.send_data(stream, frame(request))
            await client.exchange()
            client.respond()
        await client.exchange()
        assert client.responses == [b"first", b"c", b"d", b"c", b"d"]
        assert len(client.messages[second]) == 4

    run_async(scenario)


def test_bypassed_frames_count_as_keepalive_activity():
    async def scenario():
        client = await connect()
        now_s = client.protocol.loop.time()
        for _ in range(3):
            await call(client, b"a")
            now_s += 2 * constants.KEEPALIVE_IDLE_S
            client.protocol.check_timeouts(now_s)
        await client.exchange()
        assert is_bypassing(client)
        assert not client.list_events(events.PingReceived)
        client.protocol.check_timeouts(now_s + 2 * constants.KEEPALIVE_IDLE_S)
        await client.exchange()
        assert client.list_events(events.PingReceived)

    run_async(scenario)


def test_ping_flood_closes_connection_during_bypass():
    async def scenario():
        client = await connect()
        for number in range(constants.PING_STRIKES_MAX + 3):
            client.h2.ping(number.to_bytes(8))
            client.deliver()
        assert client.transport.is_closed
        assert b"too_many_pings" in client.transport.written

    run_async(scenario)


def test_call_with_content_length_uses_library():
    async def scenario():
        client = await connect(("content-length", "999"))
        assert client.responses == [b"first"]
        assert not is_bypassing(client)

    run_async(scenario)
