"""Direct tests of the rules in docs/internals/links.md by which a node confirms, completes and recovers a replica."""

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock, patch

import pytest

from rocinante.errors import Unavailable
from rocinante.flows.batch import encode_single_batch
from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.datacenter_link import DatacenterLinkService
from rocinante.server.api.grpc.link_source import LinkSource
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.manager import LinkManager
from rocinante.server.datacenter_links.recovery import FlowRecovery
from rocinante.server.datacenter_links.subscriber import LinkSubscriber
from rocinante.server.interfaces import RemoteLogPosition
from rocinante.server.node.maintenance.expiry import FlowExpiry
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkSourceState, encode_incarnation, encode_link_flow_changes
from rocinante.tables.datacenter_links import LinkImportState, LinkPhase, LinkPosition
from rocinante.tables.flow_commands import decode_expire, encode_put
from tests.integration.links.fake_source import ScriptedConnection, SynchronousNode, make_first_response, run_subscriber
from tests.integration.links.sample_config import CONFIG, SOURCE
from tests.unit.state.link_helpers import delete_changes, flow, import_changes, linked_cluster, put_changes

Response = pb.PullResponse
POSITION = pb.LinkPlace(incarnation=7, index=9)


def scripted_dial(*responses: Response) -> Any:
    async def dial(_endpoint: str, **_options: object) -> ScriptedConnection:
        return ScriptedConnection(*responses)

    return dial


def test_write_is_confirmed_only_by_complete_replica_of_its_epoch() -> None:
    local = linked_cluster()
    service = DatacenterLinkService(SimpleNamespace(node=SimpleNamespace(state=local.machine)))
    source_state = LinkSourceState(epoch=70, flows_max=1)
    import_changes(local, put_changes(flow(1)), source_state=source_state)
    written = RemoteLogPosition(7, 1, 70)
    assert service._has_replicated_position("dc1", written)
    assert not service._has_replicated_position("dc1", RemoteLogPosition(7, 1, 71))
    import_changes(local, put_changes(flow(2)), source_state=source_state)
    assert not service._has_replicated_position("dc1", written)


def test_write_behind_hub_is_confirmed_only_with_flows_of_hub() -> None:
    local = linked_cluster()
    service = DatacenterLinkService(SimpleNamespace(node=SimpleNamespace(state=local.machine)))
    relayed = RemoteLogPosition(7, 1, 70, own_index=2)
    import_changes(local)
    assert not service._has_relay_datacenter_flows("dc1", relayed)
    import_changes(local)
    assert service._has_relay_datacenter_flows("dc1", relayed)


def test_source_sends_nothing_until_it_knows_cluster_time() -> None:
    shared = MagicMock()
    shared.leader.status().datacenter = "dc1"
    shared.node.state.incarnation = 7
    shared.node.check_time_known.side_effect = Unavailable("no cluster time")
    ctx = Mock()

    async def serve() -> None:
        source = LinkSource(shared, ctx, pb.PullRequest(origin="dc1", datacenter="dc2"), Mock(), Mock())
        await source.run(pb.LinkPlace(), pb.LinkStep())

    with pytest.raises(Unavailable, match="no cluster time"):
        asyncio.run(serve())
    ctx.write.assert_not_called()


def test_subscriber_with_free_capacity_requests_skipped_flows() -> None:
    with SynchronousNode() as node:
        node.state.links.set("dc2", LinkImportState("dc2", LinkPosition.synced(7, 8), skipped=1, incomplete=True))
        run_subscriber(node, scripted_dial(make_first_response(now_ms=1, place=POSITION)))
        assert node.state.imports["dc2"].link_position.phase is LinkPhase.UNSYNCED


def test_full_subscriber_imports_deletions() -> None:
    with SynchronousNode() as node, patch.object(LinkSubscriber, "_imported_flows_max", 1):
        for index, events, expected in ((1, put_changes(flow(1)), 1), (2, delete_changes(flow(1)), 0)):
            changes, records = encode_link_flow_changes(events)
            position = pb.LinkPlace(incarnation=7, index=index)
            run_subscriber(node, scripted_dial(make_first_response(place=position, changes=changes, records=records)))
            assert node.state.count_flow_records() == expected


def test_subscriber_keeps_recovered_flow_deleted() -> None:
    with SynchronousNode() as node:
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(8)).result()
        for index, events in enumerate((delete_changes(flow(1, 20)), put_changes(flow(1, 10), flow(2, 10))), 1):
            changes, records = encode_link_flow_changes(events)
            position = pb.LinkPlace(incarnation=7, index=index)
            response = make_first_response(place=position, changes=changes, records=records, recovered=True)
            run_subscriber(node, scripted_dial(response))
        assert node.state.get_flow_usage()[0] == 1


def test_link_behind_full_hub_is_down() -> None:
    with SynchronousNode() as node:
        response = make_first_response(now_ms=1, place=POSITION, relay_incomplete=True)
        assert run_subscriber(node, scripted_dial(response)).state is LinkState.DOWN


def test_wiped_cluster_recovers_replica_without_history() -> None:
    changes, records = encode_link_flow_changes(put_changes(flow(1)))
    dial = scripted_dial(
        make_first_response(mode=Response.TABLE),
        Response(mode=Response.TABLE, changes=changes, records=records),
        Response(mode=Response.WHOLE, place=POSITION),
    )
    with SynchronousNode() as node:
        asyncio.run(FlowRecovery(node, LinkDialer(dial=dial)).attempt_recovery(CONFIG, [SOURCE]))
        assert node.state.count_flows_by_origin() == {"dc1": 1}


def test_expiry_reports_datacenter_that_has_not_responded_yet() -> None:
    async def update_link_status(node: SynchronousNode) -> None:
        manager = LinkManager(node, replace(CONFIG, datacenters=(SOURCE,)), LinkDialer(dial=scripted_dial()), dict)
        manager.start(asyncio.get_running_loop())
        while not manager.encode_status():
            await asyncio.sleep(0)
        manager.stop()

    with SynchronousNode() as node:
        node.propose(CommandKind.FLOW_PUT, encode_put("dc1", encode_single_batch([flow(1, 1, 9)]))).result()
        propose = Mock()
        expiry = FlowExpiry(node.state, propose, time.monotonic)
        expiry.expire_next_flows(9)
        asyncio.run(update_link_status(node))
        expiry.expire_next_flows(9)
    assert [decode_expire(call.args[1]).has_pending_links for call in propose.call_args_list] == [False, True]
