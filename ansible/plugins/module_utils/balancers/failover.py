"""Checks whether the other gateways could continue the connections of this one."""

from __future__ import annotations

import json
import socket

from . import host
from .agent_options import list_option_values
from .files import read_file
from .gateway import Gateway
from .host import HostProblem, Json, wait_until

RECOVERY_TIMEOUT_S = 15.0
"""Long enough for the gateway that the run has changed before this one to report that it is ready."""


def check_failover() -> Json:
    """Returns a warning for each service that would lose connections if this host stopped forwarding."""
    notices: list[str] = []

    def is_settled() -> bool:
        risks = _list_risks()
        notices[:] = [text for text, _ in risks]
        return all(is_lasting for _, is_lasting in risks)

    wait_until(is_settled, RECOVERY_TIMEOUT_S)
    return {"notices": notices}


def _list_risks() -> list[tuple[str, bool]]:
    """Returns each warning, and whether waiting cannot end it."""
    try:
        services = _read_services()
    except (HostProblem, ValueError) as error:  # a damaged installation must not block its repair or its removal
        return [(f"it is unknown whether its connections would survive: {error}", True)]
    return [
        (_describe_loss(service["name"], scenario), scenario["outcome"] == "unprotected")
        for service in services
        for scenario in service["scenarios"]
        if scenario["place"] == socket.gethostname() and not scenario["is_datacenter"]
        if scenario["outcome"] != "safe" and scenario["lost"] != 0
    ]


def _read_services() -> list[Json]:
    if (options := read_file(Gateway().options_path)) and not list_option_values(options, "--services"):
        return []  # the token of such a gateway may not be allowed to read any service
    result = host.execute("rocinante", "failover", "status", "--output=json")
    if result.returncode:
        raise HostProblem(result.stderr.strip()[-300:])
    return list(json.loads(result.stdout)["services"])


def _describe_loss(service: str, scenario: Json) -> str:
    count = "its" if scenario["lost"] is None else f"its {scenario['lost']}"
    return (
        f"{count} connections of the service {service} may be lost if it stops forwarding during this change "
        f"({scenario['outcome']}: {scenario['result']})"
    )
