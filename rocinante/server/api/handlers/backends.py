"""Request handlers that list the application's backends, and drain, disable and enable them.

A backend's state is a flow (backends/records.py). A request that names no service applies to those for which the
caller has the permission."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from rocinante.backends.records import BackendIntent, decode_intent, encode_intent, parse_backend_address
from rocinante.errors import FailedPrecondition, InvalidArgument, Reason, ResourceExhausted
from rocinante.flows import FlowRecord, unpack_record
from rocinante.flows.session import abbreviate_service
from rocinante.formats import flow_messages
from rocinante.formats.backends import BackendChange, BackendChanges, BackendState, ServiceStatus, SessionCounts
from rocinante.limits import DRAIN_DEADLINE_S_MAX
from rocinante.server.api.handlers import flows
from rocinante.server.api.handlers.backend_intents import decide_intent, is_change
from rocinante.server.api.handlers.backend_targets import Selection, parse_targets, resolve_targets, select_backends
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.auth.permissions import GrantedPermission, PermissionKind
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.state.command import CommandKind
from rocinante.state.flow_preconditions import INCLUDE_EXPIRED, encode_precondition
from rocinante.tables.flow_commands import encode_origin

_REASON_CHARACTERS_MAX: Final = 200
_OWNER_CHARACTERS_MAX: Final = 64
"""With the longest reason, service and address, the intent still fits into a record."""
_OWNER_PATTERN: Final = re.compile(f"[ -~]{{0,{_OWNER_CHARACTERS_MAX}}}")
_INTENTS_MAX: Final = 1_000
"""The most backends, counted once for each service, that one request can change."""
_ATTEMPTS_MAX: Final = 5
_OLDEST_MS: Final = 1
"""The lowest update time, because 0 stands for now."""


class _Step(NamedTuple):
    """What a request does to one backend of one service."""

    previous: FlowRecord
    """The stored record, or an enable marker of the greatest age in its place."""
    expected_data: bytes
    record: FlowRecord | None
    """None if the stored one stays."""
    change: BackendChange


def select_services(ctx: RequestContext, service: str = "", *, write: bool = False) -> frozenset[str] | None:
    """Returns the stored names of the services to which a request applies, or None for all, after checking the caller's
    permission. `service` is the one that the request names, or ""."""
    principal = ctx.principal
    if service:
        principal.check_service(PermissionKind.BACKENDS, service, write=write)
        return frozenset({abbreviate_service(service)})
    services = principal.get_services(PermissionKind.BACKENDS, write=write)
    if services is not None and not services:
        raise principal.permission_error(f"{GrantedPermission(PermissionKind.BACKENDS, write)} SERVICE")
    return services


def may_list_services(ctx: RequestContext) -> bool:
    services = ctx.principal.get_services(PermissionKind.BACKENDS, write=False)
    return services is None or bool(services)


async def list_services(
    ctx: RequestContext,
    service: str,
    address: str,
    *,
    counts_sessions: bool,
    linearizable: bool,
    exclude: Sequence[str] = (),
) -> list[ServiceStatus]:
    """Lists the services and their backends. An empty `service` or `address` selects all."""
    services = select_services(ctx, service)
    address = address and str(parse_backend_address(address, "address"))
    await ctx.read(linearizable=linearizable)
    directory = ctx.node.monitor.backends

    def list_selected() -> list[ServiceStatus]:
        found = (
            item
            for name in services or ("",)
            for item in directory.list_services(name, address, counts_sessions=counts_sessions, exclude=exclude)
        )
        return sorted(found, key=lambda item: item.name)

    return await ctx.offload(list_selected)


async def count_sessions(ctx: RequestContext, service: str) -> SessionCounts:
    """Returns this node's recent counts of a service's sessions."""
    select_services(ctx, service)
    stored_name = abbreviate_service(service)
    await ctx.read(linearizable=False)
    cache = ctx.node.monitor.backends.session_counts
    if (counts := cache.get_fresh(stored_name)) is not None:
        return counts
    return await ctx.offload(lambda: cache.count(stored_name))


async def set_state(ctx: RequestContext, *, address: str, **options: Any) -> BackendChanges:
    """Like `change_states`, for one IP:PORT."""
    select_services(ctx, options.get("service", ""), write=True)
    return await change_states(ctx, backends=[str(parse_backend_address(address, "address"))], **options)


async def change_states(
    ctx: RequestContext,
    *,
    backends: Sequence[object],
    state: str,
    service: str = "",
    reason: str = "",
    force: bool = False,
    owner: str = "",
    deadline_after_ms: int = 0,
    dry_run: bool = False,
) -> BackendChanges:
    """Sets the state of all the backends or of none, in one service or in each that has them. Raises NotFound for an
    unknown backend, and FailedPrecondition for the last usable one or for another owner's state. A dry run has
    the same result or error, and writes nothing."""
    services = select_services(ctx, service, write=True)
    targets = parse_targets(backends)
    _check_options(state, reason, owner, deadline_after_ms)
    targets = await resolve_targets(ctx, targets)
    caller = "" if ctx.principal is UNRESTRICTED_PRINCIPAL else ctx.principal.name
    for _ in range(_ATTEMPTS_MAX):
        await ctx.read(linearizable=True)
        selection = await ctx.offload(
            lambda: select_backends(
                ctx.node.monitor.backends,
                targets,
                service,
                services,
                force=force,
                is_drain=state == BackendState.DRAINING,
            )
        )
        now_ms = ctx.node.now_ms()
        deadline_ms = deadline_after_ms and now_ms + deadline_after_ms
        request = BackendIntent("", "", BackendState(state), reason, caller, now_ms, owner, deadline_ms)
        if result := await _try_change(ctx, selection, request, force=force, dry_run=dry_run):
            return result
    raise FailedPrecondition(
        "other requests keep changing the states of these backends: try again", reason=Reason.BACKEND_STATE_CHANGED
    )


def check_reason_and_owner(reason: str, owner: str) -> None:
    if len(reason) > _REASON_CHARACTERS_MAX or not reason.isprintable():
        raise InvalidArgument("reason", f"must be one line of at most {_REASON_CHARACTERS_MAX} printable characters")
    if not _OWNER_PATTERN.fullmatch(owner):
        raise InvalidArgument("owner", f"must be at most {_OWNER_CHARACTERS_MAX} printable ASCII characters")


def _check_options(state: str, reason: str, owner: str, deadline_after_ms: int) -> None:
    if state not in list(BackendState):
        raise InvalidArgument("state", f"must be one of {', '.join(BackendState)}")
    check_reason_and_owner(reason, owner)
    if not 0 <= deadline_after_ms <= 1000 * DRAIN_DEADLINE_S_MAX:
        raise InvalidArgument("deadline_after_ms", f"must be between 0 and {1000 * DRAIN_DEADLINE_S_MAX}")
    if deadline_after_ms and state != BackendState.DRAINING:
        raise InvalidArgument("deadline_after_ms", "applies only to the state draining")


async def _try_change(
    ctx: RequestContext, selection: Selection, request: BackendIntent, *, force: bool, dry_run: bool
) -> BackendChanges | None:
    """Returns None if the write depends on the stored states, and one of them has changed in the meantime."""
    if len(selection) > _INTENTS_MAX:
        raise InvalidArgument("backends", f"select {len(selection)} backends; at most {_INTENTS_MAX} change together")
    requests = [request._replace(service=service, address=address) for service, address in selection]
    steps = await ctx.offload(lambda: [_plan_step(ctx, item) for item in requests])
    is_enabling = request.state is BackendState.ENABLED
    guarded: dict[str, list[str]] = {}
    for (service, address), backend in selection.items():
        if backend and backend.is_usable and not (force or is_enabling):
            guarded.setdefault(service, []).append(address)
    if refusal := await _find_stranding(ctx, guarded):
        raise refusal
    if dry_run:
        return _summarize_steps(steps)
    records = [step.record for step in steps if step.record]
    if request.owner or request.deadline_ms:
        expected = {step.previous.key: step.expected_data for step in steps}
        if records and not await _write_records_if(ctx, records, expected, ends_replaced=is_enabling):
            return None
    elif is_enabling:
        await _write_enable_markers(ctx, records)
    else:
        await _write_records(ctx, records)
    # Two drains, possibly on different nodes, can both pass the first check. The later one in the log sees the other.
    if refusal := await _find_stranding(ctx, guarded):
        await _undo_write(ctx, steps)
        raise refusal
    return _summarize_steps(steps)


def _summarize_steps(steps: Sequence[_Step]) -> BackendChanges:
    changes = tuple(step.change for step in steps)
    services = tuple(sorted({change.service for change in changes}))
    return BackendChanges(any(change.changed for change in changes), services, changes)


def _plan_step(ctx: RequestContext, request: BackendIntent) -> _Step:
    marker = encode_intent(
        BackendIntent(request.service, request.address, BackendState.ENABLED, "", "", request.changed_ms)
    )
    stored = _read_record(ctx, marker.key)
    data = stored.application_data if stored else b""
    previous = decode_intent(data)
    intent = decide_intent(previous, request)
    is_changed = is_change(previous, intent)
    previous_state = previous.state if previous else BackendState.ENABLED
    change = BackendChange(
        request.service, request.address, intent.state, previous_state, is_changed, intent.deadline_ms
    )
    # Even an unchanged record overrides what a partitioned datacenter has set, which an owner must not do without need.
    record = encode_intent(intent) if is_changed or not request.owner else None
    return _Step(stored or replace(marker, updated_ms=_OLDEST_MS), data, record, change)


async def _find_stranding(ctx: RequestContext, guarded: Mapping[str, Sequence[str]]) -> FailedPrecondition | None:
    """Returns the error for a service or a balancer that has no usable backend apart from the guarded addresses."""

    def find() -> FailedPrecondition | None:
        for service, addresses in guarded.items():
            if stranded := ctx.node.monitor.backends.explain_stranding(service, *addresses):
                role = "is the last usable backend" if len(addresses) == 1 else "are the last usable backends"
                return FailedPrecondition(
                    f"{', '.join(addresses)} {role} of {stranded}: enable or repair another one, or force the change",
                    reason=Reason.LAST_USABLE_BACKEND,
                )
        return None

    return await ctx.offload(find) if guarded else None


async def _write_enable_markers(ctx: RequestContext, markers: Sequence[FlowRecord]) -> None:
    """Replaces the intents with markers. Those of linked datacenters are deleted first, because a marker only hides
    them, and only for as long as it exists."""
    node = ctx.node
    keys = [marker.key for marker in markers]
    if any(any(node.state.get_flows(keys, node.now_ms(), origin)) for origin in node.state.imports):
        await flows.delete_authorized(ctx, keys)
    try:
        await _write_records(ctx, markers)
    except ResourceExhausted:  # a nearly full disk accepts only deletions
        await flows.delete_authorized(ctx, keys)


async def _undo_write(ctx: RequestContext, steps: Sequence[_Step]) -> None:
    """Restores the previous records, except where another request has changed the state again. They keep their age, so
    that a refused change does not override one that a partitioned datacenter has made."""
    for _ in range(_ATTEMPTS_MAX):
        written = {
            step.record.key: step.record.application_data
            for step in steps
            if step.record
            and (current := _read_record(ctx, step.record.key))
            and current.application_data == step.record.application_data
        }
        if not (restored := [step.previous for step in steps if step.previous.key in written]):
            return
        if await _write_records_if(ctx, restored, written):
            return


def _read_record(ctx: RequestContext, key: bytes) -> FlowRecord | None:
    (flow,) = ctx.node.state.get_flows([key], INCLUDE_EXPIRED)
    return flow and unpack_record(flow.key, flow.value)


def _encode_records(ctx: RequestContext, records: Sequence[FlowRecord]) -> bytes:
    batch = flow_messages.encode_put_batch(records, "reason")
    return flows.encode_put_body(ctx.node, encode_origin(ctx.datacenter), batch)


async def _write_records(ctx: RequestContext, records: Sequence[FlowRecord]) -> None:
    body = _encode_records(ctx, records)
    await ctx.propose(CommandKind.FLOW_PUT, body, is_multi_command=True)


async def _write_records_if(
    ctx: RequestContext, records: Sequence[FlowRecord], expected: Mapping[bytes, bytes], *, ends_replaced: bool = False
) -> bool:
    """Writes the records if each key of `expected` still has that application data, and returns whether it did."""
    body = _encode_records(ctx, records)
    precondition = encode_precondition(expected, ends_replaced=ends_replaced)
    outcome = await ctx.propose(CommandKind.FLOW_PUT_IF, precondition + body, is_multi_command=True)
    return bool(outcome.result)
