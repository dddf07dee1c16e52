"""Tests new services from this host before they are activated."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Final

from . import host
from .files import temporary_file
from .host import HostProblem, Json, run

_EXIT_USAGE: Final = 2
_NAMED_BACKENDS_MAX: Final = 3


def survey_services(text: str) -> list[Json] | None:
    """Returns the results of `rocinante agent check-backends`, or None if the release lacks it or rejects the file."""
    with temporary_file(text) as path:
        result = host.execute("rocinante", "agent", "check-backends", "--output=json", path)
    if result.returncode == _EXIT_USAGE:
        return None
    try:
        return list(json.loads(result.stdout)["services"])
    except (KeyError, ValueError):
        raise HostProblem(f"cannot check the backends: {result.stderr.strip()[-1000:]}") from None


def check_backends(new: str, previous: str | None, *, is_kernel_balancer: bool) -> list[Json] | None:
    """Returns the services that have a reachable backend, or None if that is unknown. Raises HostProblem if a service
    that works would have none. A new service, or one whose backends are down already, blocks no change."""
    if (services := survey_services(new)) is None:
        return None
    services = [item for item in services if item["protocol"] in ("tcp", "udp") or not is_kernel_balancer]
    if dead := [service for service in services if not service["reachable"]]:
        earlier = (survey_services(previous) if previous else None) or []
        # A new gateway or director would take the clients from the others.
        elsewhere = _list_ready_services() if is_kernel_balancer and not previous else set()
        for service in dead:
            if service["name"] in elsewhere or any(old["reachable"] and _replaces(service, old) for old in earlier):
                failures = [f"{name}: {cause}" for name, cause in service["failed"].items()][:_NAMED_BACKENDS_MAX]
                raise HostProblem(
                    f"the service {service['name']} works now, but this host reaches none of its new backends "
                    f"({'; '.join(failures)}). Correct them, or start one first. If the outage is intended, pass "
                    "-e rocinante_agent_allow_outage=true"
                )
    return [service for service in services if service["reachable"]]


def check_addresses(new: str | None, previous: str, *, is_kernel_balancer: bool) -> None:
    """Raises HostProblem if the change removes a `listen` address whose service has a reachable backend."""
    earlier = [item for item in survey_services(previous) or () if item["reachable"]]
    if not (working := _index_addresses(earlier, is_kernel_balancer=is_kernel_balancer)):
        return
    if (services := survey_services(new) if new else []) is None:
        return
    kept = _index_addresses(services, is_kernel_balancer=is_kernel_balancer)
    removed = [
        f"{address}/{transport} of the service {name}"
        for (transport, address), name in working.items()
        if not any((transport, item) in kept for item in (address, _to_wildcard(address)))
    ]
    if removed:
        raise HostProblem(
            f"this change removes {' and '.join(removed)}, where clients can connect now. Correct `listen`. If the "
            "removal is intended, pass -e rocinante_agent_allow_outage=true"
        )


def _index_addresses(services: list[Json], *, is_kernel_balancer: bool) -> dict[tuple[str, str], str]:
    """Returns the name of the service at each transport protocol and address."""
    return {
        ("udp" if service["protocol"] == "udp" else "tcp", address): service["name"]
        for service in services
        if service["protocol"] in ("tcp", "udp") or not is_kernel_balancer
        for address in service["listen"]
    }


def _to_wildcard(address: str) -> str:
    return f"{'[::]' if address.startswith('[') else '0.0.0.0'}:{address.rpartition(':')[2]}"


def _replaces(new: Json, old: Json) -> bool:
    has_same_address = new["protocol"] == old["protocol"] and not set(new["listen"]).isdisjoint(old["listen"])
    return has_same_address or bool(new["name"] == old["name"])


def _list_ready_services() -> set[str]:
    """Returns the services that a gateway or director of this datacenter serves, as far as the cluster responds."""
    with suppress(HostProblem):
        reports = json.loads(run("rocinante", "agent", "list", "--output=json"))["agents"]
        hosts = {report["host"] for report in reports if report["kind"] in ("conntrack", "ipvs")}
        return {item.get("name", "") for item in reports if item["host"] in hosts and item["state"] == "ready"}
    return set()
