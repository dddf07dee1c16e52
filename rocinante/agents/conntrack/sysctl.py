"""Reads the kernel's conntrack sysctls and warns about problems with them.

Each warning includes a remedy. Settings are checked at startup, and rejected entries or lost events are reported as
they occur. A warning is logged once, and again only after the problem has been absent for some time. The counters are
in `metrics.py`."""

import errno
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from socket import AF_INET, AF_INET6, IPPROTO_UDP
from typing import Final

import psutil

from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackStatus, default_timeout_index
from rocinante.agents.conntrack.table_usage import TableUsage

_SYSCTL_DIR: Final = Path("/proc/sys/net/netfilter")
_TIMEOUT_SYSCTLS: Final = (
    (1, "icmp_timeout", "icmp_timeout"),
    (6, "tcp_timeout_established", "tcp_timeout_established"),
    (17, "udp_timeout", "udp_timeout_stream"),
    (47, "gre_timeout", "gre_timeout_stream"),
    (58, "icmpv6_timeout", "icmpv6_timeout"),
    (136, "udp_timeout", "udp_timeout_stream"),
)
"""For each protocol, the sysctl names of the timeouts for new and for assured connections."""


class KernelTimeouts:
    """Caches the kernel's default conntrack timeouts, which `read` returns (see `read_default_timeouts`). Both lists
    are shared with their users and updated in place."""

    def __init__(self, read: Callable[[], Sequence[int]]) -> None:
        self._read = read
        self.defaults_s = [*read()]
        self.longest_s = self.defaults_s.copy()
        """The highest value that each timeout setting has had. Entries are compared with these, because an old entry
        can still have a timeout from before the setting was lowered."""

    @property
    def shortest_udp_s(self) -> int:
        return min(
            self.defaults_s[default_timeout_index(IPPROTO_UDP, status)] for status in (0, ConntrackStatus.ASSURED)
        )

    def reload(self) -> None:
        """Rereads the timeout settings from the kernel."""
        if (defaults_s := [*self._read()]) == self.defaults_s:
            return
        self.defaults_s[:], unknown_s = defaults_s, UNKNOWN_TIMEOUTS[0]
        previous = [0 if longest_s == unknown_s else longest_s for longest_s in self.longest_s]
        self.longest_s[:] = map(max, previous, self.defaults_s, strict=False)


_WARNING_RESET_S: Final = 60.0
_OVERRUN: Final = -1
NO_ZONES: Final = -2
"""Pseudo error code for entries that were rejected because the kernel lacks zone support. The kernel returns the same
errno for every feature that it was built without."""
_WARNINGS: Final = {
    _OVERRUN: "the conntrack event buffer overflowed: rescanning the table to recover the lost events",
    errno.ENOMEM: "the conntrack table is full, so some flows from other gateways are not installed: "
    "raise net.netfilter.nf_conntrack_max",
    errno.ENOSPC: "the conntrack hash table is too small, so the kernel rejects flows from other gateways: "
    "raise net.netfilter.nf_conntrack_buckets",
    errno.EPERM: "no permission to modify the conntrack table: run the agent as root or with CAP_NET_ADMIN",
    errno.EEXIST: "some flows from other gateways are not installed: other connections already use their "
    "addresses and ports",
    errno.EOPNOTSUPP: "the kernel has no NAT support, so it rejects NAT flows from other gateways: "
    "load the nf_nat module",
    NO_ZONES: "the kernel has no conntrack zone support (CONFIG_NF_CONNTRACK_ZONES), "
    "so it rejects flows that have a zone: exclude them on the other gateways, or use a kernel with zone support",
}


class ConntrackWarningReporter:
    """Logs a warning through `log_line` when the kernel starts rejecting entries or losing events."""

    def __init__(self, log_line: Callable[[str], None]) -> None:
        self._log_line = log_line
        self._last_counts: dict[int, int] = {}
        self._last_seen_s: dict[int, float] = {}

    def check_counters(self, rejected: Mapping[int, int], overruns: int, now_s: float) -> None:
        """Logs a warning for each new problem, based on totals since startup. `rejected` counts the entries that the
        kernel rejected, by errno, and `overruns` counts event buffer overflows."""
        for error_code, count in ((_OVERRUN, overruns), *rejected.items()):
            if count == self._last_counts.get(error_code, 0):
                continue
            self._last_counts[error_code] = count
            if now_s - self._last_seen_s.get(error_code, -_WARNING_RESET_S) >= _WARNING_RESET_S:
                fallback = (
                    f"the kernel rejected flows from other gateways: {os.strerror(error_code)}"
                    if error_code > 0
                    else ""
                )
                self._log_line(_WARNINGS.get(error_code, fallback))
            self._last_seen_s[error_code] = now_s


def read_default_timeouts() -> list[int]:
    """Returns the kernel's default conntrack timeouts in seconds, indexed by `default_timeout_index`."""
    defaults_s = [int(_read_sysctl("nf_conntrack_generic_timeout") or 0) or UNKNOWN_TIMEOUTS[0]] * len(UNKNOWN_TIMEOUTS)
    for protocol, *names in _TIMEOUT_SYSCTLS:
        for status, name in zip((0, ConntrackStatus.ASSURED), names, strict=True):
            defaults_s[default_timeout_index(protocol, status)] = int(
                _read_sysctl(f"nf_conntrack_{name}") or UNKNOWN_TIMEOUTS[0]
            )
    return defaults_s


def are_window_checks_enabled() -> bool:
    return _read_sysctl("nf_conntrack_tcp_be_liberal") != "1"


def read_table_usage() -> TableUsage:
    return TableUsage(int(_read_sysctl("nf_conntrack_count") or 0), int(_read_sysctl("nf_conntrack_max") or 0))


def read_free_entry_count() -> float:
    """Returns the number of free entries in the conntrack table, or infinity if its size is unknown."""
    entries, entries_max = read_table_usage()
    return entries_max - entries if entries_max else inf


_SYSCTL_WARNINGS: Final = {
    (
        "nf_conntrack_events",
        "0",
    ): "conntrack events are disabled, so new connections are replicated late: set net.netfilter.nf_conntrack_events=1",
    (
        "nf_conntrack_events",
        "2",
    ): "conntrack events are disabled for connections older than this agent, "
    "so their changes are replicated several seconds late: set net.netfilter.nf_conntrack_events=1",
    (
        "nf_conntrack_acct",
        "0",
    ): "the kernel does not count packets, so this gateway cannot tell which flows it carries: "
    "set net.netfilter.nf_conntrack_acct=1",
    (
        "nf_conntrack_tcp_loose",
        "1",
    ): "a packet that arrives before its flow is installed may get a new NAT mapping, which breaks the connection: "
    "set net.netfilter.nf_conntrack_tcp_loose=0",
    (
        "nf_conntrack_tcp_timeout_close_wait",
        "60",
    ): "a half-closed connection breaks after a minute without a packet: "
    "set net.netfilter.nf_conntrack_tcp_timeout_close_wait=900 and net.netfilter.nf_conntrack_tcp_timeout_fin_wait=900",
}


def enable_accounting() -> None:
    """Makes the kernel count the packets of new entries. The agent's unit has done so already, and forbids it."""
    with suppress(OSError):
        (_SYSCTL_DIR / "nf_conntrack_acct").write_text("1")


def check_sysctls() -> list[str]:
    """Returns a warning, including the remedy, for each sysctl whose value causes problems for the agent."""
    return [text for (name, value), text in _SYSCTL_WARNINGS.items() if _read_sysctl(name) == value]


def is_forwarding_enabled(ip_version: int, net: Path = _SYSCTL_DIR.parent) -> bool:
    """Returns whether the host may forward packets. IPv4 has a switch for each interface, and IPv6 a global one."""
    switches = net.glob("ipv4/conf/*/forwarding" if ip_version == 4 else "ipv6/conf/all/forwarding")
    for path in switches:
        with suppress(OSError):  # the interface was just removed
            if path.read_text().strip() != "0":
                return True
    return False


def list_strict_rp_filters() -> list[str]:
    """Returns the interfaces that check the reverse path strictly. The greater of their setting and `all` applies.
    A host with a single interface has no asymmetric path, so the check drops nothing there."""
    if len(_list_ip_interfaces()) <= 1:
        return []
    values = {}
    for path in _SYSCTL_DIR.parent.glob("ipv4/conf/*/rp_filter"):
        with suppress(OSError):  # the interface was just removed
            values[path.parent.name] = int(path.read_text())
    interfaces = sorted(values.keys() - {"all", "default", "lo"})
    return [name for name in interfaces if max(values[name], values.get("all", 0)) == 1]


def _list_ip_interfaces() -> list[str]:
    """Omits the loopback interface, and those without an address, such as the members of a bond."""
    return [
        name
        for name, addresses in psutil.net_if_addrs().items()
        if name != "lo" and any(item.family in (AF_INET, AF_INET6) for item in addresses)
    ]


def _read_sysctl(name: str) -> str:
    try:
        return (_SYSCTL_DIR / name).read_text().strip()
    except OSError:
        return ""
