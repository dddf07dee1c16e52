"""The states of a flow in an affinity. `transitions.py` has the table that connects them.

Every state has these two attributes:

- `backend`: the backend that this process has chosen or learned, or None.
- `known_ms`: the timestamp of the latest record that this process knows, or 0.

Times that end in `_s` are monotonic."""

from dataclasses import dataclass
from typing import ClassVar

from rocinante.flows import Backend


@dataclass(frozen=True, slots=True)
class Unknown:
    """The table does not hold the flow."""

    backend: ClassVar[None] = None
    known_ms: ClassVar[int] = 0


# --- a decision of this process awaits confirmation


@dataclass(frozen=True, slots=True)
class Claim:
    """The fields of `Claiming` and `Guessed`."""

    backend: Backend
    decided_s: float
    follows_release: bool = False
    """Whether the claim follows a release, which the cluster may nevertheless have stamped a little later."""
    expected: Backend | None = None
    """The backend of an outdated record that the write must replace."""
    known_ms: ClassVar[int] = 0


@dataclass(frozen=True, slots=True)
class Claiming(Claim):
    """The flow is new, and the application waits for its claim."""


@dataclass(frozen=True, slots=True)
class Guessed(Claim):
    """The application uses a backend that the cluster has not confirmed."""

    is_certain: bool = False
    """Whether every process would claim this backend. The write is then sent like that of a waiting caller."""


@dataclass(frozen=True, slots=True)
class Moving:
    """The flow is being moved off a failed backend."""

    backend: Backend
    decided_s: float
    known_ms: int
    failed: frozenset[Backend]
    """The backends that the write may replace. Repeated moves during an outage add more than one."""
    expected: Backend
    has_returned: bool = False
    """Whether the application has stopped waiting, and uses the new backend."""


@dataclass(frozen=True, slots=True)
class Releasing:
    """The flow's record is being deleted."""

    decided_s: float | None
    """None for a repeated release, which deletes nothing later than `known_ms`."""
    known_ms: int
    backends: frozenset[Backend]
    """The backends that the released record may have. Empty if unknown."""
    has_returned: bool = False
    """Whether the application has stopped waiting."""
    backend: ClassVar[None] = None


@dataclass(frozen=True, slots=True)
class Replacing:
    """The flow was assigned again before its release was confirmed. The release is sent first."""

    release: Releasing
    successor: Claiming | Guessed | Moving

    @property
    def backend(self) -> Backend:
        return self.successor.backend

    @property
    def known_ms(self) -> int:
        return self.release.known_ms


@dataclass(frozen=True, slots=True)
class Released:
    """The record is deleted. The state hides it until the mirror has caught up."""

    backend: ClassVar[None] = None
    known_ms: ClassVar[int] = 0


# --- the cluster has, or once had, a record


@dataclass(frozen=True, slots=True)
class Recorded:
    """The fields of the following states."""

    backend: Backend
    known_ms: int


@dataclass(frozen=True, slots=True)
class Confirmed(Recorded):
    """The cluster has the record, as far as this process knows."""

    origin: str | None = None
    """The datacenter that wrote it. None for a saved record that the cluster has not confirmed again."""


@dataclass(frozen=True, slots=True)
class Recalled(Recorded):
    """A previous process saved the record. The application waits while the cluster is asked."""

    is_in_use: bool = False
    """Whether that process still owed the record a renewal."""
    follows_loss: bool = False
    """Whether that process had noticed a loss of data, and had yet to verify the record or write it back."""


@dataclass(frozen=True, slots=True)
class Unverified(Recorded):
    """The cluster has lost data since it confirmed the record."""


@dataclass(frozen=True, slots=True)
class Missing(Recorded):
    """The record of a flow in use is gone. The stream may still report that it was released."""


@dataclass(frozen=True, slots=True)
class Dormant(Recorded):
    """The record disappeared before its deadline. It may have been released, so only another lookup restores it."""


@dataclass(frozen=True, slots=True)
class Restoring(Recorded):
    """The record is being written back. It keeps its timestamp, so it outranks no decision that was missed."""

    follows_loss: bool = False
    expected: Backend | None = None


BackendWrite = Claiming | Guessed | Moving | Restoring
"""The states whose next request writes a backend."""
Pending = BackendWrite | Releasing | Replacing
"""The states with a write that is queued or in flight."""
Readable = Confirmed | Recalled | Unverified | Missing | Dormant
"""The states that follow what a read of the record shows."""
State = Unknown | Pending | Readable | Released


def is_awaited(state: State) -> bool:
    """Returns whether a call must wait for the cluster, or fall back, before it returns."""
    if isinstance(state, Replacing):
        return is_awaited(state.successor)
    if isinstance(state, (Moving, Releasing)):
        return not state.has_returned
    return isinstance(state, (Claiming, Recalled))


def get_served_backend(state: State) -> Backend | None:
    """Returns the backend that a lookup may return without an event."""
    return None if isinstance(state, Dormant) or is_awaited(state) else state.backend


def get_pending_release(state: State) -> Releasing | None:
    if isinstance(state, Replacing):
        return state.release
    return state if isinstance(state, Releasing) else None
