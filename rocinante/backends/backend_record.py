"""What an agent knows about one backend of a service. Only `BackendPool` changes a record."""

import errno
import math
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from rocinante.backends.settings import BackendConfig
from rocinante.backends.view import NO_FAILURE
from rocinante.backends.votes import BackendVerdict
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState


class CheckOutcome(Enum):
    PASSED = auto()
    DRAINING = auto()
    """The backend is healthy, but asks for no new sessions."""
    REFUSED = auto()
    """Nothing listens on the port. For UDP, the host has said so with an ICMP error."""
    UNREACHABLE = auto()
    """The connection or all datagrams timed out, or there is no route."""
    UNHEALTHY = auto()
    """The backend accepted the connection, but its response was wrong or late."""
    UNKNOWN = auto()
    """This host lacks the resources to find out."""


class CheckResult(NamedTuple):
    outcome: CheckOutcome
    cause: str = ""

    @property
    def is_pass(self) -> bool:
        return self.outcome in (CheckOutcome.PASSED, CheckOutcome.DRAINING)

    @property
    def is_failure(self) -> bool:
        return not self.is_pass and self.outcome is not CheckOutcome.UNKNOWN


PASSED: Final = CheckResult(CheckOutcome.PASSED)
LOCAL_ERRNOS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)
"""The errors of a check whose outcome is `UNKNOWN`."""


class Membership(Enum):
    """Why a backend belongs to the service. This host publishes a listing for all but guests."""

    LISTED = auto()
    """It is in the file, or in the last DNS response for a name in the file."""
    MISSING = auto()
    """Recent DNS responses have omitted it, but they may be partial."""
    RETIRING = auto()
    """It has left the file or DNS of a service with `removal: drain`, or the file of a stopped agent."""
    GUEST = auto()
    """Only other hosts list it."""


class Health(Enum):
    """The result of this host's own checks."""

    UNCHECKED = auto()
    UP = auto()
    FAILING = auto()
    """It has failed fewer than `fall` checks in a row."""
    DEAD = auto()
    """It has failed `fall` checks in a row, or a connection attempt on behalf of a proxy."""
    RISING = auto()
    """It has passed fewer than `rise` checks since a failure."""


@dataclass(slots=True)
class Failure:
    """An uninterrupted series of failed checks."""

    outcome: CheckOutcome
    """The latest one."""
    cause: str
    since_s: float
    since_ms: int
    """The Unix time of `since_s`, for operators."""
    held_until_s: float
    """The end of `moveAfter`."""
    has_unknown_start: bool
    """Whether it was found by the first check, and so may have begun much earlier."""
    busy_until_s: float = -math.inf
    """The time until which a backend that `has_accepted` may merely be busy."""
    has_accepted: bool = False
    """Whether it has accepted the connection of a failed check. Later ones time out once its listen queue is full."""
    checks: int = 0
    dead_since_s: float = math.inf
    silent_since_s: float = math.inf
    """The time since which its host has not even refused a check."""
    is_common: bool = False
    """Whether all backends failed at about the same time."""
    recovery_until_s: float = -math.inf
    """The time until which it may recover from a common failure."""
    skips_rise: bool = False
    """Whether the address has been listed again since it began, so that one pass suffices, as for a new backend."""

    @property
    def hold_end_s(self) -> float:
        """A refusal shows that the process has lost its state, so only `moveAfter` applies then."""
        if self.outcome is CheckOutcome.REFUSED:
            return self.held_until_s
        return max(self.held_until_s, self.recovery_until_s, self.busy_until_s if self.has_accepted else -math.inf)

    def holds_sessions(self, now_s: float) -> bool:
        return now_s < self.hold_end_s

    def is_late(self, now_s: float) -> bool:
        """Returns whether the sessions stay only because this host may have begun to count too late."""
        may_recover = now_s < self.recovery_until_s and self.outcome is not CheckOutcome.REFUSED
        return self.has_unknown_start and self.holds_sessions(now_s) and not may_recover

    def end_late_holds(self) -> None:
        """Ends the holds that count from its beginning, because the other observers' have ended."""
        self.held_until_s = self.busy_until_s = self.since_s


@dataclass(slots=True)
class BackendRecord:
    backend: Backend
    address: str
    """The backend as IP:PORT."""
    packed: bytes = field(init=False)
    """The binary address and port."""
    membership: Membership
    config: BackendConfig | None = None
    """The entry of the file from which it came. None for a guest."""
    absences: int = 0
    """Number of consecutive DNS responses that omitted a missing backend, or of reads that found no guest's listing."""
    absent_since_s: float = math.inf
    kept_until_s: float = -math.inf
    """The time until which a backend that left the file before this process started is retiring."""
    is_listing_renewed: bool = True
    """Whether this host has kept the listing alive, so that only a deletion can explain its absence."""
    is_removed: bool = False
    """Whether the pool has dropped this record because of such a deletion."""
    is_standby: bool = False
    """Whether a guest may get new sessions."""
    used_s: float = -math.inf
    """The approximate time of its last request, or of the last change of its membership."""
    is_used: bool = False
    """Whether it has had a request since `used_s`. This saves each request a read of the clock."""
    may_be_replaced: bool = False
    """Whether it was removed, or stopped while it was not listed. Another process may then get its address."""

    health: Health = Health.UNCHECKED
    failure: Failure | None = None
    """Set while it is failing or dead."""
    passes: int = 0
    """Number of checks that it has passed since its last failure."""
    failures_s: tuple[float, ...] = ()
    """The times at which its most recent failures began."""
    recovered_s: float = -math.inf
    is_flapping: bool = False
    drains_itself: bool = False
    """Whether its last response to a check of this host had the `drainStatus`."""

    state: BackendState = BackendState.ENABLED
    is_newly_enabled: bool = False
    """Whether it has been enabled since its last check, whose result may be that of a process that has ended."""
    verdict: BackendVerdict = NO_FAILURE
    has_responded: bool = False
    """Whether it has passed a check since another observer reported its failure."""

    def __post_init__(self) -> None:
        self.packed = self.backend.address + self.backend.port.to_bytes(2)

    @property
    def weight(self) -> int:
        return self.config.weight if self.config else 1

    @property
    def is_guest(self) -> bool:
        return self.membership is Membership.GUEST
