"""Judges the TCP connections and UDP flows that begin during a move. They can refute it, but never verify it."""

import math
from collections.abc import Collection, Sequence
from typing import Final

from rocinante.backends.evacuation.connections import MARGIN_S, NEVER, Connection
from rocinante.backends.evacuation.findings import BASELINE_S, FAILURES_MIN, SILENCE_S, STALL_S, Leg
from rocinante.backends.evacuation.window import WINDOW_S, Event

_STALLED_SHARE_MAX: Final = 0.1
"""A path that drops large packets stalls only the connections with a large message."""
_ARRIVALS_MIN: Final = 10
_ARRIVAL_SECONDS_MIN: Final = 3
"""The new connections of the baseline, and its seconds with one, from which a pause of all clients is noticeable."""


class NewConnections:
    """A gateway may have dropped the SYNs before `held_until_s` on purpose."""

    def __init__(self, connections: Sequence[Connection], leg: Leg, now_s: float, held_until_s: float) -> None:
        self._connections = connections
        self._leg = leg
        self._now_s = now_s
        began = [item for item in connections if item.is_udp or item.opened_s > NEVER]
        self._earlier = [item for item in began if item.first_s <= leg.start_s - MARGIN_S]
        later = [item for item in began if item.first_s > leg.start_s]
        self._attempts = [item for item in later if item.is_udp or item.first_s > held_until_s]
        self._established = [item for item in later if not item.is_udp and _has_response(item)]
        self._working = [item for item in later if _has_response(item) and leg.has_only_target(item)]

    @property
    def is_fault(self) -> bool:
        stalled = self._list_stalled(STALL_S)
        has_stalls = len(stalled) >= FAILURES_MIN and len(stalled) > _STALLED_SHARE_MAX * len(self._established)
        return has_stalls or self._are_unanswered(STALL_S)

    @property
    def is_suspect(self) -> bool:
        """Whether they may become a fault, or may have ceased. A single stall counts only while it is young, because
        its client may have vanished."""
        stalled = self._list_stalled(0.0)
        is_growing = len(stalled) > len(self._list_stalled(STALL_S))
        has_stalls = is_growing and len(stalled) > _STALLED_SHARE_MAX * len(self._established)
        is_pausing = self._have_ceased_for(WINDOW_S) and not self.have_ceased
        return has_stalls or is_pausing or self._are_unanswered(MARGIN_S)

    @property
    def failures(self) -> int:
        return len(self._list_stalled(0.0)) + len(self._list_unanswered(self._attempts, STALL_S))

    @property
    def do_work(self) -> bool:
        """Whether some have got a response through the target, and hardly any has failed."""
        return self.failures < _STALLED_SHARE_MAX * len(self._working)

    @property
    def have_ceased(self) -> bool:
        return self._have_ceased_for(SILENCE_S)

    def _have_ceased_for(self, pause_s: float) -> bool:
        """Returns whether the clients of an address family have come regularly, and none has come for this long."""
        since_s = self._now_s - pause_s
        arrivals = [item for item in self._earlier if item.first_s > self._leg.start_s - BASELINE_S]
        active = {item.kind for item in self._connections if _get_arrival_s(item) >= since_s}
        for kind in {item.kind for item in arrivals} - active if since_s > self._leg.start_s else ():
            times_s = [item.first_s for item in arrivals if item.kind == kind and _has_response(item)]
            if len(times_s) >= _ARRIVALS_MIN and len(set(map(math.floor, times_s))) >= _ARRIVAL_SECONDS_MIN:
                return True
        return False

    def _list_stalled(self, age_s_min: float) -> list[Connection]:
        return [item for item in self._established if self._now_s - item.stalled_s >= age_s_min]

    def _list_unanswered(self, connections: Collection[Connection], age_s_min: float) -> list[Connection]:
        return [item for item in connections if self._now_s - item.first_s >= age_s_min and _has_failed(item)]

    def _are_unanswered(self, age_s_min: float) -> bool:
        """Returns whether most attempts fail, unless they did so on the old path too. Some UDP protocols never respond,
        so there the old path must have shown otherwise."""
        unanswered = len(self._list_unanswered(self._attempts, age_s_min))
        decided = sum(_has_response(item) or self._now_s - item.first_s >= age_s_min for item in self._attempts)
        if unanswered < FAILURES_MIN or 2 * unanswered <= decided:
            return False
        if not self._earlier:
            return not self._attempts[0].is_udp
        return 2 * len(self._list_unanswered(self._earlier, age_s_min)) <= len(self._earlier)


def _has_response(connection: Connection) -> bool:
    """A TCP client shows with its next packet that it has the response to its SYN."""
    return connection.last_s[Event.RESPONSE if connection.is_udp else Event.REQUEST] > NEVER


def _has_failed(connection: Connection) -> bool:
    """A scanner gets its response, and does not repeat its SYN."""
    last_s = connection.last_s
    is_repeated = last_s[Event.SYN] > connection.opened_s + MARGIN_S
    return not _has_response(connection) and (last_s[Event.RESPONSE] == NEVER or is_repeated)


def _get_arrival_s(connection: Connection) -> float:
    """A new UDP flow looks like the next datagram of a slow one, so any datagram counts."""
    return connection.last_s[Event.REQUEST if connection.is_udp else Event.SYN]
