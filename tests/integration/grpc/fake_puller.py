"""Another datacenter that asks a node for changes, without a network."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.link import VERSION, LinkService
from rocinante.server.auth.principal import ANYBODY
from rocinante.server.interfaces import ReadPoint
from tests.support.local_node import LocalNode

ANSWER_S = 30


async def first_answer(
    node: LocalNode, place: pb.LinkPlace | None = None, *, origin: str = "dc1", incarnation: int = 0
) -> pb.PullResponse:
    """To dc2, which has everything up to a place. Raises what refuses it."""
    return (await answers(node, place, lambda _: True, origin=origin, incarnation=incarnation))[0]


async def answers(
    node: LocalNode,
    place: pb.LinkPlace | None,
    is_last: Callable[[pb.PullResponse], bool],
    *,
    origin: str = "dc1",
    incarnation: int = 0,
    prefixes: tuple[bytes, ...] = (),
    step: pb.LinkStep | None = None,
    asker: str = "dc2",
    catch_up: Callable[[], Awaitable[object]] | None = None,
) -> list[pb.PullResponse]:
    """All answers up to the last one. Raises what refuses the asker. `catch_up`: a node that is behind does this before
    it has a read point."""
    status, sent = node.status(), asyncio.Queue[pb.PullResponse]()

    async def asks() -> AsyncIterator[pb.PullRequest]:
        yield pb.PullRequest(
            cluster=status.cluster, datacenter=asker, origin=origin, link_version=VERSION, place=place,
            incarnation=incarnation, prefixes=prefixes, step=step,
        )  # fmt: skip
        await asyncio.Event().wait()

    async def offload(work: Any, *arguments: Any, **_: Any) -> Any:
        return work(*arguments)

    async def read(**_: Any) -> ReadPoint:
        if catch_up is not None:
            await catch_up()
        return ReadPoint(node.state.position.index, 0)

    leader, bridge = SimpleNamespace(status=lambda: status), FutureBridge(asyncio.get_running_loop())
    calls: Any = SimpleNamespace(node=node, leader=leader, bridge=bridge, offload=offload, read_keys=offload)
    call: Any = SimpleNamespace(by=ANYBODY, read=read, write=sent.put)
    pull, found = asyncio.create_task(LinkService(calls).pull(call, asks())), list[pb.PullResponse]()
    try:
        while not (found and is_last(found[-1])):
            answer = asyncio.create_task(sent.get())
            await asyncio.wait({pull, answer}, timeout=ANSWER_S, return_when=asyncio.FIRST_COMPLETED)
            if not answer.done():
                answer.cancel()
                if pull.done():
                    pull.result()
                raise AssertionError("there was no answer")
            found.append(answer.result())
        return found
    finally:
        pull.cancel()
