"""Request handlers that report whether a failover would succeed, and that begin an evacuation, a return or a drill."""

import re
import secrets
from collections.abc import Sequence
from typing import Final

from rocinante.backends.evacuation.records import TEXT_BYTES_MAX
from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.evacuation import MoveAction, MoveRequest, TrafficMove
from rocinante.formats.failover import FailoverStatus
from rocinante.server.api.handlers.backends import check_reason_and_owner, select_services
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL

_PLACES_MAX: Final = 1_000
_NAME_BYTES_MAX: Final = 64
_MOVE_ID: Final = re.compile("[A-Za-z0-9]{0,32}")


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


async def move_traffic(
    ctx: RequestContext,
    *,
    action: str,
    place: str,
    reason: str = "",
    owner: str = "",
    force: bool = False,
    id: str = "",  # noqa: A002
) -> TrafficMove:
    """Returns when the move has begun. Raises the errors of `MoveRun`."""
    if action not in list(MoveAction):
        raise InvalidArgument("action", f"must be one of {', '.join(MoveAction)}")
    if not ((place := place.strip()).isprintable() and 0 < len(place.encode()) <= _NAME_BYTES_MAX):
        raise InvalidArgument("place", "must be the name of a host or datacenter")
    check_reason_and_owner(reason, owner)
    if len(reason.encode()) > TEXT_BYTES_MAX:
        raise InvalidArgument("reason", f"must be at most {TEXT_BYTES_MAX} bytes in UTF-8")
    if not _MOVE_ID.fullmatch(id):
        raise InvalidArgument("id", "must be at most 32 letters and digits")
    caller = "" if ctx.principal is UNRESTRICTED_PRINCIPAL else ctx.principal.name
    caller = caller.encode(errors="replace")[:_NAME_BYTES_MAX].decode(errors="ignore")
    move = TrafficMove(id or secrets.token_hex(8), MoveAction(action), place, owner=owner, requested_by=caller)
    await ctx.read(linearizable=True)
    return await ctx.run_node_mutation(lambda: ctx.node.moves.begin(MoveRequest(move, reason, force)))
