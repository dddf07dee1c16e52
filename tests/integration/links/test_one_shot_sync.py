"""Tests of the one-shot full sync with which a datacenter recovers its own lost flows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Future
from typing import Any

import grpc
import pytest

from rocinante.config import ClusterConfig, Controller, Datacenter
from rocinante.errors import RocinanteError, Unavailable
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.interfaces import Outcome
from rocinante.server.links.dialer import Dialer
from rocinante.server.links.progress import PullFigures
from rocinante.server.links.puller import PULL, Puller
from rocinante.state.command import Kind
from rocinante.state.links.commands import (
    ImportFlags,
    LinkSet,
    encode_changes,
    encode_import,
    encode_link_set,
    encode_sticks,
    read_import,
)
from rocinante.state.sticks.commands import StickChange
from rocinante.sticks import KeyType, StickTable, table_bytes
from rocinante.sticks.batch import StickEntry, encode_entries, read_columns
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.links import LinkPlace
from tests.support.local_node import LocalNode

CONFIG = ClusterConfig("test", (Controller("node1", "127.0.0.1", 35001, 8001),))
COMMANDS = 3
"""The number of import commands that a full sync from `serve_full_sync` produces."""


class Unlucky(LocalNode):
    """A node on which proposal number `number` has no effect and returns or raises `instead`."""

    def __init__(self, number: int, instead: Outcome | RocinanteError) -> None:
        super().__init__()
        self._left, self._instead = number, instead

    def propose(self, kind: Kind, body: bytes, **options: Any) -> Future[Outcome]:
        self._left -= 1
        if self._left:
            return super().propose(kind, body, **options)
        unlucky: Future[Outcome] = Future()
        if isinstance(self._instead, Outcome):
            unlucky.set_result(self._instead)
        else:
            unlucky.set_exception(self._instead)
        return unlucky


class Noting(LocalNode):
    """A node that records the source timestamp of each import command."""

    def __init__(self) -> None:
        super().__init__()
        self.times_ms: list[int] = []

    def propose(self, kind: Kind, body: bytes, **options: Any) -> Future[Outcome]:
        if kind is Kind.LINK_IMPORT:
            self.times_ms.append(read_import(memoryview(body)).source_ms)
        return super().propose(kind, body, **options)


async def table(_requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
    flow = FlowRecord(FlowTuple.from_text("tcp", "10.0.0.1:1", "10.0.0.2:443"))
    puts = [FlowChanges(FlowChange.PUT, "dc1", batch) for batch in encode_batch([flow])]
    for response in (
        pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=1),
        pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=1, changes=encode_changes(puts)[0], records=1),
        pb.PullResponse(mode=pb.PullResponse.WHOLE, now_ms=1, place=pb.LinkPlace(incarnation=7, index=9)),
    ):
        yield response.SerializeToString()
    await asyncio.Event().wait()


async def fetch(node: LocalNode, table: Any = table) -> tuple[bool, PullFigures]:
    """Runs a one-shot sync from a fake datacenter that holds one local flow. Returns the result and the link
    metrics."""
    server = grpc.aio.server()
    _, service, method = PULL.split("/")
    handler = grpc.stream_stream_rpc_method_handler(table)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {method: handler})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        source = Datacenter("dc2", (f"127.0.0.1:{port}",))
        figures = PullFigures()
        puller = Puller(node, CONFIG, "dc1", source, Dialer(), figures, label="dc1@dc2")
        async with asyncio.timeout(30):
            return await puller.once(), figures
    finally:
        await server.stop(None)


def test_a_table_that_was_applied_is_here() -> None:
    with LocalNode() as node:
        is_here, figures = asyncio.run(fetch(node))
        assert is_here
        assert (figures.syncs, figures.records) == (1, 1)
        assert node.state.flows_counts() == {"dc1@dc2": 1}


@pytest.mark.parametrize("number", range(1, COMMANDS + 1))
@pytest.mark.parametrize("instead", [Unavailable("another leader"), Outcome(1, 1, 0)], ids=["lost", "overtaken"])
def test_a_table_of_which_a_command_was_not_applied_is_not_here(number: int, instead: Outcome | RocinanteError) -> None:
    """Otherwise the datacenter would report the missing flows to the others as ended."""
    with Unlucky(number, instead) as node:
        is_here, figures = asyncio.run(fetch(node))
        assert not is_here
        assert figures.syncs == 0


def test_a_first_table_has_the_time_of_its_source_also_where_the_link_was_paused_before() -> None:
    """Without the source's time, the first flows would expire by the local clock before the full sync completes."""
    with Noting() as node:
        for action in (LinkSet.PAUSE, LinkSet.RESUME):
            node.propose(Kind.LINK_SET, encode_link_set("dc1@dc2", action)).result(30)
        asyncio.run(fetch(node))
        assert node.times_ms == [1] * COMMANDS


def test_after_an_hour_without_the_link_stick_entries_live_on_and_the_time_of_flows_stands_still() -> None:
    """After an outage of an hour, the flow expiry clock stays paused during the sync. Stick table entries use the
    current time: by the time of the last import, they would have expired half an hour ago."""
    sticks = StickTable("web", KeyType.IPV4, 4, 1_800_000, ())
    batch = encode_entries([StickEntry(b"\0\0\0\1", b"", 1_700_000)])
    change = StickChange(sticks, table_bytes(sticks), "", batch, 1_790_000_000_000_000)

    async def answers(_requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
        for response in (
            pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=9_000_000),
            pb.PullResponse(mode=pb.PullResponse.TABLE, now_ms=9_000_000, changes=encode_sticks([change])),
            pb.PullResponse(mode=pb.PullResponse.WHOLE, now_ms=9_000_000, place=pb.LinkPlace(incarnation=7, index=9)),
        ):
            yield response.SerializeToString()
        await asyncio.Event().wait()

    with Noting() as node:
        node.state.links.hold_ms = 7_200_000
        places = LinkPlace(), LinkPlace(7, 5)
        here_ms = node.now_ms() - 3_600_000
        body = encode_import(
            "dc1@dc2", "dc2", *places, source_ms=5_000_000, here_ms=here_ms, flags=ImportFlags.NONE, changes=b""
        )
        assert node.propose(Kind.LINK_IMPORT, body).result(30).result == 1
        assert asyncio.run(fetch(node, answers))[0]
        assert node.times_ms == [5_000_000] * COMMANDS + [9_000_000]
        (piece,) = node.state.sticks_list("web", None, 9, b"", node.now_ms()).pieces
        (entry,) = read_columns(piece.batch).entries()
        assert entry.left_ms is not None
        assert 1_600_000 < entry.left_ms <= 1_700_000
