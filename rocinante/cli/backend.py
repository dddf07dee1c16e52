"""The `rocinante backend` command, which shows the application's backends, and drains, disables and enables them."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.cli.common import ClusterCliGroup, get_settings, print_result, subcommand
from rocinante.cli.help import argument, option
from rocinante.cli.output import OutputTable, print_error, print_lines
from rocinante.cli.param_types import duration_parser
from rocinante.errors import EXIT_CONDITION, OutcomeUnknown, RocinanteError, Unavailable
from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus, ServiceStatus, describe_failures
from rocinante.formats.dataclass_convert import dataclass_to_dict
from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S

if TYPE_CHECKING:
    from rocinante.client import Client

app = typer.Typer(cls=ClusterCliGroup, help="List, drain, disable and enable backends.", no_args_is_help=True)

_POLL_INTERVAL_S: Final = 1.0
_COLUMNS: Final = ("SERVICE", "BACKEND", "STATE", "HEALTH", "SESSIONS", "DATACENTERS", "REASON")
_STATUS_LINES_MAX: Final = 10
AddressArgument = Annotated[str, argument("ADDRESS", "The backend, as IP:PORT.")]
ServiceOption = Annotated[str, option("--service NAME", "Only this service (default: all).")]
ReasonOption = Annotated[str, option("--reason TEXT", "A note for other operators, of at most 200 characters.")]
ForceOption = Annotated[
    bool, option("--force", "Accept the last usable backend of a service, and with --service an unknown address.")
]


@subcommand(app, "list", "rocinante backend list", "rocinante backend list --service web")
def list_backends(ctx: typer.Context, service: ServiceOption = "") -> None:
    """Show the state, health and sessions of each backend.

    Lines below the table name the agents that report a failure, the backends that are flapping or keep their sessions
    although they are down, and the balancers that may not follow a drain.

    JSON output: the `services` of `GET /v1/backends/status`."""
    with get_settings(ctx).connect() as client:
        services = client.backends.list(service)
    rows = [_format_row(item.name, backend) for item in services for backend in item.backends]
    empty_message = f"no balancer lists a backend{service and f' for {service}'}"
    table = OutputTable(_COLUMNS, rows, ("SESSIONS",), ("DATACENTERS",), empty_message, list(_list_notes(services)))
    print_result(ctx, [dataclass_to_dict(item) for item in services], table)


def _format_row(service: str, backend: BackendStatus) -> list[object]:
    state = "draining (file)" if backend.draining_in_file and backend.state is BackendState.ENABLED else backend.state
    sessions = "unknown" if backend.sessions is None else backend.sessions
    datacenters = ",".join(backend.datacenters) or "-"
    return [service, backend.address, str(state), str(backend.health), sessions, datacenters, backend.reason or "-"]


def _list_notes(services: Sequence[ServiceStatus]) -> Iterator[str]:
    for service in services:
        for backend in service.backends:
            notes = [describe_failures(backend)] if backend.failures else []
            notes += ["its sessions stay for now, because it may recover"] if backend.holds_sessions else []
            notes += ["it is flapping, and gets no new sessions until it is stable"] if backend.is_flapping else []
            notes += ["safe to stop"] if backend.safe_to_stop else backend.waiting_for
            yield from (f"{backend.address} of {service.name}: {note}" for note in notes)
        yield from (f"{service.name}: {cause}" for cause in service.unconfirmed)


@subcommand(
    app,
    "drain",
    "rocinante backend drain 10.0.0.5:8000 --reason 'release 42'",
    "rocinante backend drain 10.0.0.5:8000 --service web --wait 1h",
)
def drain_backend(
    ctx: typer.Context,
    address: AddressArgument,
    service: ServiceOption = "",
    reason: ReasonOption = "",
    wait_s: Annotated[
        float | None,
        option(
            "--wait DURATION", "Wait at most this long until it is safe to stop.", parser=duration_parser(above_s=0)
        ),
    ] = None,
    force: ForceOption = False,
) -> None:
    """Send no new sessions to a backend. It keeps those that it has.

    With --wait, the exit status is 0 only when all balancers have seen the drain and no session remains. Otherwise it
    is 4, and the backend stays drained. Progress is printed on standard error.

    JSON output: `{address, state, services}`."""
    with get_settings(ctx).connect() as client:
        services = client.backends.set_state(
            address, BackendState.DRAINING, service=service, reason=reason, force=force
        )
        if wait_s is not None:
            _wait_until_drained(client, address, services, wait_s)
    _print_change(ctx, address, BackendState.DRAINING, services, "" if wait_s is None else ", and safe to stop")


def _wait_until_drained(client: Client, address: str, services: Sequence[str], wait_s: float) -> None:
    """Requires two clear results in a row, because a balancer may have been storing a session during the first."""
    deadline_s = time.monotonic() + wait_s
    previous: str | None = None
    while True:
        try:
            statuses = client.backends.list(services[0] if len(services) == 1 else "", address)
            obstacles = "; ".join(_list_obstacles({item.name: item for item in statuses}, services))
        except (Unavailable, OutcomeUnknown) as error:
            obstacles = f"cannot read the status: {error.message}"
        if not obstacles and previous == "":
            return
        if obstacles and time.monotonic() >= deadline_s:
            print_error(f"{address} is not safe to stop after {wait_s:g} s: {obstacles}")
            raise typer.Exit(EXIT_CONDITION)
        if obstacles and obstacles != previous:
            print_error(f"waiting for {address}: {obstacles}")
        previous = obstacles
        time.sleep(_POLL_INTERVAL_S)


def _list_obstacles(statuses: dict[str, ServiceStatus], services: Sequence[str]) -> Iterator[str]:
    for name in services:
        if (service := statuses.get(name)) is None or (backend := service.backends[0]).state is BackendState.ENABLED:
            print_error(f"the backend was enabled again in {name}, so it is not safe to stop")
            raise typer.Exit(EXIT_CONDITION)
        if not backend.safe_to_stop:
            count = backend.sessions
            remaining = [f"{count:,} {'session remains' if count == 1 else 'sessions remain'}"] if count else []
            unconfirmed = [f"cannot vouch for {cause}" for cause in service.unconfirmed]
            yield f"{name}: {'; '.join([*remaining, *backend.waiting_for, *unconfirmed])}"


@subcommand(app, "disable", "rocinante backend disable 10.0.0.5:8000 --reason 'disk failure'")
def disable_backend(
    ctx: typer.Context,
    address: AddressArgument,
    service: ServiceOption = "",
    reason: ReasonOption = "",
    force: ForceOption = False,
) -> None:
    """Send no more requests to a backend. Each of its sessions moves at its next request, and does not move back.

    JSON output: `{address, state, services}`."""
    with get_settings(ctx).connect() as client:
        services = client.backends.set_state(
            address, BackendState.DISABLED, service=service, reason=reason, force=force
        )
    _print_change(ctx, address, BackendState.DISABLED, services)


@subcommand(app, "enable", "rocinante backend enable 10.0.0.5:8000")
def enable_backend(ctx: typer.Context, address: AddressArgument, service: ServiceOption = "") -> None:
    """End the drain of a backend, or enable a disabled one. `draining: true` in an agent's file still applies.

    JSON output: `{address, state, services}`."""
    with get_settings(ctx).connect() as client:
        services = client.backends.set_state(address, BackendState.ENABLED, service=service)
    _print_change(ctx, address, BackendState.ENABLED, services)


def _print_change(
    ctx: typer.Context, address: str, state: BackendState, services: Sequence[str], suffix: str = ""
) -> None:
    document = {"address": address, "state": str(state), "services": list(services)}
    print_result(ctx, document, f"{address} is {state} in {', '.join(services)}{suffix}")


@subcommand(app, "forget", "rocinante backend forget lb3")
def forget_balancers(
    ctx: typer.Context, place: Annotated[str, argument("PLACE", "The name of a proxy host, or of a datacenter.")]
) -> None:
    """Stop waiting for the balancers of a host or datacenter that is gone for good.

    Drains wait for a silent or stopped agent for up to a week, because its proxy may still have users. An agent that
    returns is waited for again. To skip a host in one drain only, use `drain --exclude`.

    JSON output: `{forgotten}`."""
    with get_settings(ctx).connect() as client:
        forgotten = client.backends.forget(place)
    print_result(ctx, {"forgotten": list(forgotten)}, "\n".join(f"forgot {item}" for item in forgotten))


def find_dead_backends(client: Client) -> list[tuple[str, BackendStatus]]:
    """Returns the enabled backends that are down, each with its service. Returns none if the nodes are too old to
    tell, or the caller may not read flows."""
    with suppress(RocinanteError):
        return [
            (service.name, backend)
            for service in client.backends.list(sessions=False, stale=True, timeout_s=CLIENT_ATTEMPT_TIMEOUT_S / 2)
            for backend in service.backends
            if backend.health is BackendHealth.DOWN and backend.state is BackendState.ENABLED
        ]
    return []


def print_dead_backends(dead: Sequence[tuple[str, BackendStatus]]) -> None:
    for service, backend in dead[:_STATUS_LINES_MAX]:
        print_lines(f"Backend {backend.address} of {service} is down: {describe_failures(backend)}")
    if len(dead) > _STATUS_LINES_MAX:
        print_lines(f"{len(dead) - _STATUS_LINES_MAX} more backends are down: run `rocinante backend list`")
