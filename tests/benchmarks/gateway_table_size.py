"""Enlarges the conntrack table for a benchmark. Its limits belong to the host, and apply to all namespaces."""

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

_SYSCTLS: Final = Path("/proc/sys/net/netfilter")
_RATE_MAX: Final = 60_000
"""More flows per second than gateway_packets.py generates."""
_LINGER_S: Final = 90
"""The time for which an entry can outlast TIME_WAIT: its connection's lifetime, and the kernel's late collection."""
_ENTRIES_PER_BUCKET: Final = 4
_BUCKETS_MAX: Final = 1 << 20
"""Both as in systemd/size-conntrack-table."""


@contextmanager
def enlarge_table(rate: float, time_wait_s: float) -> Iterator[None]:
    """Sizes the table for `rate` new flows per second, and restores the host's settings afterwards."""
    entries = math.ceil(min(rate, _RATE_MAX) * (time_wait_s + _LINGER_S))
    with ExitStack() as stack:
        for name, value in (("buckets", min(entries // _ENTRIES_PER_BUCKET, _BUCKETS_MAX)), ("max", entries)):
            path = _SYSCTLS / f"nf_conntrack_{name}"
            if value > int(previous := path.read_text()):
                path.write_text(str(value))
                stack.callback(path.write_text, previous)
        yield
