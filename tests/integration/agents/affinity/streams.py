"""A user who holds a WebSocket or an event stream of `apps/shop.py`, and sends no request in the meantime."""

import asyncio
import threading
from concurrent.futures import Executor

import aiohttp

from tests.integration.agents.affinity.browser import Browser
from tests.support.polling import TIMEOUT_S, wait_until

STREAM_KINDS = ("websocket", "events")
WEBSOCKET_PAUSE_S = 20
"""The event stream is busy. The WebSocket is as quiet as the proxies' timeouts permit."""


class Stream:
    """Opens the stream through the first port of `route`. The user's next request goes to the last."""

    def __init__(self, pool: Executor, user: Browser, kind: str, route: list[int]) -> None:
        self.user = user
        self.kind = kind
        self.route = route
        self._is_open = False
        self._is_closing = threading.Event()
        self._future = pool.submit(lambda: asyncio.run(self._hold()))
        wait_until(lambda: self._is_open or self._future.done(), f"{self} to open")
        assert self._is_open, (self, self._future.result())

    def __repr__(self) -> str:
        return f"{self.kind} to {self.user.backend} through port {self.route[0]}"

    def close(self) -> None:
        self._is_closing.set()

    def was_cut(self) -> bool:
        """Waits for the end of the stream. Returns false only if it has carried data after `close`."""
        return not self._future.result(TIMEOUT_S)

    def is_logged_in(self) -> bool:
        return self.user.is_logged_in(self.route[-1])

    async def _hold(self) -> bool:
        url = f"http://127.0.0.1:{self.route[0]}/{self.kind}"
        timeout = aiohttp.ClientTimeout(sock_read=TIMEOUT_S)
        async with aiohttp.ClientSession(headers=self.user.headers, timeout=timeout) as http:
            try:
                return await (self._use_websocket if self.kind == "websocket" else self._read_events)(http, url)
            except aiohttp.ClientError, ConnectionError:
                if not self._is_open:
                    raise
                return False

    async def _use_websocket(self, http: aiohttp.ClientSession, url: str) -> bool:
        async with http.ws_connect(url) as socket:
            self._is_open = True
            while True:
                is_last = await asyncio.to_thread(self._is_closing.wait, WEBSOCKET_PAUSE_S)
                await socket.send_str(self.user.name)
                is_intact = (await socket.receive(TIMEOUT_S)).data == self.user.name
                if is_last or not is_intact:
                    return is_intact

    async def _read_events(self, http: aiohttp.ClientSession, url: str) -> bool:
        async with http.get(url, raise_for_status=True) as response:
            while True:
                is_last = self._is_closing.is_set()
                is_intact = await response.content.readuntil(b"\n\n") == f"data: {self.user.name}\n\n".encode()
                self._is_open = True
                if is_last or not is_intact:
                    return is_intact
