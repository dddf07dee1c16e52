"""Stores a gateway's decision in the file `control.routes`, for announcer.py and for the next agent process. The file
outlives the agent, but not a boot."""

import ipaddress
import math
from collections.abc import Mapping, Set
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

from rocinante.agents.balancer.serving import FlowCopies, RouteMetric, Routes, Serving, ServingState, get_ip_version
from rocinante.agents.gateway.constants import AGENT_ABSENCE_S
from rocinante.agents.state_file import AgentStateStorage, JsonStateFile
from rocinante.flows import format_address

InstalledRoutes = set[tuple[str, int]]
"""Addresses with their metrics."""
_UNREACHABLE_OFFSET: Final = RouteMetric.EVACUATED - RouteMetric.BACKUP


class RouteType(IntEnum):
    BLACKHOLE = 6
    UNREACHABLE = 7


class UnattendedRoutes(NamedTuple):
    """The routes of a gateway whose agent is absent. keepalived can move the virtual addresses meanwhile, and a pair
    must not tie, because it cannot share new flows then."""

    active: Routes
    standby: Routes
    virtual_addresses: frozenset[bytes]


def encode_metric(metric: int) -> tuple[RouteType, int]:
    """Returns the type and the metric of a route in the kernel. The type marks the ranks just below BACKUP and
    LAST_RESORT, which routing daemons have no number for. One that ignores it still prefers a master to its standby."""
    if metric > RouteMetric.LAST_RESORT:
        return RouteType.UNREACHABLE, metric - _UNREACHABLE_OFFSET
    return RouteType.BLACKHOLE, metric


def decode_metric(route_type: int, metric: int) -> int:
    return metric + _UNREACHABLE_OFFSET if route_type == RouteType.UNREACHABLE else metric


def open_route_file(control: Path) -> JsonStateFile:
    return JsonStateFile(control.with_name(f"{control.name}.routes"))


def was_absent(observed_s: float, now_s: float) -> bool:
    """Returns whether an agent that last worked at `observed_s` has been stopped, paused or hung for too long."""
    return now_s - observed_s > AGENT_ABSENCE_S


def read_routes(storage: AgentStateStorage, now_s: float, host_addresses: Set[bytes] = frozenset()) -> InstalledRoutes:
    """Returns the routes that apply now. Raises AttributeError, TypeError or ValueError."""
    saved = storage.read()
    if not was_absent(_read_observed_s(saved), now_s):
        return _parse_routes(saved.get("routes", {}))
    virtual = {ipaddress.ip_address(address).packed for address in saved.get("virtual_addresses", ())}
    is_standby = bool(virtual) and virtual.isdisjoint(host_addresses)
    return _parse_routes(saved.get("standby_routes" if is_standby else "unattended_routes", {}))


def _parse_routes(routes: Mapping[str, Any]) -> InstalledRoutes:
    """Raises AttributeError, TypeError or ValueError."""
    return {(normalize_address(address), int(metric)) for address, metric in routes.items()}


def normalize_address(address: str) -> str:
    return str(ipaddress.ip_address(ipaddress.ip_address(address).packed))  # without a scope, which can be any text


class Announcements:
    """The attributes describe what the previous process has left."""

    def __init__(self, storage: AgentStateStorage) -> None:
        self._storage = storage
        self._saved = saved = storage.read()
        self._written: Mapping[str, object] = saved
        self.copies = _read_copies(saved)
        self.observed_s = _read_observed_s(saved)
        self._routes: dict[bytes, int] = {}
        with suppress(AttributeError, TypeError, ValueError):
            routes = _parse_routes(saved.get("routes", {}))
            self._routes = {ipaddress.ip_address(address).packed: metric for address, metric in routes}
        self.addresses = frozenset(self._routes)

    def resume(self, previous: Serving) -> Serving:
        """Completes a decision that was loaded from the fault files."""
        return Serving.combine({version: self._resume_family(version, previous.select(version)) for version in (4, 6)})

    def _resume_family(self, version: int, previous: Serving) -> Serving:
        metrics = {metric for address, metric in self._routes.items() if get_ip_version(address) == version}
        if not metrics:
            return previous
        if previous.state.is_fault:
            is_dropping = RouteMetric.DROPPING in metrics
            return previous._replace(state=ServingState.DROPPING if is_dropping else ServingState.NO_RETURN_PATH)
        return previous._replace(state=ServingState.PREFERRED) if self._saved.get("gets_responses") else previous

    def write(self, serving: Serving, unattended: UnattendedRoutes, copies: FlowCopies, observed_s: float) -> None:
        """`unattended` applies if the agent is absent after the monotonic time `observed_s`."""
        state: dict[str, object] = {
            "routes": _format_routes(serving.routes),
            "has_flows": copies is not FlowCopies.MISSING,
            "is_outdated": copies is FlowCopies.OUTDATED,
            "gets_responses": serving.state.attracts_clients,
        }
        if math.isfinite(observed_s):
            state |= {
                "observed_s": observed_s,
                "virtual_addresses": sorted(map(format_address, unattended.virtual_addresses)),
                "unattended_routes": _format_routes(unattended.active),
                "standby_routes": _format_routes(unattended.standby),
            }
        # Each new `observed_s` causes a write, which also restores a file that was deleted.
        if state != self._written:
            self._written = state
            self._storage.write(state)


def _read_copies(saved: Mapping[str, Any]) -> FlowCopies:
    if not saved.get("has_flows"):
        return FlowCopies.MISSING
    return FlowCopies.OUTDATED if saved.get("is_outdated") else FlowCopies.RECEIVED


def _read_observed_s(saved: Mapping[str, Any]) -> float:
    """Routes never expire if no agent has observed the host since it booted."""
    return observed_s if isinstance(observed_s := saved.get("observed_s"), float | int) else math.inf


def _format_routes(routes: Routes) -> dict[str, int]:
    return {format_address(address): int(metric) for address, metric in routes.items()}
