"""Tests of the broadcast that serves live watches: order, sharing, pacing and slow clients."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from rocinante.errors import OutOfRange, Unavailable
from rocinante.pb.v1 import stick_pb2 as pb
from rocinante.ratelimit import COUNTS_TABLE
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch import broadcast
from rocinante.server.api.grpc.watch.stick_tables import StickTableView, UncommittedEntries
from rocinante.server.node.persistence.watch_dispatcher import WatchDispatcher
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.commands import StickTableChange
from tests.support.event_loop import on_event_loop
from tests.unit.server.watch_helpers import RecordingCall


class Node:
    """A broadcast on a real watch history. The batch of each entry is its log index."""

    def __init__(self):
        self.hub = WatchDispatcher()
        self.index = 3
        self.hub.reset(self.index)
        shared = SimpleNamespace(now_s=asyncio.get_running_loop().time, node=SimpleNamespace(state=StateMachine()))
        self.broadcast = broadcast.WatchBroadcast(shared)

    def join(self, reader="", from_index=0, view_class=StickTableView):
        member = broadcast.BroadcastMember(RecordingCall(), reader)
        source = self.hub.watch(from_index, self.index)
        view = view_class(COUNTS_TABLE.name, cleared=False)
        has_joined = self.broadcast.join(member, view, source, reported_index=source.index, heartbeats=False)
        source.close()
        return member if has_joined else None

    def commit(self):
        self.index += 1
        change = StickTableChange(COUNTS_TABLE, b"", "", b"%d" % self.index)
        self.hub.publish(AppliedEvents(self.index, (), (), 0, sticks=(change,)))

    def start_write(self, batch, reader=""):
        message = pb.StickBatch(batch=batch, index=self.index, early=True)
        self.broadcast.send_uncommitted(UncommittedEntries(COUNTS_TABLE.name, message), reader)


@on_event_loop
async def test_idle_broadcast_sends_one_encoding_to_all_members_immediately():
    node = Node()
    members = [node.join() for _ in range(200)]
    node.commit()
    await asyncio.sleep(0)
    assert members[0].call.batches == [b"4"]
    assert all(member.call.responses[0] is members[0].call.responses[0] for member in members)


@pytest.mark.parametrize(("member_count", "responses"), [(constants.WATCH_UNPACED_SENDS, 10), (200, 2)])
@on_event_loop
async def test_only_many_members_get_coalesced_responses(member_count, responses, monkeypatch):
    monkeypatch.setattr(constants, "WATCH_SENDS_PER_S", 1)
    monkeypatch.setattr(constants, "WATCH_PAUSE_S_MAX", 100)
    node = Node()
    members = [node.join() for _ in range(member_count)]
    for _ in range(10):
        node.commit()
        await asyncio.sleep(0)
    node.broadcast.send_heartbeat(b"")  # ends the pause
    assert members[-1].call.batches == [b"%d" % index for index in range(4, 14)]
    assert len(members[-1].call.responses) == responses


@pytest.mark.parametrize(
    ("members", "other_watchers", "entries", "is_needed"),
    [(200, 0, 500, False), (200, 0, 5, True), (200, 1, 500, True), (constants.WATCH_UNPACED_SENDS, 0, 500, True)],
    ids=["busy fleet", "quiet fleet", "fleet and key watch", "few mirrors"],
)
@on_event_loop
async def test_only_a_busy_fleet_does_without_commit_notices(members, other_watchers, entries, is_needed):
    node = Node()
    for _ in range(members):
        node.join()
    for _ in range(members + other_watchers):
        node.hub.watch(0, node.index).pause()
    assert node.hub.needs_commit_notices(1.0)
    for _ in range(entries):
        node.commit()
    assert node.hub.needs_commit_notices(2.0) == is_needed
    assert node.hub.needs_commit_notices(3.0)


@on_event_loop
async def test_members_get_each_change_once_whenever_they_join(monkeypatch):
    monkeypatch.setattr(constants, "WATCH_DRAIN_ENTRIES_MAX", 3)
    rng = random.Random(1)
    node = Node()
    starts = {}
    for _ in range(300):
        node.commit()
        start = max(3, node.index - rng.randrange(4))
        if rng.random() < 0.3 and (member := node.join(from_index=start)):
            starts[member] = start
        if rng.random() < 0.3:
            node.broadcast.send_heartbeat(b"")
    for _ in range(100):
        node.broadcast.send_heartbeat(b"")
    assert len(starts) > 30
    for member, start in starts.items():
        assert member.call.batches == [b"%d" % index for index in range(start + 1, node.index + 1)]
    assert len({member.group for member in starts}) == 1


@on_event_loop
async def test_slow_member_is_released_at_the_end_of_its_backlog(monkeypatch):
    monkeypatch.setattr(constants, "WATCH_BACKLOG_BYTES_MAX", 1000)
    node = Node()
    slow, fast = node.join(), node.join()
    slow.call.is_writable = False
    for _ in range(20):
        node.commit()
        await asyncio.sleep(0)
    await slow.write_backlog()
    assert slow.group is None
    assert 3 < slow.last_index < 10
    assert slow.call.batches == [b"%d" % index for index in range(4, slow.last_index + 1)]
    assert len(fast.call.batches) == 20


@on_event_loop
async def test_replaced_state_ends_members_and_closes_the_cursor():
    node = Node()
    member = node.join()
    node.hub.reset(9)
    await asyncio.sleep(0)
    assert isinstance(member.error, OutOfRange)
    assert not node.hub.forks


@pytest.mark.parametrize("is_writable", [True, False], ids=["idle", "backpressured"])
@on_event_loop
async def test_uncommitted_change_is_ordered_among_committed_events(is_writable):
    """This is the common case, because writers start their next write as soon as the previous one is committed."""
    node = Node()
    member = node.join()
    member.call.is_writable = is_writable
    node.commit()
    node.start_write(b"5 or later")
    assert member.call.batches == ([b"4", b"5 or later"] if is_writable else [])
    member.call.is_writable = True
    node.commit()
    node.start_write(b"6 or later")
    node.commit()
    await asyncio.sleep(0)
    await member.write_backlog()
    assert member.call.batches == [b"4", b"5 or later", b"5", b"6 or later", b"6"]


@on_event_loop
async def test_uncommitted_change_is_dropped_if_it_would_overtake_committed_ones(monkeypatch):
    monkeypatch.setattr(constants, "WATCH_DRAIN_ENTRIES_MAX", 1)
    node = Node()
    member = node.join()
    node.commit()
    node.commit()
    node.start_write(b"6 or later")
    await asyncio.sleep(0)
    assert member.call.batches == [b"4", b"5"]


@on_event_loop
async def test_writer_does_not_receive_own_uncommitted_entries(monkeypatch):
    yields = []
    monkeypatch.setattr(broadcast, "yield_cpu", lambda: yields.append(True))
    node = Node()
    own = node.join("me")
    node.start_write(b"for nobody", "me")
    assert not yields
    others = [node.join("you"), node.join()]
    node.start_write(b"mine", "me")
    node.start_write(b"of an older client")
    assert own.call.batches == [b"of an older client"]
    assert [member.call.batches for member in others] == 2 * [[b"mine", b"of an older client"]]
    assert len(yields) == 2


def run_out_of_memory(*_arguments, **_options):
    raise MemoryError


@pytest.mark.parametrize("step", ["is_slow_to_encode", "encode_changes", "encode_uncommitted", "try_write"])
@on_event_loop
async def test_error_in_one_watch_ends_only_that_watch(step, caplog):
    node = Node()
    if step == "try_write":
        failing = node.join()
        failing.call.try_write = run_out_of_memory
    else:
        failing = node.join(view_class=type("FailingView", (StickTableView,), {step: run_out_of_memory}))
    other = node.join()
    node.commit()
    node.start_write(b"early")
    node.commit()
    await asyncio.sleep(0)
    assert (other.call.batches, other.error) == ([b"4", b"early", b"5"], None)
    assert failing.call.batches == ([b"4"] if step == "encode_uncommitted" else [])
    assert failing.group is None
    assert isinstance(failing.error, Unavailable)
    assert "MemoryError" in caplog.text


@on_event_loop
async def test_error_in_the_shared_cursor_ends_its_watches_without_a_gap(monkeypatch):
    node = Node()
    member = node.join()
    node.commit()
    with monkeypatch.context() as patch:
        patch.setattr(broadcast, "EntryRun", lambda source: run_out_of_memory(source.get(0.0)))
        await asyncio.sleep(0)
    resumed = node.join(from_index=3)
    node.commit()
    await asyncio.sleep(0)
    assert isinstance(member.error, Unavailable)
    assert (member.call.batches, resumed.call.batches) == ([], [b"4", b"5"])


@on_event_loop
async def test_burst_of_other_changes_reports_index_before_progress_interval():
    node = Node()
    member = node.join()
    for index in range(4, 9):
        node.hub.publish(AppliedEvents(index, (), (), constants.WATCH_IDLE_PROGRESS_BYTES // 2))
        await asyncio.sleep(0)
    assert [pb.WatchSticksResponse.FromString(raw).index for raw in member.call.responses] == [5, 7]
