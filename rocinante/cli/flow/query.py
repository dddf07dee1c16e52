"""Queries the flows that match the filters on a command line.

The server-side filter matches addresses and ports independently, at either endpoint of a flow. `--source`,
`--destination` and `--address IP:PORT` are stricter, so for these the cluster returns a superset that is then filtered
on the client."""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from rocinante.client import Client, FlowChange, FlowCounts, FlowEntry, FlowSelection
from rocinante.client.types import FlowCount
from rocinante.flows import FlowError, FlowRecord, FlowTuple, format_address, parse_endpoint, unpack_key
from rocinante.flows.filter import NetworkPrefix, parse_networks
from rocinante.flows.session import is_status_key
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.limits import FLOW_LIST_RECORDS_MAX

_SORT_KEYS: Final[Mapping[str, Callable[[FlowRecord], int]]] = {
    "bytes": lambda record: -(record.bytes_original + record.bytes_reply),
    "packets": lambda record: -(record.packets_original + record.packets_reply),
    "updated": lambda record: -record.updated_ms,
    "expires": lambda record: record.deadline_ms or NO_DEADLINE,
}
"""Client-side sort keys for the orders that `flows.first` supports."""


class EndpointFilter(NamedTuple):
    """A filter for one endpoint of a flow: an address, a network, or an address with a port."""

    address: str
    """The address or network to use in the server-side filter."""
    networks: tuple[NetworkPrefix, ...]
    port: int | None

    @classmethod
    def parse(cls, text: str, field: str) -> EndpointFilter:
        """Parses IP, NETWORK, IP:PORT or [IPv6]:PORT into a filter. Raises FlowError."""
        try:
            return cls(text, parse_networks(text, field), None)
        except FlowError:
            if text.count(":") != 1 and "]:" not in text:
                raise
        address, port = parse_endpoint(text, field)
        return cls(format_address(address), parse_networks(format_address(address), field), port)

    def matches(self, address: bytes, port: int) -> bool:
        return self.port in (None, port) and any(network.contains(address) for network in self.networks)


@dataclass(frozen=True, slots=True)
class FlowQuery:
    """A server-side flow filter combined with client-side endpoint filters. A flow must match at least one filter in
    each non-empty group."""

    selection: FlowSelection
    sources: Sequence[EndpointFilter] = ()
    destinations: Sequence[EndpointFilter] = ()
    either_endpoint: Sequence[EndpointFilter] = ()

    @property
    def needs_client_filter(self) -> bool:
        """Whether the server-side filter (`selection`) matches more flows than requested, so that the client must also
        filter the results."""
        return bool(self.sources or self.destinations or self.either_endpoint)

    def with_origin(self, origin: str) -> FlowQuery:
        return replace(self, selection=replace(self.selection, origin=origin))

    def matches(self, flow: FlowTuple) -> bool:
        source, destination = (flow.source, flow.source_port), (flow.destination, flow.destination_port)
        groups = (
            (self.sources, [source]),
            (self.destinations, [destination]),
            (self.either_endpoint, [source, destination]),
        )
        return all(
            any(endpoint_filter.matches(*endpoint) for endpoint_filter in group for endpoint in endpoints)
            for group, endpoints in groups
            if group
        )

    def iter_entries(self, client: Client, *, stale: bool = False) -> Iterator[FlowEntry]:
        entries = client.flows.list(self.selection, stale=stale)
        return (
            (entry for entry in entries if self.matches(entry.record.original)) if self.needs_client_filter else entries
        )

    def count_flows(self, client: Client, *, stale: bool = False) -> int:
        if self.needs_client_filter:
            return sum(1 for _ in self.iter_entries(client, stale=stale))
        return client.flows.count(self.selection, stale=stale).flows

    def count_by_backend(self, client: Client, *, stale: bool = False) -> FlowCounts:
        """Counts the matching flows by backend and TCP state."""
        if not self.needs_client_filter:
            return client.flows.count(self.selection, by_backend=True, by_tcp_state=True, stale=stale)
        records = (entry.record for entry in self.iter_entries(client, stale=stale))
        groups = Counter((record.tcp_state, record.backend, record.backend_name) for record in records)
        counts = (FlowCount(flows, state, backend, name) for (state, backend, name), flows in groups.most_common())
        return FlowCounts(groups.total(), tuple(counts))

    def list_sorted(self, client: Client, order: str, limit: int, *, stale: bool = False) -> Sequence[FlowEntry]:
        """Returns the first `limit` flows in a sort order, or all of them if `limit` is 0. Like a node's ranking, the
        result omits the records of backends."""
        if 0 < limit <= FLOW_LIST_RECORDS_MAX and not self.needs_client_filter:
            return client.flows.first(order, self.selection, limit=limit, stale=stale)
        listed = self.iter_entries(client, stale=stale)
        entries = (entry for entry in listed if not is_status_key(entry.record.key, with_listings=True))

        def get_rank(entry: FlowEntry) -> int:
            return _SORT_KEYS[order](entry.record)

        return heapq.nsmallest(limit, entries, key=get_rank) if limit else sorted(entries, key=get_rank)

    def filter_changes(self, watch: Iterable[FlowChange]) -> Iterator[FlowChange]:
        """Yields the watch events that match the query. A removal event does not say which endpoint was the source, so
        it matches in either direction."""
        for change in watch:
            if not (self.needs_client_filter and (change.flows or change.keys)):
                yield change
                continue
            flows = tuple(entry for entry in change.flows if self.matches(entry.record.original))
            keys = tuple(
                key
                for key in change.keys
                if self.matches(unpack_key(key)) or self.matches(unpack_key(key, reverse=True))
            )
            if flows or keys:
                yield replace(change, flows=flows, keys=keys)
