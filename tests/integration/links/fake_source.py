"""Runs a subscriber in virtual time against a fake source that sends scripted responses."""

import asyncio
import selectors
from concurrent.futures import Future
from typing import Any, Final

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


class SynchronousNode(LocalNode):
    """A node that completes requests synchronously, so that the event loop never waits for another thread."""

    def read(self, **_options: Any) -> Future[ReadPoint]:
        future: Future[ReadPoint] = Future()
        future.set_result(ReadPoint(1, 0))
        return future

    def propose(self, *arguments: Any, **options: Any) -> Future[ProposalOutcome]:
        future = super().propose(*arguments, **options)
        future.exception(30)
        return future


def make_first_response(**fields: Any) -> pb.PullResponse:
    """Returns the first message of a stream from `SOURCE`."""
    return pb.PullResponse(**{"version": "1", "source": SOURCE.name, "copy": pb.LinkCopy(), **fields})


class ScriptedConnection:
    """A fake connection and call whose peer accepts all messages, sends `responses`, and then stops responding."""

    partial_message_bytes = 0

    def __init__(self, *responses: pb.PullResponse) -> None:
        self._responses = list(responses)

    def call(self, *_: object) -> ScriptedConnection:
        return self

    async def write(self, _message: bytes) -> None:
        return

    async def read(self) -> bytes:
        if not self._responses:
            await asyncio.Event().wait()
        return self._responses.pop(0).SerializeToString()

    def cancel(self) -> None:
        return

    def close(self) -> None:
        return


def run_subscriber(node: SynchronousNode, dial: Any) -> InboundLinkMetrics:
    """Runs a subscriber until the state of its link is known, and returns its metrics."""

    async def pull() -> InboundLinkMetrics:
        is_known = asyncio.Event()
        metrics = InboundLinkMetrics(is_known.set)
        task = asyncio.create_task(LinkSubscriber(node, CONFIG, "dc2", SOURCE, LinkDialer(dial=dial), metrics).run())
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await is_known.wait()
        finally:
            task.cancel()
        return metrics

    with asyncio.Runner(loop_factory=_VirtualTimeLoop) as runner:
        return runner.run(pull())
