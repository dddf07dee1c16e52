"""Tests of how the subscriber selects a source node: it skips unresponsive nodes and prefers followers to the
leader."""

from __future__ import annotations

import asyncio
import selectors
from concurrent.futures import Future
from typing import Any, Final

import pytest

from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.progress import InboundLinkMetrics
from rocinante.server.datacenter_links.subscriber import LinkSubscriber
from rocinante.server.interfaces import ProposalOutcome, ReadPoint
from tests.integration.links.sample_config import CONFIG, SOURCE
from tests.support.local_node import LocalNode

TIMEOUT_S: Final = 3600.0


class _VirtualTimeSelector(selectors.DefaultSelector):
    """A selector that never blocks and instead advances its event loop's clock to the next timer."""

    skipped_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready and timeout:
            self.skipped_s += timeout
        return ready


class _VirtualTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._virtual_selector = _VirtualTimeSelector()
        super().__init__(self._virtual_selector)

    def time(self) -> float:
        return super().time() + self._virtual_selector.skipped_s


class _SynchronousNode(LocalNode):
    """A node that completes requests synchronously, so that the event loop never waits for another thread."""

    def read(self, **_options: Any) -> Future[ReadPoint]:
        future: Future[ReadPoint] = Future()
        future.set_result(ReadPoint(1, 0))
        return future

    def propose(self, *arguments: Any, **options: Any) -> Future[ProposalOutcome]:
        future = super().propose(*arguments, **options)
        future.exception(30)
        return future


class _UnresponsiveConnection:
    """A fake connection and call whose peer accepts all messages and never responds."""

    partial_message_bytes = 0

    def call(self, *_: object) -> _UnresponsiveConnection:
        return self

    async def write(self, _message: bytes) -> None:
        return

    async def read(self) -> bytes:
        await asyncio.Event().wait()
        return b""

    def cancel(self) -> None:
        return

    def close(self) -> None:
        return


def run_subscriber(dial: Any) -> InboundLinkMetrics:
    """Runs a subscriber until the state of its link is known, and returns its metrics."""

    async def pull(node: LocalNode) -> InboundLinkMetrics:
        is_known = asyncio.Event()
        metrics = InboundLinkMetrics(is_known.set)
        task = asyncio.create_task(LinkSubscriber(node, CONFIG, "dc2", SOURCE, LinkDialer(dial=dial), metrics).run())
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await is_known.wait()
        finally:
            task.cancel()
        return metrics

    with _SynchronousNode() as node, asyncio.Runner(loop_factory=_VirtualTimeLoop) as runner:
        return runner.run(pull(node))


def test_subscriber_switches_away_from_unresponsive_source_node() -> None:
    dialed: list[str] = []

    async def dial(endpoint: str, **_options: object) -> Any:
        dialed.append(endpoint)
        return _UnresponsiveConnection()

    metrics = run_subscriber(dial)
    assert metrics.state is LinkState.DOWN
    assert "has sent no data for" in metrics.problem
    assert set(dialed) == set(SOURCE.endpoints)


class _SingleResponseConnection(_UnresponsiveConnection):
    """A fake connection whose peer sends its first response and then stops responding."""

    def __init__(self, *, is_leader: bool) -> None:
        self._first = pb.PullResponse(
            version="0", leads=is_leader, now_ms=1, place=pb.LinkPlace(incarnation=1, index=1)
        )

    def call(self, *_: object) -> _SingleResponseConnection:
        return self

    async def read(self) -> bytes:
        if self._first.version:
            response, self._first = self._first, pb.PullResponse()
            return response.SerializeToString()
        return await super().read()


@pytest.mark.parametrize("leaders", [1, 2])
def test_subscriber_prefers_replicating_from_follower_over_leader(leaders: int) -> None:
    """The subscriber switches only once, even if leadership moves to the next node, so it does not cycle through the
    nodes."""
    dialed: list[str] = []

    async def dial(endpoint: str, **_options: object) -> Any:
        dialed.append(endpoint)
        return _SingleResponseConnection(is_leader=len(dialed) <= leaders)

    metrics = run_subscriber(dial)
    assert metrics.state is LinkState.LIVE
    assert metrics.endpoint == dialed[1]
    assert sorted(dialed) == sorted(SOURCE.endpoints)
