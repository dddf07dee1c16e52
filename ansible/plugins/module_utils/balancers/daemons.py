"""The daemons that attract a gateway's or director's traffic: keepalived, BIRD and rocinante-announce."""

from __future__ import annotations

import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from .files import Files, temporary_file
from .host import HostProblem, is_active, is_enabled, run, succeeds

KEEPALIVED_FILE: Final = "/etc/keepalived/keepalived.conf"
VIRTUAL_SERVERS_FILE: Final = "/etc/keepalived/rocinante.conf"
"""What a director's own keepalived configuration includes."""
BIRD_FILE: Final = "/etc/bird/bird.conf"
UNITS_BY_FILE: Final = {KEEPALIVED_FILE: "keepalived", BIRD_FILE: "bird"}
NETWORKD_FILE: Final = "/etc/systemd/networkd.conf.d/rocinante-gateway.conf"
ANNOUNCE_UNIT: Final = "rocinante-announce"
_VALIDATORS: Final = {KEEPALIVED_FILE: ("keepalived", "--config-test", "--use-file"), BIRD_FILE: ("bird", "-p", "-c")}


def validate_configs(files: Files) -> None:
    for path, command in _VALIDATORS.items():
        if (text := files.get(path)) and shutil.which(command[0]):  # a dry run has not installed the daemon
            with temporary_file(text, Path(path).name) as copy:
                run(*command, copy)


def retire_daemon(unit: str) -> None:
    """Stops and disables a daemon, which withdraws what it has announced."""
    if is_active(unit) or is_enabled(unit):
        run("systemctl", "stop", unit)
        run("systemctl", "disable", unit)
    if unit == ANNOUNCE_UNIT:  # its routes outlast it
        for family in ("-4", "-6"):
            succeeds("ip", family, "route", "flush", "table", "all", "protocol", "167")


def read_bgp_sessions() -> dict[str, str]:
    """Returns the state of each of BIRD's sessions, with its last error."""
    with suppress(HostProblem):
        sessions = re.findall(r"(?m)^(\S+) +BGP +\S+ +\S+ +\S+ *(.*)", run("birdc", "show", "protocols"))
        return {name: " ".join(state.split()) for name, state in sessions}
    return {}


def list_routers_without_bfd() -> list[str]:
    """Returns the addresses of the BGP neighbors whose session is established, but whose BFD session is not up."""
    with suppress(HostProblem):
        details = run("birdc", "show", "protocols", "all")
        routers = re.findall(r"BGP state: +Established\s+Neighbor address: +([^\s%]+)", details)
        watched = re.findall(r"(?m)^(\S+) +\S+ +Up ", run("birdc", "show", "bfd", "sessions"))
        return [router for router in routers if router not in watched]
    return []
