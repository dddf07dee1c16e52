"""Lists and deletes the conntrack entries of given frontends, with as much of the filtering as possible in the kernel.

The kernel's filter never gets an IPv6 address, because many kernels invert that comparison."""

import errno
import os
import socket
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack import netlink, request_encoder
from rocinante.agents.conntrack.ctnetlink import open_netfilter_socket, read_queued
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import CT_DELETE, CT_GET
from rocinante.agents.conntrack.local_balancer import get_route
from rocinante.agents.conntrack.message_decoder import ClosedEntries, EntryDecoder
from rocinante.agents.conntrack.netlink import encode_attribute, encode_nested
from rocinante.agents.errors import AgentError
from rocinante.agents.gateway import constants
from rocinante.backends.settings import Frontend, Protocol

_CTA_FILTER: Final = 25
_SOURCE_ADDRESS: Final = 0x01
_DESTINATION_ADDRESS: Final = 0x02
_PROTOCOL: Final = 0x08
_SOURCE_PORT: Final = 0x10
_DESTINATION_PORT: Final = 0x20


class EntryFilter(NamedTuple):
    """The entries that lead from an address and port to a target. An empty address or port 0 matches any. A complete
    filter equals the `Route` of its entries."""

    protocol: int
    address: bytes
    port: int
    target_address: bytes = b""
    target_port: int = 0


def make_filter(frontend: Frontend) -> EntryFilter:
    protocol = socket.IPPROTO_TCP if frontend.protocol is Protocol.TCP else socket.IPPROTO_UDP
    return EntryFilter(protocol, frontend.address.address, frontend.address.port)


class FilteredTable:
    """Access to parts of the conntrack table. The methods block, and raise DataPlaneError."""

    def __init__(self) -> None:
        self._socket = open_netfilter_socket()
        self.port: int = self._socket.getsockname()[0]
        """The netlink port ID in the events of this object's deletions."""

    def list_entries(
        self, filters: Collection[EntryFilter], *, skips_closed: bool = False, closed: ClosedEntries | None = None
    ) -> Iterator[ConntrackEntry]:
        """Returns every entry that matches one of the filters, and possibly others. `EntryDecoder.decode_dump`
        describes the other arguments."""
        return self._decode(self._dump(filters), skips_closed=skips_closed, closed=closed)

    def delete_matching(self, filters: Collection[EntryFilter]) -> list[ConntrackEntry]:
        """Deletes and returns the entries that match one of the filters, which must have all fields.

        A filtered flush removes 100,000 entries about three times as soon as deletions by tuple, which need the decoded
        dump first."""
        datagrams = list(self._dump(filters))
        flushed = set()
        if len(filters) <= constants.FILTERED_FLUSHES_MAX:
            flushed = {item for item in filters if len(item.address) == 4 and self._flush(item)}
        matches: dict[tuple[object, ...], list[ConntrackEntry]] = {item: [] for item in filters}
        for entry in self._decode(datagrams):
            if (route := get_route(entry)) in matches:
                matches[route].append(entry)
        self.delete([entry for item, entries in matches.items() if item not in flushed for entry in entries])
        return [entry for entries in matches.values() for entry in entries]

    def delete(self, entries: Sequence[ConntrackEntry]) -> None:
        # Encoding everything first keeps it from competing with the agent's handling of the events.
        requests = [request_encoder.encode_delete(entry) for entry in entries]
        for start in range(0, len(requests), constants.DELETIONS_PER_SEND):
            errors = self._send(b"".join(requests[start : start + constants.DELETIONS_PER_SEND]))
            for error in errors - {errno.ENOENT}:  # only entries that have expired since the dump
                raise DataPlaneError(f"cannot delete conntrack entries: {os.strerror(error)}")

    def close(self) -> None:
        self._socket.close()

    def _flush(self, item: EntryFilter) -> bool:
        """Returns whether the kernel supports the request. An older one rejects its incomplete tuples."""
        return not self._send(encode_filter_request(CT_DELETE, 0, socket.AF_INET, item))

    def _send(self, requests: bytes) -> set[int]:
        """Sends requests, and returns their errors."""
        try:
            self._socket.send(requests)
            return {code for datagram in read_queued(self._socket) for code, _ in netlink.iter_errors(datagram)}
        except OSError as error:
            raise DataPlaneError(f"cannot delete conntrack entries: {error.strerror}") from None

    def _dump(self, filters: Collection[EntryFilter]) -> Iterator[bytes]:
        try:
            with closing(open_netfilter_socket()) as sock:
                for family, item in merge_filters(filters):
                    sock.send(encode_filter_request(CT_GET, netlink.DUMP, family, item))
                    datagram = b""
                    for datagram in read_queued(sock):
                        yield datagram
                    _check_dump_end(datagram)
        except (AgentError, OSError, netlink.MalformedMessage) as error:
            raise DataPlaneError(f"cannot read the conntrack table: {error}") from None

    def _decode(
        self, datagrams: Iterable[bytes], *, skips_closed: bool = False, closed: ClosedEntries | None = None
    ) -> Iterator[ConntrackEntry]:
        decoder = EntryDecoder()
        try:
            for datagram in datagrams:
                entries: list[ConntrackEntry] = []
                decoder.decode_dump(datagram, entries, _check_interruption, skips_closed, closed)
                yield from entries
        except netlink.MalformedMessage as error:
            raise DataPlaneError(f"cannot read the conntrack table: {error}") from None


def _check_interruption(message: netlink.NetlinkMessage) -> None:
    if message.flags & netlink.DUMP_INTERRUPTED:
        raise DataPlaneError("the conntrack table was resized while it was read")


def _check_dump_end(datagram: bytes) -> None:
    """Raises DataPlaneError unless a datagram is the last one of a complete dump."""
    messages = list(netlink.split_messages(datagram))
    if not messages or messages[-1].kind not in (netlink.DONE, netlink.ERROR):
        raise DataPlaneError("cannot read the conntrack table: the dump is incomplete")
    if error := -netlink.parse_done_code(messages[-1].data):
        raise DataPlaneError(f"cannot read the conntrack table: {os.strerror(error)}")


def merge_filters(filters: Iterable[EntryFilter]) -> Iterator[tuple[int, EntryFilter]]:
    """Yields one filter for each address family and protocol, with the fields on which those of `filters` agree."""
    groups: dict[tuple[int, int], EntryFilter] = {}
    for item in filters:
        key = socket.AF_INET if len(item.address) == 4 else socket.AF_INET6, item.protocol
        merged = groups.get(key, item)
        groups[key] = EntryFilter._make(a if a == b else type(a)() for a, b in zip(item, merged, strict=True))
    for (family, _), item in groups.items():
        yield family, item if family == socket.AF_INET else item._replace(address=b"", target_address=b"")


def encode_filter_request(kind: int, flags: int, family: int, item: EntryFilter) -> bytes:
    """Encodes a dump or a flush with CTA_FILTER, whose flags name the fields of each tuple that must match."""
    original_flags = _PROTOCOL | _DESTINATION_ADDRESS * bool(item.address) | _DESTINATION_PORT * bool(item.port)
    reply_flags = _PROTOCOL | _SOURCE_ADDRESS * bool(item.target_address) | _SOURCE_PORT * bool(item.target_port)
    selection = [
        encode_attribute(1, original_flags.to_bytes(4, sys.byteorder)),
        encode_attribute(2, reply_flags.to_bytes(4, sys.byteorder)),
    ]
    attributes = (
        _encode_tuple(1, item.protocol, item.address, item.port, is_source=False)
        + _encode_tuple(2, item.protocol, item.target_address, item.target_port, is_source=True)
        + encode_nested(_CTA_FILTER, selection)
    )
    return netlink.encode_request(kind, flags, bytes((family, 0, 0, 0)) + attributes)


def _encode_tuple(kind: int, protocol: int, address: bytes, port: int, *, is_source: bool) -> bytes:
    addresses = [encode_nested(1, [encode_attribute(1 if is_source else 2, address)])] if address else []
    ports = [encode_attribute(1, bytes((protocol,))), encode_attribute(2 if is_source else 3, port.to_bytes(2))]
    return encode_nested(kind, [*addresses, encode_nested(2, ports)])
