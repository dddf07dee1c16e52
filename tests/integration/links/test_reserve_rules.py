"""Direct tests of the rules C3 and C4 in docs/internals/links.md, with a real subscriber and scripted messages."""

import asyncio
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from rocinante.backends.constants import BACKEND_LINK_LAG_MS_MAX
from rocinante.config import FlowOptions
from rocinante.flows import FlowRecord, encode_batch, packed
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.datacenter_links import import_pipeline
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.manager import LinkManager
from rocinante.server.datacenter_links.progress import InboundLinkMetrics
from rocinante.server.datacenter_links.subscriber import LinkSubscriber
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import encode_incarnation, encode_link_change
from rocinante.tables import constants
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_commands import encode_put
from tests.integration.links.fake_source import SynchronousNode
from tests.integration.links.sample_config import CONFIG, SOURCE
from tests.support.status_records import CONNECTIONS, make_listing, make_sessions, make_status

LINKED_CONFIG = replace(CONFIG, flows=FlowOptions(max_records=1000), datacenters=(SOURCE,))
Response = pb.PullResponse


def put(records: Iterable[FlowRecord]) -> bytes:
    return b"".join(encode_link_change(FlowChangeKind.PUT, packed(batch)) for batch in encode_batch(records))


def delete(records: list[FlowRecord]) -> bytes:
    keys = b"".join(record.key for record in records)
    times = b"".join(record.updated_ms.to_bytes(8) for record in records)
    return encode_link_change(FlowChangeKind.DELETE, bytes([len(records[0].key)]) + keys + times)


class Node(SynchronousNode):
    shared_entries = 0

    def propose_batch(self, *arguments: Any, **options: Any) -> Future[ProposalOutcome]:
        self.shared_entries += 1
        return super().propose_batch(*arguments, **options)

    def propose(self, *arguments: Any, **options: Any) -> Future[ProposalOutcome]:
        """Does not wait, because a batch proposes its commands under the lock."""
        return super(SynchronousNode, self).propose(*arguments, **options)


class Link:
    """The link from dc2 to a node whose table holds 1,000 flows."""

    def __init__(self, node: Node, runner: asyncio.Runner) -> None:
        self.node = node
        self.now_s = 1.0
        self._runner = runner
        self._index = 0
        self._dialer = LinkDialer(dial=Mock(), env=RuntimeEnv(monotonic=lambda: self.now_s))
        node.propose(CommandKind.LINK_INCARNATION, encode_incarnation(7)).result()
        self.change_leader()

    def change_leader(self) -> None:
        self._metrics = InboundLinkMetrics()
        self._subscriber = LinkSubscriber(self.node, LINKED_CONFIG, "dc2", SOURCE, self._dialer, self._metrics)
        if link := self.node.state.imports.get("dc2"):
            self._subscriber._pipeline.position = link.link_position

    def fill(self, count: int) -> None:
        for batch in encode_batch(make_sessions("big", count)):
            self.node.propose(CommandKind.FLOW_PUT, encode_put("dc1", batch)).result()

    def receive(self, *changes: bytes, records: int = 1, **fields: Any) -> None:
        self._index += 1
        place = pb.LinkPlace(incarnation=2, index=self._index)
        response = Response(
            now_ms=self.node.now_ms(), place=place, changes=b"".join(changes), records=records, **fields
        )
        self._runner.run(self._subscriber._handle_response(response))
        self._runner.run(self._subscriber._pipeline.drain(0))

    def select_stored(self, records: list[FlowRecord]) -> list[FlowRecord]:
        flows = self.node.state.get_flows([record.key for record in records], 0)
        return [record for record, flow in zip(records, flows, strict=True) if flow]

    @property
    def view(self) -> LinkView:
        manager = LinkManager(self.node, LINKED_CONFIG, self._dialer, dict)
        return manager._add_inbound_metrics(LinkView("dc2", "dc2"), self._metrics, self.node.now_ms())


@pytest.fixture
def link() -> Iterator[Link]:
    with Node() as node, asyncio.Runner() as runner:
        yield Link(node, runner)


@pytest.fixture
def skipping(link: Link) -> Link:
    """A link that has skipped a session of the service that fills the table."""
    link.fill(920)
    link.receive(put(make_sessions("big", 1, 920)))
    assert link.view.partly_live
    return link


# --- C3


@pytest.mark.parametrize("mode", [Response.LIVE, Response.CHANGED, Response.TABLE], ids=["live", "catch-up", "full"])
@pytest.mark.parametrize("local_flows", [920, 1000])
def test_full_table_imports_listings_and_sessions_of_small_services(link, mode, local_flows) -> None:
    link.fill(local_flows)
    if mode == Response.TABLE:
        link.receive(mode=mode)
    reserved = [make_listing(1, "big"), *make_sessions("web", 20), *make_sessions("api", 1, application_data=b"cart")]
    others = [*CONNECTIONS, *make_sessions("big", 30, local_flows)]
    link.receive(put(others[::2] + reserved + others[1::2]), mode=mode)
    assert link.select_stored(reserved + others) == reserved
    assert link.node.state.imports["dc2"].skipped == len(others)
    assert link.node.shared_entries == 1


def test_link_stays_live_while_all_new_flows_fit_into_reserve(link) -> None:
    link.fill(920)
    link.receive(put([make_listing(1), *make_sessions("web", 5)]))
    assert link.view.state is LinkState.LIVE


def test_message_that_fills_table_does_not_displace_small_service(link) -> None:
    sessions = make_sessions("web", 5)
    link.receive(put(make_sessions("big", 950)), put(sessions), records=955)
    assert link.select_stored(sessions) == sessions


def test_imports_of_small_services_leave_capacity_for_local_writers(link) -> None:
    link.fill(900)
    for number in range(20):
        link.receive(put(make_sessions(f"service{number}", 10)))
    assert link.node.state.get_flow_usage()[0] == 980


def test_changes_of_reserved_flow_keep_their_order(skipping) -> None:
    ended, restored = make_sessions("web", 2)
    (other,) = make_sessions("big", 1, 2000)
    skipping.receive(put([ended, restored]), delete([ended, other, restored]), put([replace(restored, updated_ms=9)]))
    assert skipping.select_stored([ended, restored]) == [restored]


def test_large_message_takes_two_entries(skipping, monkeypatch) -> None:
    monkeypatch.setattr(import_pipeline, "_SHARED_ENTRY_BYTES_MAX", 0)
    skipping.receive(put([make_listing(1), CONNECTIONS[1]]))
    assert skipping.select_stored([make_listing(1), CONNECTIONS[1]]) == [make_listing(1)]
    assert not skipping.node.state.imports["dc2"].link_position.is_syncing
    assert skipping.node.shared_entries == 0


def test_invalid_changes_are_counted_once(skipping) -> None:
    skipping.receive(encode_link_change(FlowChangeKind.PUT, b"junk"), put([make_listing(1)]), b"\1\0")
    assert skipping.select_stored([make_listing(1)]) == [make_listing(1)]
    assert skipping.node.state.imports["dc2"].rejected == 2


# --- C4


def test_link_names_services_whose_sessions_it_has_skipped(skipping) -> None:
    skipping.receive(put([*CONNECTIONS, *make_sessions("web", 5), *make_sessions("shop", 200)]))
    skipping.receive(put(make_sessions("shop", 1)))
    assert skipping.view.state is LinkState.DOWN
    assert skipping.view.partly_live
    assert skipping.view.skipped_services == ("big", "shop")


def test_new_leader_knows_skipped_services_only_after_full_sync(skipping) -> None:
    skipping.change_leader()
    skipping.receive()
    assert skipping.view.out_of_capacity
    assert not skipping.view.partly_live
    skipping.receive(mode=Response.TABLE)
    skipping.receive(put(make_sessions("big", 1, 920)), mode=Response.TABLE)
    assert not skipping.view.partly_live
    skipping.receive(mode=Response.WHOLE)
    skipping.receive()
    assert skipping.view.partly_live
    assert skipping.view.skipped_services == ("big",)


def test_lagging_link_is_not_partly_live(skipping) -> None:
    skipping.now_s += BACKEND_LINK_LAG_MS_MAX / 1000 + 0.1
    assert not skipping.view.partly_live


def test_link_behind_full_hub_is_not_partly_live(skipping) -> None:
    skipping.receive(relay_incomplete=True)
    assert not skipping.view.partly_live


@pytest.mark.parametrize("records", [[make_listing(1), make_listing(2)], [make_status(1), make_status(2)]])
def test_link_that_skips_listings_or_status_records_is_not_partly_live(skipping, records, monkeypatch) -> None:
    monkeypatch.setattr(constants, "STATUS_RESERVE_RECORDS", 1)
    skipping.receive(put(records))
    assert not skipping.view.partly_live
