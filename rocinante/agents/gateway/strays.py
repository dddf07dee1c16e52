"""Decides when the entry of a TCP connection is lost. Performs no I/O, and takes the time as an argument.

A *stray* is a connection whose client sends packets although this gateway has no entry for it. The entry may be on its
way. It may also have died with a gateway that could not write it, and the client would then hang for many minutes."""

from __future__ import annotations

import math
import socket
from collections.abc import Iterable

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.gateway import constants
from rocinante.formats.datacenter_links import LinkState, LinkView


def decode_stray(key: bytes) -> ConntrackEntry:
    """Decodes an element of the table's sets of strays, in which a port is padded to four bytes."""
    source, destination = key[: len(key) // 2], key[len(key) // 2 :]
    ports = int.from_bytes(source[-4:-2]), int.from_bytes(destination[-4:-2])
    return ConntrackEntry(source[:-4], destination[:-4], *ports, protocol=socket.IPPROTO_TCP)


def list_lagging_links(links: Iterable[LinkView]) -> tuple[str, ...]:
    """Returns the other datacenters that can have entries that are still to arrive."""
    return tuple(
        link.datacenter for link in links if link.state is not LinkState.LIVE or link.lag_ms > constants.LINK_LAG_MS_MAX
    )


class StrayTracker:
    def __init__(self) -> None:
        self._since_s: dict[bytes, float] = {}

    def select_lost(self, strays: Iterable[bytes], now_s: float, *, is_synchronized: bool) -> list[bytes]:
        """Returns the strays that have waited for `STRAY_WAIT_S`, during which the gateway was always synchronized."""
        waiting = {key: self._since_s.get(key, now_s) for key in strays} if is_synchronized else {}
        lost = [key for key, since_s in waiting.items() if now_s - since_s >= constants.STRAY_WAIT_S]
        self._since_s = waiting | dict.fromkeys(lost, math.inf)
        return lost
