"""Prepares a director for the IPVS agent: the sync settings, the firewall rules and the sync daemons. Requires root.

The daemons accept datagrams from every local user, who could then redirect connections. The rules are therefore loaded
before the daemons start."""

import pwd
import subprocess
import time
from collections.abc import Iterator
from typing import Final

from rocinante.agents.errors import AgentError
from rocinante.agents.ipvs.constants import GUARD_INTERVAL_S, SYNC_ADDRESS
from rocinante.agents.ipvs.kernel_state import BACKUP_ONLY_PROBLEM, SYSCTL_DIRECTORY, IpvsKernel
from rocinante.errors import EXIT_USAGE

_PACKAGES: Final = {"ipvsadm": "ipvsadm", "nft": "nftables"}
# A UDP length of 16 is a datagram without entries, with which the agent checks that the rules are loaded. The master
# daemon's socket has no owner, so the last rule does not match it.
_RULES: Final = """\
table ip rocinante-ipvs
delete table ip rocinante-ipvs
table ip rocinante-ipvs {{
  chain output {{
    type filter hook output priority filter;
    ip daddr {address} udp dport {backup_port} udp length > 16 meta skuid {uid} accept
    ip daddr {address} udp dport {backup_port} drop
    ip daddr {address} udp dport {master_port} meta skuid != 0 drop
  }}
}}
"""


def set_up_director(kernel: IpvsKernel, user: str, *, has_services: bool = False) -> Iterator[str]:
    """Prepares this host for an agent that runs as `user`, and yields a line for each step. Can be repeated.
    `has_services` means that the agent follows a services file. Raises `AgentError`."""
    rules = _render_rules(kernel, user)
    daemons = _run("ipvsadm", "--list", "--daemon").splitlines()  # also loads the module
    if kernel.is_enabled("backup_only"):  # not reset, because it may be what keeps packets from looping
        raise AgentError(BACKUP_ONLY_PROBLEM)
    missing_daemons = {}
    for role, port in (("master", kernel.master_port), ("backup", kernel.backup_port)):
        if (line := next((line for line in daemons if line.startswith(role)), None)) is None:
            missing_daemons[role] = port
        elif not all(part in line for part in ("mcast=lo,", "syncid=0,", f"group={SYNC_ADDRESS},", f"port={port},")):
            raise AgentError(
                f"another {line.strip()} is running: remove lvs_sync_daemon from keepalived's configuration, and run "
                f"`ipvsadm --stop-daemon {role}`"
            )
    wrong_sysctls = kernel.find_wrong_sysctls() + (kernel.find_wrong_balancing_sysctls() if has_services else [])
    for name, value, _ in wrong_sysctls:
        try:
            (kernel.proc / SYSCTL_DIRECTORY / name).write_text(value)
        except OSError as error:
            raise AgentError(f"cannot set net.ipv4.vs.{name}: {error.strerror}") from None
        yield f"set net.ipv4.vs.{name} = {value}"
    _run("nft", "--file", "-", text=rules)
    yield f"restricted the backup sync daemon to the user {user} (nftables table rocinante-ipvs)"
    if "master" not in missing_daemons and not kernel.has_master_daemon():
        _run("ipvsadm", "--stop-daemon", "master")
        missing_daemons["master"] = kernel.master_port
    for role, port in missing_daemons.items():
        _run("ipvsadm", "--start-daemon", role, "--mcast-interface", "lo", "--mcast-port", str(port))
        yield f"started the {role} sync daemon on lo, port {port}"


def guard_rules(kernel: IpvsKernel, user: str) -> Iterator[str]:
    """Restores the firewall rules whenever they are missing or changed, and yields a line each time. Never ends. The
    agent cannot do that itself, because it has no privileges. Raises `AgentError`."""
    rules = _render_rules(kernel, user)
    while True:
        _run("nft", "--file", "-", text=rules)
        expected = _list_rules()
        yield "loaded the nftables table rocinante-ipvs"
        time.sleep(GUARD_INTERVAL_S)
        while expected and _list_rules() == expected:
            time.sleep(GUARD_INTERVAL_S)


def _list_rules() -> str:
    try:
        return _run("nft", "list", "table", "ip", "rocinante-ipvs")
    except AgentError:
        return ""


def _render_rules(kernel: IpvsKernel, user: str) -> str:
    try:
        uid = pwd.getpwnam(user).pw_uid
    except KeyError:
        raise AgentError(f"--user {user}: no such user; name the user that runs the agent", EXIT_USAGE) from None
    return _RULES.format(address=SYNC_ADDRESS, uid=uid, master_port=kernel.master_port, backup_port=kernel.backup_port)


def _run(*command: str, text: str = "") -> str:
    try:
        result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise AgentError(f"{command[0]} is missing: install the package {_PACKAGES[command[0]]}") from None
    if result.returncode:
        raise AgentError(f"`{' '.join(command)}` failed: {' '.join(result.stderr.split()) or result.returncode}")
    return result.stdout
