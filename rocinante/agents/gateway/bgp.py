"""Reads the state of the host's BGP daemon from its sockets, so that any daemon works, without privileges."""

from __future__ import annotations

from typing import Final

from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.socket_table import has_tcp_socket

_BGP_PORT: Final = 179


def read_bgp_state() -> BgpState:
    try:
        if has_tcp_socket(_BGP_PORT, is_listening=False):
            return BgpState.ESTABLISHED
        return BgpState.CONNECTING if has_tcp_socket(_BGP_PORT, is_listening=True) else BgpState.STOPPED
    except OSError:
        return BgpState.UNKNOWN
