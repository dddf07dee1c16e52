"""Selects the connections that a gateway replicates, based on the host's addresses and the configured filters. Performs
no I/O.

A gateway replicates the connections that it forwards and that another gateway could continue, unless a filter excludes
them. This depends on which virtual addresses the host holds, and on which of its other addresses do not move with them.
The operator need not list every address that moves, so another address counts as *static* only if the host had it well
before the virtual addresses, or has it without them."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Protocol

from rocinante.agents.conntrack.constants import ADDRESS_MOVE_WINDOW_S
from rocinante.agents.conntrack.entry import PROBE_ZONE, ConntrackEntry
from rocinante.flows import FlowFilter

_MULTICAST_V4_FIRST_OCTET = 0xE0
"""Lowest first octet of the IPv4 addresses that are not forwarded as connections: multicast, reserved and broadcast."""
_MULTICAST_V6 = 0xFF


@dataclass(slots=True)
class ReplicationScope:
    """Defines which connections a gateway replicates.

    `virtual` holds the addresses that move between gateways. Every gateway treats them as local addresses."""

    virtual: frozenset[bytes] = frozenset()
    include: FlowFilter = field(default_factory=FlowFilter)
    exclude: Sequence[FlowFilter] = ()
    """Flows that match any of these filters are not replicated."""
    zone: int | None = None
    """The conntrack zone that the gateways of a group replicate, or None for all zones."""
    local_addresses: frozenset[bytes] = frozenset()
    """The host's addresses plus all virtual addresses. Set by `set_addresses`."""
    held_virtual: frozenset[bytes] = frozenset()
    """The virtual addresses that the host currently holds."""
    static_addresses: frozenset[bytes] = frozenset()
    """The host's addresses that are known not to move with the virtual addresses."""
    return_addresses: frozenset[bytes] = frozenset()
    """The sources of the flows that this gateway balances. With them, it may see only one direction of a flow."""
    has_filters: bool = field(init=False)

    def __post_init__(self) -> None:
        self.has_filters = bool(self.exclude) or not self.include.is_empty

    def set_addresses(self, addresses: frozenset[bytes], static_addresses: frozenset[bytes] = frozenset()) -> None:
        """Sets the host's current addresses, and those of them that are known to be static."""
        self.local_addresses, self.held_virtual = addresses | self.virtual, addresses & self.virtual
        self.static_addresses = static_addresses - self.virtual

    @property
    def holds_all_virtual_addresses(self) -> bool:
        """Whether virtual addresses are configured and the host holds all of them."""
        return bool(self.virtual) and self.held_virtual == self.virtual

    def is_replicated(self, entry: ConntrackEntry) -> bool:
        """Returns whether the connection's addresses make it eligible for replication.

        Connections that originate or terminate at this host (after NAT) are not replicated. Neither are those whose
        source is translated to a static address, as with `masquerade`, because no other gateway could continue them. A
        record does not show whether its connection terminates at another gateway, but that is harmless because this
        gateway only forwards it."""
        local_addresses = self.local_addresses
        responder = entry.reply_source
        destination = entry.destination
        if entry.source in local_addresses or responder in local_addresses or not responder:
            return False
        if destination[0] >= _MULTICAST_V4_FIRST_OCTET if len(destination) == 4 else destination[0] == _MULTICAST_V6:
            return False
        return entry.reply_destination not in self.static_addresses and entry.zone != PROBE_ZONE

    def is_routed_elsewhere(self, entry: ConntrackEntry) -> bool:
        """Returns whether the connection's replies go to a virtual address that this host does not hold."""
        return entry.reply_destination in self.virtual and entry.reply_destination not in self.held_virtual

    def matches_filters(self, key: bytes) -> bool:
        """Returns whether a flow key matches the configured zone and the include and exclude filters."""
        if self.zone is not None and int.from_bytes(key[:2]) != self.zone:
            return False
        if not self.has_filters:
            return True
        return self.include.matches(key, b"", "") and not any(
            flow_filter.matches(key, b"", "") for flow_filter in self.exclude
        )


class HostAddresses(Protocol):
    """A source of this host's current IP addresses, implemented by `AddressMonitor`."""

    current: frozenset[bytes]
    removed: frozenset[bytes]
    """Addresses that were removed between the last two calls of `read`, even if they have since been added again."""

    def fileno(self) -> int: ...

    def read(self) -> None:
        """Applies pending address changes to `current` and `removed`."""

    def get_age_s(self, addresses: frozenset[bytes]) -> float:
        """Returns the number of seconds since the newest of `addresses` was added to the host."""

    def close(self) -> None: ...


class VirtualAddressTracker:
    """Keeps the addresses in `scope` up to date as virtual addresses move. `static_addresses` are those that a previous
    agent on this host found."""

    def __init__(
        self, scope: ReplicationScope, addresses: HostAddresses, static_addresses: frozenset[bytes] = frozenset()
    ) -> None:
        self._scope, self._addresses = scope, addresses
        scope.static_addresses = static_addresses
        self._released_at_s = -inf
        """Time, on the caller's clock, at which the host lost its last virtual address."""
        self.lost_virtual = False
        """Whether the last `refresh` saw a virtual address removed, even if it has since been added again."""

    def refresh(self, now_s: float) -> None:
        """Reads the host's current addresses and updates the scope."""
        self._addresses.read()
        scope = self._scope
        current = self._addresses.current
        held_any = bool(self._scope.held_virtual)
        scope.set_addresses(current, scope.static_addresses & current)
        if held_any and not scope.held_virtual:
            self._released_at_s = now_s
        self.lost_virtual = bool(scope.virtual & self._addresses.removed)

    def get_virtual_address_age_s(self) -> float:
        """Returns the number of seconds since the host most recently acquired a virtual address."""
        return self._addresses.get_age_s(self._scope.virtual)

    def detect_static_addresses(self, now_s: float, *, at_start: bool = False) -> bool:
        """Detects additional static addresses, and returns whether it found any. `at_start` means that the agent has
        just started."""
        scope = self._scope
        current = self._addresses.current
        get_age_s = self._addresses.get_age_s
        if not scope.virtual:
            return False
        min_age_s = -inf if at_start else ADDRESS_MOVE_WINDOW_S
        if scope.held_virtual:
            min_age_s = ADDRESS_MOVE_WINDOW_S + max(get_age_s(frozenset({address})) for address in scope.held_virtual)
        elif now_s - self._released_at_s < ADDRESS_MOVE_WINDOW_S:
            return False
        candidates = current - scope.virtual - scope.static_addresses
        detected = {address for address in candidates if get_age_s(frozenset({address})) > min_age_s}
        scope.set_addresses(current, scope.static_addresses | detected)
        return bool(detected)
