"""Compares the traffic of a service before and after a move.

A count of packets cannot show that a path works, because both ends retransmit. A gateway therefore counts the
connections whose TCP acknowledgment number has advanced: that end has received new data.

Each direction of a connection passes one balancer, so the balancers' counts can be added. The sums vary, because not
every connection is active in every second. Each balancer reports that variance, and only a shortfall that it cannot
explain is a fault. With 500 steadily active connections, 16 that stop are a fault.

Short connections vary the most, and many faults spare them, because they do not move. The *lasting* ones are therefore
also compared on their own: the TCP connections that are older than two windows, and the UDP flows that were active in
the previous one too.

Connections that are rarely active hide in any variance, and so does a path that drops only large packets. Both show as
*stalled* connections, of which healthy traffic has hardly any."""

import math
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

WINDOW_S: Final = 1.0
_DEVIATIONS: Final = 3
_ENDING_SHARE: Final = 0.03
"""Share of the moved connections that may end or become idle during a move."""
_STALLING_SHARE: Final = 0.005
_STALL_GROWTH: Final = 4
"""Clients vanish at any time. Their stalled connections accumulate, and the baseline is the shorter measurement."""
_NEW_CONNECTIONS_MIN: Final = 3
"""Number of attempts from which their failure counts. A single one may come from a scanner."""


class Traffic(NamedTuple):
    """The connections of a service that had packets in one window. A director counts the packets instead."""

    requests: float = 0
    responses: float = 0
    received: float = 0
    """Those whose client has acknowledged new data. For UDP, a response counts."""
    delivered: float = 0
    """Those whose backend has acknowledged new data."""
    opened: float = 0
    established: float = 0
    """The TCP connections whose client has sent a SYN, and those of them that it has completed."""
    routed: float = 0
    """Other gateways' connections that pass this one as a router."""
    variance: float = 0
    lasting_requests: float = 0
    lasting_responses: float = 0
    lasting_received: float = 0
    lasting_delivered: float = 0
    lasting_variance: float = 0
    stalled: float = 0
    """Those that have sent the same data three times, and have made no progress since."""

    @property
    def lasting(self) -> Traffic:
        counts = self.lasting_requests, self.lasting_responses, self.lasting_received, self.lasting_delivered
        return Traffic(*counts, variance=self.lasting_variance)

    @property
    def active(self) -> float:
        return max(self.requests, self.responses)

    @property
    def is_quiet(self) -> bool:
        return not (self.active or self.routed)

    @property
    def progress(self) -> float:
        return max(self.received, self.delivered)


class TrafficWindow(NamedTuple):
    """A balancer's last measurement. `number` grows with each one, and is 0 before the first."""

    number: int = 0
    sampling: int = 1
    traffic: Traffic = Traffic()


def add_traffic(parts: Iterable[Traffic]) -> Traffic:
    return Traffic(*map(sum, zip(*parts, strict=True)))


def average_traffic(windows: Sequence[Traffic]) -> Traffic:
    """The variance of the result is that of the average."""
    average = Traffic(*(total / len(windows) for total in add_traffic(windows)))
    return average._replace(
        variance=average.variance / len(windows), lasting_variance=average.lasting_variance / len(windows)
    )


class Obstacle(Enum):
    """Where the packets stop."""

    BEFORE_BALANCER = auto()
    BEHIND_BALANCER = auto()
    TOWARD_CLIENTS = auto()
    NEW_CONNECTIONS = auto()


class Comparison(NamedTuple):
    obstacle: Obstacle | None
    continuing: float
    """The number of moved connections that continue."""
    is_conclusive: bool
    """Whether so many continue that chance cannot explain it."""


def compare_traffic(before: Traffic, after: Traffic, moved: float, windows: int) -> Comparison:
    """`moved` of the active connections have changed their balancer. `after` is the average of `windows`."""
    moved_lasting = min(moved, before.lasting.active)
    lost_lasting, lost = _find_losses(before.lasting, after.lasting, moved_lasting), _find_losses(before, after, moved)
    if lost_lasting or lost:
        stopped = max(moved_lasting * max(lost_lasting.values(), default=0), moved * max(lost.values(), default=0))
        return Comparison(_locate_obstacle(lost_lasting or lost), moved - stopped if after.progress else 0, False)
    continuing = moved - max(0.0, after.stalled - before.stalled)
    usual_stalls = _STALL_GROWTH * before.stalled + _DEVIATIONS * math.sqrt(before.stalled)
    if after.stalled > usual_stalls + _STALLING_SHARE * moved:
        return Comparison(Obstacle.TOWARD_CLIENTS, continuing, False)
    usual_share = before.established / before.opened if before.opened else 1.0
    if after.opened * windows >= _NEW_CONNECTIONS_MIN and after.established < after.opened * usual_share / 2:
        return Comparison(Obstacle.NEW_CONNECTIONS, moved, False)
    return Comparison(None, continuing, before.progress - after.progress < min(moved, before.progress) / 2)


def _find_losses(before: Traffic, after: Traffic, moved: float) -> dict[str, float]:
    """Returns the share of the moved connections that each count lacks, if chance cannot explain it."""
    noise = _DEVIATIONS * math.sqrt(before.variance + min(after.variance, _DEVIATIONS * before.variance))
    return {
        name: min(1.0, shortfall / min(moved, getattr(before, name)))
        for name in ("requests", "responses", "received", "delivered")
        if moved and (shortfall := getattr(before, name) - getattr(after, name)) > noise + _ENDING_SHARE * moved
    }


def _locate_obstacle(lost: dict[str, float]) -> Obstacle:
    """An end that gets nothing soon falls silent too, so this looks for the first step at which the loss is worst."""
    worst = max(lost.values())
    if lost.get("requests") == worst:
        return Obstacle.BEFORE_BALANCER
    return Obstacle.BEHIND_BALANCER if lost.get("responses") == worst else Obstacle.TOWARD_CLIENTS
