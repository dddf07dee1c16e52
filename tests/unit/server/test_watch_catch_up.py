"""Tests watches that catch up together from a node's history."""

import asyncio
from types import SimpleNamespace

import pytest

from rocinante.pb.v1 import flow_pb2
from rocinante.pb.v1 import stick_pb2 as pb
from rocinante.ratelimit import COUNTS_TABLE
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.flows import FlowView
from rocinante.server.api.grpc.watch.stick_tables import StickTableView
from rocinante.server.api.grpc.watch.stream import WatchOptions, WatchPool, _WatchStream
from rocinante.server.node.persistence.watch_dispatcher import WatchDispatcher
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.commands import StickTableChange
from tests.support.event_loop import on_event_loop

LAST_INDEX = 60
ENTRY_BYTES = 100
CACHE_BYTES = 20 * ENTRY_BYTES


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(constants, "WATCH_DRAIN_ENTRIES_MAX", 4)
    monkeypatch.setattr(constants, "WATCH_CATCH_UP_CACHE_BYTES", CACHE_BYTES)


async def catch_up_together(*watches, heartbeat=b""):
    """Returns the responses of each (first index, table name). The batch of each entry is its log index."""
    history = WatchDispatcher()
    history.reset(1)
    sources = [history.watch(start, LAST_INDEX) for start, _ in watches]
    for index in range(2, LAST_INDEX + 1):
        change = StickTableChange(COUNTS_TABLE, b"", "", b"%d" % index)
        history.publish(AppliedEvents(index, (), (), ENTRY_BYTES, sticks=(change,)))
    pool = WatchPool(SimpleNamespace(now_s=asyncio.get_running_loop().time, node=SimpleNamespace(state=StateMachine())))

    async def catch_up(source, start, table):
        responses = []

        async def write_bytes(response):
            assert pool.catch_up_cache.size_bytes <= CACHE_BYTES
            responses.append(response)
            if len(responses) == 3:
                pool.heartbeats.latest = heartbeat
            await asyncio.sleep(0)

        options = WatchOptions(from_index=start, history=b"", snapshot=False, reader="", heartbeats=bool(heartbeat))
        view = StickTableView(table, cleared=False)
        await _WatchStream(pool, SimpleNamespace(write_bytes=write_bytes), view, options)._catch_up(source)
        return responses

    results = await asyncio.gather(*(catch_up(source, *watch) for source, watch in zip(sources, watches, strict=True)))
    assert pool.catch_up_cache.size_bytes == 0
    return results


def list_indexes(responses):
    return [int(batch.batch) for raw in responses for batch in pb.WatchSticksResponse.FromString(raw).batches]


def test_watches_at_one_position_share_their_responses():
    results = asyncio.run(catch_up_together(*[(3, COUNTS_TABLE.name)] * 20))
    assert all(list_indexes(responses) == list(range(4, LAST_INDEX + 1)) for responses in results)
    assert all(responses[5] is results[0][5] for responses in results)


def test_each_watch_receives_only_its_own_changes_once():
    starts = range(1, 12)
    *results, other = asyncio.run(catch_up_together(*((start, COUNTS_TABLE.name) for start in starts), (11, "other")))
    assert list(map(list_indexes, results)) == [list(range(start + 1, LAST_INDEX + 1)) for start in starts]
    assert list_indexes(other) == []


def test_heartbeat_does_not_wait_for_the_end_of_shared_responses():
    heartbeat = b"heartbeat"
    for responses in asyncio.run(catch_up_together(*[(3, COUNTS_TABLE.name)] * 3, heartbeat=heartbeat)):
        (position,) = (number for number, response in enumerate(responses) if response.endswith(heartbeat))
        assert position <= 3


def test_watch_without_matches_receives_its_index_while_it_catches_up():
    (responses,) = asyncio.run(catch_up_together((48, "other")))
    assert [pb.WatchSticksResponse.FromString(raw).index for raw in responses] == [52, 56, LAST_INDEX]


@on_event_loop
async def test_filtered_watch_receives_index_of_entry_that_overflows_its_backlog():
    """Otherwise it would resume from an index that no node retains after a burst of such entries."""
    history = WatchDispatcher()
    history.reset(1)
    source = history.watch(1, 1)
    indexes = []

    async def write_bytes(response):
        indexes.append(flow_pb2.WatchFlowsResponse.FromString(response).index)

    shared = SimpleNamespace(
        now_s=lambda: 0.0,
        node=SimpleNamespace(state=StateMachine()),
        offload=asyncio.to_thread,
        leader_loss=SimpleNamespace(wait_idle=lambda wake, _timeout_s, _metadata: wake.wait(10)),
    )
    ctx = SimpleNamespace(incoming=None, metadata=(), write_bytes=write_bytes)
    view = FlowView.from_request(flow_pb2.WatchFlowsRequest(filter=flow_pb2.FlowFilter(port=[443])))
    options = WatchOptions(from_index=1, history=b"", snapshot=False, reader="")
    history.publish(AppliedEvents(2, (), (), constants.WATCH_BACKLOG_BYTES_MAX + 1))
    await _WatchStream(WatchPool(shared), ctx, view, options)._follow_broadcast(source)
    assert indexes == [2]
