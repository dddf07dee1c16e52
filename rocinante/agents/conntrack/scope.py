"""Selects the connections that a gateway replicates, based on the host's addresses and the configured filters. Performs
no I/O.

A gateway replicates the connections that it forwards and that another gateway could continue, unless a filter excludes
them. This depends on which virtual addresses the host holds, and on which of its other addresses do not move with them.
The operator need not list every address that moves, so another address counts as *static* only if the host had it well
before the virtual addresses, or has it without them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Protocol

from rocinante.agents.conntrack.bounds import TOGETHER_S
from rocinante.agents.conntrack.entry import Entry
from rocinante.flows import FlowFilter

_MULTICAST_V4 = 0xE0
"""Lowest first octet of the IPv4 addresses that are not forwarded as connections: multicast, reserved and broadcast."""
_MULTICAST_V6 = 0xFF


@dataclass(slots=True)
class Scope:
    """Defines which connections a gateway replicates.

    `virtual` holds the addresses that move between gateways. Every gateway treats them as local addresses."""

    virtual: frozenset[bytes] = frozenset()
    only: FlowFilter = field(default_factory=FlowFilter)
    without: Sequence[FlowFilter] = ()
    """Flows that match any of these filters are not replicated."""
    zone: int | None = None
    """The conntrack zone that the gateways of a group replicate, or None for all zones."""
    own: frozenset[bytes] = frozenset()
    """The host's addresses plus all virtual addresses. Set by `set_addresses`."""
    held: frozenset[bytes] = frozenset()
    """The virtual addresses that the host currently holds."""
    staying: frozenset[bytes] = frozenset()
    """The host's addresses that are known not to move with the virtual addresses."""
    _chooses: bool = field(init=False)

    def __post_init__(self) -> None:
        self._chooses = bool(self.without) or not self.only.is_empty

    def know(self, addresses: frozenset[bytes], staying: frozenset[bytes] = frozenset()) -> None:
        """Sets the host's current addresses, and those of them that are known to be static."""
        self.own, self.held = addresses | self.virtual, addresses & self.virtual
        self.staying = staying - self.virtual

    @property
    def has_all(self) -> bool:
        """Whether virtual addresses are configured and the host holds all of them."""
        return bool(self.virtual) and self.held == self.virtual

    def exchanges(self, entry: Entry) -> bool:
        """Returns whether the connection's addresses make it eligible for replication.

        Connections that originate or terminate at this host (after NAT) are not replicated. Neither are those whose
        source is translated to a static address, as with `masquerade`, because no other gateway could continue them. A
        record does not show whether its connection terminates at another gateway, but that is harmless because this
        gateway only forwards it."""
        own, answering, wanted = self.own, entry.reply_source, entry.destination
        if entry.source in own or answering in own or not answering:
            return False
        if wanted[0] >= _MULTICAST_V4 if len(wanted) == 4 else wanted[0] == _MULTICAST_V6:
            return False
        return entry.reply_destination not in self.staying

    def is_elsewhere(self, entry: Entry) -> bool:
        """Returns whether the connection's replies go to a virtual address that this host does not hold."""
        return entry.reply_destination in self.virtual and entry.reply_destination not in self.held

    def chooses(self, key: bytes) -> bool:
        """Returns whether a flow key matches the configured zone and the include and exclude filters."""
        if self.zone is not None and int.from_bytes(key[:2]) != self.zone:
            return False
        if not self._chooses:
            return True
        return self.only.matches(key, b"", "") and not any(each.matches(key, b"", "") for each in self.without)


class HostAddresses(Protocol):
    """A source of this host's current IP addresses, implemented by `AddressMonitor`."""

    here: frozenset[bytes]
    went: frozenset[bytes]
    """Addresses that were removed between the last two calls of `read`, even if they have since been added again."""

    def fileno(self) -> int: ...

    def read(self) -> None:
        """Applies pending address changes to `current` and `removed`."""

    def had_for_s(self, addresses: frozenset[bytes]) -> float:
        """Returns the number of seconds since the newest of `addresses` was added to the host."""

    def close(self) -> None: ...


class Moving:
    """Keeps the addresses in `scope` up to date as virtual addresses move. `static_addresses` are those that a previous
    agent on this host found."""

    def __init__(self, scope: Scope, addresses: HostAddresses, staying: frozenset[bytes] = frozenset()) -> None:
        self._scope, self._addresses = scope, addresses
        scope.staying = staying
        self._left_s = -inf
        """Time, on the caller's clock, at which the host lost its last virtual address."""
        self.went = False
        """Whether the last `refresh` saw a virtual address removed, even if it has since been added again."""

    def look(self, now_s: float) -> None:
        """Reads the host's current addresses and updates the scope."""
        self._addresses.read()
        scope, here, had_any = self._scope, self._addresses.here, bool(self._scope.held)
        scope.know(here, scope.staying & here)
        if had_any and not scope.held:
            self._left_s = now_s
        self.went = bool(scope.virtual & self._addresses.went)

    def had_for_s(self) -> float:
        """Returns the number of seconds since the host most recently acquired a virtual address."""
        return self._addresses.had_for_s(self._scope.virtual)

    def find_staying(self, now_s: float, *, at_start: bool = False) -> bool:
        """Detects additional static addresses, and returns whether it found any. `at_start` means that the agent has
        just started."""
        scope, here, had_for_s = self._scope, self._addresses.here, self._addresses.had_for_s
        if not scope.virtual:
            return False
        before_s = -inf if at_start else TOGETHER_S
        if scope.held:
            before_s = TOGETHER_S + max(had_for_s(frozenset({each})) for each in scope.held)
        elif now_s - self._left_s < TOGETHER_S:
            return False
        others = here - scope.virtual - scope.staying
        found = {each for each in others if had_for_s(frozenset({each})) > before_s}
        scope.know(here, scope.staying | found)
        return bool(found)
