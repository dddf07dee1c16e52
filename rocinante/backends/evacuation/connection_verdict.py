"""Judges a move by the connections that its source carried before it (docs/internals/evacuation.md).

**Only evidence is a fault**: a reset in response to a segment, retransmissions without progress, or a failed handshake.
A path that loses the clients' packets before any gateway leaves no evidence. Silence therefore verifies nothing."""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from rocinante.backends.evacuation.connections import MARGIN_S, NEVER, Connection
from rocinante.backends.evacuation.findings import (
    BASELINE_S,
    FAILURES_MIN,
    SILENCE_S,
    STALL_S,
    Fate,
    Finding,
    Leg,
    Obstacle,
    Verdict,
)
from rocinante.backends.evacuation.new_connections import NewConnections
from rocinante.backends.evacuation.window import ConnectionKind, Event

_REGULAR_SECONDS: Final = 3
"""A connection is *regular* if it was active in this many seconds of the baseline."""
_SILENT_SHARE_MAX: Final = 0.1
_BROKEN_SHARE_MAX: Final = 0.02
"""Clients finish and vanish at any time, so a large service always has a few of each."""
_INTERRUPTED: Final = Fate.RESET, Fate.STALLED, Fate.RETRANSMITTING
_RECENT_S: Final = 1.5
"""A move is confirmed only this soon after some progress. The path can still change after the first packets."""


def judge_connections(connections: Iterable[Connection], leg: Leg, now_s: float, held_until_s: float) -> Finding:
    """Every gateway has reported its packets up to `now_s`. Handshakes count from `held_until_s` on."""
    return _Judgment(list(connections), leg, now_s, held_until_s).conclude()


class _Judgment:
    def __init__(self, connections: Sequence[Connection], leg: Leg, now_s: float, held_until_s: float) -> None:
        self._leg = leg
        self._now_s = now_s
        self._connections = connections
        self._switch_s = min(map(self._find_arrival_s, connections), default=math.inf)
        """The first packet at the target."""
        followed = list(filter(self._was_carried, connections))
        self._regular = frozenset(filter(self._was_regular, followed))
        self._fates = {item: self._find_fate(item) for item in followed}
        later = [item for item in connections if item.first_s > leg.start_s and not item.is_udp]
        # Without a packet of its client, a reset may end a connection that was abandoned or cut before the move.
        woken = (item for item in later if item.opened_s == NEVER and item.requested_s < math.inf)
        self._woken = {item: self._find_fate(item) for item in woken}
        """The older connections that were idle before the move, so that their old path is unknown."""
        self._new = NewConnections(connections, leg, now_s, held_until_s)

    def conclude(self) -> Finding:
        fates = self._fates | {item: fate for item, fate in self._woken.items() if fate in _INTERRUPTED}
        if self._has_too_many(Fate.RESET, Fate.STALLED):
            verdict, obstacle = Verdict.BROKEN, _locate_obstacle(fates)
        elif self._new.is_fault:
            verdict, obstacle = Verdict.BROKEN, Obstacle.NEW_CONNECTIONS
        else:
            families: dict[ConnectionKind, dict[Connection, Fate]] = defaultdict(dict)
            for connection, fate in self._fates.items():
                families[connection.kind][connection] = fate
            verdict = max(map(self._judge_family, families.values()), default=Verdict.IDLE)
            obstacle = Obstacle.BEFORE_BALANCER
            if verdict is not Verdict.STOPPED and self._new.have_ceased:
                verdict, obstacle = Verdict.STOPPED, Obstacle.NO_ARRIVALS
        return Finding(
            verdict,
            obstacle,
            fates,
            self._regular,
            paused=frozenset(filter(self._has_paused, fates)),
            changed_s=self._find_change_s(),
            is_suspect=self._has_too_many(*_INTERRUPTED) or self._new.is_suspect,
            has_carried_on=any(item.progress_s > self._switch_s + MARGIN_S for item in self._regular),
            do_new_connections_work=self._new.do_work,
            failed_connections=self._new.failures,
        )

    def _was_carried(self, connection: Connection) -> bool:
        """Returns whether a connection worked at the source when the move began."""
        start_s = self._leg.start_s
        at_source = connection.outside_s if self._leg.is_return else connection.inside_s
        if connection.first_s > start_s or not at_source:
            return False
        if min(connection.closed_s, connection.rejected_s, connection.stalled_s) <= start_s:
            return False
        if connection.is_udp:
            return bool(connection.active_s) and connection.active_s[0] <= start_s
        return connection.requested_s <= start_s  # a backend also retransmits to a client that has left

    def _was_regular(self, connection: Connection) -> bool:
        start_s = self._leg.start_s
        return sum(start_s - BASELINE_S < time_s <= start_s for time_s in connection.active_s) >= _REGULAR_SECONDS

    def _find_arrival_s(self, connection: Connection) -> float:
        at_target = connection.inside_s if self._leg.is_return else connection.outside_s
        return min((time_s for time_s in at_target if time_s > self._leg.start_s), default=math.inf)

    def _find_crossing_s(self, connection: Connection) -> float:
        """Returns the time after which the packets of a connection took the new path. After a return, one direction
        may still pass the source."""
        if self._leg.is_return:
            return self._find_arrival_s(connection) + MARGIN_S
        return max([self._leg.start_s, *connection.inside_s]) + MARGIN_S

    def _find_fate(self, connection: Connection) -> Fate:
        crossing_s = self._find_crossing_s(connection)
        has_continued = connection.progress_s > crossing_s
        if connection.is_rejected and not has_continued:
            return Fate.RESET if self._find_arrival_s(connection) < math.inf else Fate.UNAFFECTED
        # Not every UDP protocol responds to each datagram.
        may_stall = not connection.is_udp or connection in self._regular
        if may_stall and connection.stalled_s < min(connection.closed_s, connection.rejected_s):
            return Fate.STALLED if self._now_s - connection.stalled_s >= STALL_S else Fate.RETRANSMITTING
        if has_continued:
            return Fate.CONTINUED
        if connection.closed_s < math.inf:
            return Fate.ABORTED if connection.closed_s > crossing_s else Fate.UNAFFECTED
        if self._leg.is_return and connection.packet_s >= min(self._switch_s, self._now_s - SILENCE_S):
            return Fate.UNAFFECTED
        return Fate.SILENT

    def _judge_family(self, fates: Mapping[Connection, Fate]) -> Verdict:
        """Judges the connections of one address family, which has its own routes and firewalls."""
        if self._has_stopped(fates):
            return Verdict.STOPPED
        moved = {item: fate for item, fate in fates.items() if fate is not Fate.UNAFFECTED}
        regular = {item: fate for item, fate in moved.items() if item in self._regular}
        expected = Counter((regular or moved).values())
        missing = expected[Fate.SILENT] + expected[Fate.RETRANSMITTING]
        continued = [item for item, fate in moved.items() if fate is Fate.CONTINUED]
        open_progress_s = [item.progress_s for item in continued if item.closed_s == math.inf]
        is_current = max(open_progress_s, default=self._now_s) > self._now_s - _RECENT_S
        is_complete = missing <= _SILENT_SHARE_MAX * expected.total()
        if is_current and is_complete and len(continued) > missing + expected[Fate.ABORTED]:
            return Verdict.CONFIRMED
        if regular:
            return Verdict.SILENT
        return Verdict.UNCONFIRMED if missing or continued or self._may_still_move(fates) else Verdict.IDLE

    def _may_still_move(self, connections: Iterable[Connection]) -> bool:
        return self._leg.is_return and any(item.closed_s == math.inf for item in connections)

    def _has_paused(self, connection: Connection) -> bool:
        return connection.closed_s == math.inf and connection.packet_s < self._now_s - SILENCE_S

    def _has_stopped(self, connections: Collection[Connection]) -> bool:
        paused = set(filter(self._has_paused, connections))
        active = sum(item.closed_s == math.inf and item not in paused for item in connections)
        return self._now_s - SILENCE_S > self._leg.start_s and len(paused & self._regular) > active

    def _has_too_many(self, *faults: Fate) -> bool:
        followed = sum(fate in faults for fate in self._fates.values())
        woken = sum(fate in faults for fate in self._woken.values())
        has_most_woken = woken >= FAILURES_MIN and 2 * woken > len(self._woken)
        return followed > _BROKEN_SHARE_MAX * len(self._fates) or has_most_woken

    def _find_change_s(self) -> float:
        packet_s = max((item.packet_s for item in self._fates), default=NEVER)
        if packet_s < self._now_s - _RECENT_S:
            return packet_s + MARGIN_S
        continued = (item for item, fate in self._fates.items() if fate is Fate.CONTINUED)
        return max(map(self._find_resumption_s, continued), default=NEVER)

    def _find_resumption_s(self, connection: Connection) -> float:
        index = bisect_right(connection.active_s, self._find_crossing_s(connection))
        return connection.active_s[index] if index < len(connection.active_s) else connection.progress_s


def _locate_obstacle(fates: Mapping[Connection, Fate]) -> Obstacle:
    obstacles = Counter[Obstacle]()
    for connection, fate in fates.items():
        if not fate.is_broken:
            continue
        if fate is Fate.RESET:
            obstacles[Obstacle.REJECTION] += 1
        elif connection.last_s[Event.RESPONSE] > connection.stalled_s - MARGIN_S:
            obstacles[Obstacle.TOWARD_CLIENTS] += 1
        else:
            obstacles[Obstacle.BEHIND_BALANCER] += 1
    return obstacles.most_common(1)[0][0]
