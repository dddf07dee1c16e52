"""What would happen if a balancer or a datacenter were lost, as the API returns it."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final

from rocinante.formats.evacuation import TrafficMove

FAULT_DETECTION_MS: Final = 5_000
"""Time in which a balancer or a node notices a fault of its own."""


class BalancerState(StrEnum):
    ACTIVE = "active"
    """It gets traffic, and can take over the traffic of the others."""
    STANDBY = "standby"
    """It can take over, and another host holds its addresses."""
    DEGRADED = "degraded"
    """It may get traffic, but could not serve all of it."""
    EVACUATED = "evacuated"
    """An operator has moved its traffic away. If it runs, it is the last resort."""
    WITHDRAWN = "withdrawn"
    """Its BGP or VRRP daemon has been stopped, so it gets no traffic."""
    FAILED = "failed"
    """It cannot serve, and has given up its addresses."""
    STOPPED = "stopped"
    """Its agent has been stopped. The host may still forward traffic."""
    SILENT = "silent"
    """Its reports do not arrive."""
    UNKNOWN = "unknown"
    """Its agent does not report whether it could take over."""

    @classmethod
    def _missing_(cls, _value: object) -> BalancerState:
        return cls.UNKNOWN

    @property
    def is_ready(self) -> bool:
        return self in (BalancerState.ACTIVE, BalancerState.STANDBY)

    @property
    def is_known(self) -> bool:
        return self not in (BalancerState.STOPPED, BalancerState.SILENT, BalancerState.UNKNOWN)


class FailoverOutcome(StrEnum):
    """The members are ordered from the best to the worst."""

    SAFE = "safe"
    UNPROTECTED = "unprotected"
    """No other balancer has been set up to take over."""
    UNKNOWN = "unknown"
    UNSAFE = "unsafe"
    """A fault would make the failover fail, or lose connections."""

    @classmethod
    def _missing_(cls, _value: object) -> FailoverOutcome:
        return cls.UNKNOWN

    @property
    def is_at_risk(self) -> bool:
        """Whether a failover that has been set up may fail."""
        return self in (FailoverOutcome.UNKNOWN, FailoverOutcome.UNSAFE)


@dataclass(frozen=True, slots=True)
class BalancerStatus:
    """One balancer of a service."""

    host: str
    datacenter: str
    kind: Annotated[str, "gateway, director, proxy, HAProxy or Python balancer"]
    state: BalancerState
    reason: Annotated[str, "Why it is neither active nor standby, or else the limit that it is about to reach"] = ""
    connections: Annotated[int | None, "The connections that a gateway or director carries; null if unknown"] = None
    sessions: Annotated[int | None, "The sessions that any other balancer serves; null if unknown"] = None
    evacuated_as: Annotated[tuple[str, ...], "The places whose stored evacuation covers it"] = ()


@dataclass(frozen=True, slots=True)
class FailoverScenario:
    """What the loss of one place would mean for a service. A count is null if it is unknown."""

    place: Annotated[str, "A host or a datacenter, or the names in `without`"]
    datacenter: Annotated[str, "The datacenter of the place; empty for `without`"]
    is_datacenter: Annotated[bool, "Whether the place is, or includes, a whole datacenter"]
    outcome: FailoverOutcome
    result: Annotated[str, "The outcome and its causes, for display"]
    taken_over_by: Annotated[tuple[str, ...], "Up to five hosts that are ready, the nearest first"] = ()
    successors: Annotated[int, "The number of hosts that are ready"] = 0
    kept: Annotated[int | None, "The connections or sessions that would continue"] = None
    lost: Annotated[int | None, "Those that Rocinante could fail to keep"] = None
    lost_with_backends: Annotated[int | None, "Those whose backends only the lost datacenter lists"] = None
    untested: Annotated[
        tuple[str, ...], "Up to three paths that the successors need, and that no probe has tested, for display"
    ] = ()


@dataclass(frozen=True, slots=True)
class ServiceFailover:
    """The balancers of a service in all datacenters, and the result of losing each."""

    name: str
    outcome: Annotated[FailoverOutcome, "The worst outcome of its scenarios"]
    balancers: tuple[BalancerStatus, ...]
    scenarios: tuple[FailoverScenario, ...]
    link_problems: Annotated[tuple[str, ...], "The links that are down or lag, which makes outcomes unknown"] = ()
    verifications: Annotated[
        tuple[TrafficMove, ...], "The last evacuation or drill of each place that the traffic has confirmed or refuted"
    ] = ()


@dataclass(frozen=True, slots=True)
class FailoverStatus:
    """Whether a failover would succeed, according to the balancers' last reports."""

    outcome: Annotated[FailoverOutcome, "The worst outcome of the services; safe if there is none"]
    summary: Annotated[str, "That outcome in one line, for display"]
    services: tuple[ServiceFailover, ...]
    now_ms: Annotated[int, "The cluster time (Unix ms)"]
    reported_ms: Annotated[int, "Every balancer that is not silent or stopped has reported since this cluster time"]
    moves: Annotated[
        tuple[TrafficMove, ...], "The evacuations, returns and drills of the last ten minutes, the newest first"
    ] = ()


class StopConfirmation:
    """Decides when a series of results for `without` allows the stop.

    A report can be several seconds old, and a balancer needs a moment to notice a fault. The result must therefore stay
    safe until every balancer has reported again, so that no fault from before the first safe result is missed."""

    def __init__(self) -> None:
        self._due_ms: int | None = None

    def update(self, status: FailoverStatus) -> bool:
        """Returns whether the balancers can be stopped now."""
        if status.outcome is not FailoverOutcome.SAFE:
            self._due_ms = None
            return False
        self._due_ms = self._due_ms or status.now_ms + FAULT_DETECTION_MS
        return status.reported_ms >= self._due_ms
