"""Keeps sessions of the real MCP and Socket.IO clients open. Each argument is KIND:PORT, with the kind `mcp`, `polling`
or `websocket`. For each line of input, prints the backend of each session as JSON, or null if it has ended."""

import asyncio
import json
import os
import sys
import time

import aiohttp
import mcp
import socketio


async def use_mcp(url, requests):
    async with mcp.Client(f"{url}/mcp", mode="legacy") as client:  # later protocol versions have no sessions
        while result := await requests.get():
            result.set_result((await client.call_tool("get_address", {})).content[0].text)


async def use_socketio(url, transport, requests):
    async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as http:  # cookies for an IP address
        client = socketio.AsyncClient(reconnection=False, http_session=http, request_timeout=60)
        await client.connect(url, transports=[transport], wait_timeout=60)
        session = asyncio.current_task()
        client.on("disconnect", session.cancel)  # with the reason
        while result := await requests.get():
            result.set_result(await client.call("get_address"))


async def query(session, requests):
    result = asyncio.get_running_loop().create_future()
    requests.put_nowait(result)
    await asyncio.wait([session, result], timeout=60, return_when=asyncio.FIRST_COMPLETED)
    if result.done():
        return result.result()
    print(f"{session.get_name()}: {session.result() if session.done() else 'no response'}", file=sys.stderr)
    return None


async def explain_end(session):
    try:
        await session
    except (asyncio.CancelledError, Exception) as error:  # noqa: BLE001
        return f"ended at {time.strftime('%T')}: {error!r}"


async def main():
    sessions = []
    for kind, port in (argument.split(":") for argument in sys.argv[1:]):
        url = f"http://127.0.0.1:{port}"
        requests = asyncio.Queue()
        session = use_mcp(url, requests) if kind == "mcp" else use_socketio(url, kind, requests)
        sessions.append((asyncio.create_task(explain_end(session), name=f"{kind} through port {port}"), requests))
    while await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await asyncio.gather(*(query(*session) for session in sessions))), flush=True)
    os._exit(0)


if __name__ == "__main__":
    os.environ["no_proxy"] = "*"
    asyncio.run(main())
