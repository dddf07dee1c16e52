"""Changes the affinity agent of a proxy whose files the operator generates."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress

from .affinity_agent import OPTIONS, SERVICES, UNIT, list_listeners, list_services, load_services
from .agent_options import parse_options
from .balancer import Balancer, Change
from .files import Files, read_file, select_changed, write_files
from .host import HostProblem, Json, is_active, restart_unit, run
from .proxy import ManagedProxy
from .proxy_binding import SYSCTL_FILE, list_binding_warnings
from .proxy_files import PROXIES, find_generated_files, generate


class UnmanagedProxy(Balancer):
    """Its listeners are unknown, so no request tests a change."""

    name = "affinity"
    unit = UNIT
    services_path = SERVICES
    sysctl_path = SYSCTL_FILE
    needs_operator = True

    def prepare(self, request: Json) -> Change:
        files: Files = {SERVICES: request["services"], OPTIONS: request["options"]}
        warnings = list_binding_warnings({})
        if changed := select_changed(files):
            list_services(request["services"], parse_options(request["options"]))
            if causes := list_causes_for_new_files(request["services"], request["options"]):
                commands = list_manual_commands(shlex.quote(list_listeners(request["options"])[0]))
                warnings.append(
                    f"This run changes the agent's {' and '.join(causes)}. Requests can fail or lose their sessions "
                    "until its proxy has new files. Run this there, with the other options that you used before: "
                    f"{' && '.join(commands)}. With rocinante_affinity_proxy, the playbooks do that"
                )
        managed = ManagedProxy()
        files |= {managed.record_path: None, managed.journal_path: None}  # or upgrades would replace the proxy's files
        restarts = OPTIONS in changed or not is_active(UNIT) or self.is_interrupted
        return Change(files, {}, (UNIT,), restarts, warnings=warnings)

    def list_working(self, _record: Json, /) -> list[str]:
        return []

    def activate(self, change: Change, _journal: Json, /) -> None:
        if not change.restarts_agent:
            load_services(change.files[SERVICES])
        write_files(change.files)
        if change.restarts_agent:
            restart_unit(UNIT)

    def verify(self, _journal: Json, /) -> list[str]:
        return []

    def revert(self, journal: Json, /) -> None:
        write_files(journal["files"])
        run("systemctl", "restart" if UNIT in journal["active"] else "stop", UNIT)


def list_causes_for_new_files(services: str, options: str) -> list[str]:
    causes = []
    if current := read_file(SERVICES):
        if not set(list_listeners(read_file(OPTIONS))) <= set(list_listeners(options)):
            causes.append("listener")
        new = summarize_generated(services) if services != current else []
        if new and new != summarize_generated(current):
            causes.append("services")
    return causes


def summarize_generated(services: str) -> list[object]:
    """Returns what the files of any proxy depend on. They have a fingerprint for each service."""
    summary: list[object] = []
    for part in "caddy", "stream":
        with suppress(HostProblem):
            summary.append(set(re.findall(r'(?:/[-.\w]+\?config=|"fingerprint": ")\w+', generate(part, services))))
    return summary


def list_manual_commands(listener: str) -> list[str]:
    """Returns the commands that replace the generated files on this host, or an example if none is found."""
    commands = []
    for proxy in PROXIES:
        found = [
            f"rocinante proxy config {arguments} --agent {listener} --output {shlex.quote(path)}"
            for path, arguments in find_generated_files(proxy).items()
        ]
        commands += [*found, f"systemctl reload-or-restart {proxy}"] if found else []
    return commands or [f"rocinante proxy config PROXY --agent {listener} --output FILE", "systemctl reload PROXY"]
