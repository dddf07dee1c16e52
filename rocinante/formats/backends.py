"""The status of services and their backends, as the API returns it."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

if TYPE_CHECKING:
    from rocinante.flows import Backend


class BackendState(StrEnum):
    """The operator's intent for a backend."""

    ENABLED = "enabled"
    DRAINING = "draining"
    """It keeps its sessions, and gets no new ones."""
    DISABLED = "disabled"
    """Its sessions move at their next request."""


class BackendHealth(StrEnum):
    """The combined result of the agents' checks of a backend."""

    UP = "up"
    SUSPECT = "suspect"
    """Some observers report a failure, but too few or too briefly for its sessions to move."""
    DOWN = "down"
    """Most observers agree that it fails."""
    UNCHECKED = "unchecked"
    """No agent checks it."""


@dataclass(frozen=True, slots=True)
class BackendFailure:
    """One agent's report that a backend fails its check."""

    balancer: Annotated[str, "The agent whose check fails"]
    since_ms: Annotated[int, "Time of the first failed check (Unix ms)"]
    cause: str


@dataclass(frozen=True, slots=True)
class BackendUsage:
    """What remains of a backend's users in one place."""

    place: Annotated[str, "A datacenter for sessions, and a balancer for connections"]
    sessions: int = 0
    connections: int = 0
    owners: Annotated[str, "The users whose connections are counted, although they may not be the proxy's"] = ""


@dataclass(frozen=True, slots=True)
class BackendStatus:
    """The state, health and sessions of one backend of a service."""

    address: Annotated[str, "IP:PORT"]
    state: Annotated[BackendState, "The administrative state, which is independent of its health"]
    reason: Annotated[str, "The operator's reason for the state"]
    changed_by: Annotated[str, "The caller who drained or disabled it; empty without authentication"]
    changed_ms: Annotated[int, "Time at which it was drained or disabled (Unix ms); 0 if it is enabled"]
    draining_in_file: Annotated[bool, "Whether every balancer that lists it has `draining: true`"]
    datacenters: Annotated[tuple[str, ...], "The datacenters in which a balancer lists it"]
    health: Annotated[BackendHealth, "The combined result of the agents' checks"]
    observers: Annotated[int, "Number of agents that check it"]
    failing: Annotated[int, "Number of observers whose last check failed"]
    failures: Annotated[tuple[BackendFailure, ...], "The ten oldest of these failures"]
    sessions: Annotated[int | None, "Its sessions, flows and stick entries; null if unknown"] = None
    session_history: Annotated[tuple[int, ...], "One count per minute for up to an hour, oldest first"] = ()
    waiting_for: Annotated[tuple[str, ...], "What is left of a drain, apart from the counts and `unconfirmed`"] = ()
    safe_to_stop: Annotated[
        bool, "Whether all balancers have seen its drain, and no session or active connection remains"
    ] = False
    is_flapping: Annotated[bool, "Whether most observers saw it fail repeatedly, so that it gets no new sessions"] = (
        False
    )
    holds_sessions: Annotated[
        bool, "Whether its sessions stay although it is down, because of `moveAfter` or because most backends fail"
    ] = False
    connections: Annotated[
        int | None, "The balancers' open connections to it; null if unknown, or if it is in service at a proxy"
    ] = None
    remaining: Annotated[tuple[BackendUsage, ...], "Where its sessions and connections are, the ten largest first"] = ()
    earliest_end_ms: Annotated[
        int, "Time at which its last session expires if no user returns (Unix ms); 0 if none"
    ] = 0
    gets_new_sessions: Annotated[bool, "Whether every live balancer that lists it can send it new sessions"] = False
    drains_itself: Annotated[bool, "Whether its health endpoint requests a drain"] = False
    owner: Annotated[str, "The name with which its state was set; empty if none"] = ""
    deadline_ms: Annotated[int, "Time at which its drain becomes, or became, `disabled` (Unix ms); 0 if none"] = 0
    cut_sessions: Annotated[
        int | None, "The sessions that were left when the deadline disabled it; null if unknown, or before"
    ] = None
    cut_connections: Annotated[int | None, "The same for its connections"] = None
    deadline_ends_wait: Annotated[
        bool, "Whether its deadline has passed, and the live balancers have had time to confirm that"
    ] = False
    deadline_warning: Annotated[str, "The balancers without a usable backend after its deadline, if any"] = ""
    idle_ms: Annotated[
        int | None,
        "Time for which none of its connections has had a packet; null if unknown or in service, or without any",
    ] = None
    idle_connections: Annotated[
        int, "Its `connections` if all have been idle for the service's `ttl`, so that they delay no drain; otherwise 0"
    ] = 0
    waiting_codes: Annotated[tuple[str, ...], "The code of each item of `waiting_for`, such as `sessions-unknown`"] = ()

    @property
    def has_passed_deadline(self) -> bool:
        """Whether the deadline of its drain has disabled it."""
        return self.state is BackendState.DISABLED and self.deadline_ms > 0

    @property
    def is_usable(self) -> bool:
        """Whether it can take new sessions."""
        return self.state is BackendState.ENABLED and not self.draining_in_file and self.health != BackendHealth.DOWN


@dataclass(frozen=True, slots=True)
class ServiceStatus:
    """A service and its backends."""

    name: str
    balancers: Annotated[int, "Number of balancers that follow the states of its backends"]
    unconfirmed: Annotated[
        tuple[str, ...], "The balancers and datacenters that may lack these states, each with the cause"
    ]
    backends: tuple[BackendStatus, ...]
    warnings: Annotated[tuple[str, ...], "What a drain cannot detect, and does not wait for"] = ()
    excluded: Annotated[
        tuple[str, ...], "The names in `exclude` that match a host of the service, or a datacenter"
    ] = ()
    return_addresses: Annotated[
        tuple[str, ...], "The source addresses and prefixes that its gateways give their flows"
    ] = ()
    absent: Annotated[tuple[str, ...], "The silent and stopped balancers, for which every drain will wait"] = ()
    shared_return_addresses: Annotated[
        tuple[str, ...], "Those that several running gateways have, as a VRRP pair does"
    ] = ()
    retired_return_addresses: Annotated[
        tuple[str, ...], "Those that gateways had within the last week, and that none reports any more"
    ] = ()
    allows_return_prefixes: Annotated[
        bool, "Whether all its gateways know every address of a prefix, and not only the first"
    ] = False


@dataclass(frozen=True, slots=True)
class BackendPlan:
    """What a balancer must do with the backends of a service, each given as IP:PORT."""

    targets: Annotated[tuple[str, ...], "Those that get new sessions; empty only if all are drained or disabled"]
    ending: Annotated[frozenset[str], "Those whose sessions must move. All others keep theirs"]
    out_of_service: Annotated[Mapping[str, BackendState], "Those that are disabled, drained, or draining themselves"]


@dataclass(frozen=True, slots=True)
class BackendChange:
    """What a request did to one backend of a service."""

    service: str
    address: Annotated[str, "IP:PORT"]
    state: Annotated[BackendState, "`disabled` for a repeated drain whose deadline has passed"]
    previous_state: BackendState
    changed: Annotated[bool, "Whether its state, reason, owner or deadline has changed"]
    deadline_ms: Annotated[int, "Time at which its drain becomes, or became, `disabled` (Unix ms); 0 if none"] = 0


@dataclass(frozen=True, slots=True)
class BackendChanges:
    """The result of a request that drains, disables or enables backends."""

    changed: Annotated[bool, "Whether any backend has changed"]
    services: Annotated[tuple[str, ...], "The services to which the request applied"]
    backends: Annotated[tuple[BackendChange, ...], "One item for each backend in each of these services"]


def describe_usage(sessions: int | None, connections: int | None) -> str:
    """Returns a text such as "3 sessions and 1 connection"."""
    return " and ".join(
        f"an unknown number of {noun}s" if count is None else f"{count:,} {noun}{'s' * (count != 1)}"
        for count, noun in ((sessions, "session"), (connections, "connection"))
    )


def describe_failures(backend: BackendStatus) -> str:
    """Returns who reports a backend as failing, and why. The backend must have a failure."""
    first = backend.failures[0]
    others = f" and {backend.failing - 1} more" if backend.failing > 1 else ""
    return (
        f"{backend.failing} of {backend.observers} observers report a failure ({first.balancer}{others}: {first.cause})"
    )


@dataclass(frozen=True, slots=True)
class SessionCounts:
    """A recent number of each backend's stored sessions, by which a balancer spreads new ones."""

    counts: Mapping[Backend, int] | None
    """None if the node has not counted them yet. A backend without sessions is omitted."""
    refresh_after_s: float
    """The time after which the balancer may repeat its request."""
