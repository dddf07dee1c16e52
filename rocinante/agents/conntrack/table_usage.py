"""Warns before the conntrack table is full, at which point the kernel drops new connections. Performs no I/O of its
own, and takes the time as an argument."""

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

WARNING_SHARE: Final = 0.8
"""The share of a limit at which a gateway warns."""
RECOVERY_SHARE: Final = 0.7
"""The share below which the warning ends. The gap keeps a usage near the threshold from filling the log."""
_CHECK_INTERVAL_S: Final = 5.0
_WARNING: Final = "the conntrack table is nearly full: raise net.netfilter.nf_conntrack_max on all gateways"


class TableUsage(NamedTuple):
    entries: int
    entries_max: int
    """0 if the table has no known limit."""


def is_near_limit(share: float, *, was_near: bool) -> bool:
    return share >= (RECOVERY_SHARE if was_near else WARNING_SHARE)


class TableUsageMonitor:
    def __init__(self, read: Callable[[], TableUsage], log_line: Callable[[str], None]) -> None:
        self._read = read
        self._log_line = log_line
        self._due_s = -inf
        self.share = 0.0
        self.warning = ""

    def check(self, now_s: float) -> None:
        if now_s < self._due_s:
            return
        self._due_s = now_s + _CHECK_INTERVAL_S
        entries, entries_max = self._read()
        self.share = entries / entries_max if entries_max else 0.0
        is_near = is_near_limit(self.share, was_near=bool(self.warning))
        if is_near and not self.warning:
            self._log_line(f"{_WARNING} ({entries:,} of {entries_max:,} entries)")
        self.warning = _WARNING if is_near else ""
