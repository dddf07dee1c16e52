"""Runs users of the scenarios' shop (ansible/extensions/molecule/files/shop.py), who change proxies with each request.

    python -m tests.e2e.hosts.shoppers MARKER HOST HOST

Each host has a proxy and a backend, and the first has a node. The program creates the marker file once each backend has
users and a WebSocket, and runs until the file is deleted. New users keep arriving, and those of a drained backend leave
after a while. It fails if a request does, if a WebSocket is cut, or if a user is logged out."""

import argparse
import asyncio
import itertools
import json
import math
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import aiohttp

THINK_TIME_S: Final = 1.0
ARRIVAL_INTERVAL_S: Final = 5.0
USERS_PER_BACKEND: Final = 3
VISIT_AFTER_DRAIN_S: Final = 5.0
WEBSOCKET_AFTER_DRAIN_S: Final = 30.0
"""By then, a drain that ignores connections has ended: the service's `ttl` is 10 s."""
RECENT_USERS: Final = 12
"""The others pause five times as long, which limits the load of a long run."""
FAILURES_SHOWN: Final = 20


class Shoppers:
    def __init__(self, marker: Path, hosts: list[str]) -> None:
        self._marker = marker
        self._hosts = hosts
        self._is_done = False
        self._drained_s: dict[str, float] = {}
        """The time at which each backend's current drain was first seen."""
        self._backends: list[str] = []
        """The backend of each user."""
        self._websockets: set[str] = set()
        self.drained_websockets: set[str] = set()
        self.requests = 0
        self.failures: list[str] = []

    async def run(self) -> dict[str, object]:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_drains())
            while not self.failures and min(map(self._backends.count, self._hosts)) < USERS_PER_BACKEND:
                tasks.create_task(self._visit())
                await asyncio.sleep(THINK_TIME_S / 4)
            self._marker.touch()
            while self._marker.exists():
                tasks.create_task(self._visit())
                await asyncio.sleep(ARRIVAL_INTERVAL_S)
            self._is_done = True
        drained = sorted(self.drained_websockets)
        return {"users": len(self._backends), "requests": self.requests, "drained_websockets": drained}

    async def _follow_drains(self) -> None:
        async with aiohttp.ClientSession() as http:
            while not self._is_done:
                with suppress(aiohttp.ClientError, TimeoutError):  # the node is being upgraded
                    url = f"http://{self._hosts[0]}:7401/v1/backends/status?service=shop"
                    async with http.get(url, raise_for_status=True) as response:
                        backends = [
                            item for service in (await response.json())["services"] for item in service["backends"]
                        ]
                    drained = [item["address"].partition(":")[0] for item in backends if item["state"] == "draining"]
                    self._drained_s = {host: self._drained_s.get(host, time.monotonic()) for host in drained}
                await asyncio.sleep(2 * THINK_TIME_S)

    def _has_left(self, backend: str, delay_s: float) -> bool:
        return self._is_done or time.monotonic() > self._drained_s.get(backend, math.inf) + delay_s

    async def _visit(self) -> None:
        """Logs a user in. The first one of each backend then uses only a WebSocket."""
        number = len(self._backends)
        proxies = itertools.islice(itertools.cycle(self._hosts), number % len(self._hosts), None)
        cookies: dict[str, str] = {}
        connector = aiohttp.TCPConnector(force_close=True)
        async with aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar()) as http:

            def get_headers() -> dict[str, str]:
                cookie = "; ".join(map("=".join, cookies.items()))
                return {"Host": "shop.example.com", "User-Agent": f"shopper {id(cookies)}", "Cookie": cookie}

            async def open_page(path: str) -> str:
                self.requests += 1
                async with http.get(f"http://{next(proxies)}{path}", headers=get_headers()) as response:
                    response.raise_for_status()
                    cookies.update(
                        line.split(";")[0].split("=", 1) for line in response.headers.getall("Set-Cookie", ())
                    )
                    return response.headers.get("X-Served-By", "")

            try:
                self._backends.append(backend := await open_page("/login"))
                if backend not in self._websockets:
                    self._websockets.add(backend)
                    async with http.ws_connect(f"http://{next(proxies)}/websocket", headers=get_headers()) as socket:
                        await self._chat(socket, backend)
                while not self._has_left(backend, VISIT_AFTER_DRAIN_S):
                    await open_page("/account")
                    is_recent = number < RECENT_USERS or number >= len(self._backends) - RECENT_USERS
                    await asyncio.sleep(THINK_TIME_S * (1 if is_recent else 5))
                await open_page("/account")
            except (aiohttp.ClientError, OSError) as error:
                self.failures.append(f"{time.strftime('%X')} user {number}: {type(error).__name__} {error}")

    async def _chat(self, socket: aiohttp.ClientWebSocketResponse, backend: str) -> None:
        while not self._has_left(backend, WEBSOCKET_AFTER_DRAIN_S):
            await asyncio.sleep(THINK_TIME_S)
            await socket.send_str("hello")
            if (await socket.receive()).data != "hello":
                raise ConnectionError(f"the WebSocket to {backend} was cut")
        if backend in self._drained_s:
            self.drained_websockets.add(backend)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("marker", type=Path)
    parser.add_argument("hosts", nargs="+")
    arguments = parser.parse_args()
    shoppers = Shoppers(arguments.marker, arguments.hosts)
    print(json.dumps(asyncio.run(shoppers.run())))
    if shoppers.failures:
        sys.exit("\n".join([f"{len(shoppers.failures)} users failed", *shoppers.failures[:FAILURES_SHOWN]]))


if __name__ == "__main__":
    main()
