"""A fake remote datacenter that pulls changes from a node's link service in process."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.datacenter_link import LINK_PROTOCOL_VERSION, DatacenterLinkService
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.interfaces import ReadPoint
from tests.support.local_node import LocalNode

RESPONSE_TIMEOUT_S = 30


async def pull_first_response(
    node: LocalNode, position: pb.LinkPlace | None = None, *, origin: str = "dc1", incarnation: int = 0
) -> pb.PullResponse:
    """Pulls as dc2 from the position `position` and returns the first response. Raises the service's error if the pull
    is rejected."""
    return (await pull_responses(node, position, lambda _: True, origin=origin, incarnation=incarnation))[0]


async def pull_responses(
    node: LocalNode,
    position: pb.LinkPlace | None,
    is_last: Callable[[pb.PullResponse], bool],
    *,
    origin: str = "dc1",
    incarnation: int = 0,
    prefixes: tuple[bytes, ...] = (),
    step: pb.LinkStep | None = None,
    subscriber: str = "dc2",
    catch_up: Callable[[], Awaitable[object]] | None = None,
    **request_fields: Any,
) -> list[pb.PullResponse]:
    """Pulls from the node and returns the responses up to the first one that satisfies `is_last`. Raises the service's
    error if the pull is rejected.

    `catch_up` runs before the node returns a read index, to simulate a node that lags behind its cluster."""
    status, sent = node.status(), asyncio.Queue[pb.PullResponse]()

    async def generate_requests() -> AsyncIterator[pb.PullRequest]:
        yield pb.PullRequest(
            cluster=status.cluster,
            datacenter=subscriber,
            origin=origin,
            link_version=LINK_PROTOCOL_VERSION,
            place=position,
            incarnation=incarnation,
            prefixes=prefixes,
            step=step,
            **{"expiries": True, **request_fields},
        )
        await asyncio.Event().wait()

    async def offload(function: Any, *arguments: Any, **_: Any) -> Any:
        return function(*arguments)

    async def read(**_: Any) -> ReadPoint:
        if catch_up is not None:
            await catch_up()
        return ReadPoint(node.state.position.index, 0)

    leader, bridge = SimpleNamespace(status=lambda: status), FutureBridge(asyncio.get_running_loop())
    shared: Any = SimpleNamespace(node=node, leader=leader, bridge=bridge, offload=offload, read_keys=offload)
    call: Any = SimpleNamespace(principal=UNRESTRICTED_PRINCIPAL, read=read, write=sent.put)
    pull, responses = (
        asyncio.create_task(DatacenterLinkService(shared).pull(call, generate_requests())),
        list[pb.PullResponse](),
    )
    try:
        while not (responses and is_last(responses[-1])):
            next_response = asyncio.create_task(sent.get())
            await asyncio.wait({pull, next_response}, timeout=RESPONSE_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            if not next_response.done():
                next_response.cancel()
                if pull.done():
                    pull.result()
                raise AssertionError("the link service sent no response")
            responses.append(next_response.result())
        return responses
    finally:
        pull.cancel()
