"""Decides from the observers' votes whether a backend is down. Nodes and balancers share this rule.

An observer has no standing vote for a healthy backend. After a reported failure, the others check at once and respond.
One that has not responded counts against the failure for a short time, and is then considered silent. A host that dies
together with its backend therefore delays the verdict by seconds, although its reports expire much later."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple

RESPONSE_WAIT_MS: Final = 2_000
"""Time that observers get to respond to a reported failure, in addition to the timeout of their check."""
REPORT_SILENT_MS: Final = 30_000
"""Age at which a report no longer counts. Balancers repeat theirs every 9 s, and likewise any votes."""


class Vote(IntEnum):
    """What a balancer says about a backend."""

    UNCHECKED = 0
    UP = 1
    """Its last check passed, and it knows of no reported failure. This is not a response."""
    ABSTAINING = 2
    """It has seen the reported failure, but does not check this backend."""
    PASSING = 3
    """It has seen the reported failure, and its own check has passed since."""
    FAILING = 4
    DEAD = 5
    """The backend has failed enough checks in a row, or refused a proxy's connection."""


class BackendEntry(NamedTuple):
    """One backend in a balancer's report."""

    vote: int = Vote.UNCHECKED
    is_guest: bool = False
    """Whether only other balancers list the backend."""
    is_draining: bool = False
    awaits_sessions: bool = False
    """Whether the balancer has sent clients to it whose sessions may not be stored yet."""
    since_ms: int = 0
    cause: str = ""
    stick_servers: tuple[str, ...] = ()
    """HAProxy's names for it, each as TABLE/SERVER, or "" if one is unknown."""


NO_RESPONSE: Final = BackendEntry()


def is_agreed_down(entries: Iterable[BackendEntry], *, is_waiting: bool) -> bool:
    """Returns whether most live observers agree that a backend is down. `entries` has one item per observer, and
    `is_waiting` says whether they still have time to respond.

    A guest's failure counts only if no observer that lists the backend responds, because a firewall between datacenters
    may hide a healthy backend from all guests."""
    failing = failing_guests = passing = awaited = 0
    is_dead = has_listed_response = False
    for entry in entries:
        if entry.vote <= Vote.UP:
            awaited += is_waiting
        elif entry.vote != Vote.ABSTAINING:
            has_listed_response |= not entry.is_guest
            is_dead |= entry.vote == Vote.DEAD
            if entry.vote == Vote.PASSING:
                passing += 1
            elif entry.is_guest:
                failing_guests += 1
            else:
                failing += 1
    if not (has_listed_response or awaited):
        failing = failing_guests
    return is_dead and failing > passing + awaited
