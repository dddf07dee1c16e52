"""Inspects, updates and verifies the agents of a host. Runs there as root, with the standard library only.

    inspect [VIRTUAL_ADDRESS ...]    prints the state of the host as JSON
    apply                            restarts or reloads the outdated agents, and prints what it did
    verify SINCE_S TIMEOUT_S         waits until the cluster has a healthy report of each agent from after SINCE_S, and
                                     prints a line for each service with dead backends

What an agent needs is derived from the host, never from what the current run changed, so the next run completes an
interrupted one. All times are seconds of the monotonic clock, which systemd uses too.
"""

from __future__ import annotations

import hashlib
import ipaddress
import json
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

ROOT = Path("/")
CONFIG: Final = "etc/rocinante/rocinante.yaml"
AUTHORITY: Final = "etc/rocinante/authority.crt"
TOKEN: Final = "etc/rocinante/agents.env"
PACKAGE: Final = "var/lib/dpkg/info/rocinante.list"
PROXY_RECORD: Final = "etc/rocinante/proxy.json"
PROXY_JOURNAL: Final = "etc/rocinante/proxy.previous.json"
"""The module balancer_host writes these two."""
PAUSED: Final = "etc/rocinante/agents.paused"
"""Exists from the operator's tasks before a restart until those after it."""
EVACUATED: Final = "etc/rocinante/agents.evacuated"
"""Exists from before a run evacuates the host until after its return."""
MARKERS: Final = "run/rocinante-ansible"
"""Holds UNIT.reloaded, UNIT.unverified, and `restart`, which outdates all agents that started before it was touched."""
POLL_INTERVAL_S: Final = 2.0
RELOAD_DELAY_S: Final = 1.0
"""Time after SIGHUP in which an agent may still report through its previous connection."""
_BOOT_TIME_S: Final = -time.monotonic() + time.time()
_AGENT_UNIT: Final = re.compile(r"rocinante-(affinity|conntrack|haproxy|ipvs|ratelimit|sniffer@.+)")
_HELPER_UNITS: Final = {"conntrack": "rocinante-announce", "ipvs": "rocinante-ipvs-guard"}
"""They do not report, and restart with their agent, so that they too run the installed version."""
_BACKEND_PROBLEM: Final = re.compile(r"no backend |no host name |cannot resolve ")
"""The problems that an agent reports if only its application has failed."""
_ADDRESS_CONFLICT: Final = re.compile(r".+ hold \S+ at the same time: ")
"""Lasts until a change of the VRRP settings has reached the last host, so only the end of a run checks the holders."""
_CREDENTIAL_OPTION: Final = re.compile(r"\0(--(?:config|token-file|cacert|cert|key))[=\0]([^\0]+)")


class AgentProblem(Exception):
    """An agent cannot be updated, or does not work."""


class Unit(NamedTuple):
    name: str
    pid: int
    """0 unless the agent is running."""
    started_s: float

    @property
    def kind(self) -> str:
        return "sniff" if "@" in self.name else self.name.removeprefix("rocinante-")

    def marker(self, suffix: str) -> Path:
        return ROOT / MARKERS / f"{self.name}.{suffix}"


def run(*command: str, environment: dict[str, str] | None = None) -> str:
    """Returns the output of a command. Raises AgentProblem if it fails."""
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    except OSError as error:
        raise AgentProblem(str(error)) from None
    if result.returncode:
        raise AgentProblem(f"`{' '.join(command[:3])}` failed: {result.stderr.strip()}")
    return result.stdout


def read_text(path: str) -> str:
    try:
        return (ROOT / path).read_text(errors="replace")
    except OSError:
        return ""


def has_mode(path: str, mode: int) -> bool:
    """Returns whether a file exists, belongs to root, and has this mode."""
    status = (ROOT / path).stat() if (ROOT / path).exists() else None
    return status is not None and (status.st_uid, status.st_gid, status.st_mode & 0o7777) == (0, 0, mode)


def changed_at_s(*paths: str | Path) -> float:
    """Returns the time of the last change to any of the files. Uses ctime, because a copy may preserve its mtime."""
    times = [(ROOT / path).stat().st_ctime for path in paths if (ROOT / path).exists()]
    return max(times, default=0.0) - _BOOT_TIME_S


def list_services() -> list[str]:
    """Returns the names of Rocinante's services that are enabled or running."""
    links = [
        *(ROOT / "etc/systemd/system/multi-user.target.wants").glob("rocinante*.service"),
        *(ROOT / "run/systemd/units").glob("invocation:rocinante*.service"),
    ]
    return sorted({link.stem.removeprefix("invocation:") for link in links})


def list_units() -> list[Unit]:
    units = []
    for name in filter(_AGENT_UNIT.fullmatch, list_services()):
        output = run("systemctl", "show", "--property=MainPID,ExecMainStartTimestampMonotonic", name)
        values = dict(line.split("=", 1) for line in output.splitlines())
        units.append(Unit(name, int(values["MainPID"]), int(values["ExecMainStartTimestampMonotonic"]) / 1e6))
    return units


def required_action(unit: Unit) -> str:
    """Returns the systemctl command that brings an agent up to date, or "" if it is."""
    options = f"etc/default/{unit.name.partition('@')[0]}"
    if not unit.pid or changed_at_s(PACKAGE, TOKEN, options, f"{MARKERS}/restart") > unit.started_s:
        return "restart"
    loaded_s = max(unit.started_s, changed_at_s(unit.marker("reloaded")))
    return "reload" if changed_at_s(CONFIG, AUTHORITY) > loaded_s else ""


def read_credentials(unit: Unit) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the options and the environment variables with which a running agent connects."""
    options = dict(_CREDENTIAL_OPTION.findall(read_text(f"proc/{unit.pid}/cmdline")))
    entries = read_text(f"proc/{unit.pid}/environ").split("\0")
    return options, dict(entry.split("=", 1) for entry in entries if entry.startswith("ROCINANTE_"))


def read_tokens(path: str) -> list[str]:
    return re.findall(r"(?m)^\s*([^#\s]\S*)", read_text(path))


def presented_tokens(unit: Unit) -> list[str]:
    """Returns the token that an agent presents once it is up to date; none if a certificate identifies it."""
    options, variables = read_credentials(unit)
    if "--token-file" in options:
        return read_tokens(options["--token-file"])[:1]
    if tokens := re.findall(r"(?m)^ROCINANTE_TOKEN=[\"']?([^\"'\s]+)", read_text(TOKEN)):
        return tokens[-1:]
    if "--cert" in options or "ROCINANTE_CERT" in variables:
        return []
    return [variables.get("ROCINANTE_TOKEN") or "anonymous"]


def holds_virtual_address(configured: list[str]) -> bool:
    """Returns whether this host is an active gateway or director. Works while its agent is down."""
    names = configured + re.findall(
        r"(?m)^#.*|--virtual-address[= ]+([0-9a-fA-F.:]+)", read_text("etc/default/rocinante-conntrack")
    )
    virtual = {ipaddress.ip_interface(name).ip for name in names if name}
    for ipv4, ipv6 in re.findall(r"(?m)^(?:TCP|UDP|SCTP) +(?:(\w{8})|\[(.+)\]):", read_text("proc/net/ip_vs")):
        virtual.add(ipaddress.ip_address(ipv6 or bytes.fromhex(ipv4)))
    # With direct routing, a standby director that is also a real server has the address on its loopback interface.
    return bool(virtual) and any(
        ipaddress.ip_address(address["local"]) in virtual
        for link in json.loads(run("ip", "-json", "address"))
        for address in link["addr_info"]
        if link["ifname"] != "lo"
    )


def inspect(virtual_addresses: list[str]) -> dict[str, object]:
    def digests(tokens: list[str]) -> list[str]:
        return [hashlib.sha256(token.encode()).hexdigest() for token in tokens]

    units = list_units()
    # An agent that failed after its update must stop the next run too, before that reaches the active host.
    markers = (ROOT / PAUSED, ROOT / EVACUATED, *(unit.marker("unverified") for unit in units))
    is_unverified = any(marker.exists() for marker in markers)
    has_proxy = (ROOT / PROXY_RECORD).exists() and any(unit.kind == "affinity" for unit in units)
    is_proxy_outdated = has_proxy and changed_at_s(PACKAGE, PROXY_JOURNAL) > changed_at_s(PROXY_RECORD)
    return {
        "time_s": time.monotonic(),
        "hostname": socket.gethostname(),
        "units": [unit.name for unit in units],
        "outdated": is_unverified or is_proxy_outdated or any(map(required_action, units)),
        "unverified": is_unverified,
        "restarts": [unit.name for unit in units if unit.pid and required_action(unit) == "restart"],
        "paused": (ROOT / PAUSED).exists(),
        "evacuated": (ROOT / EVACUATED).exists(),
        "has_proxy": has_proxy,
        "active": bool(units) and holds_virtual_address(virtual_addresses),
        "has_node": any(name.startswith("rocinante@") for name in list_services()),
        "has_package": (ROOT / PACKAGE).exists(),
        "config": read_text(CONFIG),
        "authority": read_text(AUTHORITY),
        "files_are_public": all(has_mode(path, 0o644) for path in (CONFIG, AUTHORITY) if (ROOT / path).exists()),
        "private_token_file": digests([read_text(TOKEN)])[0] if has_mode(TOKEN, 0o600) else "",
        "accepted_tokens": digests(read_tokens("etc/rocinante/tokens")),
        "presented_tokens": digests([token for unit in units for token in presented_tokens(unit)]),
    }


def apply() -> None:
    for unit in list_units():
        if action := required_action(unit):
            (ROOT / MARKERS).mkdir(exist_ok=True)
            unit.marker("unverified").touch()
            run("systemctl", action, unit.name)
            if action == "reload":
                unit.marker("reloaded").touch()
            elif (helper := _HELPER_UNITS.get(unit.kind, "")) in list_services():
                run("systemctl", "try-restart", helper)
            print(action, unit.name)


def select_reports(unit: Unit, reports: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns the entries of `rocinante agent list` that belong to a unit's process."""
    reports = [report for report in reports if report["host"] == socket.gethostname() and report["state"] != "silent"]
    if unit.kind == "affinity":  # it reports as one balancer per service
        reports.sort(key=lambda report: -report["heard_ms"])
        place = f"agent affinity, pid {unit.pid}"
        return list({report["name"]: report for report in reports if report["place"] == place}.values())
    interface = unit.name.partition("@")[2]
    reports = [
        report
        for report in reports
        if report["kind"] == unit.kind and (not interface or interface in report["place"].split(", "))
    ]
    # The uptime distinguishes the process from its predecessor, and from agents outside these units.
    uptime_ms = 1000 * (time.monotonic() - unit.started_s)
    return sorted(reports, key=lambda report: abs(report["up_ms"] + report["heard_ms"] - uptime_ms))[:1]


def check_agent(unit: Unit, since_s: float, package_version: str) -> dict[str, str]:
    """Raises AgentProblem unless the cluster has a healthy report that this process sent after `since_s`. Returns the
    problem of each service that has no working backend, which is no fault of the agent.

    The agent's own /ready is no proof, because an agent keeps serving without the cluster. The query uses the agent's
    credentials, so it also shows that the agent can open a new connection."""
    if not unit.pid:
        raise AgentProblem("it is not running")
    options, variables = read_credentials(unit)
    command = ["rocinante", "agent", "list", "--output=json", *map("=".join, options.items())]
    queried_s = time.monotonic()
    output = run(*command, environment={"PATH": os.environ["PATH"], "ROCINANTE_TOKEN": "", **variables})
    since_s = max(since_s, unit.started_s, changed_at_s(unit.marker("reloaded")) + RELOAD_DELAY_S)
    reports = select_reports(unit, json.loads(output)["agents"])
    if not reports or any(queried_s - report["heard_ms"] / 1000 < since_s for report in reports):
        raise AgentProblem("the cluster has no recent report from it")
    dead_services = {}
    for report in reports:
        name, _, cause = report.get("problem", "").partition(": ")  # a gateway or a director names the service
        if not report["ready"] and unit.kind == "affinity" and _BACKEND_PROBLEM.match(report["problem"]):
            dead_services[report["name"]] = report["problem"]
        elif not report["ready"] and unit.kind in ("conntrack", "ipvs") and _BACKEND_PROBLEM.match(cause):
            dead_services[name] = cause
        elif not report["ready"] and not _ADDRESS_CONFLICT.match(report["problem"]):
            service = f" for the service {report['name']}" if unit.kind == "affinity" else ""
            raise AgentProblem(f"it is not ready{service}: {report['problem']}")
        if not re.match(re.escape(report["version"].replace(".dev", "dev")) + r"\b", package_version.replace("~", "")):
            raise AgentProblem(f"it runs {report['version']}, but {package_version} is installed")
    return dead_services


def find_dead_backends() -> dict[str, str]:
    """Returns a description of the dead backends of each service. It is empty if the control socket is elsewhere."""
    try:
        down = json.loads(run("rocinante", "agent", "affinity", "status", "--output=json"))["down"]
    except AgentProblem:
        return {}
    backends: dict[str, list[str]] = {}
    for service, _, backend in (name.partition("/") for name in down):
        backends.setdefault(service, []).append(backend)
    return {service: f"cannot use {', '.join(names)}" for service, names in backends.items()}


def verify(since_s: float, timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    verified: set[str] = set()
    while True:
        problems = []
        for unit in list_units():
            if unit.name in verified:
                continue
            try:
                version = run("dpkg-query", "--show", "--showformat=${Version}", "rocinante")
                dead_services = check_agent(unit, since_s, version)
            except AgentProblem as problem:
                problems.append(f"{unit.name}: {problem} (journalctl -u {unit.name})")
            else:
                verified.add(unit.name)
                unit.marker("unverified").unlink(missing_ok=True)
                if unit.kind == "affinity":
                    dead_services = find_dead_backends() | dead_services
                for service, cause in dead_services.items():
                    print(f"service {service}: {cause}")
        if not problems:
            return
        if time.monotonic() >= deadline_s:
            raise AgentProblem("; ".join(problems))
        time.sleep(POLL_INTERVAL_S)


if __name__ == "__main__":
    try:
        if sys.argv[1] == "inspect":
            print(json.dumps(inspect(sys.argv[2:])))
        elif sys.argv[1] == "apply":
            apply()
        else:
            verify(float(sys.argv[2]), float(sys.argv[3]))
    except AgentProblem as error:
        sys.exit(str(error))
