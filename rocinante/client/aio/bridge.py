"""Greenlet bridge that runs the synchronous client in asyncio tasks without blocking the event loop.

The client code runs in a greenlet. When it needs to wait (see client/sync.py), it passes an awaitable to the task. An
exception raised by the await, such as a cancellation, is re-raised in the greenlet at the point where it waits. Threads
and tasks therefore share one client implementation with the same guarantees."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from functools import update_wrapper
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, cast
from weakref import WeakKeyDictionary

from greenlet import getcurrent, greenlet

from rocinante.client import kv_watch, log_watch, sticks, sync
from rocinante.client.key_types import KvEvent
from rocinante.client.types import FlowChange

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class Code(greenlet):  # type: ignore[misc]  # it has no types
    """A greenlet that runs synchronous client code on behalf of an asyncio task."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self.runner = getcurrent()
        super().__init__(function, self.runner)
        self.gr_context = self.runner.gr_context

    def until(self, future: Any, timeout_s: float | None) -> bool:
        return bool(self.runner.switch(_until(future, timeout_s)))

    def aside(self, function: Callable[[], T]) -> T:
        return cast(T, self.runner.switch(asyncio.to_thread(function)))

    def soon(self, function: Callable[[], object]) -> None:
        asyncio.get_running_loop().call_soon(function)


class _Wakeups:
    """Wakes the waiting tasks of one event loop in batches. Waking a loop from another thread costs a system call, so
    tasks whose responses arrive together share one wakeup."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._wake_loop = loop.call_soon_threadsafe
        self._done: deque[asyncio.Future[bool]] = deque()
        self._is_due = False

    def add(self, done: asyncio.Future[bool]) -> None:
        """Schedules a waiting task's future to be resolved on the event loop. Thread-safe."""
        self._done.append(done)
        if not self._is_due:
            self._is_due = True
            try:
                self._wake_loop(self._wake)
            except RuntimeError:  # the loop is closed, so no tasks are waiting
                return

    def _wake(self) -> None:
        self._is_due = False  # clear first, so that futures added from now on schedule another wakeup
        while self._done:
            _settle(self._done.popleft(), True)


_wakeups: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Wakeups]] = WeakKeyDictionary()


def _settle(done: asyncio.Future[bool], is_in_time: bool) -> None:
    if not done.done():
        done.set_result(is_in_time)


async def _until(future: Any, timeout_s: float | None) -> bool:
    loop = asyncio.get_running_loop()
    done: asyncio.Future[bool] = loop.create_future()
    wakeups = _wakeups.get(loop) or _wakeups.setdefault(loop, _Wakeups(loop))
    future.add_done_callback(lambda _future: wakeups.add(done))
    if timeout_s is None:
        return await done
    timer = loop.call_later(timeout_s, _settle, done, False)
    try:
        return await done
    finally:
        timer.cancel()


def _current() -> Code | None:
    code = getcurrent()
    return code if isinstance(code, Code) else None


sync.present_task = _current


async def run(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs a synchronous client function in a greenlet, and returns its result or raises its exception."""
    code = Code(lambda: function(*args, **kwargs))
    found = code.switch()
    return cast(T, found if code.dead else await finish(code, found))


async def finish(code: Code, found: Any) -> Any:
    """Awaits each awaitable that the greenlet yields until the greenlet finishes, and returns its result."""
    while not code.dead:
        try:
            value = await cast(Awaitable[Any], found)
        except BaseException:  # noqa: BLE001  # re-raised in the greenlet at the point where it waits
            found = code.throw(*sys.exc_info())
        else:
            found = code.switch(value)
    return found


class Part:
    """Base class for asyncio wrappers of synchronous client objects. Subclasses define their methods with the `wrap_*`
    functions in this module."""

    def __init__(self, made: Any) -> None:
        self._part = made


class ClosingPart(Part):
    """An asyncio wrapper that is also an asynchronous context manager."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: Any) -> None:
        await run(self._part.__exit__, *error)


def awaited(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Wraps a blocking client method as a coroutine method of an `AsyncWrapper`."""

    async def call(self: Part, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run(method, self._part, *args, **kwargs)

    update_wrapper(call, method)
    return call


def made(kind: Callable[[T], R], method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], R]:
    """Wraps a non-blocking client method as an `AsyncWrapper` method that converts its result with `wrapper_type`."""

    def call(self: Part, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return kind(method(self._part, *args, **kwargs))

    update_wrapper(call, method)
    return call


def at_once(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Wraps a non-blocking client method as a regular method of an `AsyncWrapper`."""
    return made(lambda result: result, method)


def same(shown: Callable[[Any], T]) -> T:
    """Wraps a property of a client object as a read-only property of an `AsyncWrapper`."""
    found: Any = shown
    made: Any = property(lambda part: found.fget(part._part), doc=found.__doc__)
    return made  # type: ignore[no-any-return]  # type checkers see the property as its value


# --- paginated lists and watches

_END: Final = object()


class Each(Part, AsyncIterator[T], Generic[T]):
    """Asynchronous iterator over a synchronous client iterator. A canceled step continues in the background, and the
    next step returns its item."""

    def __init__(self, source: Iterator[T]) -> None:
        super().__init__(source)
        self._step: asyncio.Future[Any] | None = None

    async def __anext__(self) -> T:
        if self._step is None:
            code = Code(lambda: next(self._part, _END))
            found = code.switch()
            if not code.dead:
                self._step = asyncio.ensure_future(finish(code, found))
        if self._step is not None:
            try:
                found = await asyncio.shield(self._step)
            finally:
                if self._step.done():
                    self._step = None
        if found is _END:
            raise StopAsyncIteration
        item: T = found
        return item


class _Watch(Each[T]):
    """Base class for asynchronous watches. Closing the watch ends the iteration."""

    def close(self) -> None:
        """Closes the watch and ends the iteration. Idempotent."""
        self._part.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()


class KvWatch(_Watch[KvEvent]):
    """Asynchronous version of `rocinante.client.KvWatch`."""

    next_revision = same(kv_watch.KvWatch.next_revision)


class FlowWatch(_Watch[FlowChange]):
    """Asynchronous version of `rocinante.client.FlowWatch`."""

    index = same(log_watch.FlowWatch.index)


class StickWatch(_Watch[sticks.StickChange]):
    """Asynchronous version of `rocinante.client.StickWatch`."""

    index = same(sticks.StickWatch.index)
