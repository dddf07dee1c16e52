"""Stores a gateway's decision in the file `control.routes`, for announcer.py and for the next agent process. The file
outlives the agent, but not a boot."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rocinante.agents.balancer.serving import FlowCopies, Routes, Serving, ServingState
from rocinante.agents.state_file import AgentStateStorage, JsonStateFile
from rocinante.flows import format_address

InstalledRoutes = set[tuple[str, int]]
"""Addresses with their metrics."""


def open_route_file(control: Path) -> JsonStateFile:
    return JsonStateFile(control.with_name(f"{control.name}.routes"))


def parse_routes(routes: Mapping[str, Any]) -> InstalledRoutes:
    """Raises AttributeError, TypeError or ValueError."""
    return {(normalize_address(address), int(metric)) for address, metric in routes.items()}


def normalize_address(address: str) -> str:
    return str(ipaddress.ip_address(ipaddress.ip_address(address).packed))  # without a scope, which can be any text


class Announcements:
    """The attributes describe what the previous process has left."""

    def __init__(self, storage: AgentStateStorage) -> None:
        self._storage = storage
        self._saved = saved = storage.read()
        self.copies = FlowCopies.RECEIVED if saved.get("has_flows") else FlowCopies.MISSING
        self.addresses: frozenset[bytes] = frozenset()
        with suppress(AttributeError, TypeError, ValueError):
            routes = parse_routes(saved.get("routes", {}))
            self.addresses = frozenset(ipaddress.ip_address(address).packed for address, _ in routes)

    def resume(self, previous: Serving) -> Serving:
        """Completes a decision that was loaded from the fault file."""
        if not self._saved.get("can_forward"):
            return previous
        if previous.state.is_fault:
            return previous._replace(state=ServingState.NO_RETURN_PATH)
        return previous._replace(state=ServingState.PREFERRED) if self._saved.get("gets_responses") else previous

    def write(self, serving: Serving, copies: FlowCopies) -> None:
        state = {
            "routes": _format_routes(serving.routes),
            "has_flows": copies is not FlowCopies.MISSING,
            "can_forward": serving.state.attracts_responses,
            "gets_responses": serving.state.attracts_clients,
        }
        if state != self._storage.read():
            self._storage.write(state)


def _format_routes(routes: Routes) -> dict[str, int]:
    return {format_address(address): int(metric) for address, metric in routes.items()}
