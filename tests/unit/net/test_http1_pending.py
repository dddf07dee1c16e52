"""Tests what an HTTP/1 connection does with further input while a response is pending."""

import asyncio
import re
import socket

import pytest
import uvloop

from rocinante.net import http1
from rocinante.net.http1 import HttpReply, HttpServer
from tests.support.polling import TIMEOUT_S


async def wait_until(condition):
    while not condition():
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("create_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("requests", [1, 3])
def test_client_that_has_finished_sending_gets_all_responses_in_order(create_loop, requests):
    async def exchange():
        loop = asyncio.get_running_loop()
        pending = asyncio.Queue()

        def handle(request):
            pending.put_nowait((reply := loop.create_future(), request.path))
            return reply

        own, other = socket.socketpair()
        transport, session = await loop.connect_accepted_socket(HttpServer(handle).create_session, other)
        reader, writer = await asyncio.open_connection(sock=own)
        writer.write(b"GET /0 HTTP/1.1\r\n\r\n")
        await wait_until(pending.qsize)
        writer.write(b"".join(b"GET /%d HTTP/1.1\r\n\r\n" % number for number in range(1, requests)))
        writer.write_eof()
        await wait_until(lambda: session._has_eof if requests == 1 else not transport.is_reading())
        for _ in range(requests):
            reply, path = await pending.get()
            assert pending.empty()
            reply.set_result(HttpReply(200, f"<{path}>"))
        received = await reader.read()
        writer.close()
        return re.findall(rb"</(\d)>", received)

    async def exchange_in_time():
        async with asyncio.timeout(TIMEOUT_S):
            return await exchange()

    with asyncio.Runner(loop_factory=create_loop) as runner:
        assert runner.run(exchange_in_time()) == [b"%d" % number for number in range(requests)]


def test_long_polls_have_their_own_limit_and_end_with_their_client(monkeypatch):
    monkeypatch.setattr(http1, "SESSIONS_MAX", 1)
    monkeypatch.setattr(http1, "LONG_POLLS_MAX", 2)
    polls = []

    def handle(_request):
        polls.append(http1.LongPoll())
        return polls[-1]

    async def exchange():
        server = HttpServer(handle)
        clients = []
        async with asyncio.timeout(TIMEOUT_S):
            for _ in range(3):
                own, other = socket.socketpair()
                await asyncio.get_running_loop().connect_accepted_socket(server.create_session, other)
                clients.append(await asyncio.open_connection(sock=own))
                clients[-1][1].write(b"GET / HTTP/1.1\r\n\r\n")
                await wait_until(lambda: len(polls) == len(clients))
            assert b" 503 " in await clients[2][0].readline()
            assert all(session._idle_timer.cancelled() for session in server.long_polls)
            polls[0].set_result(HttpReply(200, "done"))
            assert (await clients[0][0].read()).endswith(b"done")
            for _, writer in clients:
                writer.close()
            await wait_until(lambda: polls[1].cancelled() and not server.long_polls and not server.sessions)

    asyncio.run(exchange())
