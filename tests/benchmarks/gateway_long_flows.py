"""Opens long flows beside the benchmark's load, times the arrival of their copies, and tests them after a failover."""

import math
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final

from rocinante.flows import TcpState
from tests.benchmarks.gateway_deployment import Deployment
from tests.benchmarks.gateway_load import ECHO_PORT, MESSAGE_BYTES_MAX
from tests.e2e.layer4.echo import TCP, UDP, open_socket
from tests.support.namespaces import enter_namespace

COPY_TIMEOUT_S: Final = 15.0
_CONNECT_TIMEOUT_S: Final = 60.0
_SURVIVAL_TIMEOUT_S: Final = 20.0
_RETRANSMIT_S: Final = 0.2
_POLL_S_MIN: Final = 0.000_5
_POLL_SHARE: Final = 0.05
"""The pause between two lookups as a share of the time waited so far, which bounds both their cost and the error."""
_NETLINK_NETFILTER: Final = 12
_CT_NEW, _CT_GET = 0x100, 0x101
_NLM_F_REQUEST: Final = 1
_NLA_F_NESTED: Final = 0x8000
_HEADER: Final = struct.Struct("=IHHIIBxxx")
_ATTRIBUTE: Final = struct.Struct("=HH")
_TCP_STATE_PATH: Final = (4, 1, 1)
"""CTA_PROTOINFO, CTA_PROTOINFO_TCP and CTA_PROTOINFO_TCP_STATE."""


def _encode_attributes(*values: bytes, flags: int = 0) -> bytes:
    """Encodes netlink attributes with the types 1, 2 and so on."""
    return b"".join(
        _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind | flags) + value + bytes(-len(value) % 4)
        for kind, value in enumerate(values, 1)
    )


def _find_attribute(data: bytes, path: Sequence[int]) -> bytes:
    while data and path:
        size, kind = _ATTRIBUTE.unpack_from(data)
        if kind & ~_NLA_F_NESTED == path[0]:
            return _find_attribute(data[_ATTRIBUTE.size : size], path[1:])
        data = data[size + -size % 4 :]
    return data


def is_established(netlink: socket.socket, connection: socket.socket) -> bool:
    """Looks up a client's connection in a kernel. A subscription to its events would add to the measured work."""
    hosts, ports = zip(connection.getsockname(), connection.getpeername(), strict=True)
    addresses = _encode_attributes(*map(socket.inet_aton, hosts))
    protocol = _encode_attributes(bytes([socket.IPPROTO_TCP]), *(port.to_bytes(2) for port in ports))
    body = _encode_attributes(_encode_attributes(addresses, protocol, flags=_NLA_F_NESTED), flags=_NLA_F_NESTED)
    netlink.send(_HEADER.pack(_HEADER.size + len(body), _CT_GET, _NLM_F_REQUEST, 0, 0, socket.AF_INET) + body)
    response = netlink.recv(4096)
    if _HEADER.unpack_from(response)[1] != _CT_NEW:
        return False
    return _find_attribute(response[_HEADER.size :], _TCP_STATE_PATH) == bytes([TcpState.ESTABLISHED])


class LongFlows(ExitStack):
    def __init__(self, deployment: Deployment) -> None:
        super().__init__()
        self._deployment = deployment
        self._backends: dict[socket.socket, bytes] = {}
        with enter_namespace(deployment.gateways[-1]):
            self._netlink = self.enter_context(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER))

    def __len__(self) -> int:
        return len(self._backends)

    def open(self, kind: int) -> socket.socket:
        return self._connect(self._create_socket(kind))

    def _create_socket(self, kind: int) -> socket.socket:
        return self.enter_context(open_socket(self._deployment.clients, kind, self._deployment.sources[0]))

    def _connect(self, sock: socket.socket) -> socket.socket:
        sock.settimeout(_CONNECT_TIMEOUT_S)
        sock.connect((self._deployment.service, ECHO_PORT))
        if sock.type == UDP:
            sock.send(b"")
        self._backends[sock] = sock.recv(MESSAGE_BYTES_MAX)
        sock.setblocking(False)
        return sock

    def measure_copy_age_s(self) -> float:
        """Opens a connection, and returns the time from its SYN until it is established in the other kernel. Returns
        infinity after `COPY_TIMEOUT_S`."""
        sock = self._create_socket(TCP)
        started_s = time.monotonic()
        self._connect(sock)
        while not is_established(self._netlink, sock):
            if (age_s := time.monotonic() - started_s) > COPY_TIMEOUT_S:
                return math.inf
            time.sleep(max(_POLL_S_MIN, _POLL_SHARE * age_s))
        return time.monotonic() - started_s

    def count_missing_copies(self) -> int:
        """Returns the number of TCP connections that are not established in the other kernel."""
        return sum(sock.type == TCP and not is_established(self._netlink, sock) for sock in self._backends)

    def send_keepalives(self) -> None:
        """Keeps the entries of the UDP flows from expiring."""
        for sock in [sock for sock in self._backends if sock.type == UDP]:
            self._read(sock)
            sock.send(b"keepalive")

    def count_survivors(self) -> int:
        """Returns the number of flows on which the original backend responds to a new message."""
        waiting, message = dict(self._backends), b"survivor"
        unsent, deadline_s = set(waiting), time.monotonic() + _SURVIVAL_TIMEOUT_S
        while waiting and time.monotonic() < deadline_s:
            for sock in waiting:
                if sock.type == UDP or sock in unsent:
                    with suppress(OSError):
                        sock.send(message)
            unsent.clear()
            time.sleep(_RETRANSMIT_S)
            waiting = {sock: backend for sock, backend in waiting.items() if message + backend not in self._read(sock)}
        return len(self) - len(waiting)

    @staticmethod
    def _read(sock: socket.socket) -> list[bytes]:
        messages = []
        with suppress(OSError):
            while message := sock.recv(MESSAGE_BYTES_MAX):
                messages.append(message)
        return messages
