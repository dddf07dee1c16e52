"""Tests of `FutureBridge` (awaiting thread futures on the event loop, and running coroutines without a task) and of
`WakeupEvent`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future

import pytest

from rocinante.server.api.grpc.futures import FutureBridge, Wake
from tests.integration.grpc.raw_client import WAIT_S


class CountingLoop:
    """A wrapper of the running event loop that counts wakeups from other threads."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.wake_ups = 0
        self.create_future = self._loop.create_future
        self.call_soon = self._loop.call_soon

    def call_soon_threadsafe(self, *arguments: object) -> None:
        self.wake_ups += 1
        self._loop.call_soon_threadsafe(*arguments)  # type: ignore[arg-type]


def test_what_completes_together_wakes_the_loop_once() -> None:
    async def scenario() -> None:
        loop = CountingLoop()
        bridge = FutureBridge(loop)  # type: ignore[arg-type]
        futures: list[Future[int]] = [Future() for _ in range(1000)]
        waiters = [asyncio.ensure_future(bridge.wait(future)) for future in futures]
        await asyncio.sleep(0)

        def complete() -> None:
            for number, future in enumerate(futures):
                future.set_result(number)

        thread = threading.Thread(target=complete)
        thread.start()
        thread.join()  # blocks the event loop until all futures are complete
        assert await asyncio.gather(*waiters) == list(range(1000))
        assert loop.wake_ups == 1

    asyncio.run(scenario())


def test_nothing_is_lost_while_threads_and_loop_run_against_each_other() -> None:
    async def scenario() -> None:
        bridge = FutureBridge(asyncio.get_running_loop())
        futures: list[Future[int]] = [Future() for _ in range(4000)]
        waiters = [asyncio.ensure_future(bridge.wait(future)) for future in futures]
        await asyncio.sleep(0)

        def complete(part: int) -> None:
            for number in range(part, len(futures), 4):
                futures[number].set_result(number)

        threads = [threading.Thread(target=complete, args=(part,)) for part in range(4)]
        for thread in threads:
            thread.start()
        async with asyncio.timeout(WAIT_S):
            assert await asyncio.gather(*waiters) == list(range(4000))
        for thread in threads:
            thread.join()

    asyncio.run(scenario())


class Caller:
    """A fake incoming call on whose behalf a coroutine runs."""

    on_gone: Callable[[], object] | None = None


def test_a_run_that_waits_for_the_node_alone_has_no_task() -> None:
    async def scenario() -> None:
        bridge, caller = FutureBridge(asyncio.get_running_loop()), Caller()
        futures: list[Future[int]] = [Future(), Future()]
        seen: list[object] = []

        async def work() -> None:
            seen.extend([(await bridge.wait(future), asyncio.current_task()) for future in futures])

        here = asyncio.current_task()
        bridge.run(work(), caller)
        assert not seen
        for number, future in enumerate(futures):
            future.set_result(number)
        while not seen:
            await asyncio.sleep(0)
        assert seen == [(0, None), (1, None)]
        assert asyncio.all_tasks() == {here}

    asyncio.run(scenario())


def test_a_run_that_waits_for_something_else_goes_on_in_a_task() -> None:
    async def scenario() -> None:
        loop, caller, ended = asyncio.get_running_loop(), Caller(), asyncio.Event()
        bridge, other = FutureBridge(loop), loop.create_future()
        later: Future[int] = Future()

        async def work() -> None:
            assert await other == 1
            async with asyncio.timeout(WAIT_S):
                assert await bridge.wait(later) == 2
            ended.set()

        bridge.run(work(), caller)
        other.set_result(1)
        await asyncio.sleep(0)
        later.set_result(2)
        await ended.wait()

    asyncio.run(scenario())


@pytest.mark.parametrize("waits_for", ["node future", "asyncio future", "node future in a task"])
def test_a_run_is_cancelled_when_its_caller_leaves(waits_for: str) -> None:
    async def scenario() -> None:
        loop, caller, ended = asyncio.get_running_loop(), Caller(), asyncio.Event()
        bridge = FutureBridge(loop)

        async def work() -> None:
            try:
                if waits_for == "asyncio future":
                    await loop.create_future()
                if waits_for == "node future in a task":
                    await asyncio.sleep(0)
                await bridge.wait(Future())
            except asyncio.CancelledError:
                ended.set()
                raise

        bridge.run(work(), caller)
        for _ in range(3):
            await asyncio.sleep(0)
        assert caller.on_gone is not None
        caller.on_gone()
        await ended.wait()

    asyncio.run(scenario())


def test_who_is_cancelled_as_he_is_woken_is_cancelled() -> None:
    """Streams are closed by cancellation, which must also work for a stream that every commit wakes."""

    async def scenario() -> bool:
        wake = Wake()
        waiting = asyncio.create_task(wake.wait(60.0))
        await asyncio.sleep(0)  # let the task start waiting
        wake()
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        return waiting.cancelled()

    assert asyncio.run(scenario())


def test_the_wait_ends_with_the_wake_up_or_the_time() -> None:
    async def scenario() -> None:
        wake = Wake()
        wake()
        async with asyncio.timeout(30.0):  # a lost wakeup times out here
            await wake.wait(None)
        await wake.wait(0.01)

    asyncio.run(scenario())
