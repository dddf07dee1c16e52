"""The part of `rocinante status` that names the backends that are down, drained or disabled."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from rocinante.cli.backend_wait import format_time
from rocinante.cli.output import print_lines
from rocinante.errors import RocinanteError
from rocinante.formats.backends import (
    BackendHealth,
    BackendState,
    BackendStatus,
    ServiceStatus,
    describe_failures,
)
from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S
lazy from rocinante.client import Client, Status

_STATUS_LINES_MAX: Final = 10


def describe_deadline(state: BackendState, deadline_ms: int) -> str:
    verb = "is" if state is BackendState.DRAINING else "was"
    return f"; its deadline {verb} {format_time(deadline_ms)}" if deadline_ms else ""


def fetch_services(client: Client, status: Status) -> Sequence[ServiceStatus]:
    """Returns no services if the nodes are too old to tell, or the caller may not read flows."""
    if status.backends_denied:  # the nodes would count the request as denied, on every run of a monitoring check
        return []
    with suppress(RocinanteError):
        return client.backends.list(sessions=False, stale=True, timeout_s=CLIENT_ATTEMPT_TIMEOUT_S / 2)
    return []


def _list_notable(services: Sequence[ServiceStatus]) -> Iterator[tuple[str, BackendStatus]]:
    """Yields the backends that are down, drained or disabled, each with its service."""
    for service in services:
        for backend in service.backends:
            if backend.health is BackendHealth.DOWN or backend.state is not BackendState.ENABLED:
                yield service.name, backend


def notable_backends_to_json(services: Sequence[ServiceStatus]) -> dict[str, list[dict[str, str]]]:
    down = []
    out_of_service = []
    for service, backend in _list_notable(services):
        item = {"service": service, "address": backend.address}
        if backend.state is BackendState.ENABLED:
            down.append(item)
        else:
            out_of_service.append(item | {"state": str(backend.state)})
    absent = [{"service": item.name, "balancer": cause} for item in services for cause in item.absent]
    return {"backends_down": down, "backends_out_of_service": out_of_service, "balancers_absent": absent}


def print_notable_backends(services: Sequence[ServiceStatus], *, only_dead: bool = False) -> None:
    dead: list[str] = []
    out_of_service: list[str] = []
    for service, backend in _list_notable(services):
        subject = f"Backend {backend.address} of {service} is"
        if backend.state is BackendState.ENABLED:
            dead.append(f"{subject} down: {describe_failures(backend)}")
        elif backend.deadline_warning or not only_dead:
            details = (backend.owner and f" (owner {backend.owner})") + (backend.reason and f": {backend.reason}")
            details += describe_deadline(backend.state, backend.deadline_ms)
            details += backend.deadline_warning and f"; {backend.deadline_warning}"
            details += "" if backend.datacenters else "; no balancer lists it any more"
            out_of_service.append(f"{subject} {backend.state}{details}")
    absent = [
        f"Drains of {item.name} will wait for the {item.absent[0]}{', and more' * (len(item.absent) > 1)}: "
        "start the agent or repair its datacenter's link. For a retired host, run `rocinante backend forget HOST`"
        for item in services
        if item.absent
    ]
    for lines, condition in (
        (dead, "backends are down"),
        (out_of_service, "backends are drained or disabled"),
        (absent, "services have absent balancers"),
    ):
        for line in lines[:_STATUS_LINES_MAX]:
            print_lines(line)
        if len(lines) > _STATUS_LINES_MAX:
            print_lines(f"{len(lines) - _STATUS_LINES_MAX} more {condition}: run `rocinante backend list`")
