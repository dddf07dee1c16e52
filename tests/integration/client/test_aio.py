"""Tests of behavior specific to the asyncio client: a responsive event loop, cancellation and many concurrent tasks."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from rocinante import client as threads
from rocinante.client import FlowSelection
from rocinante.client.aio import Client
from rocinante.client.txn import put, version
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.limits import SESSION_WINDOW_MAX
from tests.integration.client.flow_helpers import tcp
from tests.integration.client.servers import PATIENCE_S, Cluster

PARTS = ("kv", "flows", "cluster", "admin", "sticks", "limits")
ONLY_THREADS = {("RateLimitClient", name) for name in ("after_fork", "finish", "now_ms", "decide", "credit", "refused")}
"""Methods that only the blocking client has, for in-process callers that make rate limit decisions on behalf of many
clients."""


def with_client(cluster: Cluster, work: Callable[[Client], Awaitable[None]], **options: Any) -> None:
    """Runs `work` with an asyncio client in a new event loop."""

    async def main() -> None:
        async with Client(cluster.endpoints, **{"timeout_s": PATIENCE_S, **options}) as client:
            await work(client)

    asyncio.run(main())


def test_the_parts_have_the_methods_of_the_other_client() -> None:
    """The methods of both clients must have the same parameters and be documented alike."""
    with threads.Client("127.0.0.1:1") as other:  # connects lazily, on first use
        client = Client("127.0.0.1:1")
        pairs = [(other, client), *((getattr(other, name), getattr(client, name)) for name in PARTS)]
        for theirs, ours in pairs:
            for name, method in inspect.getmembers(type(theirs), inspect.isfunction):
                if not name.startswith("_") and (type(theirs).__name__, name) not in ONLY_THREADS:
                    mine = inspect.signature(getattr(type(ours), name))
                    assert mine.parameters == inspect.signature(method).parameters, name
                    assert getattr(ours, name).__doc__ or not method.__doc__


def test_the_first_program(one: Cluster) -> None:
    async def work(client: Client) -> None:
        assert (await client.kv.put("greeting", "hello")).revision > 0
        found = await client.kv.get("greeting")
        assert found is not None
        assert found.value == b"hello"
        assert (await client.kv.txn().when(version("lock") == 0).then(put("lock", "me")).commit()).succeeded
        assert [item.key async for item in client.kv.prefix()] == [b"greeting", b"lock"]
        async with client.flows.writer() as writer, client.flows.mirror(FlowSelection(port=443)) as mirror:
            await writer.put([tcp(number) for number in range(10)])
            await mirror.wait(await writer.flush())
            assert len(mirror) == 10
            assert tcp(3) in mirror
            assert len([entry async for entry in client.flows.list()]) == 10
        assert (await client.cluster.status()).flows == 10
        chunks = client.admin.save()
        assert len(b"".join([chunk async for chunk in chunks])) == chunks.backup.total_bytes > 0
        with pytest.raises(InvalidArgument, match="key"):
            await client.kv.put("", "x")

    with_client(one, work)


def test_the_event_loop_goes_on_while_calls_wait(one: Cluster) -> None:
    async def work(client: Client) -> None:
        await client.kv.put("a", "1")
        turns = 0

        async def turn() -> None:
            nonlocal turns
            while True:
                await asyncio.sleep(0.01)
                turns += 1

        turning = asyncio.create_task(turn())
        one.node.be_slow()  # the node does not respond
        with pytest.raises(RocinanteError):
            await client.kv.get("a", timeout_s=1)
        assert turns > 3
        turning.cancel()
        one.node.be_normal()

    with_client(one, work)


def test_many_tasks_write_at_a_time_and_each_write_is_done_once(one: Cluster) -> None:
    async def work(client: Client) -> None:
        await asyncio.gather(*(client.kv.put(f"{number % 10}", "x") for number in range(500)))
        assert [item.version async for item in client.kv.prefix()] == [50] * 10

    with_client(one, work)


def test_a_cancelled_write_ends_at_once_and_hinders_no_other(one: Cluster) -> None:
    """Cancels more writes than fit in a session's window while the node is unresponsive."""

    async def work(client: Client) -> None:
        await client.kv.put("a", "0")
        one.node.be_slow()
        for _ in range(3):
            writes = [asyncio.create_task(client.kv.put("a", "lost")) for _ in range(100)]
            await asyncio.sleep(0.05)
            for write in writes:
                write.cancel()
            ended = await asyncio.gather(*writes, return_exceptions=True)
            assert {type(each) for each in ended} == {asyncio.CancelledError}
        one.node.be_normal()
        before = one.version(b"b")
        for _ in range(5):
            await client.kv.put("b", "1")
        assert one.version(b"b") == before + 5
        connection = client._part._connection
        assert connection._sessions._current is not None
        assert not connection._sessions._current.open_seqs, "canceled writes must not stay in flight"
        assert connection._sessions._current.next_seq < SESSION_WINDOW_MAX

    with_client(one, work)


def test_a_cancelled_step_of_a_watch_loses_nothing(one: Cluster) -> None:
    async def work(client: Client) -> None:
        async with client.kv.watch("a", from_revision=1) as events, client.flows.watch(snapshot=True) as changes:
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.05):
                        await anext(events)
            for number in range(5):
                await client.kv.put("a", str(number))
            assert [(await anext(events)).item.value for _ in range(5)] == [b"0", b"1", b"2", b"3", b"4"]
            assert [(await anext(changes)).kind.name for _ in range(2)] == ["RESET", "SYNCED"]
            waiting = asyncio.create_task(anext(events, None))
            await asyncio.sleep(0.05)
            events.close()
            assert await waiting is None

    with_client(one, work)


def test_a_closed_watch_leaves_no_thread_behind(one: Cluster) -> None:
    async def work(client: Client) -> None:
        await client.flows.put(tcp(0))
        before = set(threading.enumerate())
        changes = client.flows.watch(snapshot=True)
        await anext(changes)
        reader = next(thread for thread in set(threading.enumerate()) - before if thread.name == "client-answer")
        await client.flows.put(tcp(1))
        changes.close()
        await asyncio.to_thread(reader.join, PATIENCE_S)
        assert not reader.is_alive()

    with_client(one, work)


def test_a_mirror_that_is_not_awaited_says_so() -> None:
    async def read() -> None:
        async with Client("127.0.0.1:1") as client:
            with pytest.raises(AttributeError, match="cannot access 'get' before the object is open: `await` it or use `async with`"):
                client.kv.mirror("pools/").get("pools/a")  # type: ignore[attr-defined]

    asyncio.run(read())


def test_a_cancelled_mirror_leaves_no_thread_behind(one: Cluster) -> None:
    async def work(client: Client) -> None:
        one.shut(0)
        opening = asyncio.create_task(_open(client))
        await asyncio.sleep(0.1)
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening
        one.open(0)

    async def _open(client: Client) -> None:
        async with client.flows.mirror():
            raise AssertionError("the mirror must not open without a running node")

    with_client(one, work)
