"""Tests the flow control of a write stream, with a client that enforces the windows of HTTP/2."""

from rocinante import limits
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from tests.unit.net.echo_server import run_async
from tests.unit.net.strict_client import StrictClient


def frame(message):
    return len(message).to_bytes(5) + message


async def call(client, *messages):
    client.h2.send_data(client.stream, b"".join(map(frame, messages)))
    await client.exchange()
    client.respond()
    await client.exchange()


async def connect():
    """Returns a client that has received one response."""
    client = StrictClient()
    await client.exchange()
    await call(client, b"first")
    return client


def test_write_stream_leaves_requests_beyond_queue_limit_to_flow_control():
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


def test_write_stream_queues_nothing_after_large_request():
    async def scenario():
        client = await connect()
        data = frame(bytes(INLINE_BYTES_MAX + 1)) + frame(b"a")
        for start in range(0, len(data), 16_000):
            client.h2.send_data(client.stream, data[start : start + 16_000])
        await client.exchange()
        assert len(client.ready[0].queue) == 1
        while client.ready:
            client.respond()
            await client.exchange()
        assert client.responses[-1] == b"a"

    run_async(scenario)


def test_write_stream_sends_nothing_to_full_socket():
    async def scenario():
        client = await connect()
        client.protocol.pause_writing()
        await call(client, b"a")
        assert client.responses == [b"first"]
        client.protocol.resume_writing()
        await client.exchange()
        assert client.responses == [b"first", b"a"]

    run_async(scenario)


def test_reset_drops_queued_requests():
    async def scenario():
        client = await connect()
        client.h2.send_data(client.stream, frame(b"a"))
        client.deliver()
        client.h2.reset_stream(client.stream)
        await client.exchange()
        client.respond()
        assert client.requests == [b"first"]
        other = client.start_call("/echo")
        client.h2.send_data(other, frame(b"b"), end_stream=True)
        await client.exchange()
        assert client.messages[other] == [b"b"]

    run_async(scenario)


def test_two_streams_of_one_connection_get_their_own_requests():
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
