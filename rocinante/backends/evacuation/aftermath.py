"""Follows the traffic that a move has interrupted while the move is undone."""

import math
from collections import Counter
from typing import NamedTuple

from rocinante.backends.evacuation.connections import Connection
from rocinante.backends.evacuation.findings import STALL_S, Fate, Verdict
from rocinante.backends.evacuation.measurements import Measurements
from rocinante.backends.evacuation.rate_verdict import has_recovered
from rocinante.backends.evacuation.verdict import Assessment


class Damage(NamedTuple):
    """The interrupted connections of the sample. Each is in one of the counts."""

    reset: int = 0
    stalled: int = 0
    """They still retransmit without progress."""
    silent: int = 0
    resumed: int = 0

    def count_broken(self, *, is_fault: bool) -> int:
        """A firewall in front of the gateway resets a client without a trace. Once other connections have shown a
        fault, one that fell silent with them and has not resumed therefore counts too."""
        return self.reset + self.stalled + self.silent * is_fault


class Aftermath:
    """`failure` is the assessment after which the move was undone, at `undone_s`."""

    def __init__(self, measured: Measurements, failure: Assessment, undone_s: float) -> None:
        self._measured = measured
        self._failure = failure
        self._undone_s = undone_s
        self._services = failure.list_services(Verdict.SILENT, Verdict.STOPPED, Verdict.BROKEN)

    def count_damage(self) -> dict[str, Damage]:
        return {name: self._count_service(name) for name in self._services}

    @property
    def has_counted_traffic_back(self) -> bool:
        """Whether the balancers that only count their traffic have about as much as before."""
        counted = (self._measured.services[name] for name in self._services)
        return all(
            has_recovered(service.participants.values(), self._failure.leg, self._undone_s)
            for service in counted
            if not service.follows_connections
        )

    @property
    def is_over(self) -> bool:
        is_waiting = any(damage.stalled or damage.silent for damage in self.count_damage().values())
        return self.has_counted_traffic_back and not is_waiting

    def _count_service(self, name: str) -> Damage:
        finding = self._failure.findings[name]
        counts = Counter[str]()
        for connection, fate in finding.fates.items():
            # A connection can be reset between the last report and the undoing.
            is_reset = connection.is_rejected and fate not in (Fate.CONTINUED, Fate.UNAFFECTED)
            is_regular = connection in finding.regular
            was_interrupted = fate in (Fate.STALLED, Fate.RETRANSMITTING) or (
                is_regular and connection in finding.paused
            )
            if is_reset:
                counts["reset"] += 1
            elif was_interrupted or (is_regular and fate is Fate.SILENT):
                state = self._describe_pause(connection)
                # A fault can be found before a silent connection would have sent its next packet.
                counts[state] += was_interrupted or state != "resumed"
        # A connection that has begun at the target keeps that gateway's return address, and may stay on its path.
        leg = self._failure.leg
        later = (item for item in self._measured.services[name].connections if item.opened_s > leg.start_s)
        counts["stalled"] += sum(item.stalled_s < self._measured.complete_s - STALL_S for item in later)
        return Damage(**counts)

    def _describe_pause(self, connection: Connection) -> str:
        if connection.stalled_s < math.inf:
            return "stalled"
        return "resumed" if connection.packet_s > self._failure.now_s else "silent"
