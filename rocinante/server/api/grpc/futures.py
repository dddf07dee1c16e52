"""Lets coroutines on the gRPC event loop wait for the node's threads: for a future (`FutureBridge`), or for anything
that they signal (`Wake`).

The node completes many futures at once (one log entry carries the commands of many clients), and each wake-up of an
event loop from another thread is a system call. So completed futures are put on a deque, and the loop is woken once for
all of them: `call_soon_threadsafe` is only called when no wake-up is under way. The flag is cleared *before* the deque
is emptied, so that nothing can be left behind.
"""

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
    """A caller that waits, and may leave before it has its answer."""

    on_gone: Callable[[], object] | None


class FutureBridge:
    """A bridge belongs to one event loop, and is made on it. Any thread may complete the futures."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.soon = turn_of(loop).soon
        """Calls a function next, on the loop."""
        self.is_running = False
        """A coroutine of `run` is running."""
        self._thread_id = get_ident()
        self._done: deque[tuple[Callable[[Future[Any]], None], Future[Any]]] = deque()
        self._scheduled = False

    @coroutine
    def wait(self, future: Future[T]) -> Generator[Any, Any, T]:
        """Wait for the outcome of a future. To give up waiting does not cancel the node's work."""
        if not future.done():
            if self.is_running:
                yield future
            else:
                waiter = self.loop.create_future()
                self.then(future, partial(_wake, waiter))
                yield from waiter
        return future.result()

    def then(self, future: Future[T], act: Callable[[Future[T]], None]) -> None:
        """Call `act` with the future when it is done, on the loop."""
        if future.done():
            act(future)
        else:
            future.add_done_callback(partial(self._completed, act))

    def run(self, work: Coroutine[Any, Any, None], caller: Leaving) -> None:
        """Run a coroutine without a task, which would cost as much as a short call itself. From its first wait for
        anything but the node it goes on in a task. `work` is cancelled when the caller leaves."""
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
                # The loop is closed: the server has stopped, and nobody waits any more.
                self._done.clear()

    def _drain(self) -> None:
        self._scheduled = False
        done = self._done
        while done:
            act, future = done.popleft()
            act(future)


def _wake(waiter: asyncio.Future[None], _future: Future[Any]) -> None:
    if not waiter.done():  # otherwise the client went away
        waiter.set_result(None)


class _Run:
    """See `FutureBridge.run`."""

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
            # A task does the same when it begins to wait for a future.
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
    """An event of the loop that any thread may set; repeated setting costs nothing until the waiter has seen it."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread_id = get_ident()
        self._event = asyncio.Event()
        self._set = False

    def __call__(self) -> None:
        """Set the event. Any thread may call this."""
        if self._set:
            return
        self._set = True
        if get_ident() == self._thread_id:  # as mostly: small entries are applied on the loop's own thread
            self._event.set()
            return
        try:
            self._loop.call_soon_threadsafe(self._event.set)
        except RuntimeError:
            # The loop is closed: the server has stopped, and nobody waits any more.
            return

    @property
    def is_set(self) -> bool:
        """Whether the waiter has something to do."""
        return self._set

    async def wait(self, timeout_s: float | None) -> None:
        """Wait until the event is set, or until the time is up. An event that comes after the return sets it again."""
        try:
            if timeout_s is None:  # as mostly: a time limit would double what this costs
                await self._event.wait()
                return
            async with asyncio.timeout(timeout_s):
                await self._event.wait()
        except TimeoutError:
            return
        finally:
            self._event.clear()
            self._set = False
