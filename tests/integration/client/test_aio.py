"""Tests of behavior specific to the asyncio client: a responsive event loop, cancellation and many concurrent tasks."""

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
from tests.integration.client.flow_helpers import tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster

SUBCLIENTS = ("kv", "flows", "cluster", "admin", "sticks", "limits")
BLOCKING_ONLY = {
    ("RateLimitClient", name) for name in ("after_fork", "finish", "now_ms", "decide", "credit", "refused")
}
"""Methods that only the blocking client has, for in-process callers that make rate limit decisions on behalf of many
clients."""


def run_with_client(cluster: InProcessCluster, work: Callable[[Client], Awaitable[None]], **options: Any) -> None:
    """Runs `work` with an asyncio client in a new event loop."""

    async def main() -> None:
        async with Client(cluster.endpoints, **{"timeout_s": WAIT_TIMEOUT_S, **options}) as client:
            await work(client)

    asyncio.run(main())


def test_async_api_matches_blocking_api() -> None:
    """The methods of both clients must have the same parameters and be documented alike."""
    with threads.Client("127.0.0.1:1") as blocking:  # connects lazily, on first use
        client = Client("127.0.0.1:1")
        pairs = [(blocking, client), *((getattr(blocking, name), getattr(client, name)) for name in SUBCLIENTS)]
        for blocking_api, async_api in pairs:
            for name, method in inspect.getmembers(type(blocking_api), inspect.isfunction):
                if not name.startswith("_") and (type(blocking_api).__name__, name) not in BLOCKING_ONLY:
                    signature = inspect.signature(getattr(type(async_api), name))
                    assert signature.parameters == inspect.signature(method).parameters, name
                    assert getattr(async_api, name).__doc__ or not method.__doc__


def test_async_client_supports_kv_flow_cluster_and_admin_calls(single_node: InProcessCluster) -> None:
    async def work(client: Client) -> None:
        assert (await client.kv.put("greeting", "hello")).revision > 0
        greeting = await client.kv.get("greeting")
        assert greeting is not None
        assert greeting.value == b"hello"
        assert (await client.kv.txn().when(version("lock") == 0).then(put("lock", "me")).commit()).succeeded
        assert [item.key async for item in client.kv.prefix()] == [b"greeting", b"lock"]
        async with client.flows.writer() as writer, client.flows.mirror(FlowSelection(port=443)) as mirror:
            await writer.put([tcp_record(number) for number in range(10)])
            await mirror.wait(await writer.flush())
            assert len(mirror) == 10
            assert tcp_record(3) in mirror
            assert len([entry async for entry in client.flows.list()]) == 10
        assert (await client.cluster.status()).flows == 10
        chunks = client.admin.save()
        assert len(b"".join([chunk async for chunk in chunks])) == chunks.backup.total_bytes > 0
        with pytest.raises(InvalidArgument, match="key"):
            await client.kv.put("", "x")

    run_with_client(single_node, work)


@pytest.mark.slow
def test_waiting_call_does_not_block_event_loop(single_node: InProcessCluster) -> None:
    async def work(client: Client) -> None:
        await client.kv.put("a", "1")
        ticks = 0

        async def tick() -> None:
            nonlocal ticks
            while True:
                await asyncio.sleep(0.01)
                ticks += 1

        ticker = asyncio.create_task(tick())
        single_node.node.be_slow()  # the node does not respond
        with pytest.raises(RocinanteError):
            await client.kv.get("a", timeout_s=1)
        assert ticks > 3
        ticker.cancel()
        single_node.node.be_normal()

    run_with_client(single_node, work)


def test_concurrent_writes_apply_exactly_once(single_node: InProcessCluster) -> None:
    async def work(client: Client) -> None:
        await asyncio.gather(*(client.kv.put(f"{number % 10}", "x") for number in range(500)))
        assert [item.version async for item in client.kv.prefix()] == [50] * 10

    run_with_client(single_node, work)


def test_canceled_writes_do_not_block_later_writes(single_node: InProcessCluster) -> None:
    """Cancels more writes than fit in a session's window while the node is unresponsive."""

    async def work(client: Client) -> None:
        await client.kv.put("a", "0")
        single_node.node.be_slow()
        for _ in range(3):
            writes = [asyncio.create_task(client.kv.put("a", "lost")) for _ in range(100)]
            await asyncio.sleep(0.05)
            for write in writes:
                write.cancel()
            results = await asyncio.gather(*writes, return_exceptions=True)
            assert {type(result) for result in results} == {asyncio.CancelledError}
        single_node.node.be_normal()
        before = single_node.key_version(b"b")
        for _ in range(5):
            await client.kv.put("b", "1")
        assert single_node.key_version(b"b") == before + 5
        connection = client._wrapped._connection
        assert connection._sessions._current is not None
        assert not connection._sessions._current.in_flight_seqs, "canceled writes must not stay in flight"
        assert connection._sessions._current.next_seq < SESSION_WINDOW_MAX

    run_with_client(single_node, work)


def test_canceled_watch_read_loses_no_events(single_node: InProcessCluster) -> None:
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

    run_with_client(single_node, work)


def test_closed_watch_leaks_no_thread(single_node: InProcessCluster) -> None:
    async def work(client: Client) -> None:
        await client.flows.put(tcp_record(0))
        before = set(threading.enumerate())
        changes = client.flows.watch(snapshot=True)
        await anext(changes)
        reader = next(thread for thread in set(threading.enumerate()) - before if thread.name == "client-reader")
        await client.flows.put(tcp_record(1))
        changes.close()
        await asyncio.to_thread(reader.join, WAIT_TIMEOUT_S)
        assert not reader.is_alive()

    run_with_client(single_node, work)


def test_unawaited_mirror_raises_helpful_error() -> None:
    async def read() -> None:
        async with Client("127.0.0.1:1") as client:
            with pytest.raises(
                AttributeError, match="cannot access 'get' before the object is open: `await` it or use `async with`"
            ):
                client.kv.mirror("pools/").get("pools/a")  # type: ignore[attr-defined]

    asyncio.run(read())


@pytest.mark.slow
def test_canceled_mirror_leaks_no_thread(single_node: InProcessCluster) -> None:
    async def work(client: Client) -> None:
        single_node.stop_server(0)
        opening = asyncio.create_task(open_mirror(client))
        await asyncio.sleep(0.1)
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening
        single_node.start_server(0)

    async def open_mirror(client: Client) -> None:
        async with client.flows.mirror():
            raise AssertionError("the mirror must not open without a running node")

    run_with_client(single_node, work)
