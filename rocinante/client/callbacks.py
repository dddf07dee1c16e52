"""Lets the application pass a coroutine function wherever the client takes a callback."""

import logging
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any
lazy import asyncio
lazy import inspect

from rocinante.client.blocking_primitives import is_plain_thread, wait_for_result
from rocinante.errors import InvalidArgument

logger = logging.getLogger(__name__)


def find_event_loop(callback: object, name: str) -> asyncio.AbstractEventLoop | None:
    """Returns the event loop that must run a callback's coroutines, which is the current one. Raises InvalidArgument,
    which names the parameter, if the callback cannot be called."""
    if not callable(callback):
        raise InvalidArgument(name, f"must be a function, not {type(callback).__name__}")
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        if inspect.iscoroutinefunction(callback):
            raise InvalidArgument(name, "is a coroutine function: pass it inside the event loop that runs it") from None
        return None


def adapt_callback[**P](callback: Callable[P, object] | None, name: str) -> Callable[P, object] | None:
    """Returns a function that calls `callback`, and runs a coroutine that it returns in the current event loop.

    A method of the asyncio client waits for that coroutine. A background thread does not, so that a busy event loop
    cannot delay it."""
    if callback is None or (loop := find_event_loop(callback, name)) is None:
        return callback
    running: set[Future[Any]] = set()  # an event loop holds only weak references to its tasks

    def finish(future: Future[Any]) -> None:
        running.discard(future)
        if not future.cancelled() and (error := future.exception()) is not None:
            logger.error("%s callback raised an exception", name, exc_info=error)

    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        result = callback(*args, **kwargs)
        if not inspect.iscoroutine(result):
            return
        future = asyncio.run_coroutine_threadsafe(result, loop)
        if is_plain_thread():
            running.add(future)
            future.add_done_callback(finish)
        else:
            wait_for_result(future)

    return call
