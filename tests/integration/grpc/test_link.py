"""Tests of the link service as seen by a subscribing datacenter. An interrupted full sync resumes where it stopped, and
stick entries, large deletes and the flows of a third datacenter are replicated correctly."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante import limits
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.flows.batch import decode_batch
from rocinante.flows.columnar import unpacked
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.link import LinkService
from rocinante.server.auth.principal import ANYBODY
from rocinante.state import bounds
from rocinante.state.command import Kind
from rocinante.state.links.commands import (
    KEYS_KIND,
    STICKS_KIND,
    ImportFlags,
    LinkSet,
    encode_changes,
    encode_import,
    encode_incarnation,
    encode_link_keys,
    encode_link_set,
    encode_sticks,
    read_changes,
)
from rocinante.state.replicated_keys.writes import Told, read_frame
from rocinante.state.sticks.commands import StickChange
from rocinante.state.sticks.commands import encode_put as encode_stick_put
from rocinante.state.sticks.link_codec import read_change
from rocinante.sticks import KeyType, StickTable, table_bytes
from rocinante.sticks.batch import StickEntry, encode_entries, read_columns
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.flow_commands import encode_put
from rocinante.tables.links import LinkPlace
from tests.integration.grpc.fake_puller import answers, first_answer
from tests.support.local_node import LocalNode

FLOWS, PIECE = 40, 8
Table = dict[bytes, int]


def put(node: LocalNode, numbers: Iterable[int], version: int) -> None:
    flows = [
        FlowRecord(FlowTuple(0, 6, bytes((10, 0, 0, number)), 1, bytes(4), 443), packets_original=version, updated_ms=1)
        for number in numbers
    ]
    for batch in encode_batch(flows):
        node.propose(Kind.FLOW_PUT, encode_put("dc1", batch)).result(30)


def taken(messages: Iterable[pb.PullResponse]) -> list[tuple[bytes, int]]:
    """Returns (flow, version) for every record in the responses."""
    return [
        (record.original.source, record.packets_original)
        for message in messages
        for kind, content in read_changes(memoryview(message.changes))
        if kind == FlowChange.PUT and content
        for record in decode_batch(unpacked(bytes(content)))
    ]


@pytest.mark.parametrize("history", [1_000, 1])
def test_what_was_sent_is_not_sent_again(monkeypatch: pytest.MonkeyPatch, history: int) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", PIECE)
    with LocalNode() as node:
        node.propose(Kind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        put(node, range(FLOWS), 1)
        first = asyncio.run(answers(node, None, lambda answer: len(taken([answer])) == PIECE))
        begun = taken(first)
        node.watch_events_max = history
        put(node, [0, FLOWS - 1], 2)  # one flow that has been sent and one that has not
        put(node, [FLOWS], 1)
        rest = asyncio.run(
            answers(node, None, lambda answer: answer.mode == pb.PullResponse.WHOLE, step=first[-1].step)
        )
        assert rest[0].changes, "an empty message would restart the full sync"
        sent = taken(rest)
        assert {flow for flow, _ in sent}.isdisjoint({flow for flow, _ in begun[1:]})
        table = dict(begun) | dict(sent)
        expected = {bytes((10, 0, 0, number)): 1 for number in range(FLOWS + 1)}
        assert table == expected | {bytes((10, 0, 0, number)): 2 for number in (0, FLOWS - 1)}
        assert rest[-1].place.index == node.state.position.index
        assert any(answer.step.behind for answer in rest) == (history == 1)


def test_a_step_of_another_history_begins_the_table_anew() -> None:
    with LocalNode() as node:
        node.propose(Kind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        put(node, range(FLOWS), 1)
        step = pb.LinkStep(incarnation=6, index=1, stage=pb.LinkStep.KEYS)
        found = asyncio.run(answers(node, None, lambda answer: answer.mode == pb.PullResponse.WHOLE, step=step))
        assert not found[0].changes
        assert len(taken(found)) == FLOWS


def test_a_datacenter_that_recovers_its_flows_sends_what_is_written_meanwhile() -> None:
    """No message carries a position or starts a full sync, so the subscriber keeps its replica."""
    with LocalNode() as node:
        put(node, range(3), 1)
        found = asyncio.run(answers(node, pb.LinkPlace(incarnation=6, index=100), lambda answer: answer.records > 0))
        assert len(taken(found)) == 3
        assert {(answer.mode, answer.place.index) for answer in found} == {(pb.PullResponse.CHANGED, 0)}


KEYS = 30


def is_live(answer: pb.PullResponse) -> bool:
    return answer.mode == pb.PullResponse.LIVE


def test_it_comes_in_parts_beside_the_flows_and_only_the_end_has_a_place(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the link fails partway through, the subscriber still resumes from its old position."""
    monkeypatch.setattr(bounds, "KV_DELETE_AT_ONCE_KEYS", 0)
    monkeypatch.setattr(bounds, "LINK_BULK_KEYS", 1)
    monkeypatch.setattr(bounds, "LINK_TOLD_KEYS", 4)
    with LocalNode() as node:
        node.propose(Kind.LINK_KEYS, encode_link_keys("dc1", (b"k",))).result(30)
        node.propose(Kind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        for number in range(KEYS):
            node.propose(Kind.KV_PUT, rpc_pb2.PutRequest(key=b"k%02d" % number).SerializeToString()).result(30)
        place = pb.LinkPlace(incarnation=7, index=node.state.position.index)
        everything = rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l")
        node.propose(Kind.KV_DELETE, everything.SerializeToString()).result(30)
        flow = FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))
        (batch,) = encode_batch([flow])
        node.propose(Kind.FLOW_PUT, encode_put("dc1", batch)).result(30)
        last = node.state.position.index
        found = asyncio.run(answers(node, place, is_live, prefixes=(b"k",)))
    assert [answer.place.index for answer in found] == [0] * (len(found) - 1) + [last]
    assert [answer.records for answer in found] == [1] + [0] * (len(found) - 1), "the flow must not wait for the delete"
    frames = [
        [
            read_frame(content)
            for kind, content in read_changes(memoryview(answer.changes))
            if kind == KEYS_KIND and content
        ]
        for answer in found
    ]
    deleted = [entry.key for each in frames for frame in each for entry in frame.entries]
    assert sorted(deleted) == [b"k%02d" % number for number in range(KEYS)]
    assert max(len(frame.entries) for each in frames for frame in each) == 4
    assert [any(frame.kind is Told.SEEN for frame in each) for each in frames] == [False] * (len(found) - 1) + [True]


WEB = StickTable("web", KeyType.IPV4, 4, 1_800_000, ())


def test_what_was_written_ten_minutes_ago_has_ten_minutes_less_or_is_not_sent() -> None:
    with LocalNode() as node:
        node.propose(Kind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        place = pb.LinkPlace(incarnation=7, index=node.state.position.index)
        lives_ms = 300_000, 1_500_000
        batch = encode_entries([StickEntry(number.to_bytes(4), b"", left) for number, left in enumerate(lives_ms)])
        body = encode_stick_put(node.now_ms() - 600_000, table_bytes(WEB), "", "lb1", batch)
        assert node.propose(Kind.STICK_PUT, body).result(30).result == 2
        answer = asyncio.run(first_answer(node, place))
        assert answer.mode == pb.PullResponse.LIVE
        ((kind, content),) = read_changes(memoryview(answer.changes))
        assert kind == STICKS_KIND
        assert content is not None
        (entry,) = read_columns(read_change(content, "dc1").batch).entries()
        assert entry.key == (1).to_bytes(4)
        assert entry.left_ms is not None
        assert 800_000 < entry.left_ms <= 900_000


def test_who_was_restored_gets_back_what_it_wrote_before() -> None:
    """The subscriber wrote those entries in an earlier incarnation. It already has the changes of its current one."""
    with LocalNode() as node:
        node.propose(Kind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        place = pb.LinkPlace(incarnation=7, index=node.state.position.index)
        before = LinkPlace()
        for incarnation in (20, 21):
            entry = StickEntry(incarnation.to_bytes(4), b"", 300_000)
            stamp = node.now_ms() * 1_000 + incarnation
            change = StickChange(WEB, table_bytes(WEB), "", encode_entries([entry]), stamp, "lb1", "dc2")
            following = LinkPlace(incarnation, 5)
            body = encode_import(
                "dc2", "dc2", before, following, source_ms=node.now_ms(), here_ms=node.now_ms(),
                flags=ImportFlags.NONE, changes=encode_sticks([change]),
            )  # fmt: skip
            assert node.propose(Kind.LINK_IMPORT, body).result(30).result == 1
            before = following
        answer = asyncio.run(first_answer(node, place, incarnation=21))
        assert answer.mode == pb.PullResponse.CHANGED, "expected a change that the subscriber must relay to other datacenters"
        ((kind, content),) = read_changes(memoryview(answer.changes))
        assert kind == STICKS_KIND
        assert content is not None
        (entry,) = read_columns(read_change(content, "dc1").batch).entries()
        assert entry.key == (20).to_bytes(4)


def test_who_never_heard_of_a_datacenter_does_not_say_what_time_it_is_there() -> None:
    """The hub's own clock may be an hour ahead, and reporting it as the origin's time would expire the subscriber's
    flows of that origin."""
    with LocalNode() as node:
        node.propose(Kind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        for action in (LinkSet.PAUSE, LinkSet.RESUME):
            node.propose(Kind.LINK_SET, encode_link_set("dc3", action)).result(30)
        assert "dc3" in node.state.imports
        with pytest.raises(Unavailable, match="replica of the flows of dc3 is still incomplete"):
            asyncio.run(first_answer(node, origin="dc3"))


def test_it_is_where_they_came_whatever_was_written_since() -> None:
    """Subscribers of the hub acknowledge immediately after a change, but otherwise only every few seconds."""
    (batch,) = encode_batch([FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))])
    changes, _ = encode_changes([FlowChanges(FlowChange.PUT, "dc2", batch)])
    places = LinkPlace(), LinkPlace(7, 9)
    body = encode_import("dc2", "dc2", *places, source_ms=1, here_ms=1, flags=ImportFlags.NONE, changes=changes)
    with LocalNode() as node:
        came = node.propose(Kind.LINK_IMPORT, body).result(30).index
        for name in (b"a", b"b"):
            node.propose(Kind.KV_PUT, rpc_pb2.PutRequest(key=name, value=b"1").SerializeToString()).result(30)
        status = node.status()
        calls: Any = SimpleNamespace(node=node, leader=SimpleNamespace(status=lambda: status))
        call: Any = SimpleNamespace(principal=ANYBODY, timeout_s=lambda: 30.0)
        place = pb.LinkPlace(incarnation=7, index=9)
        request = pb.ReachedRequest(cluster=status.cluster, datacenter="dc2", place=place)
        answer = asyncio.run(LinkService(calls).reached(call, request))
        assert answer.index == came < node.state.position.index


# --- a node that lags behind its cluster

NOWHERE = LinkPlace()


def records(node: LocalNode, asker: str, place: LinkPlace = NOWHERE) -> int:
    """Returns the number of dc2's flows that the subscriber receives up to the end of the full sync. The node has dc2's
    flow only after it has caught up."""

    async def catch_up() -> None:
        if not node.state.imports:
            flow = FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))
            puts = [FlowChanges(FlowChange.PUT, "dc2", batch) for batch in encode_batch([flow])]
            body = encode_import(
                "dc2",
                "dc2",
                LinkPlace(),
                LinkPlace(7, 9),
                source_ms=1,
                here_ms=1,
                flags=ImportFlags.NONE,
                changes=encode_changes(puts)[0],
            )
            await asyncio.wrap_future(node.propose(Kind.LINK_IMPORT, body))

    at = pb.LinkPlace(incarnation=place.incarnation, index=place.index)
    pulled = answers(
        node, at, lambda answer: answer.mode != pb.PullResponse.TABLE, origin="dc2", asker=asker, catch_up=catch_up
    )
    return sum(answer.records for answer in asyncio.run(pulled))


def test_a_datacenter_that_lost_its_flows_is_not_told_that_there_are_none(node: LocalNode) -> None:
    assert records(node, "dc2") == 1


def test_a_hub_to_which_nothing_ever_came_does_not_say_that_there_is_nothing(node: LocalNode) -> None:
    """The hub's link was paused before it received anything. An empty response would make its subscribers delete live
    flows."""
    node.propose(Kind.LINK_INCARNATION, encode_incarnation(5)).result(30)
    node.propose(Kind.LINK_SET, encode_link_set("dc2", LinkSet.PAUSE)).result(30)
    with pytest.raises(Unavailable, match="replica of the flows of dc2 is still incomplete"):
        records(node, "dc3")


def test_a_hub_that_has_just_begun_is_read_by_nobody_else(node: LocalNode) -> None:
    """The hub has no incarnation yet, so its positions could be confused with those of the next cluster that is started
    there."""
    with pytest.raises(Unavailable, match="has just started"):
        records(node, "dc3")


def test_who_comes_with_a_place_of_another_history_gets_the_whole_table(node: LocalNode) -> None:
    """The datacenter has been wiped or restored since, and its log has reached the same index again."""
    node.propose(Kind.LINK_INCARNATION, encode_incarnation(5)).result(30)
    after_its_flow = node.state.position.index + 1
    assert records(node, "dc3", LinkPlace(4, after_its_flow)) == 1
    assert records(node, "dc3", LinkPlace(5, after_its_flow)) == 0
