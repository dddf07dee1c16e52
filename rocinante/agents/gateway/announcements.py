"""Decides which addresses a gateway should attract, and lists them in a file for announcer.py."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.state_file import AgentStateStorage, JsonStateFile
from rocinante.flows import format_address


class RouteMetric(IntEnum):
    """The metric of an announced route. Configurations of routing daemons depend on the numbers."""

    PREFERRED = 1
    STANDBY = 2
    """Another gateway holds this one's virtual addresses."""
    BACKUP = 3
    """It is another gateway's return address."""
    LAST_RESORT = 4
    """The gateway has not received the others' flows since it booted."""


class GatewayCondition(NamedTuple):
    """The parts of "can serve" (agents/balancer/fault_file.py), and the gateway's role. None means unknown."""

    can_forward: bool | None
    """Whether the host has no fault, apart from the route of its return address."""
    gets_responses: bool | None
    """Whether that route works."""
    has_flows: bool
    is_standby: bool


def open_route_file(control: Path) -> JsonStateFile:
    return JsonStateFile(control.with_name(f"{control.name}.routes"))


class Announcements:
    """The file outlives the agent but not a boot, and a new process continues from it."""

    def __init__(self, storage: AgentStateStorage) -> None:
        self._storage = storage

    def update(self, listen: Iterable[bytes], paths: ReturnPaths, condition: GatewayCondition) -> None:
        saved = self._storage.read()
        has_flows = condition.has_flows or saved.get("has_flows", False)
        gets_responses = saved.get("gets_responses") if condition.gets_responses is None else condition.gets_responses
        can_forward = saved.get("can_forward") if condition.can_forward is None else condition.can_forward
        own = RouteMetric.STANDBY if condition.is_standby else RouteMetric.PREFERRED
        metrics: dict[bytes, RouteMetric] = {}
        if can_forward:
            metrics |= dict.fromkeys(paths.own, own)  # its route can pass the test only while it is announced
            if gets_responses:
                metrics |= dict.fromkeys(paths.others, RouteMetric.BACKUP) | dict.fromkeys(listen, own)
        routes = {
            format_address(address): metric if has_flows else RouteMetric.LAST_RESORT
            for address, metric in metrics.items()
        }
        state = {"routes": routes, "has_flows": has_flows, "can_forward": can_forward, "gets_responses": gets_responses}
        if state != saved:
            self._storage.write(state)
