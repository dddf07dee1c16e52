"""Clients that behave like applications during a move: they pause at random, and reconnect after an error."""

import asyncio
import random
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import repeat
from typing import Final

from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.layer4.sites import PORT, SERVICE
from tests.e2e.layer4.surroundings import add_addresses
from tests.support.namespaces import enter_namespace

_TIMEOUT_S: Final = 60.0
_ABORT: Final = struct.pack("ii", 1, 0)


class Application(ExitStack):
    """`counts` has the connections that have `worked`, those of them that were `lost`, and those that have `failed`
    without a response. Its `level` of activity stays at 1 unless it has bursts."""

    def __init__(self, host: NamespaceHost, sources: Sequence[str]) -> None:
        super().__init__()
        add_addresses(host, sources)
        self._sources = sources
        self._random = random.Random(1)
        self._tasks: set[asyncio.Task[None]] = set()
        self.level = 1.0
        self.counts = Counter[str]()
        self.errors: list[str] = []
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._run, args=(host,), name="test-application", daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(self._loop.call_soon_threadsafe, self._loop.stop)

    def add_pool(self, size: int, get_pause_s: Callable[[], float]) -> None:
        """Keeps long connections open, and replaces one at once if it breaks."""

        async def keep_connected() -> None:
            while True:
                await self._talk(iter(get_pause_s, None))
                await asyncio.sleep(0.05)

        for _ in range(size):
            self._start(keep_connected())

    def add_visitors(self, rate_per_s: float, requests: Sequence[int]) -> None:
        """Opens connections at random times, each for one of these numbers of requests. A third end with a reset."""

        async def arrive() -> None:
            while True:
                await asyncio.sleep(self._random.expovariate(rate_per_s * self.level))
                pauses_s = repeat(0.3, self._random.choice(requests) - 1)
                self._start(self._talk(pauses_s, aborts=self._random.random() < 0.3))

        self._start(arrive())

    def add_bursty_traffic(self) -> None:
        """The level changes every few seconds, mostly between a half and twice the average."""

        async def vary() -> None:
            while True:
                self.level = self._random.lognormvariate(0, 0.5)
                await asyncio.sleep(self._random.uniform(3, 8))

        self._start(vary())
        self.add_pool(60, lambda: self._random.expovariate(self.level / 2))
        self.add_visitors(20, (1, 1, 2, 4, 11))

    def _run(self, host: NamespaceHost) -> None:
        with enter_namespace(host), asyncio.Runner(loop_factory=lambda: self._loop):
            self._loop.run_forever()

    def _start(self, coroutine: Coroutine[None, None, None]) -> None:
        def create_task() -> None:
            self._tasks.add(task := self._loop.create_task(coroutine))
            task.add_done_callback(self._tasks.discard)

        self._loop.call_soon_threadsafe(create_task)

    async def _talk(self, pauses_s: Iterator[float], *, aborts: bool = False) -> None:
        has_worked = False
        with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock, suppress(StopIteration):
            sock.setblocking(False)
            sock.bind((self._random.choice(self._sources), 0))
            if aborts:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ABORT)
            try:
                await asyncio.wait_for(self._loop.sock_connect(sock, (SERVICE, PORT)), _TIMEOUT_S)
                while True:
                    sock.send(b".")
                    if not await asyncio.wait_for(self._loop.sock_recv(sock, 1), _TIMEOUT_S):
                        raise ConnectionAbortedError
                    self.counts["worked"] += not has_worked
                    has_worked = True
                    await asyncio.sleep(next(pauses_s))
            except OSError as error:
                self.errors.append(f"{time.strftime('%X')} {sock.getsockname()}: {error!r}")
                self.counts["lost" if has_worked else "failed"] += 1
