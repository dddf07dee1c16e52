"""The table with which a gateway measures its traffic during a move. The agent's real meter reads its sets."""

import struct
from collections import defaultdict
from collections.abc import Callable
from math import inf
from typing import Final

from rocinante.backends.evacuation.traffic import WINDOW_S
from tests.sim.conntrack.kernel.packet import RST, SYN, TCP, Packet

_KEY: Final = struct.Struct(">4s4sHHB3x")


class MeterTable:
    """Follows the chains `record_*` of `render_meter`. There are too few flows for a sample."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._expiries: dict[str, dict[bytes, float]] = defaultdict(dict)
        self._first: dict[bytes, tuple[float, int]] = {}
        """The expiry of each mark, and the acknowledgment number that was noted with it."""

    def record(self, direction: str, packet: Packet) -> None:
        now, key = self._now(), _KEY.pack(*packet.ct_tuple[1:], packet.protocol)
        names = [] if packet.flags & RST else ["seen"]
        if names and packet.protocol == TCP:
            names += ["opened"] * bool(packet.flags & SYN)
            marked_until, acknowledged = self._first.get(key, (-inf, 0))
            if marked_until <= now:
                self._first[key] = now + WINDOW_S, packet.acknowledged
            elif acknowledged != packet.acknowledged:
                names.append("advanced")
        for name in names:
            self._expiries[f"{name}_{direction}_ip"][key] = now + WINDOW_S

    def list_elements(self, name: str) -> dict[bytes, float]:
        now = self._now()
        return {key: expiry - now for key, expiry in self._expiries[name].items() if expiry > now}
