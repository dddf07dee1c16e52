"""Tests of the link actions that take over or delete the flows of another datacenter."""

import asyncio
from collections.abc import Iterator

import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.formats.datacenter_links import LinkAction, LinkState, LinkView
from rocinante.server.datacenter_links import admin
from rocinante.server.datacenter_links.admin import execute_link_action
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkImportFlags, encode_link_flow_changes, encode_link_import
from rocinante.tables import constants
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from tests.support.local_node import LocalNode
from tests.support.status_records import LISTING, STATUS_RECORDS
from tests.unit.state.link_helpers import put_changes

FLOW_COUNT = 300


@pytest.fixture
def node() -> Iterator[LocalNode]:
    """A node of dc1 with flows replicated from dc2 and from dc3, which is no longer configured."""
    records = [FlowRecord(FlowTuple.from_text("tcp", f"10.0.0.1:{n + 1}", "10.0.0.2:443")) for n in range(FLOW_COUNT)]
    with LocalNode() as node:
        node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN),)
        for origin in ("dc2", "dc3"):
            batches = [FlowChangeEvent(FlowChangeKind.PUT, origin, batch) for batch in encode_batch(records)]
            position, now_ms = LinkPosition(7, 9), node.now_ms()
            body = encode_link_import(
                origin,
                origin,
                LinkPosition(),
                position,
                source_ms=now_ms,
                local_ms=now_ms,
                flags=LinkImportFlags(0),
                changes=encode_link_flow_changes(batches)[0],
            )
            assert node.propose(CommandKind.LINK_IMPORT, body).result(30).result == 1
        yield node


def test_takeover_of_linked_datacenter_writes_no_flows(node: LocalNode) -> None:
    assert asyncio.run(execute_link_action(node, "dc1", "dc2", LinkAction.TAKEOVER)).flows == FLOW_COUNT
    assert node.state.count_flows_by_origin() == {"dc2": FLOW_COUNT, "dc3": FLOW_COUNT}
    assert node.state.get_flow_usage()[0] == node.state.count_matching_flows(FlowFilter(), node.now_ms()) == FLOW_COUNT
    assert not node.state.imports["dc2"].paused
    assert asyncio.run(execute_link_action(node, "dc1", "dc2", LinkAction.TAKEOVER)).flows == 0


@pytest.mark.parametrize("origin", ["dc2", "dc3"], ids=["linked", "retired"])
def test_forget_keeps_flows_that_were_taken_over(node: LocalNode, origin: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert asyncio.run(execute_link_action(node, "dc1", origin, LinkAction.TAKEOVER)).flows == FLOW_COUNT
    monkeypatch.setattr(admin, "ACTION_STEP_S", 0.0)
    monkeypatch.setattr(constants, "FLOW_EXPIRE_ROWS_MAX", 100)
    while asyncio.run(execute_link_action(node, "dc1", origin, LinkAction.FORGET)).remaining:
        pass
    assert node.state.count_flows_by_origin() == dict.fromkeys({"dc1", "dc2", "dc3"} - {origin}, FLOW_COUNT)


@pytest.mark.parametrize(("is_retired", "remaining"), [(False, FLOW_COUNT), (True, 0)], ids=["linked", "retired"])
def test_forget_ends_replaced_records_only_if_retired(node: LocalNode, is_retired: bool, remaining: int) -> None:
    asyncio.run(execute_link_action(node, "dc4", "dc3", LinkAction.TAKEOVER))  # gives dc4 newer records of all flows
    node.links.link_views = () if is_retired else (LinkView("dc4", "dc4", LinkState.DOWN),)
    assert asyncio.run(execute_link_action(node, "dc1", "dc4", LinkAction.FORGET)).flows == FLOW_COUNT
    assert node.state.count_matching_flows(FlowFilter(), node.now_ms()) == remaining


def test_forgetting_datacenter_deletes_its_flows_and_pauses_link(node: LocalNode) -> None:
    assert asyncio.run(execute_link_action(node, "dc1", "dc2", LinkAction.FORGET)).flows == FLOW_COUNT
    assert node.state.count_flows_by_origin() == {"dc3": FLOW_COUNT}
    assert node.state.imports["dc2"].paused
    assert asyncio.run(execute_link_action(node, "dc1", "dc3", LinkAction.FORGET)).flows == FLOW_COUNT
    assert node.state.count_flows_by_origin() == {}
    assert set(node.state.imports) == {"dc2"}


@pytest.mark.parametrize("action", [LinkAction.TAKEOVER, LinkAction.FORGET])
def test_link_action_on_large_table_reports_remaining_flows_per_step(
    node: LocalNode, action: LinkAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    asyncio.run(execute_link_action(node, "dc1", "dc3", LinkAction.FORGET))
    if action is LinkAction.TAKEOVER:
        node.links.link_views = ()  # only the flows of a retired datacenter are copied
    monkeypatch.setattr(admin, "ACTION_STEP_S", 0.0)
    monkeypatch.setattr(constants, "FLOW_EXPIRE_ROWS_MAX", 100)
    steps = [asyncio.run(execute_link_action(node, "dc1", "dc2", action))]
    needs_full_sync = node.state.imports["dc2"].link_position == LinkPosition()
    assert needs_full_sync == (action is LinkAction.FORGET), (
        "must also hold if the action is aborted here and the link is resumed"
    )
    while steps[-1].remaining:
        steps.append(asyncio.run(execute_link_action(node, "dc1", "dc2", action)))
    assert [(step.flows, step.remaining) for step in steps] == [(100, 200), (100, 100), (100, 0)]
    assert node.state.count_flows_by_origin() == (
        {"dc1": FLOW_COUNT, "dc2": FLOW_COUNT} if action is LinkAction.TAKEOVER else {}
    )
    assert node.state.imports["dc2"].paused == (action is LinkAction.FORGET)


def test_link_actions_move_status_records_without_counting_them() -> None:
    with LocalNode() as node:
        changes = encode_link_flow_changes(put_changes(LISTING, *STATUS_RECORDS, origin="dc3"))[0]
        body = encode_link_import(
            "dc3",
            "dc3",
            LinkPosition(),
            LinkPosition(7, 9),
            source_ms=0,
            local_ms=0,
            flags=LinkImportFlags.NONE,
            changes=changes,
        )
        assert node.propose(CommandKind.LINK_IMPORT, body).result(30).result == 1
        for action in (LinkAction.TAKEOVER, LinkAction.FORGET):
            assert asyncio.run(execute_link_action(node, "dc1", "dc3", action)).flows == 1
        assert node.state.count_flows_by_origin() == {"dc1": 1 + len(STATUS_RECORDS)}
