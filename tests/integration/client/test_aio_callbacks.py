"""Tests that no method of the asyncio client blocks its event loop, or ignores a coroutine function."""

import asyncio
import inspect
import re
import threading
import time
from contextlib import suppress

import pytest

from rocinante.client import aio
from rocinante.client.aio.bridge import AsyncWrapper
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.formats.agents import AgentView
from rocinante.pb.v1.link_pb2 import ControlLinkResponse
from rocinante.stick_tables.table import KeyType, StickTable
from tests.integration.client.flow_helpers import tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.support.ports import free_port


async def change_key(client, callback):
    async with client.kv.mirror("a/", on_change=callback):
        await client.kv.put("a/1", "")
        await callback.called.wait()


async def lose_lock(client, callback):
    lock = client.kv.lock("lock", ttl=2, on_lost=callback)
    await lock.acquire()
    lock._wrapped._lease._valid_until_s = 0
    await callback.called.wait()
    with suppress(RocinanteError):
        await lock.release()


async def change_flow(client, callback):
    async with client.flows.mirror(on_change=callback):
        await client.flows.put(tcp_record(1))
        await callback.called.wait()


async def write_flow(client, callback):
    async with client.flows.writer(on_batch=callback) as writer:
        await writer.put(tcp_record(1))
        await callback.called.wait()


async def delete_flows(client, callback):
    await client.flows.delete_where(everything=True, on_progress=callback)


async def cut_flow(client, callback):
    await client.flows.put(tcp_record(1))
    await client.flows.cut(tcp_record(1).original, on_progress=callback)


async def replace_assignment(client, callback):
    async with client.flows.affinity(on_conflict=callback) as affinity:
        await affinity.wait()
        await affinity.get_or_assign(tcp_record(7).original, lambda: "10.9.9.9:80")
        await client.flows.put(tcp_record(7, backend="10.9.9.8:80"))
        await callback.called.wait()


async def check_backend(client, callback):
    async with client.backends.track("web", ["10.0.0.5:80"], check=callback):
        await callback.called.wait()


async def pause_link(client, callback):
    client._wrapped._connection.read = lambda *_: ControlLinkResponse()  # the node has no link
    await client.control_link("dc2", "pause", on_step=callback)


CALLBACK_USES = {
    "AsyncKv.mirror": change_key,
    "AsyncKv.lock": lose_lock,
    "AsyncFlows.mirror": change_flow,
    "AsyncFlows.writer": write_flow,
    "AsyncFlows.delete_where": delete_flows,
    "AsyncFlows.cut": cut_flow,
    "AsyncFlows.affinity": replace_assignment,
    "AsyncBackends.track": check_backend,
    "Client.control_link": pause_link,
}


def list_apis(client):
    return client, client.kv, client.flows, client.backends, client.sticks, client.limits, client.cluster, client.admin


def list_methods(api):
    return [(name, method) for name, method in inspect.getmembers(type(api), inspect.isfunction) if name[0] != "_"]


def test_table_has_every_method_that_takes_a_callback():
    found = {
        f"{type(api).__name__}.{name}"
        for api in list_apis(aio.Client("127.0.0.1:1"))
        for name, method in list_methods(api)
        if any(re.match("on_|check$", parameter) for parameter in inspect.signature(method).parameters)
    }
    assert found == CALLBACK_USES.keys()


@pytest.fixture
def blocking_calls(monkeypatch):
    """Lists the waits that begin in a thread with a running event loop."""
    calls = []

    def watch(owner, name):
        original = getattr(owner, name)

        def call(*arguments, **options):
            caller = inspect.currentframe().f_back
            while caller.f_code.co_filename == threading.__file__ and caller.f_code.co_name != "start":
                caller = caller.f_back
            is_brief = caller.f_code.co_name in ("start", "shutdown_default_executor") or arguments[-1:] == (0,)
            if asyncio._get_running_loop() and not is_brief:
                calls.append(f"{name} in {caller.f_code.co_qualname}")
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, call)

    for owner, name in (time, "sleep"), (threading.Condition, "wait"), (threading.Thread, "join"):
        watch(owner, name)
    return calls


@pytest.mark.parametrize("method", CALLBACK_USES)
def test_coroutine_callback_runs_in_the_event_loop(single_node, blocking_calls, method):
    async def main():
        async def callback(*_):
            await asyncio.sleep(0)
            assert asyncio.get_running_loop() is loop
            callback.called.set()

        loop, callback.called = asyncio.get_running_loop(), asyncio.Event()
        async with asyncio.timeout(WAIT_TIMEOUT_S), aio.Client(single_node.endpoints) as client:
            await CALLBACK_USES[method](client, callback)
            assert callback.called.is_set()

    asyncio.run(main())
    assert not blocking_calls


def test_coroutine_function_is_rejected_outside_an_event_loop(client):
    async def callback(_change):
        pass

    with pytest.raises(InvalidArgument, match="on_change: is a coroutine function"):
        client.kv.mirror(on_change=callback)


ARGUMENTS = {
    "key": "a",
    "value": "b",
    "name": "a",
    "table": "a",
    "service": "web",
    "place": "dc2",
    "datacenter": "dc2",
    "address": "10.0.0.5:80",
    "backends": ["10.0.0.5:80"],
    "state": "draining",
    "revision": 1,
    "ttl": 10,
    "fields": "backend",
    "order": "bytes",
    "view": AgentView("haproxy", "lb1"),
    "endpoint": "127.0.0.1:1",
    "member": "node1",
}


@pytest.mark.slow
def test_no_method_blocks_the_event_loop_while_it_retries(blocking_calls):
    """Without a node, every request waits for its retries. Other tests cover the waits for a response."""

    async def call(api, name, method):
        parameters = list(inspect.signature(method).parameters.values())[1:]
        known = ARGUMENTS | {"action": "drill" if name == "move_traffic" else "pause"}
        known |= {"flows": tcp_record(1), "flow": tcp_record(1).original}
        known |= {"table": StickTable("a", KeyType.IPV4, 4, 0, ()), "entries": []} if method.__name__ == "put" else {}
        required = [item.name for item in parameters if item.default is item.empty and item.kind < item.VAR_KEYWORD]
        with suppress(RocinanteError):
            result = getattr(api, name)(**{item: known.get(item, 1) for item in required})
            if isinstance(result, AsyncWrapper) and hasattr(result, "wait"):
                await result.wait(0.3)
            if hasattr(result, "__anext__"):
                result = anext(result)
            elif isinstance(result, AsyncWrapper) and hasattr(result, "close"):
                result = result.close()
            if inspect.isawaitable(result):
                with suppress(TimeoutError):
                    await asyncio.wait_for(result, 1)

    async def main():
        async with aio.Client(f"127.0.0.1:{free_port()}", timeout_s=0.3) as client:
            skipped = "close", "refund"  # the one runs last, and the other never waits
            methods = [
                (api, *item) for api in list_apis(client) for item in list_methods(api) if item[0] not in skipped
            ]
            await asyncio.gather(*(call(*item) for item in methods))

    asyncio.run(main())
    assert not blocking_calls
