"""Takes a host out of the traffic before Rocinante is removed from it."""

from __future__ import annotations

import re
import socket
from typing import Final

from .affinity_agent import SERVICES
from .agent_options import list_option_values
from .daemons import ANNOUNCE_UNIT, KEEPALIVED_FILE, UNITS_BY_FILE, VIRTUAL_SERVERS_FILE, retire_daemon
from .director import Director
from .files import list_files, locate, read_file, read_files, read_json, write_files
from .gateway import Gateway
from .host import HostProblem, Json, is_active, is_enabled, wait_until
from .ownership import is_written_by_collection
from .proxy import ManagedProxy
from .proxy_files import PROXIES, find_generated_files

REPLICATION_TIMEOUT_S: Final = 30.0


def check_retirement() -> Json:
    """Raises HostProblem if one of the operator's programs would keep attracting clients, now or after a boot."""
    managed = read_json(ManagedProxy().record_path)
    for proxy in PROXIES if read_file(SERVICES) else ():
        paths = set(find_generated_files(proxy))
        if managed and managed["settings"]["proxy"] == proxy:
            paths.update(filter(is_written_by_collection, managed["settings"]["files"].values()))
        if paths and _will_run(proxy):
            raise HostProblem(
                f"Nothing was done. {proxy} still serves, and needs the agent. Move its clients away, and run "
                f"`systemctl disable --now {proxy}`. To keep the site, move it off the agent, and delete "
                + ", ".join(sorted(paths))
            )
    if not is_written_by_collection(KEEPALIVED_FILE) and _does_keepalived_need_agent() and _will_run("keepalived"):
        raise HostProblem(
            "Nothing was done. Your own keepalived would keep attracting clients. Remove the balancer's instance from "
            "its configuration, or run `systemctl disable --now keepalived`"
        )
    services = (SERVICES, Gateway.services_path, Director.services_path)
    has_run_balancer = any(map(read_file, services)) or locate("/run/rocinante-haproxy").exists()
    return {
        "hostname": socket.gethostname(),
        "has_run_balancer": has_run_balancer,
        "forwards": is_active(Gateway.unit) or is_active(Director.unit),
    }


def withdraw() -> Json:
    """Hands the addresses and routes to the other hosts, once the cluster has the connections."""
    notices = []
    if not wait_until(_is_replicated, REPLICATION_TIMEOUT_S):
        notices.append("the cluster may lack some connections of this host, which cannot continue on another")
    files = [path for path in UNITS_BY_FILE if is_written_by_collection(path)]
    for path in files:
        retire_daemon(UNITS_BY_FILE[path])
    if read_file(Gateway().options_path):
        retire_daemon(ANNOUNCE_UNIT)
    write_files(dict.fromkeys(files))
    for balancer in (Gateway(), Director()):
        balancer.filter.retire()
    return {"changed": bool(files), "notices": notices}


def _is_replicated() -> bool:
    """A stopped agent has nothing more to write."""
    return all(balancer.query_agent("/replicated")[0] != 503 for balancer in (Gateway(), Director()))


def _will_run(unit: str) -> bool:
    return is_active(unit) or is_enabled(unit)


def _does_keepalived_need_agent() -> bool:
    paths = set(list_files("/etc/keepalived", "**/*.conf")) - {VIRTUAL_SERVERS_FILE}
    text = re.sub(r"(?m)^\s*[#!].*", "", "\n".join(filter(None, read_files(paths).values())))
    addresses = list_option_values(read_file(Gateway().options_path), "--virtual-address")
    return "rocinante" in text or not set(re.split(r"[\s/{}]+", text)).isdisjoint(addresses)
