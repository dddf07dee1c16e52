"""Queries, restarts and reloads the affinity agent."""

from __future__ import annotations

import http.client
import ipaddress
import json
import re
import shlex
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from .agent_options import list_option_values, parse_options
from .files import read_file, temporary_file, write_files
from .host import RELOAD_TIMEOUT_S, HostProblem, restart_unit, run, wait_until
from .sockets import connect, send_get, split_address

UNIT: Final = "rocinante-affinity"
SERVICES: Final = "/etc/rocinante/services.yaml"
OPTIONS: Final = "/etc/default/rocinante-affinity"
DEFAULT_LISTENER = "/run/rocinante-proxy/affinity/http"


def list_listeners(options: str | None) -> list[str]:
    """Returns the addresses in an options file. The proxy uses the first."""
    return [value.removeprefix("unix:") for value in list_option_values(options, "--listen")] or [DEFAULT_LISTENER]


def read_metrics() -> dict[str, float]:
    """Returns the agent's metrics without their prefix, or none if it does not respond."""
    with suppress(OSError, ValueError, http.client.HTTPException):
        text = send_get(connect(list_listeners(read_file(OPTIONS))[0]), "agent", "/metrics")[1].decode()
        return {name: float(value) for name, value in re.findall(r"(?m)^\w+?_affinity_(\w+)\S* (\S+)$", text)}
    return {}


def list_services(text: str, arguments: list[str]) -> set[str]:
    """Raises HostProblem if the agent would reject the services or its arguments."""
    if arguments:
        run("rocinante", "agent", "affinity", *arguments, "status", "--help")  # only parses them
    with temporary_file(text) as path:
        output = run("rocinante", "proxy", "check", "--output=json", f"--services={path}")
    return set(json.loads(output)["services"])


def check_new_listener(address: str) -> None:
    """Raises HostProblem if the agent could not open a listener. A failed start would also close its other ones."""
    if "/" in address:
        paths = run("systemctl", "show", "--property=ReadWritePaths", "--value", UNIT).split()
        directories = [f"/run/{UNIT}", *(path.lstrip("-+") for path in paths)]
        if not any(Path(address).is_relative_to(directory) for directory in directories):
            raise HostProblem(f"the agent cannot create {address}: its unit may write to {', '.join(directories)}")
        return
    try:
        host, port = split_address(address)
        if not ipaddress.ip_address(host).is_loopback:
            raise HostProblem(f"the agent cannot listen on {address}: it is not a loopback address")
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except (OSError, ValueError, OverflowError) as error:
        raise HostProblem(f"the agent cannot listen on {address}: {error}") from None


def restart_agent(options: str | None, *, also_on: Sequence[str] = ()) -> None:
    """Restarts the agent with these options, and with additional listeners."""
    if also_on:
        default = [] if list_option_values(options, "--listen") else [DEFAULT_LISTENER]
        arguments = parse_options(options) + [f"--listen={address}" for address in (*default, *also_on)]
        options = f"AFFINITY_OPTIONS={shlex.join(arguments)}\n"
    write_files({OPTIONS: options})
    restart_unit(UNIT)


def load_services(text: str | None) -> None:
    """Replaces the services of the running agent, which notices that by itself."""
    if text != read_file(SERVICES):
        reloads = read_metrics().get("reloads_total", 0)
        write_files({SERVICES: text})
        if not wait_until(lambda: read_metrics().get("reloads_total", 0) > reloads, RELOAD_TIMEOUT_S):
            raise HostProblem(f"the agent did not load the services (journalctl -u {UNIT})")
