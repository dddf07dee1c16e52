"""Decides from the findings of all services when a leg of a move is over, and how it has ended."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from rocinante.backends.evacuation.connection_verdict import judge_connections
from rocinante.backends.evacuation.findings import SILENCE_S, Finding, Leg, Verdict
from rocinante.backends.evacuation.measurements import Measurements, Participant, ServiceMeasurement
from rocinante.backends.evacuation.rate_verdict import judge_rates

MOVE_S: Final = 20.0
"""Time that the traffic gets to move while it keeps working. keepalived needs about 10 s for a director."""
_STEADY_S: Final = 3.0
"""Time for which the traffic must have been on its new path."""
_LEG_S_MAX: Final = MOVE_S + 2 * SILENCE_S


class Conclusion(Enum):
    CONFIRMED = auto()
    BROKEN = auto()
    STOPPED = auto()
    SILENT = auto()
    """These four are the `Verdict` of the worst service."""
    IDLE = auto()
    """There was too little traffic to judge by."""
    OFFLOADED = auto()
    REMAINING = auto()
    """Traffic still passes the place that was withdrawn."""


def judge_service(service: ServiceMeasurement, leg: Leg, now_s: float) -> Finding:
    if service.follows_connections:
        return judge_connections(service.connections, leg, now_s, service.held_until_s)
    return judge_rates(service.participants.values(), leg, now_s)


class Assessment:
    """A leg at the time up to which all balancers have reported."""

    def __init__(self, measured: Measurements, leg: Leg) -> None:
        self.leg = leg
        self.now_s = now_s = measured.complete_s
        self.findings: Mapping[str, Finding] = {
            name: judge_service(service, leg, now_s) for name, service in measured.services.items()
        }
        self.samplings = {name: service.sampling for name, service in measured.services.items()}
        self.offloaded = [name for name, service in measured.services.items() if service.is_offloaded]
        self.inside: list[Participant] = [item for item in measured.list_participants() if item.is_inside]
        self.targets = [item for item in measured.list_participants() if item.is_inside == leg.is_return]
        self.sources = [item for item in measured.list_participants() if item.is_inside != leg.is_return]
        self._worst = max(finding.verdict for finding in self.findings.values())

    @property
    def has_traffic(self) -> bool:
        return self._worst is not Verdict.IDLE

    @property
    def left_s(self) -> float:
        """The time of the last traffic at the place."""
        return max([self.leg.start_s, *(item.traffic_s for item in self.inside)])

    def list_services(self, *verdicts: Verdict) -> list[str]:
        return sorted(name for name, finding in self.findings.items() if finding.verdict in verdicts)

    def conclude(self) -> Conclusion | None:
        """Returns None while the leg must go on."""
        elapsed_s = self.now_s - self.leg.start_s
        if self._worst is Verdict.BROKEN:
            return Conclusion.BROKEN
        if any(finding.is_suspect for finding in self.findings.values()) and elapsed_s < _LEG_S_MAX:
            return None
        if self.offloaded:  # its connections would seem silent
            return Conclusion.OFFLOADED if elapsed_s >= 2 * SILENCE_S else None
        if self._worst is Verdict.STOPPED:
            return Conclusion.STOPPED
        if self.leg.is_return:
            windows = (window for item in self.inside for window in item.windows if window.window.has_traffic)
            moved_s = min((item.time_s for item in windows if item.time_s > self.leg.start_s), default=None)
            if moved_s is None:  # a place need not get traffic, as when it is a standby
                return Conclusion.IDLE if elapsed_s >= (MOVE_S if self.has_traffic else _STEADY_S) else None
        elif (moved_s := self.left_s) - self.leg.start_s >= MOVE_S:
            return Conclusion.REMAINING
        return self._conclude_on_new_path(moved_s)

    def _conclude_on_new_path(self, moved_s: float) -> Conclusion | None:
        elapsed_s = self.now_s - self.leg.start_s
        if self.now_s - moved_s < _STEADY_S:
            return None
        if self._worst is Verdict.CONFIRMED:
            return Conclusion.CONFIRMED
        changed_s = max(moved_s, *(finding.changed_s for finding in self.findings.values()))
        has_waited = self.now_s - changed_s >= SILENCE_S
        if self._worst is Verdict.SILENT:
            return Conclusion.SILENT if has_waited or elapsed_s >= _LEG_S_MAX else None
        # Occasional traffic may take a long time to show up again.
        return Conclusion.IDLE if (elapsed_s >= MOVE_S if self.has_traffic else has_waited) else None
