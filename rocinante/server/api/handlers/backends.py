"""Request handlers that list the application's backends, and drain, disable and enable them.

A backend's state is a flow (formats/backend_records.py), so these requests need the permission for the sessions' zone,
and work in every cluster version."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from rocinante.flows import FlowRecord, unpack_record
from rocinante.flows.session import SESSION_ZONE, abbreviate_service
from rocinante.formats.backend_records import BackendIntent, encode_intent, parse_backend_address
from rocinante.formats.backends import BackendState, ServiceStatus
from rocinante.server.api.handlers import flows
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.state.command import CommandKind

_REASON_CHARACTERS_MAX: Final = 200
_CALLER_BYTES_MAX: Final = 64
"""With the longest reason, service and address, the intent still fits into a record."""
_OLDEST_MS: Final = 1
"""The lowest update time, because 0 stands for now."""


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
    ctx.principal.check_zone(SESSION_ZONE)
    if service:
        abbreviate_service(service)
    await ctx.read(linearizable=True)
    previous = await ctx.offload(lambda: ctx.node.monitor.backends.find_backend(service, address))
    if not (previous or (force and service)):
        raise NotFound(
            f"no balancer lists {address}{service and f' for {service}'}: check `rocinante backend list`, or name the "
            "service and force the change"
        )
    names = list(previous) or [service]
    new_state = BackendState(state)
    caller = "" if ctx.principal is UNRESTRICTED_PRINCIPAL else ctx.principal.name
    caller = caller.encode(errors="replace")[:_CALLER_BYTES_MAX].decode(errors="ignore")
    intents = [BackendIntent(name, address, new_state, reason, caller, ctx.node.now_ms()) for name in names]
    if new_state is BackendState.ENABLED:
        await _write_enable_markers(ctx, list(map(encode_intent, intents)))
    elif guarded := [name for name, backend in previous.items() if backend.is_usable and not force]:
        await _write_guarded(ctx, intents, guarded)
    else:
        await _write_records(ctx, list(map(encode_intent, intents)))
    return names


async def _write_enable_markers(ctx: RequestContext, markers: Sequence[FlowRecord]) -> None:
    """Replaces the intents with markers. Those of linked datacenters are deleted first, because a marker only hides
    them, and only for as long as it exists."""
    node = ctx.node
    keys = [marker.key for marker in markers]
    if any(any(node.state.get_flows(keys, node.now_ms(), origin)) for origin in node.state.imports):
        await flows.delete(ctx, keys, origin="")
    try:
        await _write_records(ctx, markers)
    except ResourceExhausted:  # a nearly full disk accepts only deletions
        await flows.delete(ctx, keys, origin="")


async def _write_guarded(ctx: RequestContext, intents: Sequence[BackendIntent], guarded: Sequence[str]) -> None:
    """Writes the intents unless that leaves a guarded service without a usable backend.

    Two drains, possibly on different nodes, can both pass the first check. Each therefore checks again once its node
    has applied it. The one that is later in the log then sees the other, and undoes its write."""
    address = intents[0].address
    node = ctx.node

    def find_stranded() -> str:
        return next(filter(None, (node.monitor.backends.explain_stranding(name, address) for name in guarded)), "")

    if not (stranded := await ctx.offload(find_stranded)):
        records = list(map(encode_intent, intents))
        previous = _read_previous_records(ctx, intents)
        await _write_records(ctx, records)
        if not (stranded := await ctx.offload(find_stranded)):
            return
        await _undo_write(ctx, records, previous)
    raise FailedPrecondition(
        f"{address} is the last usable backend of {stranded}: enable or repair another one, or force the change"
    )


def _read_previous_records(ctx: RequestContext, intents: Sequence[BackendIntent]) -> list[FlowRecord]:
    """Returns the records that the intents replace, or markers in place of missing ones. They keep their age, so that a
    refused change does not override one that a partitioned datacenter has made."""
    markers = [encode_intent(intent._replace(state=BackendState.ENABLED, reason="")) for intent in intents]
    return [
        stored or replace(marker, updated_ms=_OLDEST_MS)
        for marker, stored in zip(markers, _read_records(ctx, markers), strict=True)
    ]


async def _undo_write(ctx: RequestContext, written: Sequence[FlowRecord], previous: Sequence[FlowRecord]) -> None:
    """Restores the previous records, except where another request has changed the state again."""
    restored = [
        old
        for old, new, current in zip(previous, written, _read_records(ctx, written), strict=True)
        if current is not None and current.application_data == new.application_data
    ]
    if restored:
        await _write_records(ctx, restored)


def _read_records(ctx: RequestContext, records: Sequence[FlowRecord]) -> list[FlowRecord | None]:
    """Returns what is stored under the key of each record."""
    stored = ctx.node.state.get_flows([record.key for record in records], ctx.node.now_ms())
    return [None if flow is None else unpack_record(flow.key, flow.value) for flow in stored]


async def _write_records(ctx: RequestContext, records: Sequence[FlowRecord]) -> None:
    body, _ = flows.build_put_body(ctx, lambda: records, ctx.datacenter, "reason")
    await ctx.propose(CommandKind.FLOW_PUT, body, is_multi_command=True)
