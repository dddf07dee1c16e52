"""The roles of a gateway, and what each role may do with replicated connections (scope.py). Performs no I/O."""

from __future__ import annotations

from enum import Enum, StrEnum


class Install(StrEnum):
    """When the agent installs the flows of other gateways in the kernel (`--install`)."""

    ALWAYS = "always"
    """Install flows as soon as they are written, because all gateways forward traffic concurrently."""
    ON_TAKEOVER = "on-takeover"


class Role(Enum):
    """The failover role of a gateway, which determines whether it installs remote flows and ends connections."""
    TOLD = "made active by the takeover command"
    WHOLE = "holds all virtual addresses"
    PARTLY = "holds some of the virtual addresses"
    BESIDE = "all gateways forward concurrently (--install always, no virtual addresses)"
    UNTOLD = "may forward traffic, but has no virtual address configured and has received no command"
    READY = "other gateways hold the virtual addresses, but this one may also forward traffic (--install always)"
    STANDBY = "other gateways hold the virtual addresses"

    @property
    def is_active(self) -> bool:
        """Whether this gateway carries traffic that it takes over from other gateways."""
        return self in (Role.TOLD, Role.WHOLE, Role.PARTLY)

    @property
    def is_alone(self) -> bool:
        """Whether all traffic passes through this gateway, so that no other gateway has newer records of a
        connection."""
        return self in (Role.TOLD, Role.WHOLE)

    @property
    def installs(self) -> bool:
        """Whether the gateway creates conntrack entries from remote records. All roles update and delete existing
        entries."""
        return self not in (Role.UNTOLD, Role.STANDBY)

    @property
    def ends(self) -> bool:
        """Whether the gateway writes the end of a connection whose local entry was removed. Other roles do so only if
        they have seen packets of the connection since assuming the role."""
        return self not in (Role.READY, Role.STANDBY)
