"""Request handlers for the end of a drain: whether a backend is safe to stop, and which balancers are waited for."""

from collections.abc import Sequence

from rocinante import limits
from rocinante.backends.records import parse_backend_address
from rocinante.errors import InvalidArgument, NotFound, Reason, Unavailable
from rocinante.flows.session import abbreviate_service
from rocinante.formats.backends import BackendStatus, ServiceStatus
from rocinante.formats.balancers import describe_balancer
from rocinante.server.api.handlers import flows
from rocinante.server.api.handlers.backends import select_services
from rocinante.server.api.handlers.context import RequestContext


async def check_safe_to_stop(ctx: RequestContext, service: str, address: str, exclude: Sequence[str]) -> ServiceStatus:
    """Returns the status of a backend that is safe to stop, which includes one that the service no longer has. Raises
    Unavailable for any other, and NotFound for an unknown service."""
    select_services(ctx, service)
    address = str(parse_backend_address(address, "address"))
    abbreviate_service(service)
    await ctx.read(linearizable=True)
    status = await ctx.offload(lambda: ctx.node.monitor.backends.describe_drain(service, address, exclude))
    if status is None:
        raise NotFound(f"no balancer has the service {service}: check `rocinante backend list`")
    if not (backend := status.backends[0]).safe_to_stop:
        causes = "; ".join([*_describe_use(backend), *backend.waiting_for, *status.unconfirmed])
        raise Unavailable(
            f"{address} of {service} is not safe to stop: {causes or 'balancers may still give it new sessions'}",
            reason=Reason.BACKEND_IN_USE,
        )
    return status


def _describe_use(backend: BackendStatus) -> list[str]:
    counts = ("sessions", backend.sessions), ("open connections", backend.connections)
    return [f"{name}: {count:,}" for name, count in counts if count]


async def forget_balancers(ctx: RequestContext, place: str) -> list[str]:
    """Deletes the reports of the silent and stopped balancers of a host or datacenter, and describes them. A balancer
    that is only cut off writes its report again when it returns. Raises NotFound if there is none."""
    services = select_services(ctx, write=True)
    if not place:
        raise InvalidArgument("place", "must be the name of a host or datacenter")
    await ctx.read(linearizable=True)
    found = await ctx.offload(lambda: ctx.node.monitor.backends.find_forgettable(place, services))
    # Without its status report, a registered balancer would still block drains, as one that does not follow them.
    is_datacenter = place.lower() == ctx.datacenter.lower()
    registered = ctx.node.balancers.forget(None if is_datacenter else place, is_absent=bool(found), services=services)
    if not (found or registered):
        raise NotFound("no silent or stopped balancer has this host or datacenter: check `rocinante backend list`")
    keys = [key for record_keys in found.values() for key in record_keys]
    for start in range(0, len(keys), limits.FLOW_GET_KEYS_MAX):
        await flows.delete_authorized(ctx, keys[start : start + limits.FLOW_GET_KEYS_MAX])
    return list(found) or [describe_balancer(view) for view in registered]
