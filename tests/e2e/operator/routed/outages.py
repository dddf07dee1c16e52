"""Records which parts of the lab were out of order, and when."""

import math
import time
from dataclasses import dataclass
from enum import StrEnum


class Part(StrEnum):
    WAN = "WAN"
    ROUTER = "router"
    UPLINK = "uplink"
    CLUSTER = "cluster"
    HOST = "host"
    """A gateway or backend, with its connection to the router."""
    CAPACITY = "capacity"
    """A backend's ability to accept TCP connections."""
    AGENT = "agent"
    BGP = "BGP"


Component = tuple[Part, str]
"""A part with its owner, such as `dc1`, `gateway11` or `10.1.0.21`."""
WAN: Component = (Part.WAN, "")


@dataclass
class Outage:
    components: frozenset[Component]
    started_s: float
    ended_s: float = math.inf


class OutageLog:
    def __init__(self) -> None:
        self._outages: list[Outage] = []

    def begin(self, components: frozenset[Component]) -> Outage:
        self._outages.append(Outage(components, time.monotonic()))
        return self._outages[-1]

    def has_any(self, *components: Component, within_s: float = 0.0) -> bool:
        """Returns whether one of the components is out of order, or was so within the given time."""
        since_s = time.monotonic() - within_s
        return any(item.ended_s > since_s and not item.components.isdisjoint(components) for item in self._outages)

    @property
    def changed_s(self) -> float:
        """The last time at which an outage began or ended."""
        times_s = (time_s for item in self._outages for time_s in (item.started_s, item.ended_s) if time_s < math.inf)
        return max(times_s, default=-math.inf)
