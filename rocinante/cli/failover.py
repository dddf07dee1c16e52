"""The `rocinante failover` command, which shows what the loss of a balancer or a datacenter would mean, and moves its
traffic away."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Final

import typer

from rocinante.cli.backend import OwnerOption, ReasonOption
from rocinante.cli.backend_wait import Obstacle, Wait
from rocinante.cli.common import ClusterCliGroup, ConditionNotMet, get_settings, print_result, subcommand
from rocinante.cli.help import argument, option
from rocinante.cli.output import OutputTable, print_lines, print_table
from rocinante.cli.param_types import duration_parser
from rocinante.errors import InvalidArgument, OutcomeUnknown, Reason, RocinanteError, Unavailable
from rocinante.formats.dataclass_convert import dataclass_to_dict
from rocinante.formats.evacuation import MoveAction
from rocinante.formats.failover import (
    BalancerStatus,
    FailoverOutcome,
    FailoverScenario,
    FailoverStatus,
    StopConfirmation,
)
from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S
lazy from rocinante.client import Client

app = typer.Typer(
    cls=ClusterCliGroup, help="Check a failover; evacuate, return or drill a host or datacenter.", no_args_is_help=True
)

_BALANCER_COLUMNS: Final = ("SERVICE", "DATACENTER", "HOST", "KIND", "STATE", "CARRIES", "REASON")
_SCENARIO_COLUMNS: Final = ("IF THIS FAILS", "SERVICE", "TAKEN OVER BY", "RESULT")
_CSV_COLUMNS: Final = (
    "service", "place", "datacenter", "outcome", "taken_over_by", "kept", "lost", "lost_with_backends", "result"
)  # fmt: skip
_NAMES_MAX: Final = 2
_Place = Annotated[str, argument("PLACE", "A host or a datacenter, as `failover status` names it.")]


@app.callback()
def failover() -> None:
    """Check a failover; evacuate, return or drill a host or datacenter."""


@subcommand(
    app,
    "status",
    "rocinante failover status",
    "rocinante failover status --without proxy1 && systemctl stop nginx",
    "rocinante failover status --without dc1 --wait 5m",
)
def show_status(
    ctx: typer.Context,
    service: Annotated[str, option("--service NAME", "Only this service (default: all).")] = "",
    without: Annotated[
        list[str] | None,
        option("--without PLACE,...", "Succeed only if these hosts, or the balancers of a datacenter, can be stopped."),
    ] = None,
    wait_s: Annotated[
        float | None,
        option("--wait DURATION", "Wait at most this long until they can.", parser=duration_parser(above_s=0)),
    ] = None,
) -> None:
    """List the balancers of all datacenters, and show who would take over from each host and datacenter.

    The command changes nothing. With --without, it succeeds only after every balancer has confirmed its state, which
    normally takes up to 15 s. Its exit status is then 4 if the result is not safe, and 1 if a name is unknown.

    JSON output: the response of `GET /v1/failover/status`."""
    places = [name for value in without or () for name in value.split(",")]
    if wait_s and not places:
        raise InvalidArgument("--wait", "needs --without")
    with get_settings(ctx).connect() as client:
        status = _confirm(client, service, places, wait_s) if places else client.backends.check_failover(service)
    _print_status(ctx, status)
    if places and status.outcome is not FailoverOutcome.SAFE:
        reason = Reason.WAIT_TIMED_OUT if wait_s else Reason.FAILOVER_NOT_SAFE
        raise ConditionNotMet(f"{','.join(places)} cannot be stopped now: {status.summary}", reason=reason)


@subcommand(
    app,
    "evacuate",
    "rocinante failover evacuate dc1 --reason 'power work'",
    "rocinante failover evacuate gateway1 && ssh gateway1 reboot",
)
def evacuate(
    ctx: typer.Context,
    place: _Place,
    reason: ReasonOption = "",
    owner: OwnerOption = None,
    force: Annotated[
        bool, option("--force", "Begin although the status is not safe, and keep a move that cannot be verified.")
    ] = False,
) -> None:
    """Move the traffic away from the gateways and directors of a host or datacenter, and verify the move.

    The move is undone if the connections stop, or if traffic still passes these hosts. They stay evacuated until
    `failover return`, also across reboots. The exit status is 4 if the move is refused, undone or not verified.

    JSON output: an item of `moves` in `GET /v1/failover/status`."""
    _move(ctx, MoveAction.EVACUATE, place, reason=reason, owner=owner, force=force)


@subcommand(app, "return", "rocinante failover return dc1")
def return_traffic(
    ctx: typer.Context,
    place: _Place,
    owner: OwnerOption = None,
    force: Annotated[
        bool, option("--force", "Return at once, without checking the balancers or watching the connections.")
    ] = False,
) -> None:
    """End an evacuation, and verify that the connections continue.

    The hosts stay evacuated if the connections stop. The exit status is then 4, as it is after a refusal.

    JSON output: an item of `moves` in `GET /v1/failover/status`."""
    _move(ctx, MoveAction.RETURN, place, owner=owner, force=force)


@subcommand(app, "drill", "rocinante failover drill dc1")
def drill(
    ctx: typer.Context,
    place: _Place,
    force: Annotated[bool, option("--force", "Begin although the status is not safe.")] = False,
) -> None:
    """Evacuate a host or datacenter and return to it, so that `failover status` knows whether its failover works.

    The drill ends where it began, unless the way back breaks connections. The exit status is 4 if a move is refused or
    undone, or if the evacuation is not verified.

    JSON output: an item of `moves` in `GET /v1/failover/status`."""
    _move(ctx, MoveAction.DRILL, place, force=force)


def _move(
    ctx: typer.Context, action: MoveAction, place: str, *, reason: str = "", owner: str | None = None, force: bool
) -> None:
    settings = get_settings(ctx)
    with settings.connect() as client:
        try:
            move = client.backends.move_traffic(action, place, reason=reason, owner=owner, force=force)
        except KeyboardInterrupt:
            typer.echo("rocinante: the move continues: `rocinante events` will show its result", err=True)
            raise
    if move.has_succeeded or settings.is_json_or_yaml or settings.is_csv:
        print_result(ctx, dataclass_to_dict(move), move.message.splitlines())
    if not move.has_succeeded:
        raise ConditionNotMet(". ".join(move.message.splitlines()), reason=Reason.MOVE_FAILED)


def _confirm(client: Client, service: str, places: Sequence[str], wait_s: float | None) -> FailoverStatus:
    """Returns a safe status once the balancers have confirmed it, and any other one when the wait has ended."""
    wait = Wait(client, wait_s or 0.0)
    confirmation = StopConfirmation()
    while True:
        try:
            status = client.backends.check_failover(service, without=places, sessions=False)
        except (Unavailable, OutcomeUnknown) as error:
            if wait.has_ended:
                raise
            confirmation = StopConfirmation()
            wait.pause(Obstacle(f"the cluster: {error.message}"))
            continue
        is_safe = status.outcome is FailoverOutcome.SAFE
        if confirmation.update(status) or (wait.has_ended and not is_safe):
            return status
        wait.pause(*([Obstacle("the balancers to confirm their state")] if is_safe else _list_obstacles(status)))


def _list_obstacles(status: FailoverStatus) -> Iterator[Obstacle]:
    for service in status.services:
        if service.outcome is not FailoverOutcome.SAFE:
            yield Obstacle(f"a safe failover of {service.name}", [item.result for item in service.scenarios])


def _print_status(ctx: typer.Context, status: FailoverStatus) -> None:
    scenarios = [(service.name, item) for service in status.services for item in service.scenarios]
    documents = (
        dataclass_to_dict(item) | {"service": name, "taken_over_by": " ".join(item.taken_over_by)}
        for name, item in scenarios
    )
    table = OutputTable(
        _SCENARIO_COLUMNS,
        [(item.place, name, _format_successors(item), _format_result(item)) for name, item in scenarios],
        empty_message=status.summary,
        csv_table=OutputTable.from_documents(documents, _CSV_COLUMNS),
    )
    settings = get_settings(ctx)
    if scenarios and not (settings.is_json_or_yaml or settings.is_csv):
        rows = [_format_balancer(service.name, item) for service in status.services for item in service.balancers]
        print_table(OutputTable(_BALANCER_COLUMNS, rows, optional_columns=("KIND",)))
        print_lines("")
    print_result(ctx, dataclass_to_dict(status), table)


def _format_balancer(service: str, item: BalancerStatus) -> tuple[str, ...]:
    count, noun = (item.sessions, "session") if item.connections is None else (item.connections, "connection")
    carried = "-" if count is None else f"{count:,} {noun}{'s' * (count != 1)}"
    return service, item.datacenter, item.host, item.kind, item.state, carried, item.reason or "-"


def _format_successors(item: FailoverScenario) -> str:
    if not item.successors:
        return {FailoverOutcome.UNKNOWN: "unknown", FailoverOutcome.SAFE: "-"}.get(item.outcome, "nobody")
    others = item.successors - _NAMES_MAX
    return ", ".join(item.taken_over_by[:_NAMES_MAX]) + (f" and {others:,} more" if others > 0 else "")


def _format_result(item: FailoverScenario) -> str:
    if item.outcome is FailoverOutcome.SAFE:
        return item.result
    counts = [f"{item.lost:,} at risk"] if item.lost else []
    counts += (
        [f"{item.lost_with_backends:,} would end with its backends"]
        if item.lost_with_backends and item.datacenter
        else []
    )
    return f"{item.outcome}: {item.result}" + (f" ({', '.join(counts)})" if counts else "")


def fetch_summary(client: Client) -> FailoverStatus | None:
    """Returns the status for `rocinante status`, or None if there is no balancer, or the nodes report none."""
    with suppress(RocinanteError):
        result = client.backends.check_failover(sessions=False, stale=True, timeout_s=CLIENT_ATTEMPT_TIMEOUT_S / 2)
        return result if result.services else None
    return None
