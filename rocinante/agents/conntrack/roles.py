"""The roles of a gateway, and what each role may do with replicated connections (replication_scope.py). Performs no
I/O."""

from enum import Enum, StrEnum
from functools import cached_property


class InstallMode(StrEnum):
    """When the agent installs the flows of other gateways in the kernel (`--install`)."""

    ALWAYS = "always"
    """Install flows as soon as they are written, because all gateways forward traffic concurrently."""
    ON_TAKEOVER = "on-takeover"


class GatewayRole(Enum):
    """The failover role of a gateway, which determines whether it installs remote flows and ends connections."""

    FORCED_ACTIVE = "made active by the takeover command"
    ACTIVE = "holds all virtual addresses"
    PARTIALLY_ACTIVE = "holds some of the virtual addresses"
    ACTIVE_ACTIVE = "all gateways forward concurrently (--install always, no virtual addresses)"
    UNMANAGED = "may forward traffic, but has no virtual address configured and has received no command"
    HOT_STANDBY = "other gateways hold the virtual addresses, but this one may also forward traffic (--install always)"
    STANDBY = "other gateways hold the virtual addresses"

    @cached_property
    def is_active(self) -> bool:
        """Whether this gateway carries traffic that it takes over from other gateways."""
        return self in (GatewayRole.FORCED_ACTIVE, GatewayRole.ACTIVE, GatewayRole.PARTIALLY_ACTIVE)

    @cached_property
    def is_sole_forwarder(self) -> bool:
        """Whether all traffic passes through this gateway, so that no other gateway has newer records of a
        connection."""
        return self in (GatewayRole.FORCED_ACTIVE, GatewayRole.ACTIVE)

    @cached_property
    def installs_flows(self) -> bool:
        """Whether the gateway creates conntrack entries from remote records. All roles update and delete existing
        entries."""
        return self not in (GatewayRole.UNMANAGED, GatewayRole.STANDBY)

    @cached_property
    def is_standby(self) -> bool:
        """Whether other gateways hold the virtual addresses. A standby ends no record of an open connection."""
        return self in (GatewayRole.HOT_STANDBY, GatewayRole.STANDBY)
