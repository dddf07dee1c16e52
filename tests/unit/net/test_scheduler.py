"""Tests for the order in which callbacks run within one event loop iteration."""

import asyncio
from collections.abc import Callable

import pytest

from rocinante.net import scheduler
from rocinante.net.scheduler import LoopScheduler, get_scheduler


class FakeLoop:
    """A fake event loop that counts its iterations."""

    def __init__(self) -> None:
        self.pending: list[Callable[[], None]] = []
        self.iterations = 0

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.pending.append(callback)

    def run(self) -> None:
        while self.pending:
            self.iterations += 1
            pending, self.pending = self.pending, []
            for callback in pending:
                callback()


def make_scheduler() -> tuple[FakeLoop, LoopScheduler, list[str]]:
    loop = FakeLoop()
    return loop, LoopScheduler(loop), []  # type: ignore[arg-type]  # the fake has all that the scheduler uses


def test_flush_callbacks_run_after_chained_callbacks() -> None:
    loop, loop_scheduler, executed = make_scheduler()

    def respond() -> None:
        executed.append("answer")
        loop_scheduler.call_soon(lambda: executed.append("follow-up"))

    loop_scheduler.call_at_flush(lambda: executed.append("send"))
    loop_scheduler.call_soon(respond)
    loop_scheduler.call_soon(lambda: executed.append("another"))
    assert not executed
    loop.run()
    assert (executed, loop.iterations) == (["answer", "another", "follow-up", "send"], 1)


def test_call_now_runs_synchronously_unless_callbacks_are_queued() -> None:
    loop, loop_scheduler, executed = make_scheduler()
    loop_scheduler.call_now(lambda: loop_scheduler.call_soon(lambda: executed.append("follow-up")))
    assert (executed, loop.iterations) == (["follow-up"], 0)
    loop_scheduler.call_soon(lambda: executed.append("queued first"))
    loop_scheduler.call_now(lambda: executed.append("queued second"))
    assert len(executed) == 1
    loop.run()
    assert (executed[1:], loop.iterations) == (["queued first", "queued second"], 1)


def test_failing_callback_does_not_block_others() -> None:
    loop, loop_scheduler, executed = make_scheduler()
    loop_scheduler.call_soon(lambda: executed.append(str(1 // 0)))
    loop_scheduler.call_soon(lambda: executed.append("next"))
    with pytest.raises(ZeroDivisionError):
        loop.run()
    loop.run()
    assert executed == ["next"]


def test_callback_chain_yields_to_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "CALLBACKS_PER_ITERATION_MAX", 10)
    loop, loop_scheduler, executed = make_scheduler()

    def reschedule() -> None:
        executed.append("")
        if len(executed) < 25:
            loop_scheduler.call_soon(reschedule)

    loop_scheduler.call_soon(reschedule)
    loop.run()
    assert (len(executed), loop.iterations) == (25, 3)


def test_scheduler_is_shared_per_loop() -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        assert get_scheduler(loop) is get_scheduler(loop)

    asyncio.run(scenario())
