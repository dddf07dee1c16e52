"""Tests of the link service as seen by a subscribing datacenter. An interrupted full sync resumes where it stopped, and
stick entries, large deletes and the flows of a third datacenter are replicated correctly."""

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
from rocinante.server.api.grpc.datacenter_link import DatacenterLinkService
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.state import constants
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    KEYS_KIND,
    STICKS_KIND,
    LinkImportFlags,
    LinkSetAction,
    encode_incarnation,
    encode_link_action,
    encode_link_flow_changes,
    encode_link_import,
    encode_replicated_prefixes,
    encode_stick_changes,
    iter_changes,
)
from rocinante.state.replicated_keys.writes import ReplicatedKeyFrameKind, decode_key_frame
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.state.stick_tables.commands import encode_stick_put as encode_stick_put
from rocinante.state.stick_tables.link_codec import decode_change
from rocinante.stick_tables import KeyType, StickTable, table_bytes
from rocinante.stick_tables.batch import StickEntry, decode_stick_columns, encode_entries
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_commands import encode_put
from tests.integration.grpc.fake_subscriber import pull_first_response, pull_responses
from tests.support.local_node import LocalNode

FLOW_COUNT, CHUNK_ROWS = 40, 8
Table = dict[bytes, int]


def put_flows(node: LocalNode, numbers: Iterable[int], version: int) -> None:
    flows = [
        FlowRecord(FlowTuple(0, 6, bytes((10, 0, 0, number)), 1, bytes(4), 443), packets_original=version, updated_ms=1)
        for number in numbers
    ]
    for batch in encode_batch(flows):
        node.propose(CommandKind.FLOW_PUT, encode_put("dc1", batch)).result(30)


def extract_flow_versions(messages: Iterable[pb.PullResponse]) -> list[tuple[bytes, int]]:
    """Returns (flow, version) for every record in the responses."""
    return [
        (record.original.source, record.packets_original)
        for message in messages
        for kind, content in iter_changes(memoryview(message.changes))
        if kind == FlowChangeKind.PUT and content
        for record in decode_batch(unpacked(bytes(content)))
    ]


@pytest.mark.parametrize("history_events_max", [1_000, 1])
def test_interrupted_full_sync_resumes_without_resending(
    monkeypatch: pytest.MonkeyPatch, history_events_max: int
) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", CHUNK_ROWS)
    with LocalNode() as node:
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        put_flows(node, range(FLOW_COUNT), 1)
        first = asyncio.run(
            pull_responses(node, None, lambda response: len(extract_flow_versions([response])) == CHUNK_ROWS)
        )
        sent_first = extract_flow_versions(first)
        node.watch_events_max = history_events_max
        put_flows(node, [0, FLOW_COUNT - 1], 2)  # one flow that has been sent and one that has not
        put_flows(node, [FLOW_COUNT], 1)
        resumed = asyncio.run(
            pull_responses(node, None, lambda response: response.mode == pb.PullResponse.WHOLE, step=first[-1].step)
        )
        assert resumed[0].changes, "an empty message would restart the full sync"
        sent = extract_flow_versions(resumed)
        assert {flow for flow, _ in sent}.isdisjoint({flow for flow, _ in sent_first[1:]})
        table = dict(sent_first) | dict(sent)
        expected = {bytes((10, 0, 0, number)): 1 for number in range(FLOW_COUNT + 1)}
        assert table == expected | {bytes((10, 0, 0, number)): 2 for number in (0, FLOW_COUNT - 1)}
        assert resumed[-1].place.index == node.state.position.index
        assert any(response.step.behind for response in resumed) == (history_events_max == 1)


def test_full_sync_restarts_for_different_incarnation() -> None:
    with LocalNode() as node:
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        put_flows(node, range(FLOW_COUNT), 1)
        step = pb.LinkStep(incarnation=6, index=1, stage=pb.LinkStep.KEYS)
        responses = asyncio.run(
            pull_responses(node, None, lambda response: response.mode == pb.PullResponse.WHOLE, step=step)
        )
        assert not responses[0].changes
        assert len(extract_flow_versions(responses)) == FLOW_COUNT


def test_recovering_datacenter_sends_writes_without_forcing_full_sync() -> None:
    """No message carries a position or starts a full sync, so the subscriber keeps its replica."""
    with LocalNode() as node:
        put_flows(node, range(3), 1)
        responses = asyncio.run(
            pull_responses(node, pb.LinkPlace(incarnation=6, index=100), lambda response: response.records > 0)
        )
        assert len(extract_flow_versions(responses)) == 3
        assert {(response.mode, response.place.index) for response in responses} == {(pb.PullResponse.CHANGED, 0)}


KEY_COUNT = 30


def is_live(response: pb.PullResponse) -> bool:
    return response.mode == pb.PullResponse.LIVE


def test_large_delete_is_chunked_without_delaying_flows(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the link fails partway through, the subscriber still resumes from its old position."""
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 0)
    monkeypatch.setattr(constants, "LINK_BULK_KEYS", 1)
    monkeypatch.setattr(constants, "LINK_DELETE_BATCH_KEYS", 4)
    with LocalNode() as node:
        node.propose(CommandKind.LINK_KEYS, encode_replicated_prefixes("dc1", (b"k",))).result(30)
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        for number in range(KEY_COUNT):
            node.propose(CommandKind.KV_PUT, rpc_pb2.PutRequest(key=b"k%02d" % number).SerializeToString()).result(30)
        position = pb.LinkPlace(incarnation=7, index=node.state.position.index)
        delete_request = rpc_pb2.DeleteRangeRequest(key=b"k", range_end=b"l")
        node.propose(CommandKind.KV_DELETE, delete_request.SerializeToString()).result(30)
        flow = FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))
        (batch,) = encode_batch([flow])
        node.propose(CommandKind.FLOW_PUT, encode_put("dc1", batch)).result(30)
        last = node.state.position.index
        responses = asyncio.run(pull_responses(node, position, is_live, prefixes=(b"k",)))
    assert [response.place.index for response in responses] == [0] * (len(responses) - 1) + [last]
    assert [response.records for response in responses] == [1] + [0] * (len(responses) - 1), (
        "the flow must not wait for the delete"
    )
    frames = [
        [
            decode_key_frame(content)
            for kind, content in iter_changes(memoryview(response.changes))
            if kind == KEYS_KIND and content
        ]
        for response in responses
    ]
    deleted = [entry.key for response_frames in frames for frame in response_frames for entry in frame.entries]
    assert sorted(deleted) == [b"k%02d" % number for number in range(KEY_COUNT)]
    assert max(len(frame.entries) for response_frames in frames for frame in response_frames) == 4
    assert [
        any(frame.kind is ReplicatedKeyFrameKind.SEEN for frame in response_frames) for response_frames in frames
    ] == [False] * (len(responses) - 1) + [True]


WEB = StickTable("web", KeyType.IPV4, 4, 1_800_000, ())


def test_stick_entry_ttl_is_reduced_by_age() -> None:
    with LocalNode() as node:
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        position = pb.LinkPlace(incarnation=7, index=node.state.position.index)
        ttls_ms = 300_000, 1_500_000
        batch = encode_entries([StickEntry(number.to_bytes(4), b"", ttl_ms) for number, ttl_ms in enumerate(ttls_ms)])
        body = encode_stick_put(node.now_ms() - 600_000, table_bytes(WEB), "", "lb1", batch)
        assert node.propose(CommandKind.STICK_PUT, body).result(30).result == 2
        response = asyncio.run(pull_first_response(node, position))
        assert response.mode == pb.PullResponse.LIVE
        ((kind, content),) = iter_changes(memoryview(response.changes))
        assert kind == STICKS_KIND
        assert content is not None
        (entry,) = decode_stick_columns(decode_change(content, "dc1").batch).entries()
        assert entry.key == (1).to_bytes(4)
        assert entry.ttl_ms is not None
        assert 800_000 < entry.ttl_ms <= 900_000


def test_restored_datacenter_receives_own_earlier_entries() -> None:
    """The subscriber wrote those entries in an earlier incarnation. It already has the changes of its current one."""
    with LocalNode() as node:
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        position = pb.LinkPlace(incarnation=7, index=node.state.position.index)
        before = LinkPosition()
        for incarnation in (20, 21):
            entry = StickEntry(incarnation.to_bytes(4), b"", 300_000)
            stamp = node.now_ms() * 1_000 + incarnation
            change = StickTableChange(WEB, table_bytes(WEB), "", encode_entries([entry]), stamp, "lb1", "dc2")
            next_position = LinkPosition(incarnation, 5)
            body = encode_link_import(
                "dc2", "dc2", before, next_position, source_ms=node.now_ms(), local_ms=node.now_ms(),
                flags=LinkImportFlags.NONE, changes=encode_stick_changes([change]),
            )  # fmt: skip
            assert node.propose(CommandKind.LINK_IMPORT, body).result(30).result == 1
            before = next_position
        response = asyncio.run(pull_first_response(node, position, incarnation=21))
        assert response.mode == pb.PullResponse.CHANGED, (
            "expected a change that the subscriber must relay to other datacenters"
        )
        ((kind, content),) = iter_changes(memoryview(response.changes))
        assert kind == STICKS_KIND
        assert content is not None
        (entry,) = decode_stick_columns(decode_change(content, "dc1").batch).entries()
        assert entry.key == (20).to_bytes(4)


def test_hub_refuses_to_relay_datacenter_it_never_synced() -> None:
    """The hub's own clock may be an hour ahead, and reporting it as the origin's time would expire the subscriber's
    flows of that origin."""
    with LocalNode() as node:
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(7)).result(30)
        for action in (LinkSetAction.PAUSE, LinkSetAction.RESUME):
            node.propose(CommandKind.LINK_SET, encode_link_action("dc3", action)).result(30)
        assert "dc3" in node.state.imports
        with pytest.raises(Unavailable, match="replica of the flows of dc3 is still incomplete"):
            asyncio.run(pull_first_response(node, origin="dc3"))


def test_replication_wait_returns_index_of_import_not_of_later_writes() -> None:
    """Subscribers of the hub acknowledge immediately after a change, but otherwise only every few seconds."""
    (batch,) = encode_batch([FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))])
    changes, _ = encode_link_flow_changes([FlowChangeEvent(FlowChangeKind.PUT, "dc2", batch)])
    positions = LinkPosition(), LinkPosition(7, 9)
    body = encode_link_import(
        "dc2", "dc2", *positions, source_ms=1, local_ms=1, flags=LinkImportFlags.NONE, changes=changes
    )
    with LocalNode() as node:
        import_index = node.propose(CommandKind.LINK_IMPORT, body).result(30).index
        for name in (b"a", b"b"):
            node.propose(CommandKind.KV_PUT, rpc_pb2.PutRequest(key=name, value=b"1").SerializeToString()).result(30)
        status = node.status()
        shared: Any = SimpleNamespace(node=node, leader=SimpleNamespace(status=lambda: status))
        call: Any = SimpleNamespace(principal=UNRESTRICTED_PRINCIPAL, timeout_s=lambda: 30.0)
        position = pb.LinkPlace(incarnation=7, index=9)
        request = pb.ReachedRequest(cluster=status.cluster, datacenter="dc2", place=position)
        response = asyncio.run(DatacenterLinkService(shared).wait_position_replicated(call, request))
        assert response.index == import_index < node.state.position.index


# --- a node that lags behind its cluster

NO_POSITION = LinkPosition()


def count_synced_flows(node: LocalNode, subscriber: str, position: LinkPosition = NO_POSITION) -> int:
    """Returns the number of dc2's flows that the subscriber receives up to the end of the full sync. The node has dc2's
    flow only after it has caught up."""

    async def catch_up() -> None:
        if not node.state.imports:
            flow = FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))
            puts = [FlowChangeEvent(FlowChangeKind.PUT, "dc2", batch) for batch in encode_batch([flow])]
            body = encode_link_import(
                "dc2",
                "dc2",
                LinkPosition(),
                LinkPosition(7, 9),
                source_ms=1,
                local_ms=1,
                flags=LinkImportFlags.NONE,
                changes=encode_link_flow_changes(puts)[0],
            )
            await asyncio.wrap_future(node.propose(CommandKind.LINK_IMPORT, body))

    position_message = pb.LinkPlace(incarnation=position.incarnation, index=position.index)
    pulled = pull_responses(
        node,
        position_message,
        lambda response: response.mode != pb.PullResponse.TABLE,
        origin="dc2",
        subscriber=subscriber,
        catch_up=catch_up,
    )
    return sum(response.records for response in asyncio.run(pulled))


def test_lagging_node_catches_up_before_serving_recovery(node: LocalNode) -> None:
    assert count_synced_flows(node, "dc2") == 1


def test_hub_without_replica_returns_unavailable_instead_of_no_flows(node: LocalNode) -> None:
    """The hub's link was paused before it received anything. An empty response would make its subscribers delete live
    flows."""
    node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(5)).result(30)
    node.propose(CommandKind.LINK_SET, encode_link_action("dc2", LinkSetAction.PAUSE)).result(30)
    with pytest.raises(Unavailable, match="replica of the flows of dc2 is still incomplete"):
        count_synced_flows(node, "dc3")


def test_newly_bootstrapped_hub_refuses_to_relay_flows(node: LocalNode) -> None:
    """The hub has no incarnation yet, so its positions could be confused with those of the next cluster that is started
    there."""
    with pytest.raises(Unavailable, match="has just started"):
        count_synced_flows(node, "dc3")


def test_position_from_before_source_reset_triggers_full_sync(node: LocalNode) -> None:
    """The datacenter has been wiped or restored since, and its log has reached the same index again."""
    node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(5)).result(30)
    index_after_import = node.state.position.index + 1
    assert count_synced_flows(node, "dc3", LinkPosition(4, index_after_import)) == 1
    assert count_synced_flows(node, "dc3", LinkPosition(5, index_after_import)) == 0
