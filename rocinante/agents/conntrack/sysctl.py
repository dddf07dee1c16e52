"""Reads the kernel's conntrack sysctls and warns about problems with them.

Each warning includes a remedy. Settings are checked at startup, and rejected entries or lost events are reported as
they occur. A warning is logged once, and again only after the problem has been absent for some time. The counters are
in `metrics.py`."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Final

from rocinante.agents.conntrack.entry import UNLIMITED, Status, usual_at

_SYSCTL: Final = Path("/proc/sys/net/netfilter")
_TIMEOUTS: Final = (
    (1, "icmp_timeout", "icmp_timeout"),
    (6, "tcp_timeout_established", "tcp_timeout_established"),
    (17, "udp_timeout", "udp_timeout_stream"),
    (47, "gre_timeout", "gre_timeout_stream"),
    (58, "icmpv6_timeout", "icmpv6_timeout"),
    (136, "udp_timeout", "udp_timeout_stream"),
)
"""For each protocol, the sysctl names of the timeouts for new and for assured connections."""


class Timeouts:
    """Caches the kernel's default conntrack timeouts, which `read` returns (see `read_default_timeouts`). Both lists
    are shared with their users and updated in place."""

    def __init__(self, read: Callable[[], Sequence[int]]) -> None:
        self._read = read
        self.usual_s = [*read()]
        self.longest_s = self.usual_s.copy()
        """The highest value that each timeout setting has had. Entries are compared with these, because an old entry
        can still have a timeout from before the setting was lowered."""

    def look(self) -> None:
        """Rereads the timeout settings from the kernel."""
        if (usual_s := [*self._read()]) == self.usual_s:
            return
        self.usual_s[:], unknown_s = usual_s, UNLIMITED[0]
        before = [0 if longest_s == unknown_s else longest_s for longest_s in self.longest_s]
        self.longest_s[:] = map(max, before, self.usual_s)


_QUIET_S: Final = 60.0
_OVERRUN: Final = -1
NO_ZONES: Final = -2
"""Pseudo error code for entries that were rejected because the kernel lacks zone support. The kernel returns the same
errno for every feature that it was built without."""
_SAID: Final = {
    _OVERRUN: "the conntrack event buffer overflowed: rescanning the table to recover the lost events",
    errno.ENOMEM: "the conntrack table is full, so some flows from other gateways are not installed: raise net.netfilter.nf_conntrack_max",
    errno.ENOSPC: "the conntrack hash table is too small, so the kernel rejects flows from other gateways: raise net.netfilter.nf_conntrack_buckets",
    errno.EPERM: "no permission to modify the conntrack table: run the agent as root or with CAP_NET_ADMIN",
    errno.EEXIST: "some flows from other gateways are not installed: other connections already use their addresses and ports",
    errno.EOPNOTSUPP: "the kernel has no NAT support, so it rejects NAT flows from other gateways: load the nf_nat module",
    NO_ZONES: "the kernel has no conntrack zone support (CONFIG_NF_CONNTRACK_ZONES), so it rejects flows that have a zone: exclude them on the other gateways, or use a kernel with zone support",
}


class Troubles:
    """Logs a warning through `log_line` when the kernel starts rejecting entries or losing events."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._counted: dict[int, int] = {}
        self._last_s: dict[int, float] = {}

    def look(self, refused: Mapping[int, int], overruns: int, now_s: float) -> None:
        """Logs a warning for each new problem, based on totals since startup. `rejected` counts the entries that the
        kernel rejected, by errno, and `overruns` counts event buffer overflows."""
        for kind, count in ((_OVERRUN, overruns), *refused.items()):
            if count == self._counted.get(kind, 0):
                continue
            self._counted[kind] = count
            if now_s - self._last_s.get(kind, -_QUIET_S) >= _QUIET_S:
                why = f"the kernel rejected flows from other gateways: {os.strerror(kind)}" if kind > 0 else ""
                self._say(_SAID.get(kind, why))
            self._last_s[kind] = now_s


def usual_timeouts() -> list[int]:
    """Returns the kernel's default conntrack timeouts in seconds, indexed by `timeout_index`."""
    usual_s = [int(_setting("nf_conntrack_generic_timeout") or 0) or UNLIMITED[0]] * len(UNLIMITED)
    for protocol, *names in _TIMEOUTS:
        for status, name in zip((0, Status.ASSURED), names, strict=True):
            usual_s[usual_at(protocol, status)] = int(_setting(f"nf_conntrack_{name}") or UNLIMITED[0])
    return usual_s


def free_entries() -> float:
    """Returns the number of free entries in the conntrack table, or infinity if its size is unknown."""
    size = int(_setting("nf_conntrack_max") or 0)
    return size - int(_setting("nf_conntrack_count") or 0) if size else inf


_SHORTCOMINGS: Final = {
    ("nf_conntrack_events", "0"): "conntrack events are disabled, so new connections are replicated late: set net.netfilter.nf_conntrack_events=1",
    ("nf_conntrack_events", "2"): "conntrack events are disabled for connections older than this agent, so their changes are replicated several seconds late: set net.netfilter.nf_conntrack_events=1",
    ("nf_conntrack_acct", "0"): "the kernel does not count packets, so flows have no counters: set net.netfilter.nf_conntrack_acct=1 to enable them",
    ("nf_conntrack_tcp_loose", "1"): "a packet that arrives before its flow is installed may get a new NAT mapping, which breaks the connection: set net.netfilter.nf_conntrack_tcp_loose=0",
}


def shortcomings() -> list[str]:
    """Returns a warning, including the remedy, for each sysctl whose value causes problems for the agent."""
    return [text for (name, value), text in _SHORTCOMINGS.items() if _setting(name) == value]


def _setting(name: str) -> str:
    try:
        return (_SYSCTL / name).read_text().strip()
    except OSError:
        return ""
