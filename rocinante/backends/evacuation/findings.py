"""The findings about a move from the traffic of one service."""

from collections.abc import Mapping
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple

from rocinante.backends.evacuation.connections import NEVER, Connection

STALL_S: Final = 3.0
"""Time without progress after which retransmissions are a fault. A shorter pause is normal while routes converge."""
SILENCE_S: Final = 4.0
"""Time for which a move waits for silent connections, unless further ones continue in that time."""
FAILURES_MIN: Final = 3
"""Number of new or idle connections from which their failure counts. Fewer may be scanners or dead clients."""
BASELINE_S: Final = 5.0
"""The time before a move that shows which traffic can be expected during it."""


class Leg(NamedTuple):
    """One movement of the traffic, from its *source* to its *target*. A drill has two."""

    start_s: float
    is_return: bool

    def has_only_target(self, connection: Connection) -> bool:
        """Returns whether a connection has used the new path from its beginning. After a return, one direction may
        still pass the source."""
        return bool(connection.inside_s) == self.is_return


class Verdict(IntEnum):
    """The members are ordered by precedence."""

    IDLE = auto()
    """The source had no traffic that could be followed."""
    UNCONFIRMED = auto()
    """It had only occasional traffic, and not all of that has been seen again."""
    CONFIRMED = auto()
    SILENT = auto()
    """Some regular traffic has not been seen again."""
    STOPPED = auto()
    """Most of it has been silent for `SILENCE_S`. That is no evidence of a fault, because clients may pause."""
    BROKEN = auto()


class Fate(Enum):
    """What has become of a connection."""

    CONTINUED = auto()
    SILENT = auto()
    RETRANSMITTING = auto()
    STALLED = auto()
    """It has been retransmitting for `STALL_S`."""
    RESET = auto()
    ABORTED = auto()
    """One end has closed it after the traffic had moved, but before any progress."""
    UNAFFECTED = auto()
    """It ended before the traffic moved, or a return has not moved it yet."""

    @property
    def is_broken(self) -> bool:
        return self in (Fate.STALLED, Fate.RESET)


class Obstacle(Enum):
    """Where the packets stop."""

    BEFORE_BALANCER = auto()
    BEHIND_BALANCER = auto()
    TOWARD_CLIENTS = auto()
    REJECTION = auto()
    NEW_CONNECTIONS = auto()
    NO_ARRIVALS = auto()


class Rates(NamedTuple):
    """The traffic per second at balancers that cannot follow connections."""

    requests: float
    responses: float
    are_packets: bool
    """Otherwise they are active connections."""


class Finding(NamedTuple):
    verdict: Verdict
    obstacle: Obstacle = Obstacle.BEFORE_BALANCER
    """It applies to a verdict from SILENT on."""
    fates: Mapping[Connection, Fate] = frozendict()
    """The connections that the source carried, and those that were idle then but have broken since."""
    regular: frozenset[Connection] = frozenset()
    """Those of them that were active in most seconds before the move."""
    paused: frozenset[Connection] = frozenset()
    """Those that are open, but have had no packet for `SILENCE_S`."""
    changed_s: float = NEVER
    """The last time at which another one continued, or at which all fell silent."""
    is_suspect: bool = False
    """Whether the verdict becomes BROKEN or STOPPED unless the traffic changes soon."""
    has_carried_on: bool = False
    """Whether a regular connection has had progress since the first packet reached the target."""
    do_new_connections_work: bool = False
    failed_connections: int = 0
    """The connections that began during the move, and got no response or have stalled."""
    rates: Rates | None = None
    """The traffic at the target, instead of the connections."""
