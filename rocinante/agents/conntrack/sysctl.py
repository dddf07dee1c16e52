"""Reads the timeouts of this kernel, and reports problems of its settings. The agent logs a line for each problem, with
its remedy: at the start for settings, and later when the kernel rejects entries or loses events. A message is logged
once, and again after some time without the problem. `metrics.py` has the counts.
"""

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
"""(protocol, the setting for a new connection's timeout, that for an assured one)."""


class Timeouts:
    """`read` gets the timeouts of the kernel's settings (`usual_timeouts`). All users share both lists."""

    def __init__(self, read: Callable[[], Sequence[int]]) -> None:
        self._read = read
        self.usual_s = [*read()]
        self.longest_s = self.usual_s.copy()
        """The longest timeouts that the settings have had. Entries are compared with these, because an older entry can
        still have the timeout of a setting that was lowered since."""

    def look(self) -> None:
        """Reads the settings again."""
        if (usual_s := [*self._read()]) == self.usual_s:
            return
        self.usual_s[:], unknown_s = usual_s, UNLIMITED[0]
        before = [0 if longest_s == unknown_s else longest_s for longest_s in self.longest_s]
        self.longest_s[:] = map(max, before, self.usual_s)


_QUIET_S: Final = 60.0
_OVERRUN: Final = -1
NO_ZONES: Final = -2
"""Represents rejections because of missing zones. The kernel has the same errno for every feature that it was built
without."""
_SAID: Final = {
    _OVERRUN: "the kernel had more events than there was room for: the agent reads the whole table again",
    errno.ENOMEM: "the kernel's table of connections is full, so flows of other gateways are missing in it: raise"
    " net.netfilter.nf_conntrack_max",
    errno.ENOSPC: "the kernel's hash table of connections is too small, so it refuses flows of other gateways: raise"
    " net.netfilter.nf_conntrack_buckets",
    errno.EPERM: "may not change the kernel's connections: run it as root, or with CAP_NET_ADMIN",
    errno.EEXIST: "flows of other gateways are missing in the kernel: other connections have their addresses and ports",
    errno.EOPNOTSUPP: "the kernel cannot translate addresses, so translated flows of other gateways are refused:"
    " load nf_nat",
    NO_ZONES: "this kernel has no conntrack zones (CONFIG_NF_CONNTRACK_ZONES), so flows of other gateways in zones are"
    " refused: leave them out there, or use a kernel that has them",
}


class Troubles:
    """Finds new problems in the agent's counts. `say` receives the messages."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._counted: dict[int, int] = {}
        self._last_s: dict[int, float] = {}

    def look(self, refused: Mapping[int, int], overruns: int, now_s: float) -> None:
        """Logs new problems. Both counts are since the start: `refused` has the entries that the kernel refused, by
        errno, `overruns` how often events were lost."""
        for kind, count in ((_OVERRUN, overruns), *refused.items()):
            if count == self._counted.get(kind, 0):
                continue
            self._counted[kind] = count
            if now_s - self._last_s.get(kind, -_QUIET_S) >= _QUIET_S:
                why = f"the kernel refuses flows of other gateways: {os.strerror(kind)}" if kind > 0 else ""
                self._say(_SAID.get(kind, why))
            self._last_s[kind] = now_s


def usual_timeouts() -> list[int]:
    """Returns the timeouts of this kernel's settings in seconds, indexed by `usual_at`."""
    usual_s = [int(_setting("nf_conntrack_generic_timeout") or 0) or UNLIMITED[0]] * len(UNLIMITED)
    for protocol, *names in _TIMEOUTS:
        for status, name in zip((0, Status.ASSURED), names, strict=True):
            usual_s[usual_at(protocol, status)] = int(_setting(f"nf_conntrack_{name}") or UNLIMITED[0])
    return usual_s


def free_entries() -> float:
    """Returns the number of further entries that the kernel's table can hold; infinite if its size is unknown."""
    size = int(_setting("nf_conntrack_max") or 0)
    return size - int(_setting("nf_conntrack_count") or 0) if size else inf


_SHORTCOMINGS: Final = {
    ("nf_conntrack_events", "0"): "the kernel tells no events of connections, so new ones are known late:"
    " set net.netfilter.nf_conntrack_events=1",
    ("nf_conntrack_events", "2"): "the kernel tells no events of connections that are older than this agent, so their"
    " changes are known some seconds late: set net.netfilter.nf_conntrack_events=1",
    ("nf_conntrack_acct", "0"): "the kernel does not count packets, so flows have no counters:"
    " set net.netfilter.nf_conntrack_acct=1 if they are to have some",
    ("nf_conntrack_tcp_loose", "1"): "a packet that comes before its flow is installed may be translated anew, which"
    " breaks the connection: set net.netfilter.nf_conntrack_tcp_loose=0",
}


def shortcomings() -> list[str]:
    """Returns a line for each setting of this kernel that causes problems for the agent, with its remedy."""
    return [text for (name, value), text in _SHORTCOMINGS.items() if _setting(name) == value]


def _setting(name: str) -> str:
    try:
        return (_SYSCTL / name).read_text().strip()
    except OSError:
        return ""
