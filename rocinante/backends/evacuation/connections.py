"""Joins the gateways' sightings to one history for each connection. All times are by the node's monotonic clock."""

import math
from collections.abc import Iterator, Mapping
from typing import Final

from rocinante.backends.evacuation.window import ConnectionKind, Event, decode_sightings

MARGIN_S: Final = 0.5
"""The order of two packets is known only if they are this far apart, because the reports have different delays."""
NEVER: Final = -math.inf


class Connection:
    """The history of a TCP connection or a UDP flow. *Inside* are the gateways of the place that moves."""

    __slots__ = (
        "_stalls_s",
        "active_s",
        "closed_s",
        "first_s",
        "inside_s",
        "kind",
        "last_s",
        "opened_s",
        "outside_s",
        "rejected_s",
        "requested_s",
    )

    def __init__(self, kind: ConnectionKind, first_s: float) -> None:
        self.kind = kind
        self.first_s = first_s
        self.last_s = [NEVER] * len(Event)
        """The last packet of each kind at any gateway."""
        self.inside_s: list[float] = []
        self.outside_s: list[float] = []
        """The last packet in each report from there."""
        self.active_s: list[float] = []
        """About one time for each second in which it was active. A UDP flow is active if it gets responses."""
        self.opened_s = NEVER
        """Its first SYN, unless it is older than the measurement."""
        self.requested_s = self.closed_s = self.rejected_s = math.inf
        """Its first packets of those kinds."""
        self._stalls_s = [NEVER, NEVER]
        """The first retransmissions of the client and the backend that have not been acknowledged."""

    @property
    def is_udp(self) -> bool:
        return ConnectionKind.UDP in self.kind

    @property
    def is_rejected(self) -> bool:
        """An end that has closed the connection also rejects the packets that were still on their way."""
        return self.rejected_s < self.closed_s - MARGIN_S

    @property
    def packet_s(self) -> float:
        return max(self.last_s[Event.REQUEST], self.last_s[Event.RESPONSE])

    @property
    def progress_s(self) -> float:
        """A gateway cannot see whether a UDP response arrives, so there the response itself counts."""
        return self.last_s[Event.RESPONSE if self.is_udp else Event.PROGRESS]

    @property
    def stalled_s(self) -> float:
        """The time since which it has been repeating itself without progress, or infinity."""
        if self.is_udp and self.last_s[Event.REQUEST] < self._stalls_s[0] + MARGIN_S:
            return math.inf  # a single datagram may need no response
        return min((time_s for time_s in self._stalls_s if time_s > NEVER), default=math.inf)

    def add(self, times_s: Mapping[Event, float], *, is_inside: bool) -> None:
        """Adds a sighting. It may repeat the packets of earlier ones."""
        for event, time_s in times_s.items():
            self.last_s[event] = max(self.last_s[event], time_s)
        self.first_s = min(self.first_s, *times_s.values())
        if self.opened_s == NEVER:
            self.opened_s = times_s.get(Event.SYN, NEVER)
        self.requested_s = min(self.requested_s, times_s.get(Event.REQUEST, math.inf))
        self.closed_s = min(self.closed_s, times_s.get(Event.CLOSE, math.inf))
        self.rejected_s = min(self.rejected_s, times_s.get(Event.REJECTION, math.inf))
        (self.inside_s if is_inside else self.outside_s).append(max(times_s.values()))
        active_s = self.progress_s if self.is_udp else self.packet_s
        if active_s > (self.active_s[-1] + MARGIN_S if self.active_s else NEVER):
            self.active_s.append(active_s)
        self._update_stalls()

    def _update_stalls(self) -> None:
        last_s = self.last_s
        if self.is_udp:
            directions = [(last_s[Event.REQUEST], last_s[Event.RESPONSE])]
        else:
            # If the client acknowledges a response, it also has the acknowledgment that came with it.
            directions = [
                (last_s[Event.CLIENT_RETRANSMISSION], max(last_s[Event.BACKEND_ACK], last_s[Event.CLIENT_ACK])),
                (last_s[Event.BACKEND_RETRANSMISSION], last_s[Event.CLIENT_ACK]),
            ]
        for index, (repeated_s, acknowledged_s) in enumerate(directions):
            if self._stalls_s[index] <= acknowledged_s + MARGIN_S:
                self._stalls_s[index] = repeated_s if repeated_s > acknowledged_s + MARGIN_S else NEVER


class ConnectionLog:
    """The connections of one service."""

    def __init__(self) -> None:
        self._current: dict[bytes, Connection] = {}
        self._replaced: list[Connection] = []
        """Those whose client has used its port again."""

    def __iter__(self) -> Iterator[Connection]:
        yield from self._replaced
        yield from self._current.values()

    def add(self, sightings: bytes, time_s: float, *, is_inside: bool) -> None:
        for connection_id, kind, ages_s in decode_sightings(sightings):
            times_s = {event: time_s - age_s for event, age_s in ages_s.items()}
            connection = self._current.get(connection_id)
            if connection and NEVER < connection.last_s[Event.REQUEST] < times_s.get(Event.SYN, NEVER) - MARGIN_S:
                self._replaced.append(self._current.pop(connection_id))
                connection = None
            opened_s = connection.opened_s if connection else NEVER
            if connection is None and Event.SYN in times_s:
                opened_s = times_s[Event.SYN]
            # Anything before the SYN belongs to the previous connection from that port.
            times_s = {event: item for event, item in times_s.items() if item > opened_s - MARGIN_S}
            if not times_s:
                continue
            if connection is None:
                connection = self._current[connection_id] = Connection(kind, min(times_s.values()))
            connection.add(times_s, is_inside=is_inside)
