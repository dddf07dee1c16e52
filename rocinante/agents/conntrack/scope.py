"""Selects the connections that a gateway exchanges with the cluster, by the host's addresses and the user's options.
PURE.

Gateways exchange the connections that they forward and that another gateway could continue, unless the user excludes
them. It depends on which of the virtual addresses this host has, and which of its other addresses do not move with
them. The operator need not name each address that moves. So another address counts as *staying* only if the host had it
well before the virtual addresses, or has it without them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Protocol

from rocinante.agents.conntrack.bounds import TOGETHER_S
from rocinante.agents.conntrack.entry import Entry
from rocinante.flows import FlowFilter

_MULTICAST_V4 = 0xE0
"""From this first byte on, addresses are not forwarded as connections: multicast, reserved, broadcast."""
_MULTICAST_V6 = 0xFF


@dataclass(slots=True)
class Scope:
    """The connections that a gateway exchanges. `virtual`: addresses that move between the gateways. They count as each
    gateway's own."""

    virtual: frozenset[bytes] = frozenset()
    only: FlowFilter = field(default_factory=FlowFilter)
    without: Sequence[FlowFilter] = ()
    """Flows that match any of these filters are left out."""
    zone: int | None = None
    """The zone of this kernel that a group's gateways share; None: all zones."""
    own: frozenset[bytes] = frozenset()
    """The host's own addresses, with the virtual ones; set by `know`."""
    held: frozenset[bytes] = frozenset()
    """The virtual addresses that the host has."""
    staying: frozenset[bytes] = frozenset()
    """The host's addresses that do not move with the virtual ones, as far as is known."""
    _chooses: bool = field(init=False)

    def __post_init__(self) -> None:
        self._chooses = bool(self.without) or not self.only.is_empty

    def know(self, addresses: frozenset[bytes], staying: frozenset[bytes] = frozenset()) -> None:
        """Sets the present addresses of this host, and the staying ones (see `Scope.staying`)."""
        self.own, self.held = addresses | self.virtual, addresses & self.virtual
        self.staying = staying - self.virtual

    @property
    def has_all(self) -> bool:
        """Whether the host has all virtual addresses, and there are some."""
        return bool(self.virtual) and self.held == self.virtual

    def exchanges(self, entry: Entry) -> bool:
        """Whether gateways exchange the connection. They exchange none that ends at this host, as its client or its
        server (the host that answers after all translation). They exchange none either whose source is translated to an
        address that stays on this host, as `masquerade` does, because no other gateway can continue it. A record does
        not show whether its connection ends at another gateway, which does not matter: this one only forwards it."""
        own, answering, wanted = self.own, entry.reply_source, entry.destination
        if entry.source in own or answering in own or not answering:
            return False
        if wanted[0] >= _MULTICAST_V4 if len(wanted) == 4 else wanted[0] == _MULTICAST_V6:
            return False
        return entry.reply_destination not in self.staying

    def is_elsewhere(self, entry: Entry) -> bool:
        """Whether the connection's answers are sent to a virtual address that this host does not have."""
        return entry.reply_destination in self.virtual and entry.reply_destination not in self.held

    def chooses(self, key: bytes) -> bool:
        """Whether the user's options select this flow."""
        if self.zone is not None and int.from_bytes(key[:2]) != self.zone:
            return False
        if not self._chooses:
            return True
        return self.only.matches(key, b"", "") and not any(each.matches(key, b"", "") for each in self.without)


class HostAddresses(Protocol):
    """This host's addresses (addresses.py)."""

    here: frozenset[bytes]
    went: frozenset[bytes]
    """Addresses that were removed between the last two calls of `read`, even if the host has them again."""

    def fileno(self) -> int: ...

    def read(self) -> None:
        """Applies the changes that have arrived to `here` and `went`."""

    def had_for_s(self, addresses: frozenset[bytes]) -> float:
        """Returns the seconds since the host got the last one of these addresses."""

    def close(self) -> None: ...


class Moving:
    """Keeps the addresses in `scope` up to date. `staying`: the staying addresses that an earlier agent on this host
    found."""

    def __init__(self, scope: Scope, addresses: HostAddresses, staying: frozenset[bytes] = frozenset()) -> None:
        self._scope, self._addresses = scope, addresses
        scope.staying = staying
        self._left_s = -inf
        """The time at which the host lost its last virtual address, by the caller's clock."""
        self.went = False
        """Whether virtual addresses were removed since the last call of `look`, even if the host has them again."""

    def look(self, now_s: float) -> None:
        """Reads the host's present addresses, and updates `scope`."""
        self._addresses.read()
        scope, here, had_any = self._scope, self._addresses.here, bool(self._scope.held)
        scope.know(here, scope.staying & here)
        if had_any and not scope.held:
            self._left_s = now_s
        self.went = bool(scope.virtual & self._addresses.went)

    def had_for_s(self) -> float:
        """Returns the seconds since the host got its last virtual address."""
        return self._addresses.had_for_s(self._scope.virtual)

    def find_staying(self, now_s: float, *, at_start: bool = False) -> bool:
        """Searches for further staying addresses. Returns whether it found any. `at_start`: the agent has just been
        started."""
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
