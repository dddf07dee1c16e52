"""Lets coroutines on the gRPC event loop wait for the node's threads, either for a future (`FutureBridge`) or for a
signal (`WakeupEvent`).

The node completes many futures at once, because one log entry carries the commands of many clients, and each
cross-thread wakeup of an event loop costs a system call. Completed futures are therefore appended to a deque, and the
loop is woken once for all of them: `call_soon_threadsafe` is called only if no wakeup is pending. The flag is cleared
*before* the deque is drained, so that no future is missed."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from functools import partial
from threading import get_ident
from types import coroutine
from typing import Any, Protocol

from rocinante.net.scheduler import get_scheduler


class CancelableCall(Protocol):
    """A call in progress whose client may cancel it or disconnect before the response."""

    on_disconnect: Callable[[], object] | None


class FutureBridge:
    """Delivers the results of `concurrent.futures` futures to one event loop. It must be created on that loop, but any
    thread may complete the futures."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.call_soon = get_scheduler(loop).call_soon
        """Schedules a function to run next on the event loop."""
        self.is_running = False
        """Whether a coroutine started by `run` is currently executing without a task."""
        self._thread_id = get_ident()
        self._completed: deque[tuple[Callable[[Future[Any]], None], Future[Any]]] = deque()
        self._is_drain_scheduled = False

    @coroutine
    def wait[T](self, future: Future[T]) -> Generator[Any, Any, T]:
        """Waits for a future and returns its result. Canceling the wait does not cancel the node's operation."""
        if not future.done():
            if self.is_running:
                yield future
            else:
                waiter = self.loop.create_future()
                self.call_when_done(future, partial(_wake_waiter, waiter))
                yield from waiter
        return future.result()

    def call_when_done[T](self, future: Future[T], callback: Callable[[Future[T]], None]) -> None:
        """Calls `callback` with the future, on the event loop, once the future is done."""
        if future.done():
            callback(future)
        else:
            future.add_done_callback(partial(self._on_future_done, callback))

    def run(self, coro: Coroutine[Any, Any, None], caller: CancelableCall) -> None:
        """Runs a coroutine without an asyncio task, which would cost as much as a short call itself.

        The coroutine moves to a task when it first waits for anything other than the node. It is canceled if the client
        cancels the call or disconnects."""
        _CoroutineDriver(self, coro, caller).step()

    def _on_future_done(self, callback: Callable[[Future[Any]], None], future: Future[Any]) -> None:
        self._completed.append((callback, future))
        if not self._is_drain_scheduled:
            self._is_drain_scheduled = True
            if get_ident() == self._thread_id:
                self.call_soon(self._deliver_completed_futures)
                return
            try:
                self.loop.call_soon_threadsafe(self._deliver_completed_futures)
            except RuntimeError:
                # The loop is closed, so the server has stopped and there are no waiters left.
                self._completed.clear()

    def _deliver_completed_futures(self) -> None:
        self._is_drain_scheduled = False
        completed = self._completed
        while completed:
            callback, future = completed.popleft()
            callback(future)


def _wake_waiter(waiter: asyncio.Future[None], _future: Future[Any]) -> None:
    if not waiter.done():  # otherwise the client has canceled the call
        waiter.set_result(None)


class _CoroutineDriver:
    """Drives a coroutine step by step without an asyncio task, on behalf of `FutureBridge.run`."""

    __slots__ = ("_bridge", "_caller", "_coro")

    def __init__(self, bridge: FutureBridge, coro: Coroutine[Any, Any, None], caller: CancelableCall) -> None:
        self._bridge = bridge
        self._coro: Coroutine[Any, Any, None] | None = coro
        self._caller = caller
        caller.on_disconnect = self._cancel

    def step(self, _done: Future[Any] | None = None) -> None:
        bridge, coro = self._bridge, self._coro
        if coro is None:
            return
        bridge.is_running = True
        try:
            awaited = coro.send(None)
        except StopIteration, asyncio.CancelledError:
            self._coro = None
            return
        finally:
            bridge.is_running = False
        if isinstance(awaited, Future):
            bridge.call_when_done(awaited, self.step)
        elif awaited is None:  # asyncio.sleep(0)
            self._continue_in_task()
        else:
            # asyncio.Task also resets this flag when it starts to wait for a future.
            awaited._asyncio_future_blocking = False
            self._caller.on_disconnect = awaited.cancel
            awaited.add_done_callback(self._continue_in_task)

    def _continue_in_task(self, _done: object = None) -> None:
        if self._coro is not None:
            self._caller.on_disconnect = self._bridge.loop.create_task(self._coro).cancel

    def _cancel(self) -> None:
        coro, self._coro = self._coro, None
        if coro is not None:
            try:
                coro.throw(asyncio.CancelledError())
            except asyncio.CancelledError, StopIteration:
                return
            coro.close()


class WakeupEvent:
    """An asyncio event that any thread may set. Setting it again costs nothing until the waiter has woken up."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread_id = get_ident()
        self._event = asyncio.Event()
        self._is_set = False

    def __call__(self) -> None:
        """Sets the event. Safe to call from any thread."""
        if self._is_set:
            return
        self._is_set = True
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
        return self._is_set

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
            self._is_set = False
