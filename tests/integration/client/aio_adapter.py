"""Adapts the asyncio client to the blocking client's interface, so that the same tests can run against both. Coroutines
run on a dedicated event loop."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import Any

from rocinante.client import Client
from rocinante.client.aio import Client as AsyncClient
from rocinante.client.aio.client import Opening
from tests.integration.client.servers import PATIENCE_S


class Blocking:
    """Blocking proxy for any object of `rocinante.client.aio`."""

    def __init__(self, meant: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._meant, self._loop = meant, loop

    def _given(self, found: Any) -> Any:
        """Converts the result of an asyncio method to what the blocking client would return."""
        if inspect.iscoroutine(found):
            return self._given(asyncio.run_coroutine_threadsafe(found, self._loop).result(2 * PATIENCE_S))
        if isinstance(found, Opening):
            return self._given(_wait(found))
        if isinstance(found, asyncio.Future):
            return asyncio.run_coroutine_threadsafe(_wait(found), self._loop)
        if type(found).__module__.startswith("rocinante.client.aio"):
            return self if found is self._meant else Blocking(found, self._loop)
        return found

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._meant, name)
        if not callable(found) or type(found).__module__.startswith("rocinante"):
            return self._given(found)
        return lambda *arguments, **named: self._given(found(*arguments, **named))

    def __enter__(self) -> Any:
        return self._given(self._meant.__aenter__())

    def __exit__(self, *error: object) -> None:
        self._given(self._meant.__aexit__(*error))

    def __iter__(self) -> Any:
        return self if hasattr(self._meant, "__anext__") else iter(self._meant)

    def __next__(self) -> Any:
        try:
            return self._given(_next(self._meant))
        except StopAsyncIteration:
            raise StopIteration from None

    def __len__(self) -> int:
        return len(self._meant)

    def __contains__(self, item: object) -> bool:
        return item in self._meant


async def _next(source: Any) -> Any:
    return await anext(source)


async def _wait(future: Awaitable[Any]) -> Any:
    return await future


@contextmanager
def event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Runs a new event loop on a background thread for the duration of the context."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="test-loop")
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()


@contextmanager
def blocking_client(endpoints: list[str]) -> Iterator[Client]:
    with event_loop() as loop:
        client: Any = Blocking(AsyncClient(endpoints, timeout_s=PATIENCE_S), loop)
        with client:
            yield client
