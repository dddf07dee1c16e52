"""Lists the connections of this network namespace to given backends, through sock_diag(7). Needs no privileges.

A connection is identified by its socket's cookie, which the kernel does not reuse until it reboots."""

import errno
import os
import socket
import struct
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache, reduce
from itertools import product
from operator import or_
from typing import Final, Protocol

from rocinante.flows import Backend
from rocinante.limits import KIB

Connections = Mapping[int, int]
"""Maps the cookie of each connection to the milliseconds since this host last sent data on it."""
IDLE_UNKNOWN_MS: Final = 2**32 - 1
"""The idle time of a UDP socket, and of any other unless the caller asked for it."""

Owner = tuple[int, int]
"""The user ID and the cgroup ID of a socket. The latter is 0 if it is unknown, as before Linux 5.8."""
ConnectionsByOwner = defaultdict[Owner, dict[int, int]]
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_DUMP_REQUEST: Final = 0x301
_SINGLE_REQUEST: Final = 1
_ERROR: Final = 2
_DONE: Final = 3
_SO_COOKIE: Final = 57
_REQUEST_BYTECODE: Final = 1
_INFO_ATTRIBUTE: Final = 2
_CGROUP_ATTRIBUTE: Final = 21
_JUMP: Final = 1
_SOURCE_CONDITION: Final = 7
_DESTINATION_CONDITION: Final = 8
_STATES: Final = sum(1 << state for state in (1, 2, 4, 5))
"""ESTABLISHED, SYN_SENT, FIN_WAIT1 and FIN_WAIT2. In the other states, the backend has closed its side."""
_ESTABLISHED: Final = 1 << 1
_CLOSE_WAIT: Final = 1 << 8
_LISTEN: Final = 1 << 10

_HEADER: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_OPERATION: Final = struct.Struct("=BBH")
_MESSAGE_FORMAT: Final = "=I18x2s16x16s4xQ12xII"
"""The length, destination port and address, cookie, user and inode in a struct inet_diag_msg with its header."""
_MESSAGE_BYTES: Final = struct.calcsize(_MESSAGE_FORMAT)
_LAST_DATA_SENT_OFFSET: Final = 44
_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
_DATAGRAM_BYTES_MAX: Final = 32 * KIB
_CONDITIONS_MAX: Final = 32
"""The kernel tries the conditions of a filter one by one for each socket, so a longer filter would save nothing."""
_TIMEOUT_S: Final = 5.0

_own_cookies: set[int] = set()
_own_cookies_by_query: dict[object, set[int]] = {}
"""For each query in progress, the excluded sockets that have been open at any time since it began."""


class KernelSocketTable:
    """The sockets of this process's network namespace. Thread-safe."""

    def list_connections(
        self, backends: Collection[Backend], protocol: int = socket.IPPROTO_TCP, *, with_idle_times: bool = False
    ) -> Mapping[Backend, Connections]:
        """Returns the open connections to each of the backends. Blocks, and raises OSError."""
        found: dict[Backend, ConnectionsByOwner] = {backend: defaultdict(dict) for backend in backends}
        if not found:
            return {}
        extensions = 1 << (_INFO_ATTRIBUTE - 1) if with_idle_times and protocol == socket.IPPROTO_TCP else 0
        bytecode = _build_filter(found)
        with _collect_own_cookies() as own:
            for family in (socket.AF_INET, socket.AF_INET6):
                by_peer = {peer: found[backend] for backend in found if (peer := _pack_peer(backend, family))}
                if by_peer:
                    _dump(struct.pack("=BBBxI48x", family, protocol, extensions, _STATES) + bytecode, by_peer)
        for connections in (item for by_owner in found.values() for item in by_owner.values()):
            for cookie in connections.keys() & own:
                del connections[cookie]
        return self._select_connections(found, protocol)

    def _select_connections(
        self, found: Mapping[Backend, ConnectionsByOwner], _protocol: int
    ) -> Mapping[Backend, Connections]:
        return {backend: reduce(or_, by_owner.values() or [{}]) for backend, by_owner in found.items()}

    def list_destinations(self, ports: Container[int]) -> list[Backend]:
        """Returns the remote ends of all connections to these ports, as far as they can be read. Blocks."""
        destinations = []
        for family, protocol in product((socket.AF_INET, socket.AF_INET6), (socket.IPPROTO_TCP, socket.IPPROTO_UDP)):
            found = _Destinations(ports)
            with suppress(OSError):  # the scans then fail too
                _dump(struct.pack("=BBBxI48x", family, protocol, 0, _STATES), found)
            destinations += [Backend(_shorten(address, family), port) for port, address in sorted(found.peers)]
        return destinations

    def count_peers(self) -> Counter[bytes]:
        """Returns the number of TCP connections with each remote address, in either direction. An IPv4 address has four
        bytes. Blocks, and raises OSError."""
        counts = Counter[bytes]()
        for family in (socket.AF_INET, socket.AF_INET6):
            by_peer = _AllPeers()
            _dump(struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, 0, _STATES | _CLOSE_WAIT), by_peer)
            for address, by_owner in by_peer.by_address.items():
                counts[_shorten(address, family)] += sum(map(len, by_owner.values()))
        return counts


def _shorten(address: bytes, family: int) -> bytes:
    return address[:4] if family == socket.AF_INET else address.removeprefix(_MAPPED_PREFIX)


class _Collector(Protocol):
    def get(self, peer: tuple[bytes, bytes], /) -> ConnectionsByOwner | None:
        """Returns where a dump adds the sockets with this remote port and address, or None to skip them."""


class _Destinations:
    def __init__(self, ports: Container[int]) -> None:
        self._ports = ports
        self.peers: set[tuple[int, bytes]] = set()

    def get(self, peer: tuple[bytes, bytes]) -> None:
        if (port := int.from_bytes(peer[0])) in self._ports:
            self.peers.add((port, peer[1]))


class _AllPeers:
    """Collects every socket of a dump under its remote address."""

    def __init__(self) -> None:
        self.by_address: dict[bytes, ConnectionsByOwner] = defaultdict(lambda: defaultdict(dict))

    def get(self, peer: tuple[bytes, bytes]) -> ConnectionsByOwner:
        return self.by_address[peer[1]]

    def iter_sockets(self) -> Iterator[tuple[Owner, Connections]]:
        return (item for by_owner in self.by_address.values() for item in by_owner.items())


def _list_sockets(protocol: int, states: int) -> Iterator[tuple[Owner, Connections]]:
    found = _AllPeers()
    for family in (socket.AF_INET, socket.AF_INET6):
        _dump(struct.pack("=BBBxI48x", family, protocol, 0, states), found)
    return found.iter_sockets()


def list_cookies(protocol: int) -> set[int]:
    """Returns the cookies of all open connections. Blocks, and raises OSError."""
    return set[int]().union(*(connections for _, connections in _list_sockets(protocol, _STATES)))


def list_listening_owners() -> set[Owner]:
    """Returns the owners of the listening TCP sockets. Raises OSError."""
    return {owner for owner, _ in _list_sockets(socket.IPPROTO_TCP, _LISTEN)}


def has_tcp_socket(port: int, *, is_listening: bool) -> bool:
    """Returns whether a listening socket, or else an established one, has this port at either end. Raises OSError."""
    found = _AllPeers()
    states = _LISTEN if is_listening else _ESTABLISHED
    for family, end in product((socket.AF_INET, socket.AF_INET6), (_SOURCE_CONDITION, _DESTINATION_CONDITION)):
        _dump(
            struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, 0, states) + _encode_filter([(b"", port)], end), found
        )
        if found.by_address:
            return True
    return False


def find_peer_owner(connection: socket.socket) -> Owner | None:
    """Returns the owner of the other end of a local connection, or None if that has been closed. Raises OSError."""
    family = connection.family
    if family == socket.AF_UNIX:
        return struct.unpack("=iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1], 0
    found = _AllPeers()
    try:
        ends = connection.getpeername(), connection.getsockname()
        addresses = (socket.inet_pton(family, end[0].partition("%")[0]) for end in ends)
        request = struct.pack("=BB2xi", family, socket.IPPROTO_TCP, -1)
        _dump(request + struct.pack(">HH16s16s4xq", ends[0][1], ends[1][1], *addresses, -1), found, _SINGLE_REQUEST)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTCONN):
            raise
    return next((owner for owner, _ in found.iter_sockets()), None)


@contextmanager
def exclude_socket(connection: socket.socket) -> Iterator[None]:
    """Hides a socket of this process, such as a health check's, from its queries. Close it within the context."""
    try:
        (cookie,) = struct.unpack("=Q", connection.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, 8))
    except OSError:  # before Linux 4.12, it counts like any other brief connection
        cookie = 0
    _own_cookies.add(cookie)
    for cookies in list(_own_cookies_by_query.values()):
        cookies.add(cookie)
    try:
        yield
    finally:
        _own_cookies.discard(cookie)


@contextmanager
def _collect_own_cookies() -> Iterator[set[int]]:
    query = object()
    cookies = _own_cookies_by_query[query] = set()
    cookies.update(_own_cookies)
    try:
        yield cookies
    finally:
        del _own_cookies_by_query[query]


def describe_query_error(error: OSError) -> str:
    """Returns the `problem` of a balancer whose query has failed."""
    if error.errno in (errno.EAFNOSUPPORT, errno.EPERM, errno.EACCES):
        return "cannot read the socket table: allow AF_NETLINK in the unit's RestrictAddressFamilies"
    if error.errno in (errno.ENOENT, errno.EPROTONOSUPPORT):
        return "cannot read the socket table: load the kernel modules tcp_diag and udp_diag"
    return f"cannot read the socket table: {error.strerror or error}"


def _pack_peer(backend: Backend, family: int) -> tuple[bytes, bytes] | None:
    """Returns a backend's port and address as a socket of this family reports them, or None if it cannot reach it."""
    address = backend.address
    port = backend.port.to_bytes(2)
    if len(address) == 4:
        return port, address + bytes(12) if family == socket.AF_INET else _MAPPED_PREFIX + address
    return (port, address) if family == socket.AF_INET6 else None


def _build_filter(backends: Collection[Backend]) -> bytes:
    """Returns the attribute with which the kernel selects the backends' sockets, or those with the same ports."""
    if len(backends) <= _CONDITIONS_MAX:
        return _encode_filter([(backend.address, backend.port) for backend in backends], _DESTINATION_CONDITION)
    if len(ports := {backend.port for backend in backends}) <= _CONDITIONS_MAX:
        return _encode_filter([(b"", port) for port in ports], _DESTINATION_CONDITION)
    return b""


def _encode_filter(peers: Collection[tuple[bytes, int]], end: int) -> bytes:
    # A socket is accepted by a jump to the end of the program, and rejected by a jump beyond it.
    program = b""
    for address, port in peers:
        family = {0: socket.AF_UNSPEC, 4: socket.AF_INET, 16: socket.AF_INET6}[len(address)]
        condition = struct.pack("=BBxxi", family, 8 * len(address), port) + address
        size = _OPERATION.size + len(condition)
        accept = _OPERATION.pack(_JUMP, _OPERATION.size, _OPERATION.size + len(program)) if program else b""
        program = _OPERATION.pack(end, size, size + _OPERATION.size) + condition + accept + program
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(program), _REQUEST_BYTECODE) + program


def _dump(request: bytes, by_peer: _Collector, flags: int = _DUMP_REQUEST) -> None:
    buffer = memoryview(bytearray(_DATAGRAM_BYTES_MAX))
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.settimeout(_TIMEOUT_S)
        netlink.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, flags, 1, 0) + request)
        while not _parse_datagram(buffer[: netlink.recv_into(buffer)], by_peer) and flags == _DUMP_REQUEST:
            pass


def _parse_datagram(data: memoryview, by_peer: _Collector) -> bool:
    """Adds the sockets in a datagram to their backends. Returns whether the dump is complete. Raises OSError.

    Nearly all messages have the same length and layout, so each run of them is unpacked with one format."""
    while data:
        run_length, kind = struct.unpack_from("=IH", data)
        if kind in (_DONE, _ERROR):
            if code := -struct.unpack_from("=i", data, _HEADER.size)[0]:
                raise OSError(code, os.strerror(code))
            return True
        if not _MESSAGE_BYTES <= run_length <= len(data):
            raise OSError(errno.EBADMSG, os.strerror(errno.EBADMSG))
        cgroup_offset, idle_offset = _find_attributes(data[:run_length])
        layout = _compile_layout(run_length, cgroup_offset, idle_offset)
        parsed = 0
        for length, port, address, cookie, user, inode, cgroup, idle_ms in layout.iter_unpack(
            data[: len(data) - len(data) % run_length]
        ):
            if length != run_length:
                break
            parsed += length
            if inode and (by_owner := by_peer.get((port, address))) is not None:  # a closed socket has no inode
                by_owner[user, cgroup or 0][cookie] = idle_ms if idle_offset else IDLE_UNKNOWN_MS
        data = data[parsed:]
    return False


def _find_attributes(message: memoryview) -> tuple[int, int]:
    """Returns the offsets of the cgroup ID and of tcpi_last_data_sent, which follows it. A missing one is 0."""
    cgroup_offset = 0
    offset = _MESSAGE_BYTES
    while offset < len(message):
        length, kind = _ATTRIBUTE.unpack_from(message, offset)
        if kind == _CGROUP_ATTRIBUTE:
            cgroup_offset = offset + _ATTRIBUTE.size
        elif kind == _INFO_ATTRIBUTE:
            return cgroup_offset, offset + _ATTRIBUTE.size + _LAST_DATA_SENT_OFFSET
        offset += max(_ATTRIBUTE.size, (length + 3) & ~3)
    return cgroup_offset, 0


@lru_cache(maxsize=32)
def _compile_layout(length: int, cgroup_offset: int, idle_offset: int) -> struct.Struct:
    layout = _MESSAGE_FORMAT
    for offset, code in (cgroup_offset, "Q"), (idle_offset, "I"):
        layout += f"{offset - struct.calcsize(layout)}x{code}" if offset else "0s"
    return struct.Struct(f"{layout}{length - struct.calcsize(layout)}x")
