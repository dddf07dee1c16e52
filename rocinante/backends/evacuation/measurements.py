"""Collects the balancers' measurements during one move. All times are by the node's monotonic clock."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from rocinante.backends.evacuation.connections import NEVER, ConnectionLog
from rocinante.backends.evacuation.fleet import Fleet
from rocinante.backends.evacuation.window import SIGHTINGS_MAX, TrafficWindow
from rocinante.backends.failover import ServiceFacts
from rocinante.formats.evacuation import MovePhase, TrafficMove

_SAMPLE_SIZE_MIN: Final = 64
_SAMPLE_SIZE_MAX: Final = SIGHTINGS_MAX // 4
_SAMPLE_SIZE_TOTAL: Final = 2_048
"""The number of connections in a gateway's report for which the sampling aims: for one service, and for all."""


class TimedWindow(NamedTuple):
    time_s: float
    window: TrafficWindow


@dataclass(slots=True)
class Participant:
    """A balancer of one service that reported when the move began."""

    host: str
    is_inside: bool
    is_director: bool
    windows: list[TimedWindow] = field(default_factory=list)
    """Without their sightings."""
    received_s: float = NEVER
    clock_offset_s: float = math.inf
    """The node's time minus the host's, as the fastest report has shown it."""

    @property
    def measured_s(self) -> float:
        return self.windows[-1].time_s if self.windows else NEVER

    @property
    def traffic_s(self) -> float:
        """The end of its last window with traffic."""
        return next((item.time_s for item in reversed(self.windows) if item.window.has_traffic), NEVER)


@dataclass(slots=True)
class ServiceMeasurement:
    sampling: int
    participants: dict[str, Participant]
    connections: ConnectionLog = field(default_factory=ConnectionLog)
    follows_connections: bool = True
    """Whether every participant reports sightings. Otherwise only the counts of their windows can be compared."""
    is_offloaded: bool = False
    held_until_s: float = NEVER
    """A gateway may have dropped the SYNs before this time on purpose."""

    def add(self, participant: Participant, window: TrafficWindow, now_s: float) -> None:
        participant.received_s = time_s = now_s
        self.is_offloaded |= window.is_offloaded
        if window.sightings is None:
            self.follows_connections = False
        else:
            participant.clock_offset_s = min(participant.clock_offset_s, now_s - window.time_ms / 1000)
            time_s = window.time_ms / 1000 + participant.clock_offset_s
            self.connections.add(window.sightings, time_s, is_inside=participant.is_inside)
        participant.windows.append(TimedWindow(time_s, window._replace(sightings=None)))


class Measurements:
    def __init__(self, fleet: Fleet) -> None:
        share = _SAMPLE_SIZE_TOTAL // len(fleet.services)
        self._sample_size = min(max(share, _SAMPLE_SIZE_MIN), _SAMPLE_SIZE_MAX)
        self.services = {facts.name: ServiceMeasurement(_estimate_sampling(facts), {}) for facts in fleet.services}
        for name, member in fleet.reporting:
            participant = Participant(str(member), fleet.contains(member), member.status.kind == "director")
            self.services[name].participants[str(member)] = participant

    def list_participants(self) -> Iterator[Participant]:
        return (item for service in self.services.values() for item in service.participants.values())

    @property
    def complete_s(self) -> float:
        """The time up to which every participant has reported its packets."""
        return min((item.measured_s for item in self.list_participants()), default=NEVER)

    @property
    def window_count(self) -> int:
        """The number of windows that every participant has reported."""
        return min((len(item.windows) for item in self.list_participants()), default=0)

    def collect(self, fleet: Fleet, move: TrafficMove, now_s: float) -> None:
        for name, member in fleet.reporting:
            service, window = self.services.get(name), member.readiness.window
            participant = service.participants.get(str(member)) if service else None
            if service is None or participant is None or member.readiness.move_id != move.id:
                continue
            previous_ms = participant.windows[-1].window.time_ms if participant.windows else 0
            if window.sampling != service.sampling or window.time_ms <= previous_ms:
                continue
            service.add(participant, window, now_s)
            if move.phase is MovePhase.PREPARING and window.connections > 2 * self._sample_size:
                self._reduce_sample(service, window.connections // self._sample_size)

    def _reduce_sample(self, service: ServiceMeasurement, factor: int) -> None:
        """Begins again, because the connections that leave the sample would seem to fall silent."""
        service.sampling *= factor
        service.connections = ConnectionLog()
        for participant in service.participants.values():
            participant.windows.clear()

    def list_unreported(self, since_s: float) -> list[str]:
        """Returns the balancers from which no usable window has arrived since a time."""
        late = (item for item in self.list_participants() if item.received_s < since_s or not item.windows)
        return sorted(item.host for item in late)

    def list_unconfirmed(self, fleet: Fleet, move: TrafficMove) -> list[str]:
        """Returns the balancers that do not follow the move's phase."""
        following = {(name, str(item)) for name, item in fleet.list_following(move)}
        expected = {(name, host) for name, service in self.services.items() for host in service.participants}
        return sorted(host for _, host in expected - following)


def _estimate_sampling(facts: ServiceFacts) -> int:
    """Most open connections may be idle, so this only keeps the first measurement from overflowing."""
    flows = max((sum(entry.flows for entry in item.entries.values()) for item in facts.members), default=0)
    return 1 + flows // (8 * SIGHTINGS_MAX)
