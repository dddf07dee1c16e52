"""Direct tests of the rules S, D, R8 and R9 in docs/internals/links.md, each with one real end of a stream."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.errors import FailedPrecondition, Unavailable
from rocinante.flows import encode_batch
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.api.grpc.datacenter_link import DatacenterLinkService
from rocinante.server.datacenter_links.dialer import LinkDialer, ReplicationWaiter
from rocinante.server.datacenter_links.subscriber_registry import DUPLICATE_AFTER_S, SubscriberRegistry
from rocinante.server.interfaces import RemoteLogPosition
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    encode_incarnation,
    encode_link_flow_changes,
    encode_link_import,
)
from rocinante.state.datacenter_links.recovery import FlowRecoveryStep, encode_link_recover
from rocinante.tables.datacenter_links import LinkImportState, LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_commands import encode_put
from rocinante.tables.replication_history import EpochPosition, ReplicaInfo
from tests.integration.grpc.fake_subscriber import pull_responses
from tests.integration.links.fake_source import ScriptedConnection, SynchronousNode, make_first_response, run_subscriber
from tests.integration.links.sample_config import CONFIG, SOURCE
from tests.support.link_data import make_flow
from tests.support.local_node import LocalNode

INCARNATION = 7
EPOCH = 70
Response = pb.PullResponse


def linked_node() -> SynchronousNode:
    """Returns a node of dc1 that is linked with dc2."""
    node = SynchronousNode()
    node.links.link_views = (LinkView("dc2", "dc2"),)
    node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(INCARNATION)).result()
    node.propose(CommandKind.LINK_EPOCH, encode_incarnation(EPOCH)).result()
    return node


def put_flow(node: LocalNode, number: int) -> None:
    (batch,) = encode_batch([make_flow(number)])
    node.propose(CommandKind.FLOW_PUT, encode_put("dc1", batch)).result()


def import_flow(node: LocalNode, origin: str) -> None:
    (batch,) = encode_batch([make_flow(99)])
    changes, _ = encode_link_flow_changes([FlowChangeEvent(FlowChangeKind.PUT, origin, batch)])
    times = {"source_ms": node.now_ms(), "local_ms": node.now_ms()}
    body = encode_link_import(
        origin, "dc3", LinkPosition(), LinkPosition(3, 9), flags=LinkImportFlags.NONE, changes=changes, **times
    )
    assert node.propose(CommandKind.LINK_IMPORT, body).result().result == 1


def replica_at(epoch: int, index: int) -> pb.LinkCopy:
    return pb.LinkCopy(history=[pb.LinkEpoch(id=epoch, index=index)])


def pull_first(node: LocalNode, position: pb.LinkPlace | None = None, **request: Any) -> Response:
    return asyncio.run(pull_responses(node, position, lambda _: True, **request))[0]


def receive_first(node: SynchronousNode, **fields: Any) -> Any:
    """Sends one live message to a subscriber, and returns the metrics of its link."""
    response = make_first_response(now_ms=node.now_ms(), place=pb.LinkPlace(incarnation=2, index=5), **fields)

    async def dial(_endpoint: str, **_options: object) -> Any:
        return ScriptedConnection(response)

    return run_subscriber(node, dial)


# --- the source


def test_source_sends_no_full_sync_to_replica_that_it_does_not_cover() -> None:
    with linked_node() as node:
        put_flow(node, 1)
        assert pull_first(node, copy=replica_at(EPOCH, 1)).mode == Response.TABLE
        response = pull_first(node, copy=replica_at(EPOCH + 1, 1))
        assert (response.mode, response.records) == (Response.CHANGED, 1)
        assert not response.HasField("place")
        assert node.links.subscribers["dc2"].is_ahead


def test_flows_recovered_from_older_replica_are_not_sent_as_new_writes() -> None:
    """dc2 may have seen them close after dc3's replica was cut off."""
    with linked_node() as node:
        import_flow(node, "dc1@dc3")
        put_flow(node, 1)

        def recover_after_first_response(_response: Response) -> bool:
            if node.state.count_flow_rows("dc1") > 1:
                return True
            for rows in node.state.flow_row_ranges("dc1@dc3"):
                body = encode_link_recover(FlowRecoveryStep.MERGE, "dc1", "dc1@dc3", 0, rows)
                node.propose(CommandKind.LINK_RECOVER, body).result()
            put_flow(node, 2)
            return False

        responses = asyncio.run(pull_responses(node, None, recover_after_first_response, copy=replica_at(EPOCH + 1, 1)))
        assert node.state.count_flow_rows("dc1") == 3
        assert [response.records for response in responses] == [1, 1]


def test_source_recovers_from_replica_whose_unfinished_sync_it_has_lost() -> None:
    with linked_node() as node:
        put_flow(node, 1)
        copy = replica_at(EPOCH, 1)
        copy.sync_position.CopyFrom(pb.LinkEpoch(id=EPOCH, index=node.state.position.index))
        responses = asyncio.run(pull_responses(node, None, lambda response: response.records > 0, copy=copy))
        assert responses[-1].mode == Response.TABLE
        assert responses[-1].sync_position == copy.sync_position
        copy.sync_position.index += 100
        response = pull_first(node, copy=copy)
        assert response.mode == Response.CHANGED
        assert not response.HasField("sync_position")


def test_source_flags_sync_of_replica_that_predates_its_recovery() -> None:
    with linked_node() as node:
        node.state.links.history = node.state.links.history.merge_replica(ReplicaInfo((EpochPosition(EPOCH - 1, 35),)))
        assert pull_first(node, copy=replica_at(EPOCH - 1, 24)).recovered
        assert not pull_first(node, copy=replica_at(EPOCH, 1)).recovered


def test_source_flags_only_live_changes_with_recovered_flows() -> None:
    with linked_node() as node:
        import_flow(node, "dc1@dc3")
        position = pb.LinkPlace(incarnation=INCARNATION, index=node.state.position.index, epoch=EPOCH)
        put_flow(node, 1)
        assert not pull_first(node, position).recovered
        for rows in node.state.flow_row_ranges("dc1@dc3"):
            body = encode_link_recover(FlowRecoveryStep.MERGE, "dc1", "dc1@dc3", 0, rows)
            node.propose(CommandKind.LINK_RECOVER, body).result()
        assert pull_first(node, position).recovered


def test_hub_sends_no_full_sync_of_replica_older_than_the_subscribers() -> None:
    with linked_node() as node:
        import_flow(node, "dc3")
        assert pull_first(node, origin="dc3", origin_ms=node.now_ms() - 60_000).mode == Response.TABLE
        with pytest.raises(Unavailable, match="older than the subscriber's"):
            pull_first(node, origin="dc3", origin_ms=node.now_ms() + 60_000)


def test_holder_does_not_return_replica_before_its_sweep() -> None:
    """The replica still contains the flows that its last full sync showed to be closed."""
    with linked_node() as node:
        import_flow(node, "dc2")
        synced = LinkPosition(3, 9)
        syncing = LinkPosition(0, 1, 1)
        steps = {LinkImportFlags.FULL_SYNC_START: (synced, syncing), LinkImportFlags.FULL_SYNC_DONE: (syncing, synced)}
        for flags, positions in steps.items():
            body = encode_link_import("dc2", "dc2", *positions, source_ms=1, local_ms=1, flags=flags, changes=b"")
            node.propose(CommandKind.LINK_IMPORT, body).result()
        with pytest.raises(Unavailable, match="still incomplete"):
            pull_first(node, origin="dc2")


def test_source_selects_cheapest_mode_that_is_correct_for_the_position() -> None:
    with linked_node() as node:
        put_flow(node, 1)
        position = {"incarnation": INCARNATION, "index": node.state.position.index, "epoch": EPOCH}
        put_flow(node, 2)

        def get_mode(**changes: Any) -> int:
            return pull_first(node, pb.LinkPlace(**position | changes)).mode

        assert get_mode() == Response.LIVE
        assert get_mode(partly=True) == Response.CHANGED, "a replay would revert rows that were already sent"
        assert get_mode(epoch=EPOCH + 1) == Response.TABLE
        assert get_mode(incarnation=INCARNATION + 1) == Response.TABLE


def test_source_rejects_requests_that_are_meant_for_another_datacenter() -> None:
    with linked_node() as node:
        import_flow(node, "dc3")
        assert pull_first(node, origin="dc3", source="dc1").source == "dc1"
        with pytest.raises(FailedPrecondition, match="listed for 'dc3' belongs to 'dc1'"):
            pull_first(node, origin="dc3", source="dc3")
        service = DatacenterLinkService(SimpleNamespace(node=node, leader=node))
        place = pb.LinkPlace(incarnation=3, index=9)
        request = pb.ReachedRequest(cluster=node.status().cluster, datacenter="dc3", target="dc2", place=place)
        with pytest.raises(FailedPrecondition, match="listed for 'dc2' belongs to 'dc1'"):
            asyncio.run(service.wait_position_replicated(SimpleNamespace(timeout_s=lambda: 30.0), request))


def test_source_rejects_outdated_subscriber_but_not_its_probe() -> None:
    with linked_node() as node:
        import_flow(node, "dc2")
        with pytest.raises(FailedPrecondition, match="'dc2' is too old for this link"):
            pull_first(node, expiries=False)
        assert pull_first(node, origin="dc2", expiries=False).HasField("copy")


def is_reported_as_duplicate(inbound: LinkView, incarnation: int, active_s: float, source: str = "dc2") -> bool:
    """Lets a subscriber named dc2 send requests for `active_s`, while incarnation 2 of `source` is replicated here."""
    now_s = 0.0
    registry = SubscriberRegistry(env=RuntimeEnv(monotonic=lambda: now_s))
    subscriber = registry.add("dc2", incarnation)
    while now_s < 2 * DUPLICATE_AFTER_S:
        now_s += 0.5
        if now_s <= active_s:
            subscriber.record_applied(0)
        registry.detect_duplicates(lambda: [inbound], {"dc2": LinkImportState(source, LinkPosition(2, 5))})
    return subscriber.is_duplicate


def test_duplicate_is_reported_only_if_two_incarnations_stay_active() -> None:
    live = LinkView("dc2", "dc2", LinkState.LIVE)
    assert is_reported_as_duplicate(live, 3, 60)
    assert not is_reported_as_duplicate(live, 2, 60)
    assert not is_reported_as_duplicate(live, 0, 60), "it has just started"
    assert not is_reported_as_duplicate(live, 3, 1), "its predecessor's connection is still open"
    assert not is_reported_as_duplicate(replace(live, state=LinkState.DOWN), 3, 60), "it was restored"
    assert not is_reported_as_duplicate(live, 3, 60, source="hub")


# --- the subscriber


def test_subscriber_with_rewound_log_imports_nothing() -> None:
    with linked_node() as node:
        assert receive_first(node, copy=replica_at(EPOCH, 1000)).state is LinkState.SYNCING
        assert not node.state.imports
        assert receive_first(node, copy=replica_at(EPOCH, 1)).state is LinkState.LIVE
        assert node.state.imports["dc2"].link_position.index == 5


def test_subscriber_rejects_response_of_another_datacenter() -> None:
    with linked_node() as node:
        metrics = receive_first(node, source="dc3")
        assert metrics.state is LinkState.REFUSED
        assert "listed for 'dc2' belongs to 'dc3'" in metrics.problem
        assert not node.state.imports


@pytest.mark.parametrize("field", ["copy", "source"])
def test_subscriber_rejects_outdated_source(field: str) -> None:
    with linked_node() as node:
        metrics = receive_first(node, **{field: None})
        assert metrics.state is LinkState.REFUSED
        assert "'dc2' is too old for this link" in metrics.problem
        assert not node.state.imports


def test_replica_clock_stays_before_the_oldest_write_that_has_not_arrived() -> None:
    """That write may renew a flow."""
    with linked_node() as node:
        pending_ms = node.now_ms() - 60_000
        receive_first(node, head=9, since_ms=pending_ms)
        assert node.state.imports["dc2"].source_ms <= pending_ms


def test_wait_for_remote_datacenter_fails_as_unavailable_if_node_stops_while_connecting() -> None:
    async def wait(node: LocalNode) -> None:
        async def dial(_endpoint: str, **_options: object) -> Any:
            waiter.stop()
            await asyncio.Event().wait()

        waiter = ReplicationWaiter(node, replace(CONFIG, datacenters=(SOURCE,)), LinkDialer(dial=dial))
        waiter.start(asyncio.get_running_loop())
        await asyncio.wrap_future(waiter.wait_for_relayed_position("dc2", "dc3", RemoteLogPosition(1, 1, 1), 30))

    with linked_node() as node, pytest.raises(Unavailable, match="the link to dc2 is down"):
        asyncio.run(wait(node))
