"""Runs the client's code in a task of asyncio. Where that code would block a thread, the task waits instead, and the
event loop goes on.

The code runs in a greenlet. When it has to wait (client/sync.py) it passes the awaitable to the task. An exception
there, such as a cancellation, is raised in the code where it waits. So threads and tasks share one client with the same
promises.
"""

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
    """The client's code, with the task that runs it."""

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
    """Wakes the waiting tasks of one event loop. A loop that is woken by another thread costs a system call, so tasks
    whose answers come together are woken together."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._wake_loop = loop.call_soon_threadsafe
        self._done: deque[asyncio.Future[bool]] = deque()
        self._is_due = False

    def add(self, done: asyncio.Future[bool]) -> None:
        """Any thread may call it."""
        self._done.append(done)
        if not self._is_due:
            self._is_due = True
            try:
                self._wake_loop(self._wake)
            except RuntimeError:  # the loop has ended, and with it the waiting tasks
                return

    def _wake(self) -> None:
        self._is_due = False  # first: what is added from here on gets another turn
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
    """Runs the function and returns its result, or raises its exception."""
    code = Code(lambda: function(*args, **kwargs))
    found = code.switch()
    return cast(T, found if code.dead else await finish(code, found))


async def finish(code: Code, found: Any) -> Any:
    """Awaits for the code until it has ended, and returns its result."""
    while not code.dead:
        try:
            value = await cast(Awaitable[Any], found)
        except BaseException:  # noqa: BLE001 - it is raised where the code waits
            found = code.throw(*sys.exc_info())
        else:
            found = code.switch(value)
    return found


class Part:
    """An object of the client, for tasks. Its methods are those of that object's class, made by the functions below."""

    def __init__(self, made: Any) -> None:
        self._part = made


class ClosingPart(Part):
    """A part that is also a context manager."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: Any) -> None:
        await run(self._part.__exit__, *error)


def awaited(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """The method of a `Part` that runs this one, and does not block the event loop."""

    async def call(self: Part, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run(method, self._part, *args, **kwargs)

    update_wrapper(call, method)
    return call


def made(kind: Callable[[T], R], method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], R]:
    """The method of a `Part` that calls this one, which never blocks, and makes a `kind` of the result."""

    def call(self: Part, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return kind(method(self._part, *args, **kwargs))

    update_wrapper(call, method)
    return call


def at_once(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """The method of a `Part` that is this one, which never blocks."""
    return made(lambda result: result, method)


def same(shown: Callable[[Any], T]) -> T:
    """The property of a `Part` that is this one of its object."""
    found: Any = shown
    made: Any = property(lambda part: found.fget(part._part), doc=found.__doc__)
    return made  # type: ignore[no-any-return]  # type checkers see the value


# --- lists by pages, and watches

_END: Final = object()


class Each(Part, AsyncIterator[T], Generic[T]):
    """The items of one of the client's iterators. A cancelled step goes on in the background, and the next step returns
    its item."""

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
    """A watch. `close` ends its iteration, too."""

    def close(self) -> None:
        """End the watch; the iteration ends. May be repeated."""
        self._part.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()


class KvWatch(_Watch[KvEvent]):
    """As `rocinante.client.KvWatch`."""

    next_revision = same(kv_watch.KvWatch.next_revision)


class FlowWatch(_Watch[FlowChange]):
    """As `rocinante.client.FlowWatch`."""

    index = same(log_watch.FlowWatch.index)


class StickWatch(_Watch[sticks.StickChange]):
    """As `rocinante.client.StickWatch`."""

    index = same(sticks.StickWatch.index)
