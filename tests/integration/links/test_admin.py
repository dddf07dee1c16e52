"""Tests of the link actions that take over or delete the flows of another datacenter."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.formats.links import LinkAction, LinkState, LinkView
from rocinante.server.links import admin
from rocinante.server.links.admin import act
from rocinante.state.command import Kind
from rocinante.state.links.commands import ImportFlags, encode_changes, encode_import
from rocinante.tables import bounds
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.links import LinkPlace
from tests.support.local_node import LocalNode

FLOWS = 300


@pytest.fixture
def node() -> Iterator[LocalNode]:
    """A node of dc1 with flows replicated from dc2 and from dc3, which is no longer configured."""
    records = [FlowRecord(FlowTuple.from_text("tcp", f"10.0.0.1:{n + 1}", "10.0.0.2:443")) for n in range(FLOWS)]
    with LocalNode() as node:
        node.links.shown = (LinkView("dc2", "dc2", LinkState.DOWN),)
        for origin in ("dc2", "dc3"):
            batches = [FlowChanges(FlowChange.PUT, origin, batch) for batch in encode_batch(records)]
            place, now_ms = LinkPlace(7, 9), node.now_ms()
            body = encode_import(
                origin,
                origin,
                LinkPlace(),
                place,
                source_ms=now_ms,
                here_ms=now_ms,
                flags=ImportFlags(0),
                changes=encode_changes(batches)[0],
            )
            assert node.propose(Kind.LINK_IMPORT, body).result(30).result == 1
        yield node


def test_takeover_moves_flows_and_does_not_pause_the_link(node: LocalNode) -> None:
    assert asyncio.run(act(node, "dc1", "dc2", LinkAction.TAKEOVER)).flows == FLOWS
    assert node.state.flows_counts() == {"dc1": FLOWS, "dc2": FLOWS, "dc3": FLOWS}
    assert node.state.flows_usage()[0] == node.state.flows_number(FlowFilter(), node.now_ms()) == FLOWS
    assert not node.state.imports["dc2"].paused
    assert asyncio.run(act(node, "dc1", "dc2", LinkAction.TAKEOVER)).flows == 0


def test_what_is_forgotten_is_gone_and_comes_back_only_when_somebody_says_so(node: LocalNode) -> None:
    assert asyncio.run(act(node, "dc1", "dc2", LinkAction.FORGET)).flows == FLOWS
    assert node.state.flows_counts() == {"dc3": FLOWS}
    assert node.state.imports["dc2"].paused
    assert asyncio.run(act(node, "dc1", "dc3", LinkAction.FORGET)).flows == FLOWS
    assert node.state.flows_counts() == {}
    assert set(node.state.imports) == {"dc2"}


@pytest.mark.parametrize("action", [LinkAction.TAKEOVER, LinkAction.FORGET])
def test_a_large_table_takes_several_steps_each_of_which_tells_how_much_is_left(
    node: LocalNode, action: LinkAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    asyncio.run(act(node, "dc1", "dc3", LinkAction.FORGET))
    monkeypatch.setattr(admin, "STEP_S", 0.0)
    monkeypatch.setattr(bounds, "FLOW_EXPIRE_ROWS_MAX", 100)
    steps = [asyncio.run(act(node, "dc1", "dc2", action))]
    is_whole_needed = node.state.imports["dc2"].place == LinkPlace()
    assert is_whole_needed == (action is LinkAction.FORGET), "must also hold if the action is aborted here and the link is resumed"
    while steps[-1].left:
        steps.append(asyncio.run(act(node, "dc1", "dc2", action)))
    assert [(step.flows, step.left) for step in steps] == [(100, 200), (100, 100), (100, 0)]
    assert node.state.flows_counts() == ({"dc1": FLOWS, "dc2": FLOWS} if action is LinkAction.TAKEOVER else {})
    assert node.state.imports["dc2"].paused == (action is LinkAction.FORGET)
