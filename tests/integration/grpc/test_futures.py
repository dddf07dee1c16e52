"""Tests of `FutureBridge` (awaiting thread futures on the event loop, and running coroutines without a task) and of
`WakeupEvent`."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future

import pytest

from rocinante.server.api.grpc.futures import FutureBridge, WakeupEvent
from tests.integration.grpc.raw_client import WAIT_S


class CountingLoop:
    """A wrapper of the running event loop that counts wakeups from other threads."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.wakeups = 0
        self.create_future = self._loop.create_future
        self.call_soon = self._loop.call_soon

    def call_soon_threadsafe(self, *arguments: object) -> None:
        self.wakeups += 1
        self._loop.call_soon_threadsafe(*arguments)  # type: ignore[arg-type]


def test_futures_completed_together_wake_loop_once() -> None:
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
        assert loop.wakeups == 1

    asyncio.run(scenario())


@pytest.mark.slow
def test_concurrent_completions_are_not_lost() -> None:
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


class FakeCall:
    """A fake incoming call on whose behalf a coroutine runs."""

    on_disconnect: Callable[[], object] | None = None


def test_coroutine_awaiting_thread_futures_creates_no_asyncio_task() -> None:
    async def scenario() -> None:
        bridge, call = FutureBridge(asyncio.get_running_loop()), FakeCall()
        futures: list[Future[int]] = [Future(), Future()]
        results: list[object] = []

        async def handler() -> None:
            results.extend([(await bridge.wait(future), asyncio.current_task()) for future in futures])

        current_task = asyncio.current_task()
        bridge.run(handler(), call)
        assert not results
        for number, future in enumerate(futures):
            future.set_result(number)
        while not results:
            await asyncio.sleep(0)
        assert results == [(0, None), (1, None)]
        assert asyncio.all_tasks() == {current_task}

    asyncio.run(scenario())


def test_coroutine_awaiting_asyncio_future_moves_to_task() -> None:
    async def scenario() -> None:
        loop, call, finished = asyncio.get_running_loop(), FakeCall(), asyncio.Event()
        bridge, asyncio_future = FutureBridge(loop), loop.create_future()
        node_future: Future[int] = Future()

        async def handler() -> None:
            assert await asyncio_future == 1
            async with asyncio.timeout(WAIT_S):
                assert await bridge.wait(node_future) == 2
            finished.set()

        bridge.run(handler(), call)
        asyncio_future.set_result(1)
        await asyncio.sleep(0)
        node_future.set_result(2)
        await finished.wait()

    asyncio.run(scenario())


@pytest.mark.parametrize("awaited", ["node future", "asyncio future", "node future in a task"])
def test_coroutine_is_canceled_when_client_disconnects(awaited: str) -> None:
    async def scenario() -> None:
        loop, call, finished = asyncio.get_running_loop(), FakeCall(), asyncio.Event()
        bridge = FutureBridge(loop)

        async def handler() -> None:
            try:
                if awaited == "asyncio future":
                    await loop.create_future()
                if awaited == "node future in a task":
                    await asyncio.sleep(0)
                await bridge.wait(Future())
            except asyncio.CancelledError:
                finished.set()
                raise

        bridge.run(handler(), call)
        for _ in range(3):
            await asyncio.sleep(0)
        assert call.on_disconnect is not None
        call.on_disconnect()
        await finished.wait()

    asyncio.run(scenario())


def test_cancellation_wins_over_simultaneous_wakeup() -> None:
    """Streams are closed by cancellation, which must also work for a stream that every commit wakes."""

    async def scenario() -> bool:
        wakeup = WakeupEvent()
        waiter = asyncio.create_task(wakeup.wait(60.0))
        await asyncio.sleep(0)  # let the task start waiting
        wakeup()
        waiter.cancel()
        await asyncio.gather(waiter, return_exceptions=True)
        return waiter.cancelled()

    assert asyncio.run(scenario())


def test_wait_returns_on_wakeup_or_timeout() -> None:
    async def scenario() -> None:
        wakeup = WakeupEvent()
        wakeup()
        async with asyncio.timeout(30.0):  # a lost wakeup times out here
            await wakeup.wait(None)
        await wakeup.wait(0.01)

    asyncio.run(scenario())
