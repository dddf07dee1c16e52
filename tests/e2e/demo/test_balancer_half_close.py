"""Tests that the example balancer keeps a connection whose client has finished sending."""

import asyncio
import gc
import runpy
from contextlib import closing
from unittest.mock import AsyncMock, MagicMock, Mock

from tests.support.tools import ROOT

HOST = "127.0.0.1"


def test_half_closed_connection_survives_garbage_collection() -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            request = await reader.read()
            gc.collect()
            writer.write(request)

    async def send_request() -> bytes:
        async with await asyncio.start_server(respond, HOST, 0) as server:
            backend = Mock(host=HOST, port=server.sockets[0].getsockname()[1])
            affinity = Mock(get_or_assign=AsyncMock(return_value=backend))
            example = runpy.run_path(str(ROOT / "docs/examples/balancer.py"))
            balancer = example["Balancer"](affinity, MagicMock(), "192.0.2.80:80", [backend])
            async with await asyncio.start_server(balancer.proxy_tcp, HOST, 0) as proxy:
                reader, writer = await asyncio.open_connection(*proxy.sockets[0].getsockname())
                with closing(writer):
                    writer.write(b"request")
                    writer.write_eof()
                    return await reader.read()

    assert asyncio.run(send_request()) == b"request"
