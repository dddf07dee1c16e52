"""The request handler that reports whether a failover would succeed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.failover import FailoverStatus
from rocinante.server.api.handlers.backends import select_services
from rocinante.server.api.handlers.context import RequestContext

_PLACES_MAX: Final = 1_000


async def check_failover(
    ctx: RequestContext, service: str, without: Sequence[str], *, counts_sessions: bool, linearizable: bool
) -> FailoverStatus:
    """Raises NotFound for a service or place that no balancer visible to the caller has."""
    services = select_services(ctx, service)
    places = list(dict.fromkeys(name.strip() for name in without))
    if "" in places:
        raise InvalidArgument("without", "has an empty name")
    if len(places) > _PLACES_MAX:
        raise InvalidArgument("without", f"must be at most {_PLACES_MAX:,} names of hosts or datacenters")
    await ctx.read(linearizable=linearizable)
    directory = ctx.node.monitor.backends
    if places or counts_sessions or linearizable:
        status = await ctx.offload(lambda: directory.check_failover(services, places, counts_sessions=counts_sessions))
    else:
        status = await ctx.offload(lambda: directory.get_recent_failover(services))
    if service and not status.services:
        raise NotFound(f"no balancer has the service {service}: check `rocinante failover status`")
    return status
