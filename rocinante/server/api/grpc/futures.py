"""Lets coroutines on the gRPC event loop wait for the node's threads, either for a future (`FutureBridge`) or for a
signal (`WakeupEvent`).

The node completes many futures at once, because one log entry carries the commands of many clients, and each
cross-thread wakeup of an event loop costs a system call. Completed futures are therefore appended to a deque, and the
loop is woken once for all of them: `call_soon_threadsafe` is called only if no wakeup is pending. The flag is cleared
*before* the deque is drained, so that no future is missed."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from functools import partial
from threading import get_ident
from types import coroutine
from typing import Any, Protocol, TypeVar

from rocinante.net.scheduler import turn_of

T = TypeVar("T")


class Leaving(Protocol):
    """A call in progress whose client may cancel it or disconnect before the response."""

    on_gone: Callable[[], object] | None


class FutureBridge:
    """Delivers the results of `concurrent.futures` futures to one event loop. It must be created on that loop, but any
    thread may complete the futures."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.soon = turn_of(loop).soon
        """Schedules a function to run next on the event loop."""
        self.is_running = False
        """Whether a coroutine started by `run` is currently executing without a task."""
        self._thread_id = get_ident()
        self._done: deque[tuple[Callable[[Future[Any]], None], Future[Any]]] = deque()
        self._scheduled = False

    @coroutine
    def wait(self, future: Future[T]) -> Generator[Any, Any, T]:
        """Waits for a future and returns its result. Canceling the wait does not cancel the node's operation."""
        if not future.done():
            if self.is_running:
                yield future
            else:
                waiter = self.loop.create_future()
                self.then(future, partial(_wake, waiter))
                yield from waiter
        return future.result()

    def then(self, future: Future[T], act: Callable[[Future[T]], None]) -> None:
        """Calls `callback` with the future, on the event loop, once the future is done."""
        if future.done():
            act(future)
        else:
            future.add_done_callback(partial(self._completed, act))

    def run(self, work: Coroutine[Any, Any, None], caller: Leaving) -> None:
        """Runs a coroutine without an asyncio task, which would cost as much as a short call itself.

        The coroutine moves to a task when it first waits for anything other than the node. It is canceled if the client
        cancels the call or disconnects."""
        _Run(self, work, caller).go_on()

    def _completed(self, act: Callable[[Future[Any]], None], future: Future[Any]) -> None:
        self._done.append((act, future))
        if not self._scheduled:
            self._scheduled = True
            if get_ident() == self._thread_id:
                self.soon(self._drain)
                return
            try:
                self.loop.call_soon_threadsafe(self._drain)
            except RuntimeError:
                # The loop is closed, so the server has stopped and there are no waiters left.
                self._done.clear()

    def _drain(self) -> None:
        self._scheduled = False
        done = self._done
        while done:
            act, future = done.popleft()
            act(future)


def _wake(waiter: asyncio.Future[None], _future: Future[Any]) -> None:
    if not waiter.done():  # otherwise the client has canceled the call
        waiter.set_result(None)


class _Run:
    """Drives a coroutine step by step without an asyncio task, on behalf of `FutureBridge.run`."""

    __slots__ = ("_bridge", "_caller", "_work")

    def __init__(self, bridge: FutureBridge, work: Coroutine[Any, Any, None], caller: Leaving) -> None:
        self._bridge = bridge
        self._work: Coroutine[Any, Any, None] | None = work
        self._caller = caller
        caller.on_gone = self._gone

    def go_on(self, _done: Future[Any] | None = None) -> None:
        bridge, work = self._bridge, self._work
        if work is None:
            return
        bridge.is_running = True
        try:
            awaited = work.send(None)
        except (StopIteration, asyncio.CancelledError):
            self._work = None
            return
        finally:
            bridge.is_running = False
        if isinstance(awaited, Future):
            bridge.then(awaited, self.go_on)
        elif awaited is None:  # asyncio.sleep(0)
            self._go_on_in_a_task()
        else:
            # asyncio.Task also resets this flag when it starts to wait for a future.
            awaited._asyncio_future_blocking = False
            self._caller.on_gone = awaited.cancel
            awaited.add_done_callback(self._go_on_in_a_task)

    def _go_on_in_a_task(self, _done: object = None) -> None:
        if self._work is not None:
            self._caller.on_gone = self._bridge.loop.create_task(self._work).cancel

    def _gone(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            try:
                work.throw(asyncio.CancelledError())
            except (asyncio.CancelledError, StopIteration):
                return
            work.close()


class Wake:
    """An asyncio event that any thread may set. Setting it again costs nothing until the waiter has woken up."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread_id = get_ident()
        self._event = asyncio.Event()
        self._set = False

    def __call__(self) -> None:
        """Sets the event. Safe to call from any thread."""
        if self._set:
            return
        self._set = True
        if get_ident() == self._thread_id:  # the common case: small entries are applied on the loop's thread
            self._event.set()
            return
        try:
            self._loop.call_soon_threadsafe(self._event.set)
        except RuntimeError:
            # The loop is closed, so the server has stopped and there are no waiters left.
            return

    @property
    def is_set(self) -> bool:
        """Whether the event is set, which means that the waiter has work to do."""
        return self._set

    async def wait(self, timeout_s: float | None) -> None:
        """Waits until the event is set or the timeout expires, and then clears it. A signal that arrives after the
        return sets it again."""
        try:
            if timeout_s is None:  # the common case: a timeout would double the cost of the wait
                await self._event.wait()
                return
            async with asyncio.timeout(timeout_s):
                await self._event.wait()
        except TimeoutError:
            return
        finally:
            self._event.clear()
            self._set = False
