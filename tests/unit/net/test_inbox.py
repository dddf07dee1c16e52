"""Tests for delivering the messages of a call to a callback as they arrive."""

from __future__ import annotations

import asyncio

import pytest

from rocinante.net.connection import MessageCame
from rocinante.net.transport import Inbox


def message(text: bytes, *, held: int = 1, last: bool = False) -> MessageCame:
    return MessageCame(1, text, held, last)


async def settle() -> None:
    """Yields to the event loop so that all runnable tasks can proceed."""
    for _ in range(3):
        await asyncio.sleep(0)


def test_each_message_is_taken_when_it_comes_and_makes_room_then() -> None:
    async def scenario() -> None:
        released: list[bytes] = []
        taken: list[bytes] = []
        inbox = Inbox(lambda event: released.append(event.message))
        inbox.put(message(b"before"))
        task = asyncio.create_task(inbox.each(taken.append))
        await settle()
        inbox.put(message(b"now"))
        assert taken == released == [b"before", b"now"], "delivery must not wait for a task to wake up"
        inbox.put(message(b"last", held=0, last=True))
        await task
        assert (taken[-1], released) == (b"last", [b"before", b"now"])

    asyncio.run(scenario())


def test_what_cannot_be_taken_is_the_last_and_is_told_where_it_is_waited_for() -> None:
    async def scenario() -> None:
        taken: list[int] = []
        inbox = Inbox(lambda _event: None)
        task = asyncio.create_task(inbox.each(lambda raw: taken.append(int(raw))))
        await settle()
        for text in (b"1", b"no number", b"3"):
            inbox.put(message(text))
        with pytest.raises(ValueError, match="no number"):
            await task
        assert taken == [1]

    asyncio.run(scenario())


def test_who_is_cancelled_takes_nothing_more() -> None:
    async def scenario() -> None:
        taken: list[bytes] = []
        inbox = Inbox(lambda _event: None)
        task = asyncio.create_task(inbox.each(taken.append))
        await settle()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        inbox.put(message(b"late"))
        assert not taken
        assert await inbox.next() == b"late"

    asyncio.run(scenario())
