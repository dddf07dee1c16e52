"""REST routes for the state and health of the application's backends."""

from typing import Final

from rocinante.errors import InvalidArgument
from rocinante.formats.dataclass_convert import dataclass_to_dict
from rocinante.server.api.handlers import backends, drains, failover
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import JsonObject
from rocinante.server.api.rest.routing import (
    LINEARIZABLE,
    STRING,
    TIMEOUT,
    JsonBody,
    RouteGroup,
    flag_param,
    list_param,
    response_spec,
    text_param,
)
from rocinante.server.auth.permissions import FAILOVER, READ_BACKENDS, WRITE_BACKENDS

routes = RouteGroup("flows")
SERVICE: Final = text_param("service", "List only this service")
ADDRESS: Final = text_param("address", "List only the backend with this IP:PORT")
SKIP_SESSIONS: Final = flag_param("skip_sessions", "Omit the session counts, which take a scan of the flows")
EXCLUDE: Final = list_param("exclude", STRING, "Hosts and datacenters whose balancers a drain does not wait for")
DRAINED_SERVICE: Final = text_param("service", "The backend's service. Required")
DRAINED_ADDRESS: Final = text_param("address", "The backend, as IP:PORT. Required")
WITHOUT: Final = list_param(
    "without", STRING, "Hosts and datacenters that are lost together; by default each one alone"
)
OLD_SESSIONS: Final = flag_param("skip_sessions", "Use session counts that are up to a minute old, which saves a scan")
FORGET_BODY: Final = JsonBody("ForgetBalancersRequest", {"place": "lb3"})
MOVE_BODY: Final = JsonBody("TrafficMoveRequest", {"action": "drill", "place": "dc1"})
STATE_BODY: Final = JsonBody(
    "BackendStateRequest", {"address": "10.0.0.5:8000", "state": "draining", "service": "web", "force": True}
)


@routes(
    "GET /v1/backends/status",
    READ_BACKENDS,
    SERVICE,
    ADDRESS,
    SKIP_SESSIONS,
    EXCLUDE,
    LINEARIZABLE,
    responses=response_spec("The services, sorted by name", "ServiceStatuses"),
)
def list_backend_status(ctx: RestContext) -> JsonObject:
    """Lists the backends of each service with their state, health and sessions."""
    services = ctx.run_synchronously(
        backends.list_services(
            ctx,
            ctx[SERVICE],
            ctx[ADDRESS],
            counts_sessions=not ctx[SKIP_SESSIONS],
            linearizable=ctx[LINEARIZABLE],
            exclude=ctx[EXCLUDE],
        )
    )
    return {"services": [dataclass_to_dict(service) for service in services], "now_ms": ctx.node.now_ms()}


@routes(
    "GET /v1/backends/safe-to-stop",
    READ_BACKENDS,
    DRAINED_SERVICE,
    DRAINED_ADDRESS,
    EXCLUDE,
    TIMEOUT,
    responses=response_spec("The backend is safe to stop", "ServiceStatuses"),
    errors=(404,),
)
def check_safe_to_stop(ctx: RestContext) -> JsonObject:
    """Succeeds if a backend is safe to stop, also after it has left the service.

    Otherwise the status is 503 with the reason `BACKEND_IN_USE`, so that `curl --fail --retry` can wait for it."""
    status = ctx.run_synchronously(
        drains.check_safe_to_stop(ctx, ctx[DRAINED_SERVICE], ctx[DRAINED_ADDRESS], ctx[EXCLUDE])
    )
    return {"services": [dataclass_to_dict(status)], "now_ms": ctx.node.now_ms()}


@routes(
    "GET /v1/failover/status",
    READ_BACKENDS,
    SERVICE,
    WITHOUT,
    OLD_SESSIONS,
    LINEARIZABLE,
    responses=response_spec("The services that have a balancer, sorted by name", "FailoverStatus"),
    errors=(404,),
)
def check_failover(ctx: RestContext) -> JsonObject:
    """Lists the balancers of all datacenters, and shows who would take over from each host and datacenter."""
    status = failover.check_failover(
        ctx, ctx[SERVICE], ctx[WITHOUT], counts_sessions=not ctx[OLD_SESSIONS], linearizable=ctx[LINEARIZABLE]
    )
    return dataclass_to_dict(ctx.run_synchronously(status))


@routes(
    "POST /v1/failover/moves",
    FAILOVER,
    TIMEOUT,
    body=MOVE_BODY,
    responses=response_spec("The move has begun", "TrafficMove"),
    errors=(404,),
)
def move_traffic(ctx: RestContext) -> JsonObject:
    """Begins the evacuation, the return or the drill of a host or datacenter.

    Poll `GET /v1/failover/status` until the item of `moves` with this `id` has the phase `finished`."""
    ctx.audit_subject = ", ".join(f"{name}: {value}" for name, value in ctx.fields.items())
    return dataclass_to_dict(ctx.run_synchronously(failover.move_traffic(ctx, **ctx.fields)))


@routes(
    "POST /v1/backends/forget",
    WRITE_BACKENDS,
    TIMEOUT,
    body=FORGET_BODY,
    responses=response_spec("The balancers that drains no longer wait for", "ForgottenBalancers"),
    errors=(404,),
)
def forget_balancers(ctx: RestContext) -> JsonObject:
    """Ends the wait for a host or datacenter that has been retired."""
    ctx.audit_subject = f"place: {ctx.fields['place']}"
    return {"forgotten": ctx.run_synchronously(drains.forget_balancers(ctx, ctx.fields["place"]))}


@routes(
    "POST /v1/backends/status",
    WRITE_BACKENDS,
    TIMEOUT,
    body=STATE_BODY,
    responses=response_spec("What has changed", "BackendStateChange"),
    errors=(404,),
)
def set_backend_state(ctx: RestContext) -> JsonObject:
    """Drains, disables or enables backends, all together or not at all."""
    ctx.audit_subject = ", ".join(f"{name}: {value}" for name, value in ctx.fields.items())
    if ("address" in ctx.fields) == ("backends" in ctx.fields):
        raise InvalidArgument(
            "address", "cannot be combined with backends" if "address" in ctx.fields else "is missing"
        )
    handler = backends.set_state if "address" in ctx.fields else backends.change_states
    return dataclass_to_dict(ctx.run_synchronously(handler(ctx, **ctx.fields)))
