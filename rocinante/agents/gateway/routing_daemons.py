"""Reads the state of the host's BGP and VRRP daemons from their sockets, which needs no privileges."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.socket_table import has_tcp_socket

_BGP_PORT: Final = 179
_VRRP_PROTOCOL: Final = 112


def read_bgp_state() -> BgpState:
    try:
        if has_tcp_socket(_BGP_PORT, is_listening=False):
            return BgpState.ESTABLISHED
        return BgpState.CONNECTING if has_tcp_socket(_BGP_PORT, is_listening=True) else BgpState.STOPPED
    except OSError:
        return BgpState.UNKNOWN


def has_vrrp_daemon() -> bool:
    """Looks for a raw socket of that protocol, which the kernel lists in place of a port."""
    for name in ("raw", "raw6"):
        with suppress(OSError):
            rows = Path("/proc/net", name).read_text().splitlines()[1:]
            if any(row.split()[1].endswith(f":{_VRRP_PROTOCOL:04X}") for row in rows):
                return True
    return False
