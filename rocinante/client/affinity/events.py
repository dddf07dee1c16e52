"""The events that change the state of a flow in an affinity."""

from enum import IntFlag, auto
from typing import NamedTuple

from rocinante.client.affinity.assignment import ConflictReason
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.flows import Backend


class On(IntFlag):
    """The kinds of events. They are flags so that the transition table can list several together."""

    # --- the application
    LOOKUP = auto()
    RECALL = auto()
    """A lookup has found only the `record` that a previous process saved."""
    CLAIM = auto()
    MOVE = auto()
    RELEASE = auto()
    FALLBACK = auto()
    """A call stops waiting for the cluster."""

    # --- the cluster has a `record`
    SAME = auto()
    """It has this process's backend."""
    NEWER = auto()
    """It has another backend, and outranks what this process knows or has decided."""
    OLDER = auto()
    """This process knows or has made a later decision."""
    REVIVED = auto()
    """It is a write-back of a flow that had been released."""
    PRECEDED = auto()
    """This process wrote it for a decision that it has since replaced."""

    # --- the cluster has no record
    DELETED = auto()
    EXPIRED = auto()
    VANISHED = auto()
    """The cause is unknown, and the deadline has not passed."""
    REFUSED = auto()
    """The cluster skipped a delayed write, because the flow was released later."""
    RELEASED = auto()
    """The cluster has processed this process's release."""

    # --- the stream and the clock
    LOST = auto()
    """The cluster was wiped, restored or rolled back."""
    CAUGHT_UP = auto()
    """The stream has reported all changes up to the last response for the flow."""
    IDLE = auto()
    """The flow has not been used for one TTL, and no record depends on its state."""


class Event(NamedTuple):
    kind: On
    now_s: float
    record: StoredAssignment | None = None
    choice: Backend | None = None
    """The backend that the application has chosen for a claim or a move."""
    failed: Backend | None = None
    reason: ConflictReason = ConflictReason.MOVED
    """Why the record differs from a confirmed one, if it does."""
