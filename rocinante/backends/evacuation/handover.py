"""Decides whether a VRRP gateway gives back the addresses that an abandoned move has brought it. Takes the time as an
argument.

Without its cluster, a master keeps its addresses, because only it has the newest connections. A move whose cluster dies
would therefore stand even if it has broken all connections. A master sees both directions, so it can detect that."""

from collections.abc import Iterable
from typing import Final

from rocinante.backends.evacuation.window import Event, TrafficWindow, decode_sightings

HANDOVER_S: Final = 10.0
"""Time for which the host reports a fault to keepalived. The next master then keeps the addresses by the same rule."""
_RETRANSMISSIONS: Final = frozenset({Event.CLIENT_RETRANSMISSION, Event.BACKEND_RETRANSMISSION})


class Handover:
    def __init__(self) -> None:
        self._is_stalled = False

    def begin_move(self) -> None:
        self._is_stalled = False

    def observe(self, windows: Iterable[TrafficWindow]) -> None:
        """A window can lie between two retransmissions, and then changes nothing."""
        events = [item.ages_s.keys() for window in windows for item in decode_sightings(window.sightings or b"")]
        working = sum(Event.PROGRESS in item for item in events)
        stalled = sum(Event.PROGRESS not in item and not _RETRANSMISSIONS.isdisjoint(item) for item in events)
        if working or stalled:
            self._is_stalled = stalled > working

    def get_reason(self, abandoned_s: float, now_s: float) -> str:
        """`abandoned_s` is when a move that led here last ended without its node. Returns "" to keep the addresses."""
        if self._is_stalled and now_s < abandoned_s + HANDOVER_S:
            return "a move has ended without its node, and most connections stall here"
        return ""
