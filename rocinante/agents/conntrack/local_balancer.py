"""The interface between replication and the balancer on the same gateway (agents/gateway)."""

from collections.abc import Iterable, Mapping, Sequence, Set
from operator import attrgetter
from typing import Final, Protocol

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.message_decoder import ClosedEntries

Route = tuple[int, bytes, int, bytes, int]
"""The protocol, a frontend's address and port, and a backend's address and port."""
get_route: Final = attrgetter("protocol", "destination", "destination_port", "reply_source", "reply_source_port")
"""Returns the `Route` of a conntrack entry."""


class ScanObserver(Protocol):
    """Gets the entries of one table scan, so that the balancer needs no dump of its own."""

    @property
    def closed(self) -> ClosedEntries | None:
        """Counts the entries that the scan skips, if the observer needs that."""

    @property
    def needs_dump(self) -> bool:
        """Whether the observer needs every entry as the kernel has it. Otherwise it may get only those of the open
        flows that are replicated, and some of them without counters."""

    def add(self, entries: Iterable[ConntrackEntry]) -> None: ...


class LocalBalancer:
    """The members describe a gateway without services. A subclass runs on other threads, so it must be thread-safe."""

    deleter_port = 0
    """The netlink port ID in the events of its own deletions."""
    ending_routes: Set[Route] = frozenset()
    """The routes whose flows it cuts on all gateways, even during their handshake."""

    def reset_connections(self, deleted: Sequence[ConntrackEntry]) -> None:
        """Resets the open TCP connections of its services among these, which have been cut."""

    def take_unattended_closes(self) -> Mapping[tuple[object, ...], float]:
        """Returns the monotonic time of the FINs and RSTs that have passed while no agent ran, by their tuple."""
        return {}

    def is_balanced(self, _entry: ConntrackEntry, /) -> bool:
        """Returns whether an entry belongs to one of its services, so that it counts the entry itself."""
        return False

    def observe_scan(self) -> ScanObserver | None:
        """Returns the observer for a scan that begins now."""
        return None

    def finish_scan(self, observer: ScanObserver) -> None:
        """Notes that an observer has had all entries."""
