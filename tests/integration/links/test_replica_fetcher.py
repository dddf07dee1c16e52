"""Tests of the one-shot full sync with which a datacenter recovers its own lost flows."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Future
from typing import Any

import grpc
import pytest

from rocinante.config import ClusterConfig, DatacenterConfig, NodeConfig
from rocinante.errors import RocinanteError, Unavailable
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.import_stream import PULL_METHOD
from rocinante.server.datacenter_links.progress import InboundLinkMetrics
from rocinante.server.datacenter_links.replica_fetcher import ReplicaFetcher
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSetAction,
    decode_link_import,
    encode_link_action,
    encode_link_flow_changes,
    encode_link_import,
    encode_stick_changes,
)
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.stick_tables import KeyType, StickTable, table_bytes
from rocinante.stick_tables.batch import StickEntry, decode_stick_columns, encode_entries
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from tests.support.local_node import LocalNode

CONFIG = ClusterConfig("test", (NodeConfig("node1", "127.0.0.1", 35001, 8001),), datacenter="dc1")
COMMAND_COUNT = 3
"""The number of import commands that a full sync from `serve_full_sync` produces."""


class FailingProposalNode(LocalNode):
    """A node on which proposal number `number` has no effect and returns or raises `instead`."""

    def __init__(self, number: int, instead: ProposalOutcome | RocinanteError) -> None:
        super().__init__()
        self._countdown, self._instead = number, instead

    def propose(self, kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
        self._countdown -= 1
        if self._countdown:
            return super().propose(kind, body, **options)
        future: Future[ProposalOutcome] = Future()
        if isinstance(self._instead, ProposalOutcome):
            future.set_result(self._instead)
        else:
            future.set_exception(self._instead)
        return future


class RecordingNode(LocalNode):
    """A node that records the source timestamp of each import command."""

    def __init__(self) -> None:
        super().__init__()
        self.source_times_ms: list[int] = []

    def propose(self, kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
        if kind is CommandKind.LINK_IMPORT:
            self.source_times_ms.append(decode_link_import(memoryview(body)).source_ms)
        return super().propose(kind, body, **options)


async def serve_full_sync(_requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
    flow = FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))
    puts = [FlowChangeEvent(FlowChangeKind.PUT, "dc1", batch) for batch in encode_batch([flow])]
    for response in (
        pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=1),
        pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=1, changes=encode_link_flow_changes(puts)[0], records=1),
        pb.PullResponse(mode=pb.PullResponse.WHOLE, now_ms=1, place=pb.LinkPlace(incarnation=7, index=9)),
    ):
        yield response.SerializeToString()
    await asyncio.Event().wait()


async def run_one_shot_sync(node: LocalNode, serve: Any = serve_full_sync) -> tuple[bool, InboundLinkMetrics]:
    """Runs a one-shot sync from a fake datacenter that holds one local flow. Returns the result and the link
    metrics."""
    server = grpc.aio.server()
    _, service, method = PULL_METHOD.split("/")
    handler = grpc.stream_stream_rpc_method_handler(serve)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {method: handler})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        source = DatacenterConfig("dc2", (f"127.0.0.1:{port}",))
        fetcher = ReplicaFetcher(node, CONFIG, source, LinkDialer())
        async with asyncio.timeout(30):
            return await fetcher.fetch(), fetcher.metrics
    finally:
        await server.stop(None)


def test_sync_succeeds_when_all_commands_apply() -> None:
    with LocalNode() as node:
        succeeded, metrics = asyncio.run(run_one_shot_sync(node))
        assert succeeded
        assert (metrics.full_syncs, metrics.records) == (1, 1)
        assert node.state.count_flows_by_origin() == {"dc1@dc2": 1}


@pytest.mark.parametrize("number", range(1, COMMAND_COUNT + 1))
@pytest.mark.parametrize(
    "instead", [Unavailable("another leader"), ProposalOutcome(1, 1, 0)], ids=["lost", "overtaken"]
)
def test_sync_fails_if_any_command_fails(number: int, instead: ProposalOutcome | RocinanteError) -> None:
    """Otherwise the datacenter would report the missing flows to the others as ended."""
    with FailingProposalNode(number, instead) as node:
        succeeded, metrics = asyncio.run(run_one_shot_sync(node))
        assert not succeeded
        assert metrics.full_syncs == 0


def test_first_sync_uses_source_time_after_pause() -> None:
    """Without the source's time, the first flows would expire by the local clock before the full sync completes."""
    with RecordingNode() as node:
        for action in (LinkSetAction.PAUSE, LinkSetAction.RESUME):
            node.propose(CommandKind.LINK_SET, encode_link_action("dc1@dc2", action)).result(30)
        asyncio.run(run_one_shot_sync(node))
        assert node.source_times_ms == [1] * COMMAND_COUNT


def test_sync_after_outage_expires_neither_stick_entries_nor_flows() -> None:
    """After an outage of an hour, the flow expiry clock stays paused during the sync. Stick table entries use the
    current time: by the time of the last import, they would have expired half an hour ago."""
    sticks = StickTable("web", KeyType.IPV4, 4, 1_800_000, ())
    batch = encode_entries([StickEntry(b"\0\0\0\1", b"", 1_700_000)])
    change = StickTableChange(sticks, table_bytes(sticks), "", batch, 1_790_000_000_000_000)

    async def serve_stick_entries(_requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
        for response in (
            pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=9_000_000),
            pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=9_000_000, changes=encode_stick_changes([change])),
            pb.PullResponse(mode=pb.PullResponse.WHOLE, now_ms=9_000_000, place=pb.LinkPlace(incarnation=7, index=9)),
        ):
            yield response.SerializeToString()
        await asyncio.Event().wait()

    with RecordingNode() as node:
        node.state.links.hold_ms = 7_200_000
        positions = LinkPosition(), LinkPosition(7, 5)
        local_ms = node.now_ms() - 3_600_000
        body = encode_link_import(
            "dc1@dc2",
            "dc2",
            *positions,
            source_ms=5_000_000,
            local_ms=local_ms,
            flags=LinkImportFlags.NONE,
            changes=b"",
        )
        assert node.propose(CommandKind.LINK_IMPORT, body).result(30).result == 1
        assert asyncio.run(run_one_shot_sync(node, serve_stick_entries))[0]
        assert node.source_times_ms == [5_000_000] * COMMAND_COUNT + [9_000_000]
        (stick_change,) = node.state.list_stick_entries("web", None, 9, b"", node.now_ms()).changes
        (entry,) = decode_stick_columns(stick_change.batch).entries()
        assert entry.ttl_ms is not None
        assert 1_600_000 < entry.ttl_ms <= 1_700_000
