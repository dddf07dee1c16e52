"""Tests of how the puller selects a source node: it skips unresponsive nodes and prefers followers to the leader."""

from __future__ import annotations

import asyncio
import selectors
from concurrent.futures import Future
from typing import Any, Final

import pytest

from rocinante.formats.links import LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.interfaces import Outcome, ReadPoint
from rocinante.server.links.dialer import Dialer
from rocinante.server.links.progress import PullFigures
from rocinante.server.links.puller import Puller
from tests.integration.links.sample_config import CONFIG, SOURCE
from tests.support.local_node import LocalNode

LONG_S: Final = 3600.0


class _Jumping(selectors.DefaultSelector):
    """A selector that never blocks and instead advances its event loop's clock to the next timer."""

    ahead_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        found = super().select(0)
        if not found and timeout:
            self.ahead_s += timeout
        return found


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._jumping = _Jumping()
        super().__init__(self._jumping)

    def time(self) -> float:
        return super().time() + self._jumping.ahead_s


class _Node(LocalNode):
    """A node that completes requests synchronously, so that the event loop never waits for another thread."""

    def read(self, **_options: Any) -> Future[ReadPoint]:
        answered: Future[ReadPoint] = Future()
        answered.set_result(ReadPoint(1, 0))
        return answered

    def propose(self, *arguments: Any, **options: Any) -> Future[Outcome]:
        proposed = super().propose(*arguments, **options)
        proposed.exception(30)
        return proposed


class _Silent:
    """A fake connection and call whose peer accepts all messages and never responds."""

    unfinished_bytes = 0

    def call(self, *_: object) -> _Silent:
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


def pulled(dial: Any) -> PullFigures:
    """Runs a puller until the state of its link is known, and returns its metrics."""

    async def pull(node: LocalNode) -> PullFigures:
        is_known = asyncio.Event()
        figures = PullFigures(is_known.set)
        task = asyncio.create_task(Puller(node, CONFIG, "dc2", SOURCE, Dialer(dial=dial), figures).run())
        try:
            async with asyncio.timeout(LONG_S):
                await is_known.wait()
        finally:
            task.cancel()
        return figures

    with _Node() as node, asyncio.Runner(loop_factory=_Loop) as runner:
        return runner.run(pull(node))


def test_a_source_that_says_nothing_is_gone_and_another_one_is_asked() -> None:
    asked: list[str] = []

    async def dial(endpoint: str, **_options: object) -> Any:
        asked.append(endpoint)
        return _Silent()

    figures = pulled(dial)
    assert figures.state is LinkState.DOWN
    assert "has sent no data for" in figures.problem
    assert set(asked) == set(SOURCE.endpoints)


class _Talking(_Silent):
    """A fake connection whose peer sends its first response and then stops responding."""

    def __init__(self, *, leads: bool) -> None:
        self._first = pb.PullResponse(version="0", leads=leads, now_ms=1, place=pb.LinkPlace(incarnation=1, index=1))

    def call(self, *_: object) -> _Talking:
        return self

    async def read(self) -> bytes:
        if self._first.version:
            said, self._first = self._first, pb.PullResponse()
            return said.SerializeToString()
        return await super().read()


@pytest.mark.parametrize("leaders", [1, 2])
def test_who_leads_there_is_left_in_peace_where_another_one_answers(leaders: int) -> None:
    """The puller switches only once, even if leadership moves to the next node, so it does not cycle through the
    nodes."""
    asked: list[str] = []

    async def dial(endpoint: str, **_options: object) -> Any:
        asked.append(endpoint)
        return _Talking(leads=len(asked) <= leaders)

    figures = pulled(dial)
    assert figures.state is LinkState.LIVE
    assert figures.endpoint == asked[1]
    assert sorted(asked) == sorted(SOURCE.endpoints)
