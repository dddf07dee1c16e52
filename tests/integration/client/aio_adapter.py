"""Adapts the asyncio client to the blocking client's interface, so that the same tests can run against both. Coroutines
run on a dedicated event loop."""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import Any

from rocinante.client import Client
from rocinante.client.aio import Client as AsyncClient
from rocinante.client.aio.resources import AsyncResourceOpener
from tests.integration.client.servers import WAIT_TIMEOUT_S


class BlockingProxy:
    """Blocking proxy for any object of `rocinante.client.aio`."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._target, self._loop = target, loop

    def _to_blocking(self, result: Any) -> Any:
        """Converts the result of an asyncio method to what the blocking client would return."""
        if inspect.iscoroutine(result):
            return self._to_blocking(asyncio.run_coroutine_threadsafe(result, self._loop).result(2 * WAIT_TIMEOUT_S))
        if isinstance(result, AsyncResourceOpener):
            return self._to_blocking(_await_result(result))
        if isinstance(result, asyncio.Future):
            return asyncio.run_coroutine_threadsafe(_await_result(result), self._loop)
        if type(result).__module__.startswith("rocinante.client.aio"):
            return self if result is self._target else BlockingProxy(result, self._loop)
        return result

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        if not callable(attribute) or type(attribute).__module__.startswith("rocinante"):
            return self._to_blocking(attribute)
        return lambda *args, **kwargs: self._to_blocking(attribute(*args, **kwargs))

    def __enter__(self) -> Any:
        return self._to_blocking(self._target.__aenter__())

    def __exit__(self, *error: object) -> None:
        self._to_blocking(self._target.__aexit__(*error))

    def __iter__(self) -> Any:
        return self if hasattr(self._target, "__anext__") else iter(self._target)

    def __next__(self) -> Any:
        try:
            return self._to_blocking(_await_next(self._target))
        except StopAsyncIteration:
            raise StopIteration from None

    def __len__(self) -> int:
        return len(self._target)

    def __contains__(self, item: object) -> bool:
        return item in self._target


async def _await_next(source: Any) -> Any:
    return await anext(source)


async def _await_result(future: Awaitable[Any]) -> Any:
    return await future


@contextmanager
def background_event_loop() -> Iterator[asyncio.AbstractEventLoop]:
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
    with background_event_loop() as loop:
        client: Any = BlockingProxy(AsyncClient(endpoints, timeout_s=WAIT_TIMEOUT_S), loop)
        with client:
            yield client
