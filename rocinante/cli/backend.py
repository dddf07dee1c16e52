"""The `rocinante backend` command, which shows the application's backends, and drains, disables and enables them."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple

import typer

from rocinante.cli.backend_summary import describe_deadline
from rocinante.cli.backend_wait import (
    DrainResult,
    Obstacle,
    Wait,
    describe_idle_connections,
    describe_outcome,
    format_time,
)
from rocinante.cli.common import ClusterCliGroup, get_settings, print_result, subcommand
from rocinante.cli.help import argument, option
from rocinante.cli.output import OutputTable, print_error
from rocinante.cli.param_types import duration_parser, parse_nonempty
from rocinante.errors import FailedPrecondition, Reason, RocinanteError
from rocinante.formats.backends import (
    BackendChanges,
    BackendState,
    BackendStatus,
    ServiceStatus,
    describe_failures,
    describe_usage,
)
from rocinante.formats.dataclass_convert import dataclass_to_dict
from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S, DRAIN_DEADLINE_S_MAX
lazy from rocinante.client import Client

app = typer.Typer(cls=ClusterCliGroup, help="List, drain, disable and enable backends.", no_args_is_help=True)

_COLUMNS: Final = (
    "SERVICE", "BACKEND", "STATE", "HEALTH", "SESSIONS", "CONNECTIONS", "DATACENTERS", "OWNER", "DEADLINE", "REASON"
)  # fmt: skip
_CSV_COLUMNS: Final = (*_COLUMNS[:5], "DATACENTERS", "REASON", "CONNECTIONS", "OWNER", "DEADLINE")
"""The order is stable, because a program may read the columns by position."""
_RESULT_FIELDS: Final = (
    "state",
    "deadline_ms",
    "health",
    "safe_to_stop",
    "cut_sessions",
    "cut_connections",
    "idle_connections",
)
"""What the JSON output of `drain --wait` takes from the last status of each backend."""


BackendsArgument = Annotated[
    list[str], argument("BACKEND...", "IP:PORT, NAME:PORT for all its addresses, or a host for all its backends.")
]
ServiceOption = Annotated[
    str | None, option("--service NAME", "Only this service (default: all).", parser=parse_nonempty)
]
ReasonOption = Annotated[str, option("--reason TEXT", "A note for other operators, of at most 200 characters.")]
OwnerOption = Annotated[
    str | None,
    option(
        "--owner NAME",
        "Fail instead of changing a state that was set with another owner or none.",
        parser=parse_nonempty,
    ),
]
ForceOption = Annotated[
    bool, option("--force", "Accept the last usable backend of a service, and with --service an unknown address.")
]


@subcommand(app, "list", "rocinante backend list", "rocinante backend list --service web")
def list_backends(ctx: typer.Context, service: ServiceOption = None) -> None:
    """Show the state, health, sessions and connections of each backend.

    Behind a proxy, connections are counted only while a backend gets no new sessions. Lines below the table name the
    agents that report a failure, the backends that are flapping or keep their sessions although they are down, what a
    deadline has cut, and the balancers that may not follow a drain or cannot count connections.

    JSON output: the `services` of `GET /v1/backends/status`."""
    with get_settings(ctx).connect() as client:
        services = client.backends.list(service or "")
    rows = [_format_row(item.name, backend) for item in services for backend in item.backends]
    table = OutputTable(
        _COLUMNS,
        [[row[name] for name in _COLUMNS] for row in rows],
        ("SESSIONS", "CONNECTIONS"),
        ("DATACENTERS", "DEADLINE", "OWNER"),
        f"no balancer lists a backend{f' for {service}' if service else ''}",
        list(_list_notes(services)),
        OutputTable.from_documents(rows, _CSV_COLUMNS),
    )
    print_result(ctx, [dataclass_to_dict(item) for item in services], table)


def _format_row(service: str, backend: BackendStatus) -> dict[str, object]:
    state = str(backend.state)
    if backend.state is BackendState.ENABLED and (backend.drains_itself or backend.draining_in_file):
        state = "draining (itself)" if backend.drains_itself else "draining (file)"
    missing_count = "-" if state == BackendState.ENABLED else "unknown"
    return {
        "SERVICE": service,
        "BACKEND": backend.address,
        "STATE": state,
        "HEALTH": str(backend.health),
        "SESSIONS": "unknown" if backend.sessions is None else backend.sessions,
        "CONNECTIONS": missing_count if backend.connections is None else backend.connections,
        "DATACENTERS": ",".join(backend.datacenters) or "-",
        "OWNER": backend.owner or "-",
        "DEADLINE": format_time(backend.deadline_ms) if backend.deadline_ms else "-",
        "REASON": backend.reason or "-",
    }


def _list_notes(services: Sequence[ServiceStatus]) -> Iterator[str]:
    for service in services:
        for backend in service.backends:
            notes = [describe_failures(backend)] if backend.failures else []
            notes += ["its sessions stay for now, because it may recover"] if backend.holds_sessions else []
            notes += ["it is flapping, and gets no new sessions until it is stable"] if backend.is_flapping else []
            notes += [backend.deadline_warning] if backend.deadline_warning else []
            if backend.has_passed_deadline:
                notes.append(f"its deadline cut {describe_usage(backend.cut_sessions, backend.cut_connections)}")
            notes += ["safe to stop"] if backend.safe_to_stop else backend.waiting_for
            notes += [describe_idle_connections(backend)] if backend.idle_connections else []
            yield from (f"{backend.address} of {service.name}: {note}" for note in notes)
        yield from (f"{service.name}: {cause}" for cause in service.unconfirmed)
        yield from (f"{service.name}: warning: {warning}" for warning in service.warnings)


@subcommand(
    app,
    "drain",
    "rocinante backend drain 10.0.0.5:8000 --reason 'release 42'",
    "rocinante backend drain 10.0.0.5:8000 10.0.0.6:8000 --service web --wait 1h",
    "rocinante backend drain 10.0.0.5 --owner release-42 --deadline 2h --wait 125m",
)
def drain_backend(
    ctx: typer.Context,
    address: BackendsArgument,
    service: ServiceOption = None,
    reason: ReasonOption = "",
    owner: OwnerOption = None,
    deadline_s: Annotated[
        float | None,
        option(
            "--deadline DURATION",
            "Disable the backend after this time, even if the command has ended. Repeating the same duration keeps the "
            "deadline.",
            parser=duration_parser(above_s=0, max_s=DRAIN_DEADLINE_S_MAX),
        ),
    ] = None,
    wait_s: Annotated[
        float | None,
        option(
            "--wait DURATION", "Wait at most this long until it is safe to stop.", parser=duration_parser(above_s=0)
        ),
    ] = None,
    exclude: Annotated[
        list[str] | None,
        option("--exclude HOST_OR_DATACENTER", "Do not wait for the balancers there. May be repeated."),
    ] = None,
    force: ForceOption = False,
) -> None:
    """Send no new sessions to backends. They keep those that they have. All of them change, or none.

    With --wait, the exit status is 0 when all balancers have confirmed the drain, and no session or connection remains.
    It is also 0 at most 15 s after --deadline. The result then lists what was cut, and a warning names silent hosts.
    It is 4 if the wait ends first, or another user enables the backend or takes it from its --owner. While the backend
    is the last usable one, --wait retries the drain. Progress is printed on standard error.

    JSON output: `{address, state, services, changed, backends}`, where `address` is null for several arguments. --wait
    adds `{safe_to_stop, deadline_passed, cut_sessions, cut_connections, excluded, unmatched_exclusions, warnings}`."""
    if exclude and wait_s is None:
        raise typer.BadParameter("--exclude requires --wait")
    request = _Request(address, BackendState.DRAINING, service, reason, owner, deadline_s, force)
    with get_settings(ctx).connect() as client:
        if wait_s is None:
            _print_change(ctx, request, _change(client, request))
            return
        wait = Wait(client, wait_s, exclude or ())
        while True:
            try:
                result = _change(client, request)
                break
            except FailedPrecondition as error:
                if error.reason != Reason.LAST_USABLE_BACKEND or wait.has_ended:
                    raise
                wait.pause(Obstacle(f"another backend: {error.message}"))
        outcome = wait.until_drained(result.backends, owner or "")
    _print_drained(ctx, request, result, outcome)


@subcommand(app, "disable", "rocinante backend disable 10.0.0.5:8000 --reason 'disk failure'")
def disable_backend(
    ctx: typer.Context,
    address: BackendsArgument,
    service: ServiceOption = None,
    reason: ReasonOption = "",
    owner: OwnerOption = None,
    force: ForceOption = False,
) -> None:
    """Send no more requests to backends. Each of their sessions moves at its next request, and does not move back.

    JSON output: `{address, state, services, changed, backends}`, where `address` is null for several arguments."""
    request = _Request(address, BackendState.DISABLED, service, reason, owner, force=force)
    with get_settings(ctx).connect() as client:
        result = _change(client, request)
        _print_change(ctx, request, result)
        _warn_of_absent_balancers(client, result)


def _warn_of_absent_balancers(client: Client, result: BackendChanges) -> None:
    """A proxy keeps serving without its agent, and then does not learn of a change."""
    with suppress(RocinanteError):
        for item in client.backends.list(sessions=False, stale=True, timeout_s=CLIENT_ATTEMPT_TIMEOUT_S / 2):
            for cause in item.absent if item.name in result.services else ():
                print_error(f"warning: {item.name}: {cause}; that host may keep using the backend")


@subcommand(
    app,
    "enable",
    "rocinante backend enable 10.0.0.5:8000",
    "rocinante backend enable 10.0.0.5 --owner release-42 --wait 5m",
)
def enable_backend(
    ctx: typer.Context,
    address: BackendsArgument,
    service: ServiceOption = None,
    owner: OwnerOption = None,
    wait_s: Annotated[
        float | None,
        option(
            "--wait DURATION", "Wait at most this long until it gets new sessions.", parser=duration_parser(above_s=0)
        ),
    ] = None,
) -> None:
    """End the drain of backends, or enable disabled ones. `draining: true` in an agent's file still applies.

    With --wait, the exit status is 0 when every live balancer that lists the backend can send it new sessions. It is 4
    if the wait ends first, or another user drains or disables the backend.

    JSON output: `{address, state, services, changed, backends}`, where `address` is null for several arguments."""
    request = _Request(address, BackendState.ENABLED, service, owner=owner)
    with get_settings(ctx).connect() as client:
        result = _change(client, request)
        if wait_s is not None:
            Wait(client, wait_s).until_serving(result.backends)
    _print_change(ctx, request, result, "" if wait_s is None else ", and gets new sessions")


@subcommand(app, "forget", "rocinante backend forget lb3")
def forget_balancers(
    ctx: typer.Context, place: Annotated[str, argument("PLACE", "The name of a proxy host, or of a datacenter.")]
) -> None:
    """Stop waiting for the balancers of a host or datacenter that has been retired.

    Drains wait for a silent or stopped agent for `forgetAfter`, because its proxy may still have users. An agent that
    returns is waited for again. To skip a host in one drain only, use `drain --exclude`.

    JSON output: `{forgotten}`."""
    with get_settings(ctx).connect() as client:
        forgotten = client.backends.forget(place)
    print_result(ctx, {"forgotten": list(forgotten)}, "\n".join(f"forgot {item}" for item in forgotten))


# --- changes


class _Request(NamedTuple):
    backends: Sequence[str]
    state: BackendState
    service: str | None = None
    reason: str = ""
    owner: str | None = None
    deadline_s: float | None = None
    force: bool = False


def _change(client: Client, request: _Request) -> BackendChanges:
    return client.backends.change_states(**request._asdict())


def _build_document(request: _Request, result: BackendChanges, states: Iterable[BackendState]) -> dict[str, Any]:
    """`state` is the one that all backends have, or otherwise the requested one."""
    distinct = set(states)
    return {
        "address": request.backends[0] if len(request.backends) == 1 else None,
        "state": str(distinct.pop() if len(distinct) == 1 else request.state),
        "services": list(result.services),
    } | dataclass_to_dict(result)


def _format_lines(items: Iterable[tuple[str, BackendState, str, str]]) -> list[str]:
    """Joins the services of the (address, state, service, suffix) that are otherwise equal."""
    services: dict[tuple[str, BackendState, str], list[str]] = {}
    for address, state, service, suffix in items:
        services.setdefault((address, state, suffix), []).append(service)
    return [f"{address} is {state} in {', '.join(names)}{end}" for (address, state, end), names in services.items()]


def _print_change(ctx: typer.Context, request: _Request, result: BackendChanges, suffix: str = "") -> None:
    lines = _format_lines(
        (change.address, change.state, change.service, suffix or describe_deadline(change.state, change.deadline_ms))
        for change in result.backends
    )
    print_result(ctx, _build_document(request, result, (change.state for change in result.backends)), lines)


def _print_drained(ctx: typer.Context, request: _Request, result: BackendChanges, outcome: DrainResult) -> None:
    backends = [item.backend for item in outcome.observations]
    expired = [backend for backend in backends if backend.has_passed_deadline]
    connections = {backend.address: backend.cut_connections for backend in expired}  # each service counts the same
    document = _build_document(request, result, (backend.state for backend in backends))
    document |= {
        "safe_to_stop": all(backend.safe_to_stop for backend in backends),
        "deadline_passed": bool(expired),
        "cut_sessions": _add_counts([backend.cut_sessions for backend in expired]),
        "cut_connections": _add_counts(list(connections.values())),
        "excluded": outcome.excluded,
        "unmatched_exclusions": outcome.unmatched_exclusions,
        "warnings": outcome.warnings,
    }
    for entry, item in zip(document["backends"], outcome.observations, strict=True):
        entry |= {name: getattr(item.backend, name) for name in _RESULT_FIELDS}
    lines = _format_lines(
        (item.backend.address, item.backend.state, item.service.name, describe_outcome(item))
        for item in outcome.observations
    )
    lines += [f"excluded: {name}" for name in outcome.excluded]
    lines += [f"not excluded, because nothing has that name: {name}" for name in outcome.unmatched_exclusions]
    print_result(ctx, document, lines)
    if any(connections.values()):
        typer.echo("Connections through a proxy can stay open until you stop the backend.", err=True)


def _add_counts(counts: Sequence[int | None]) -> int | None:
    """Returns None if there is no count, or one is unknown."""
    return sum(filter(None, counts)) if counts and None not in counts else None
