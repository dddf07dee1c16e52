"""Tests which deletions the broadcast sends to the watches that name a holder."""

import asyncio
import random
from itertools import groupby
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from rocinante.errors import InvalidArgument
from rocinante.flows import encode_batch
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.broadcast import BroadcastMember, WatchBroadcast
from rocinante.server.api.grpc.watch.flows import FlowView
from rocinante.server.api.grpc.watch.holders import Holder
from rocinante.server.node.persistence.watch_dispatcher import WatchDispatcher
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.holders import ALL_HOLDERS
from tests.support.event_loop import on_event_loop
from tests.unit.server.watch_helpers import RecordingCall
from tests.unit.state.holder_helpers import FIRST, SECOND, sign
from tests.unit.state.link_helpers import flow

HEARTBEAT = pb.WatchFlowsResponse(heartbeat=pb.WatchHeartbeat(index=1)).SerializeToString()


def make_deletion(*flows):
    """Each flow is given as its number, the mask of its holders, and the author of its deletion."""
    numbers, masks, authors = zip(*flows, strict=True)
    return FlowChangeEvent(
        FlowChangeKind.DELETE,
        "dc1",
        keys=FlowKeyBuffer(b"".join(flow(10 * number).key for number in numbers)),
        holders=np.array(masks, np.uint64).tobytes(),
        authors=np.array(authors, np.uint64).tobytes(),
    )


def make_move(*numbers):
    (batch,) = encode_batch([flow(10 * number, backend="10.0.0.1:80") for number in numbers])
    return FlowChangeEvent(FlowChangeKind.PUT, "dc1", batch, reassigned=batch)


def read_responses(member):
    return list(map(pb.WatchFlowsResponse.FromString, member.call.responses))


def read_changes(member):
    """Returns the log index and the content of each move and each deleted key."""
    events = [event for response in read_responses(member) for event in response.events]
    return [(event.index, item) for event in events for item in FlowKeyBuffer(event.packed_keys) or [event.batch]]


def group_deletions(changes):
    """Disregards the order of the consecutive deletions of a log entry."""
    return [sorted(group) for _, group in groupby(changes, lambda change: (change[0], len(change[1])))]


class Node:
    def __init__(self):
        self.hub = WatchDispatcher()
        self.index = 1
        self.hub.reset(self.index)
        shared = SimpleNamespace(now_s=asyncio.get_running_loop().time, node=SimpleNamespace(state=StateMachine()))
        shared.offload = lambda *call: asyncio.to_thread(*call)
        self.broadcast = WatchBroadcast(shared)

    def join(self, sessions=None, *, omits_own=False, **fields):
        holder = None if sessions is None else pb.FlowHolder(sessions=sessions, omits_own=omits_own)
        request = pb.WatchFlowsRequest(reassignments=True, holder=holder, **{"batches": True} | fields)
        member = BroadcastMember(RecordingCall(), "", Holder.from_request(request))
        source = self.hub.watch(0, self.index)
        view = FlowView.from_request(request)
        assert self.broadcast.join(member, view, source, reported_index=source.index, heartbeats=True)
        source.close()
        return member

    def commit(self, *changes):
        self.index += 1
        size_bytes = sum(len(change.raw_batch) for change in changes)
        self.hub.publish(AppliedEvents(self.index, (), changes, size_bytes))


@on_event_loop
async def test_holders_receive_their_part_of_the_general_watch():
    rng = random.Random(1)
    node = Node()
    sessions = [rng.getrandbits(64) for _ in range(12)]
    general = node.join()
    watches = []
    deleted = {}
    for _ in range(300):
        if rng.random() < 0.1:
            own, omits_own = rng.sample(sessions, rng.randrange(3)), rng.random() < 0.5
            watches.append((node.join(own, omits_own=omits_own, pieces=rng.random() < 0.5), own, omits_own, node.index))
        changes = []
        for _ in range(rng.randrange(4)):
            masks = [sign(*rng.sample(sessions, rng.choice([0, 1, 1, 2, 4]))) for _ in range(9)]
            flows = [
                (len(deleted) + offset, rng.choice([*masks, ALL_HOLDERS]), rng.choice([0, *sessions]))
                for offset in range(rng.randint(1, 3))
            ]
            deleted |= {flow(10 * number).key: rest for number, *rest in flows}
            deletion = make_deletion(*flows)
            changes.append(make_move(1) if rng.random() < 0.1 else deletion)
        node.commit(*changes)
        if rng.random() < 0.3:
            node.broadcast.send_heartbeat(rng.choice([b"", HEARTBEAT]))
    node.broadcast.send_heartbeat(HEARTBEAT)

    def is_expected(item, own, omits_own):
        mask, author = deleted.get(item, (ALL_HOLDERS, 0))
        is_holder = any(mask & sign(session) == sign(session) for session in own)
        return mask == ALL_HOLDERS or (is_holder and not (omits_own and author in own))

    for member, own, omits_own, start in watches:
        changes = [(index, item) for index, item in read_changes(general) if index > start]
        expected = [(index, item) for index, item in changes if is_expected(item, own, omits_own)]
        assert group_deletions(read_changes(member)) == group_deletions(expected)
        responses = read_responses(member)
        assert all(event.index <= response.index for response in responses for event in response.events)
        assert [response.index for response in responses] == sorted(response.index for response in responses)
        assert responses[-1].index == node.index


@on_event_loop
async def test_release_costs_one_response_in_a_large_fleet():
    rng = random.Random(1)
    node = Node()
    others = [node.join([rng.getrandbits(64)]) for _ in range(300)]
    author, holder = node.join([FIRST], omits_own=True), node.join([SECOND])
    node.commit(make_deletion((1, sign(FIRST), FIRST), (2, sign(FIRST, SECOND), FIRST)))
    await asyncio.sleep(0)
    assert read_changes(holder) == [(2, flow(20).key)]
    assert [member for member in (author, *others) if member.call.responses] == []


@on_event_loop
async def test_heartbeat_reaches_a_holder_with_a_deletion():
    node = Node()
    holder = node.join([FIRST])
    node.commit(make_deletion((1, sign(FIRST), 0)))
    node.broadcast.send_heartbeat(HEARTBEAT)
    (response,) = read_responses(holder)
    assert response.events
    assert response.HasField("heartbeat")


@on_event_loop
async def test_holder_receives_no_deletion_outside_its_filter():
    node = Node()
    holder = node.join([FIRST], filter=pb.FlowFilter(zone=9))
    node.commit(make_deletion((1, sign(FIRST), 0)))
    await asyncio.sleep(0)
    assert read_changes(holder) == []


@on_event_loop
async def test_slow_holder_leaves_the_broadcast_and_is_forgotten(monkeypatch):
    monkeypatch.setattr(constants, "WATCH_BACKLOG_BYTES_MAX", 1)
    node = Node()
    holder = node.join([FIRST])
    holder.call.is_writable = False
    node.commit(make_deletion((1, sign(FIRST), 0)))
    await asyncio.sleep(0)
    assert holder.group is None
    assert holder.last_index == node.index
    assert not node.broadcast._router._members


@pytest.mark.parametrize(("member_count", "is_paced"), [(constants.WATCH_UNPACED_SENDS, False), (300, True)])
@on_event_loop
async def test_only_a_fleet_pauses_after_omitted_deletions(member_count, is_paced):
    node = Node()
    for _ in range(member_count):
        node.join([])
    node.commit(make_deletion((1, 0, 0)))
    await asyncio.sleep(0)
    assert bool(node.broadcast._pacer._paused_until_s) == is_paced


@pytest.mark.parametrize(("moves", "is_offloaded"), [(1, False), (1000, True)])
@on_event_loop
async def test_only_many_moves_are_encoded_on_a_worker(moves, is_offloaded):
    node = Node()
    holder = node.join([FIRST], batches=False)
    node.commit(make_move(*range(1000))._replace(reassigned=b""), make_move(*range(moves)))
    with mock.patch.object(node.broadcast, "_encode_on_worker", wraps=node.broadcast._encode_on_worker) as offload:
        node.broadcast.send_heartbeat(b"")
    await holder.write_backlog()
    assert offload.called == is_offloaded
    assert sum(len(event.flows) for response in read_responses(holder) for event in response.events) == moves


@pytest.mark.parametrize(
    ("sessions", "reassignments", "message"),
    [([1], False, "requires reassignments"), ([0], True, "0 is not"), (range(1, 18), True, "at most 16")],
)
def test_invalid_holder_is_rejected(sessions, reassignments, message):
    request = pb.WatchFlowsRequest(reassignments=reassignments, holder=pb.FlowHolder(sessions=sessions))
    with pytest.raises(InvalidArgument, match=message):
        Holder.from_request(request)
