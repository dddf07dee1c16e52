"""The interface between replication and the balancer on the same gateway (agents/gateway)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from operator import attrgetter
from typing import Final, Protocol

from rocinante.agents.conntrack.dump_decoder import ClosedEntries
from rocinante.agents.conntrack.entry import ConntrackEntry

Route = tuple[int, bytes, int, bytes, int]
"""The protocol, a frontend's address and port, and a backend's address and port."""
get_route: Final = attrgetter("protocol", "destination", "destination_port", "reply_source", "reply_source_port")
"""Returns the `Route` of a conntrack entry."""


class ScanObserver(Protocol):
    """Gets the entries of one table scan, so that the balancer needs no dump of its own."""

    @property
    def closed(self) -> ClosedEntries | None:
        """Counts the entries that the scan skips, if the observer needs that."""

    def add(self, entries: Iterable[ConntrackEntry]) -> None: ...


class LocalBalancer(Protocol):
    """Runs on other threads, so each member must be thread-safe."""

    @property
    def deleter_port(self) -> int:
        """The netlink port ID in the events of its own deletions."""

    @property
    def ending_routes(self) -> Set[Route]:
        """The routes whose flows it cuts because of an operator's command."""

    def reset_connections(self, deleted: Sequence[ConntrackEntry]) -> None:
        """Resets the open TCP connections of its services among these, which have been cut."""

    def take_unattended_closes(self) -> Mapping[tuple[object, ...], float]:
        """Returns the monotonic time of the FINs and RSTs that have passed while no agent ran, by their tuple."""

    def is_balanced(self, entry: ConntrackEntry, /) -> bool:
        """Returns whether an entry belongs to one of its services, so that it counts the entry itself."""

    def observe_scan(self) -> ScanObserver | None:
        """Returns the observer for a scan that begins now."""

    def finish_scan(self, observer: ScanObserver) -> None:
        """Notes that an observer has had all entries."""


class NoBalancer:
    """The `LocalBalancer` of a gateway without services."""

    deleter_port = 0
    ending_routes = frozenset[Route]()

    def reset_connections(self, deleted: Sequence[ConntrackEntry]) -> None:
        """Does nothing, because only the clients of services are reset."""

    def take_unattended_closes(self) -> Mapping[tuple[object, ...], float]:
        return {}

    def is_balanced(self, _entry: ConntrackEntry, /) -> bool:
        return False

    def observe_scan(self) -> ScanObserver | None:
        return None

    def finish_scan(self, observer: ScanObserver) -> None:
        """Is never called, because there is no observer."""


NO_BALANCER: Final = NoBalancer()
