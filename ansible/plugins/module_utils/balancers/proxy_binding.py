"""Lets a proxy start on a host that does not hold its virtual address at that time."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import Final

from .files import Files
from .kernel_settings import find_boot_value, read_sysctl
from .sockets import split_address

SYSCTL_FILE: Final = "/etc/sysctl.d/60-rocinante-affinity.conf"
_HEADER: Final = "# Written by the affinity role. At boot, the proxy listens on addresses that the host may not hold.\n"


def format_sysctls(listeners: Iterable[str]) -> str | None:
    """Returns the file for these listeners, or None if they need none."""
    addresses = [ipaddress.ip_address(split_address(item)[0]) for item in listeners if "/" not in item]
    versions = sorted({address.version for address in addresses if not address.is_loopback})
    return _HEADER + "".join(f"net.ipv{version}.ip_nonlocal_bind = 1\n" for version in versions) if versions else None


def list_binding_warnings(planned: Files) -> list[str]:
    """Names a value that was set manually, probably for the operator's own listeners."""
    return [
        f"{name} is 1 only until the next boot. If the proxy listens on a virtual address, set it in /etc/sysctl.d"
        for name in ("net.ipv4.ip_nonlocal_bind", "net.ipv6.ip_nonlocal_bind")
        if read_sysctl(name) == "1" and find_boot_value(name, planned)[0] != "1"
    ]
