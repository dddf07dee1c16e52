"""The roles of a gateway, and its rights over the connections that gateways exchange (scope.py). PURE."""

from __future__ import annotations

from enum import Enum, StrEnum


class Install(StrEnum):
    """The time at which the agent installs the other gateways' flows in the kernel."""

    ALWAYS = "always"
    """When they are written, because all gateways forward at the same time."""
    ON_TAKEOVER = "on-takeover"


class Role(Enum):
    TOLD = "a command has made it active"
    WHOLE = "it has all virtual addresses"
    PARTLY = "it has some of the virtual addresses"
    BESIDE = "all gateways forward at the same time: --install always, without virtual addresses"
    UNTOLD = "no virtual address is configured, and no command was received: packets may pass it"
    READY = "other gateways have the virtual addresses, but packets may pass it, too: --install always"
    STANDBY = "other gateways have the virtual addresses"

    @property
    def is_active(self) -> bool:
        """Whether this gateway has traffic that it takes over from others."""
        return self in (Role.TOLD, Role.WHOLE, Role.PARTLY)

    @property
    def is_alone(self) -> bool:
        """Whether all packets pass this gateway, so that no other gateway has newer records of a connection."""
        return self in (Role.TOLD, Role.WHOLE)

    @property
    def installs(self) -> bool:
        """Whether it creates entries from other gateways' records. Every role changes and deletes existing entries."""
        return self not in (Role.UNTOLD, Role.STANDBY)

    @property
    def ends(self) -> bool:
        """Whether it writes the end of a connection whose entry has left this kernel. Without this right it does so
        only if packets of the connection have arrived since it got its role."""
        return self not in (Role.READY, Role.STANDBY)
