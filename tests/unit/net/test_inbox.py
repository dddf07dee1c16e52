"""Tests for delivering the messages of a call to a callback as they arrive."""

import asyncio

import pytest

from rocinante.net.connection import MessageReceived
from rocinante.net.transport import ReceivedMessageQueue


def message_event(text: bytes, *, held: int = 1, last: bool = False) -> MessageReceived:
    return MessageReceived(1, text, held, last)


async def run_ready_tasks() -> None:
    """Yields to the event loop so that all runnable tasks can proceed."""
    for _ in range(3):
        await asyncio.sleep(0)


def test_message_is_delivered_synchronously_and_frees_flow_control_window() -> None:
    async def scenario() -> None:
        released: list[bytes] = []
        delivered: list[bytes] = []
        inbox = ReceivedMessageQueue(lambda event: released.append(event.message))
        inbox.put(message_event(b"before"))
        task = asyncio.create_task(inbox.for_each(delivered.append))
        await run_ready_tasks()
        inbox.put(message_event(b"now"))
        assert delivered == released == [b"before", b"now"], "delivery must not wait for a task to wake up"
        inbox.put(message_event(b"last", held=0, last=True))
        await task
        assert (delivered[-1], released) == (b"last", [b"before", b"now"])

    asyncio.run(scenario())


def test_callback_error_stops_delivery_and_propagates() -> None:
    async def scenario() -> None:
        delivered: list[int] = []
        inbox = ReceivedMessageQueue(lambda _event: None)
        task = asyncio.create_task(inbox.for_each(lambda raw: delivered.append(int(raw))))
        await run_ready_tasks()
        for text in (b"1", b"no number", b"3"):
            inbox.put(message_event(text))
        with pytest.raises(ValueError, match="no number"):
            await task
        assert delivered == [1]

    asyncio.run(scenario())


def test_canceled_consumer_receives_no_more_messages() -> None:
    async def scenario() -> None:
        delivered: list[bytes] = []
        inbox = ReceivedMessageQueue(lambda _event: None)
        task = asyncio.create_task(inbox.for_each(delivered.append))
        await run_ready_tasks()
        task.cancel()
        inbox.put(message_event(b"late"))
        await asyncio.gather(task, return_exceptions=True)
        assert not delivered
        assert await inbox.next_message() == b"late"

    asyncio.run(scenario())


def test_paused_consumer_leaves_messages_under_flow_control() -> None:
    async def scenario() -> None:
        released: list[bytes] = []
        inbox = ReceivedMessageQueue(lambda event: released.append(event.message))
        task = asyncio.create_task(inbox.for_each(b"pause".__eq__))
        await run_ready_tasks()
        for text in (b"pause", b"a", b"pause"):
            inbox.put(message_event(text))
        inbox.put(message_event(b"b", last=True))
        assert await task
        assert released == [b"pause"]
        assert await inbox.for_each(b"pause".__eq__)
        assert released == [b"pause", b"a", b"pause"]
        assert not await inbox.for_each(b"pause".__eq__)
        assert released[-1] == b"b"

    asyncio.run(scenario())
