"""Greenlet bridge that runs the synchronous client in asyncio tasks without blocking the event loop.

The client code runs in a greenlet. When it needs to wait (see client/blocking_primitives.py), it passes an awaitable to
the task. An exception raised by the await, such as a cancellation, is re-raised in the greenlet at the point where it
waits. Threads and tasks therefore share one client implementation with the same guarantees."""

import asyncio
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from functools import update_wrapper
from typing import Any, Concatenate, Final, Self, cast
from weakref import WeakKeyDictionary

from greenlet import getcurrent, greenlet

from rocinante.client import blocking_primitives


class ClientGreenlet(greenlet):  # type: ignore[misc]  # it has no types
    """A greenlet that runs synchronous client code on behalf of an asyncio task."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self.task_greenlet = getcurrent()
        super().__init__(function, self.task_greenlet)
        self.gr_context = self.task_greenlet.gr_context

    def wait_for(self, future: Any, timeout_s: float | None) -> bool:
        return bool(self.task_greenlet.switch(await_future(future, timeout_s)))

    def run_blocking[T](self, function: Callable[[], T]) -> T:
        return cast(T, self.task_greenlet.switch(asyncio.to_thread(function)))

    def call_soon(self, function: Callable[[], object]) -> None:
        asyncio.get_running_loop().call_soon(function)


class _WakeupBatcher:
    """Wakes the waiting tasks of one event loop in batches. Waking a loop from another thread costs a system call, so
    tasks whose responses arrive together share one wakeup."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._call_soon_threadsafe = loop.call_soon_threadsafe
        self._ready_waiters: deque[asyncio.Future[bool]] = deque()
        self._is_scheduled = False

    def add(self, waiter: asyncio.Future[bool]) -> None:
        """Schedules a waiting task's future to be resolved on the event loop. Thread-safe."""
        self._ready_waiters.append(waiter)
        if not self._is_scheduled:
            self._is_scheduled = True
            try:
                self._call_soon_threadsafe(self._wake_waiters)
            except RuntimeError:  # the loop is closed, so no tasks are waiting
                return

    def _wake_waiters(self) -> None:
        self._is_scheduled = False  # clear first, so that futures added from now on schedule another wakeup
        while self._ready_waiters:
            _resolve_waiter(self._ready_waiters.popleft(), True)


_wakeup_batchers: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _WakeupBatcher]] = WeakKeyDictionary()


def _resolve_waiter(waiter: asyncio.Future[bool], is_completed: bool) -> None:
    if not waiter.done():
        waiter.set_result(is_completed)


async def await_future(future: Any, timeout_s: float | None) -> bool:
    """Waits for a future that another thread completes, and returns False on timeout."""
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[bool] = loop.create_future()
    batcher = _wakeup_batchers.get(loop) or _wakeup_batchers.setdefault(loop, _WakeupBatcher(loop))
    future.add_done_callback(lambda _future: batcher.add(waiter))
    if timeout_s is None:
        return await waiter
    timer = loop.call_later(timeout_s, _resolve_waiter, waiter, False)
    try:
        return await waiter
    finally:
        timer.cancel()


def _get_current_greenlet() -> ClientGreenlet | None:
    client_greenlet = getcurrent()
    return client_greenlet if isinstance(client_greenlet, ClientGreenlet) else None


blocking_primitives.current_task = _get_current_greenlet


async def run_in_greenlet[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs a synchronous client function in a greenlet, and returns its result or raises its exception."""
    client_greenlet = ClientGreenlet(lambda: function(*args, **kwargs))
    result = client_greenlet.switch()
    return cast(T, result if client_greenlet.dead else await drive_greenlet(client_greenlet, result))


async def drive_greenlet(client_greenlet: ClientGreenlet, result: Any) -> Any:
    """Awaits each awaitable that the greenlet yields until the greenlet finishes, and returns its result."""
    while not client_greenlet.dead:
        try:
            value = await cast(Awaitable[Any], result)
        except BaseException:  # noqa: BLE001  # re-raised in the greenlet at the point where it waits
            result = client_greenlet.throw(*sys.exc_info())
        else:
            result = client_greenlet.switch(value)
    return result


class AsyncWrapper:
    """Base class for asyncio wrappers of synchronous client objects. Subclasses define their methods with the `wrap_*`
    functions in this module."""

    def __init__(self, made: Any) -> None:
        self._wrapped = made


class AsyncContextWrapper(AsyncWrapper):
    """An asyncio wrapper that is also an asynchronous context manager."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: Any) -> None:
        await run_in_greenlet(self._wrapped.__exit__, *error)


def wrap_blocking[**P, T](
    method: Callable[Concatenate[Any, P], T],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Wraps a blocking client method as a coroutine method of an `AsyncWrapper`."""

    async def call_in_greenlet(self: AsyncWrapper, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run_in_greenlet(method, self._wrapped, *args, **kwargs)

    update_wrapper(call_in_greenlet, method)
    return call_in_greenlet


def wrap_factory[T, R, **P](
    wrapper_type: Callable[[T], R], method: Callable[Concatenate[Any, P], T]
) -> Callable[Concatenate[Any, P], R]:
    """Wraps a non-blocking client method as an `AsyncWrapper` method that converts its result with `wrapper_type`."""

    def call_and_wrap_result(self: AsyncWrapper, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return wrapper_type(method(self._wrapped, *args, **kwargs))

    update_wrapper(call_and_wrap_result, method)
    return call_and_wrap_result


def wrap_nonblocking[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Wraps a non-blocking client method as a regular method of an `AsyncWrapper`."""
    return wrap_factory(lambda result: result, method)


def wrap_property[T](client_property: Callable[[Any], T]) -> T:
    """Wraps a property of a client object as a read-only property of an `AsyncWrapper`."""
    original: Any = client_property
    forwarding_property: Any = property(lambda wrapper: original.fget(wrapper._wrapped), doc=original.__doc__)
    return forwarding_property  # type: ignore[no-any-return]  # type checkers see the property as its value


# --- paginated lists and watches

_END_OF_ITERATION = sentinel("_END_OF_ITERATION")


class AsyncClientIterator[T](AsyncWrapper, AsyncIterator[T]):
    """Asynchronous iterator over a synchronous client iterator. A canceled step continues in the background, and the
    next step returns its item."""

    def __init__(self, source: Iterator[T]) -> None:
        super().__init__(source)
        self._pending_step: asyncio.Future[Any] | None = None

    async def __anext__(self) -> T:
        if self._pending_step is None:
            client_greenlet = ClientGreenlet(lambda: next(self._wrapped, _END_OF_ITERATION))
            result = client_greenlet.switch()
            if not client_greenlet.dead:
                self._pending_step = asyncio.ensure_future(drive_greenlet(client_greenlet, result))
        if self._pending_step is not None:
            try:
                result = await asyncio.shield(self._pending_step)
            finally:
                if self._pending_step.done():
                    self._pending_step = None
        if result is _END_OF_ITERATION:
            raise StopAsyncIteration
        item: T = result
        return item


class AsyncWatch[T](AsyncClientIterator[T]):
    """Base class for asynchronous watches. Closing the watch ends the iteration."""

    def close(self) -> None:
        """Closes the watch and ends the iteration. Idempotent."""
        self._wrapped.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()
