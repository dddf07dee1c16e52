"""Keeps the addresses that a gateway should attract in a routing table, from which a routing daemon announces them.

This is a process of its own, because the routes must also change if the agent stays away, or if the rules disappear
during its absence. No packet uses the table. Its routes remain when this process stops."""

import json
import math
import subprocess
import time
from collections.abc import Callable, Set
from contextlib import closing
from pathlib import Path
from typing import Final, NoReturn

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack.addresses import AddressMonitor
from rocinante.agents.errors import AgentError
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.announcements import (
    InstalledRoutes,
    decode_metric,
    encode_metric,
    normalize_address,
    open_route_file,
    read_routes,
)
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.routing_daemons import register_announcer
from rocinante.agents.gateway.ruleset import TABLE_NAME
from rocinante.agents.state_file import AgentStateStorage

_PROTOCOL: Final = str(constants.ANNOUNCED_ROUTES_PROTOCOL)


class RouteSelector:
    """Decides which routes the table must have. Performs no I/O of its own, and takes the time as an argument."""

    def __init__(self, route_file: AgentStateStorage, now_s: float, *, has_routes: bool) -> None:
        self._route_file = route_file
        self._rules_seen_s = now_s if has_routes else -math.inf

    def select(self, now_s: float, *, has_rules: bool, host_addresses: Set[bytes] = frozenset()) -> InstalledRoutes:
        """Raises AgentError."""
        if has_rules:
            self._rules_seen_s = now_s
        if now_s - self._rules_seen_s >= constants.MISSING_RULES_GRACE_S:
            return set()
        try:
            return read_routes(self._route_file, now_s, host_addresses)
        except (AttributeError, TypeError, ValueError) as error:
            raise AgentError(f"the list of routes next to the control socket is invalid: {error}") from None


def announce_routes(control: Path, table: int, report: Callable[[str], None]) -> NoReturn:
    """Runs until the process is terminated. Raises AgentError."""
    installed = _read_routes(table)
    verified_s = time.monotonic()
    selector = RouteSelector(open_route_file(control), verified_s, has_routes=bool(installed))
    with closing(NftablesSocket()) as nftables, closing(AddressMonitor()) as addresses, register_announcer(table):
        while True:
            now_s = time.monotonic()
            addresses.read()
            desired = selector.select(now_s, has_rules=_has_rules(nftables), host_addresses=addresses.current)
            if desired != installed or now_s - verified_s >= constants.ANNOUNCE_VERIFY_INTERVAL_S:
                verified_s = now_s
                installed = _read_routes(table)
            if desired != installed:
                _change_routes(table, installed, desired)
                installed = desired
                names = ", ".join(f"{address} (metric {metric})" for address, metric in sorted(desired))
                report(f"announcing {names or 'nothing, because this gateway cannot serve'}")
            time.sleep(constants.ANNOUNCE_INTERVAL_S)


def _has_rules(nftables: NftablesSocket) -> bool:
    try:
        nftables.read_generation()  # explains a lack of permission
        return nftables.has_table(TABLE_NAME)
    except DataPlaneError as error:
        raise AgentError(str(error)) from None


def _read_routes(table: int) -> InstalledRoutes:
    # Naming the table would fail while it is empty.
    routes = json.loads(_run_ip("-json", "-Numeric", "route", "show", "table", "all", "protocol", _PROTOCOL) or "[]")
    return {
        (normalize_address(route["dst"]), decode_metric(int(route.get("type", 0)), route.get("metric", 0)))
        for route in routes
        if route.get("table") == str(table)
    }


def _change_routes(table: int, installed: InstalledRoutes, desired: InstalledRoutes) -> None:
    """Adds the new routes first, so that an address whose metric changes stays announced."""
    old, new = (
        {(address, metric): route_type for address, rank in routes for route_type, metric in [encode_metric(rank)]}
        for routes in (installed - desired, desired - installed)
    )
    lines = [
        f"route {action} {route_type.name.lower()} {address} table {table} protocol {_PROTOCOL} metric {metric}\n"
        for action, routes in (("replace", new), ("delete", {key: old[key] for key in old.keys() - new.keys()}))
        for (address, metric), route_type in sorted(routes.items())
    ]
    _run_ip("-batch", "-", text="".join(lines))


def _run_ip(*arguments: str, text: str = "") -> str:
    try:
        result = subprocess.run(["ip", *arguments], input=text, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise AgentError("ip is missing: install the package iproute2") from None
    if result.returncode:
        raise AgentError(f"cannot update the routing table: {' '.join(result.stderr.split())}")
    return result.stdout
