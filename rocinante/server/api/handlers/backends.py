"""Request handlers that list the application's backends, and drain, disable and enable them.

A backend's state is a flow (formats/backend_records.py), so these requests need the permission for the sessions' zone,
and work in every cluster version."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound
from rocinante.flows.session import SESSION_ZONE, StatusKind, abbreviate_service, status_flow
from rocinante.formats.backend_records import BackendIntent, encode_intent, parse_backend_address
from rocinante.formats.backends import BackendState, BackendStatus, ServiceStatus
from rocinante.server.api.handlers import flows
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.state.command import CommandKind

_REASON_CHARACTERS_MAX: Final = 200
_CALLER_BYTES_MAX: Final = 64
"""With the longest reason, service and address, the intent still fits into a record."""


async def list_services(
    ctx: RequestContext, service: str, address: str, *, counts_sessions: bool, linearizable: bool
) -> list[ServiceStatus]:
    """Lists the services and their backends. An empty `service` or `address` selects all."""
    ctx.principal.check_zone(SESSION_ZONE)
    address = address and str(parse_backend_address(address, "address"))
    if service:
        abbreviate_service(service)
    await ctx.read(linearizable=linearizable)
    directory = ctx.node.monitor.backends
    return await ctx.offload(lambda: directory.list_services(service, address, counts_sessions=counts_sessions))


async def set_state(
    ctx: RequestContext, *, address: str, state: str, service: str = "", reason: str = "", force: bool = False
) -> list[str]:
    """Sets a backend's state in one service, or in each that has the backend, and returns their names. Raises NotFound
    for an unknown backend, and FailedPrecondition for the last usable one."""
    ctx.principal.check_zone(SESSION_ZONE, write=True)
    address = str(parse_backend_address(address, "address"))
    if state not in list(BackendState):
        raise InvalidArgument("state", f"must be one of {', '.join(BackendState)}")
    if len(reason) > _REASON_CHARACTERS_MAX or not reason.isprintable():
        raise InvalidArgument("reason", f"must be one line of at most {_REASON_CHARACTERS_MAX} printable characters")
    known = await list_services(ctx, service, address, counts_sessions=False, linearizable=True)
    previous = {item.name: item.backends[0] for item in known}
    if not (previous or (force and service)):
        raise NotFound(
            f"no balancer lists {address}{service and f' for {service}'}: check `rocinante backend list`, or name the "
            "service and force the change"
        )
    names = list(previous) or [service]
    new_state = BackendState(state)
    caller = "" if ctx.principal is UNRESTRICTED_PRINCIPAL else ctx.principal.name
    caller = caller.encode(errors="replace")[:_CALLER_BYTES_MAX].decode(errors="ignore")
    if new_state is BackendState.ENABLED:
        await _delete_intents(ctx, names, address)
    else:
        guarded = {} if force else {name: backend for name, backend in previous.items() if backend.is_usable}
        intents = [BackendIntent(name, address, new_state, reason, caller, ctx.node.now_ms()) for name in names]
        await _write_guarded(ctx, intents, guarded, previous)
    return names


async def _write_guarded(
    ctx: RequestContext,
    intents: Sequence[BackendIntent],
    guarded: dict[str, BackendStatus],
    previous: dict[str, BackendStatus],
) -> None:
    """Writes the intents unless that strands a guarded service. The second check catches a concurrent drain of the
    other remaining backend, and undoes the write."""
    address = intents[0].address

    def find_stranded() -> str:
        return next(filter(None, (ctx.node.monitor.backends.explain_stranding(name, address) for name in guarded)), "")

    if not (stranded := await ctx.offload(find_stranded)):
        await _write_intents(ctx, intents)
        await ctx.read(linearizable=True)
        if not (stranded := await ctx.offload(find_stranded)):
            return
        await _delete_intents(ctx, [name for name, old in previous.items() if not old.changed_ms], address)
        await _write_intents(
            ctx,
            [
                BackendIntent(name, address, old.state, old.reason, old.changed_by, old.changed_ms)
                for name, old in previous.items()
                if old.changed_ms
            ],
        )
    raise FailedPrecondition(
        f"{address} is the last usable backend of {stranded}: enable or repair another one, or force the change"
    )


async def _write_intents(ctx: RequestContext, intents: Sequence[BackendIntent]) -> None:
    if intents:
        body, _ = flows.build_put_body(ctx, lambda: list(map(encode_intent, intents)), ctx.datacenter, "reason")
        await ctx.propose(CommandKind.FLOW_PUT, body, is_multi_command=True)


async def _delete_intents(ctx: RequestContext, services: Sequence[str], address: str) -> None:
    await flows.delete(ctx, [status_flow(name, StatusKind.INTENT, address).key() for name in services], origin="")
