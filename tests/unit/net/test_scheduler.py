"""Tests for the order in which callbacks run within one event loop iteration."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from rocinante.net import scheduler
from rocinante.net.scheduler import Turn, turn_of


class Loop:
    """A fake event loop that counts its iterations."""

    def __init__(self) -> None:
        self.waiting: list[Callable[[], None]] = []
        self.turns = 0

    def call_soon(self, act: Callable[[], None]) -> None:
        self.waiting.append(act)

    def run(self) -> None:
        while self.waiting:
            self.turns += 1
            waiting, self.waiting = self.waiting, []
            for act in waiting:
                act()


def begun() -> tuple[Loop, Turn, list[str]]:
    loop = Loop()
    return loop, Turn(loop), []  # type: ignore[arg-type]  # the fake has all that the scheduler uses


def test_what_follows_is_done_at_once_and_what_gathers_comes_last() -> None:
    loop, made, done = begun()

    def answer() -> None:
        done.append("answer")
        made.soon(lambda: done.append("follow-up"))

    made.last(lambda: done.append("send"))
    made.soon(answer)
    made.soon(lambda: done.append("another"))
    assert not done
    loop.run()
    assert (done, loop.turns) == (["answer", "another", "follow-up", "send"], 1)


def test_what_no_other_waits_for_comes_when_all_has_gone_out() -> None:
    loop, made, done = begun()
    made.after(lambda: done.append("tidy up"))
    made.last(lambda: done.append("send"))
    made.soon(lambda: made.last(lambda: done.append("send more")))
    loop.run()
    assert (done, loop.turns) == (["send", "send more", "tidy up"], 1)


def test_what_the_loop_itself_calls_needs_no_other_turn() -> None:
    loop, made, done = begun()
    made.now(lambda: made.soon(lambda: done.append("follow-up")))
    assert (done, loop.turns) == (["follow-up"], 0)
    made.soon(lambda: done.append("queued first"))
    made.now(lambda: done.append("queued second"))
    assert len(done) == 1
    loop.run()
    assert (done[1:], loop.turns) == (["queued first", "queued second"], 1)


def test_who_fails_is_told_of_and_keeps_nobody_from_his_turn() -> None:
    loop, made, done = begun()
    made.soon(lambda: done.append(str(1 // 0)))
    made.soon(lambda: done.append("next"))
    with pytest.raises(ZeroDivisionError):
        loop.run()
    loop.run()
    assert done == ["next"]


def test_who_never_ends_does_not_keep_the_sockets_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "CALLBACKS_PER_ITERATION_MAX", 10)
    loop, made, done = begun()

    def again() -> None:
        done.append("")
        if len(done) < 25:
            made.soon(again)

    made.soon(again)
    loop.run()
    assert (len(done), loop.turns) == (25, 3)


def test_all_who_use_a_loop_share_its_turns() -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        assert turn_of(loop) is turn_of(loop)

    asyncio.run(scenario())
