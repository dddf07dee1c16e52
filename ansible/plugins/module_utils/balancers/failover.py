"""Checks whether the other gateways could continue the connections of this one."""

from __future__ import annotations

import json
import socket
from typing import Final

from . import host
from .agent_options import list_option_values
from .files import read_file
from .gateway import Gateway
from .host import HostProblem, Json, wait_until

RECOVERY_TIMEOUT_S = 30.0
"""Long enough for the gateway that the run has changed before this one to report that it is ready."""
_UNAVAILABLE: Final = "unavailable"


def check_failover(*, allows_outage: bool) -> Json:
    """Returns a warning for each service that would lose connections if this host stopped forwarding.

    Raises HostProblem if a fault is the cause, unless the outage is allowed. A gateway that has no successor, or one in
    an unknown state, must remain able to get a new token or release."""
    risks: dict[str, str] = {}

    def is_settled() -> bool:
        risks.clear()
        risks.update(_list_risks())
        return all(outcome in ("unprotected", _UNAVAILABLE) for outcome in risks.values())

    wait_until(is_settled, RECOVERY_TIMEOUT_S)
    if not allows_outage and (faults := [text for text, outcome in risks.items() if outcome == "unsafe"]):
        raise HostProblem(
            f"this gateway was not interrupted, because {'; '.join(faults)}. Repair the fault that `rocinante failover "
            "status` names. To proceed anyway, pass -e rocinante_agent_allow_outage=true"
        )
    return {"notices": list(risks)}


def _list_risks() -> dict[str, str]:
    """Returns each warning with the outcome of its scenario."""
    try:
        services = _read_services()
    except (HostProblem, ValueError) as error:  # a damaged installation must not block its repair or its removal
        return {f"it is unknown whether its connections would survive: {error}": _UNAVAILABLE}
    return {
        _describe_loss(service["name"], scenario): scenario["outcome"]
        for service in services
        for scenario in service["scenarios"]
        if scenario["place"] == socket.gethostname() and not scenario["is_datacenter"]
        if scenario["outcome"] != "safe" and scenario["lost"] != 0
    }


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
