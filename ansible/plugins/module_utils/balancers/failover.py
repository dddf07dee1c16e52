"""Evacuates a gateway or director before a run interrupts it, and returns it afterwards.

This runs on a node, because an agent's token may not move traffic. The owner keeps a run from changing an operator's
evacuation."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Final

from . import host
from .host import HostProblem, Json, wait_until

OWNER: Final = "ansible"
RECOVERY_TIMEOUT_S = 30.0
"""Long enough for the gateway that the run has changed before this one to report that it is ready."""
OTHER_MOVE_TIMEOUT_S = 90.0
_KERNEL_KINDS: Final = ("gateway", "director")
_UNAVAILABLE: Final = "unavailable"
_NOT_EVACUATED_BY_OWNER: Final = ("NOT_FOUND", "FAILED_PRECONDITION", "PERMISSION_DENIED")
"""The error codes of a return that has nothing to do."""
_OVERRIDE: Final = "To proceed anyway, pass -e rocinante_agent_allow_outage=true"


def evacuate(place: str, *, allows_outage: bool) -> Json:
    """Moves the traffic away from a host if that is possible. Otherwise warns about the connections that it may lose.

    Raises HostProblem if a fault is the cause, unless the outage is allowed. A host that has no successor, or one in an
    unknown state, must remain able to get a new token or release."""
    wait_until(lambda: set(_list_risks(place).values()) <= {"unprotected", _UNAVAILABLE}, RECOVERY_TIMEOUT_S)
    move = _move("evacuate", place, "--reason=a playbook is changing this host") if _has_successors(place) else {}
    if move.get("has_succeeded"):
        return {"has_moved": move["outcome"] != "unchanged", "message": move["message"]}
    risks = _list_risks(place)
    if move.get("outcome") == "undone":
        risks = {f"its evacuation was {move['message']}": "unsafe"}
    if not allows_outage and (faults := [text for text, outcome in risks.items() if outcome == "unsafe"]):
        raise HostProblem(
            f"{place} was not interrupted, because {'; '.join(faults)}. Repair the fault, and check `rocinante "
            f"failover status`. {_OVERRIDE}"
        )
    return {"notices": list(risks), "message": move.get("message", "")}


def end_evacuation(place: str, *, allows_outage: bool) -> Json:
    """Ends the evacuation that `evacuate` has made, if any. Raises HostProblem unless the outage is allowed."""
    move = _move("return", place)
    if move.get("outcome") in ("refused", "not_verified") and not move["has_succeeded"]:  # the clients may have paused
        move = _move("return", place)
    if move.get("outcome") == "refused" and (allows_outage or _has_degraded_peer(place)):
        move = _move("return", place, "--force")
    if move.get("has_succeeded"):
        return {"has_moved": move["outcome"] != "unchanged", "message": move["message"]}
    if move.get("code") in _NOT_EVACUATED_BY_OWNER and move["reason"] != "MOVE_IN_PROGRESS":
        return {}
    problem = f"its return failed ({move['message']}). Check `rocinante failover status`"
    if not allows_outage:
        raise HostProblem(f"{place} may still be evacuated, because {problem}, and run this again")
    return {"notices": [f"{problem}, and run `rocinante failover return {place}`"]}


def _call(*arguments: str) -> Json:
    """Returns the result of a subcommand, or else the `code`, `reason` and `message` of its error."""
    result = host.execute("env", "ROCINANTE_ERROR_FORMAT=json", "rocinante", "failover", *arguments, "--output=json")
    with suppress(ValueError):
        return dict(json.loads(result.stdout))
    with suppress(ValueError, LookupError):
        return dict(json.loads(result.stderr.splitlines()[-1])["error"])
    return {"message": result.stderr.strip()[-300:]}


def _move(action: str, place: str, *options: str) -> Json:
    """Waits for another move to finish, such as that of a run that was killed."""
    move: Json = {}

    def has_run() -> bool:
        nonlocal move
        move = _call(action, place, f"--owner={OWNER}", *options)
        return move.get("reason") != "MOVE_IN_PROGRESS"

    wait_until(has_run, OTHER_MOVE_TIMEOUT_S)
    return move | {"message": ". ".join(move["message"].splitlines())}


def _list_scenarios(status: Json, place: str) -> list[tuple[Json, Json]]:
    """Returns each service that the host balances as a gateway or director, with the scenario of its loss.

    A degraded host without a ready successor counts as unprotected. Its traffic has nowhere to go, and the change may
    be the repair: both hosts of a VRRP pair are degraded until a change of its settings has reached the second."""
    scenarios = []
    for service in status.get("services", ()):
        own = [item for item in service["balancers"] if item["host"] == place and item["kind"] in _KERNEL_KINDS]
        for scenario in service["scenarios"]:
            if own and scenario["place"] == place and not scenario["is_datacenter"]:
                is_stuck = own[0]["state"] == "degraded" and not scenario["successors"]
                scenarios.append((service, scenario | {"outcome": "unprotected"} if is_stuck else scenario))
    return scenarios


def _has_successors(place: str) -> bool:
    """Includes an unsafe failover, because only a move can show that the fault of an earlier one has been repaired."""
    outcomes = {scenario["outcome"] for _, scenario in _list_scenarios(_call("status"), place)}
    return bool(outcomes) and outcomes <= {"safe", "unsafe"}


def _has_degraded_peer(place: str) -> bool:
    """Both hosts of a VRRP pair are degraded until a change of its settings has reached the second. Nothing watches a
    forced return, so no other refusal is overridden."""
    for service in _call("status").get("services", ()):
        balancers = [item for item in service["balancers"] if item["kind"] in _KERNEL_KINDS]
        datacenters = {item["datacenter"] for item in balancers if item["host"] == place}
        if any(item["state"] == "degraded" and item["datacenter"] in datacenters for item in balancers):
            return True
    return False


def _list_risks(place: str) -> dict[str, str]:
    """Returns each warning with the outcome of its scenario."""
    status = _call("status")
    if "services" not in status and status.get("code") != "PERMISSION_DENIED":  # such a token has no services
        return {f"it is unknown whether its connections would survive: {status['message']}": _UNAVAILABLE}
    return {
        _describe_loss(service["name"], scenario): scenario["outcome"]
        for service, scenario in _list_scenarios(status, place)
        if scenario["outcome"] != "safe" and scenario["lost"] != 0
    }


def _describe_loss(service: str, scenario: Json) -> str:
    count = "its" if scenario["lost"] is None else f"its {scenario['lost']}"
    return (
        f"{count} connections of the service {service} may be lost if it stops forwarding during this change "
        f"({scenario['outcome']}: {scenario['result']})"
    )
