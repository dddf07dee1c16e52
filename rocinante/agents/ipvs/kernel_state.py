"""Reads the state of IPVS from /proc: its services, connections, sync sockets and settings."""

import os
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.agents.ipvs.constants import BACKUP_PORT, MASTER_PORT, REFRESH_PERIOD_S, SCAN_BYTES, SYNC_ADDRESS
from rocinante.agents.ipvs.holding_service import to_holding_service
from rocinante.agents.ipvs.record_conversion import IPVS_STATES, PROTOCOL_FWMARK
from rocinante.agents.ipvs.services import RealServer, ServerLoad, Services, VirtualService
from rocinante.agents.ipvs.sync_protocol import ENTRY_LAYOUTS, METHOD_DIRECT, METHOD_NAT, TEMPLATE, SyncEntry
from rocinante.flows import format_address
from rocinante.flows.key import PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP

LOOPBACK_ADDRESS: Final = "127.0.0.1"
SYSCTL_DIRECTORY: Final = "sys/net/ipv4/vs"
_READ_BYTES: Final = 4_096
"""The kernel normally returns one page of a file in /proc at a time."""
_PROTOCOLS: Final = {"TCP": PROTOCOL_TCP, "UDP": PROTOCOL_UDP, "SCTP": PROTOCOL_SCTP, "IP": PROTOCOL_FWMARK}
_TEMPLATE_STATES: Final = {"NONE": 0, "ASSURED": 1}
_REQUIRED_SYSCTLS: Final = {
    "sync_version": ("1", "the kernel uses an old sync protocol"),
    "sync_threshold": ("0 0", "the kernel does not report connections with few packets"),
    "sync_persist_mode": ("0", "the kernel does not report the connections of persistent services"),
    "sync_ports": ("1", "the kernel reports most connections to other ports"),
}
"""The value that each sysctl must have, and the effect of any other value."""
_BALANCING_SYSCTLS: Final = {
    "expire_nodest_conn": ("1", "the kernel keeps the connections of a removed real server"),
    "expire_quiescent_template": ("0", "the kernel moves the persistent clients of a drained real server"),
}
"""The same for a director that follows a services file."""
_ROUNDING_S: Final = 2
"""Amount by which an installed entry can outlive its record, because its timeout is rounded up and applied later."""
_CLOCK_MONOTONIC_COARSE: Final = 6
"""A clock whose resolution is one jiffy, the unit of the persistence timeouts in /proc."""
BACKUP_ONLY_PROBLEM: Final = (
    "with net.ipv4.vs.backup_only=1, IPVS forwards nothing while the agent's backup sync daemon runs: set it to 0, and "
    "use fwmark services if the directors are also real servers"
)


class WrongSysctl(NamedTuple):
    """A sysctl in net.ipv4.vs whose value keeps the agent from working."""

    name: str
    required_value: str
    effect: str


class UdpSocketState(NamedTuple):
    """The receive queue of a UDP socket."""

    inode: str
    queued_bytes: int
    drops: int


@dataclass(frozen=True)
class IpvsKernel:
    """The IPVS of this network namespace, whose sync daemons use the given ports on the loopback interface."""

    proc: Path = Path("/proc")
    master_port: int = MASTER_PORT
    backup_port: int = BACKUP_PORT

    @property
    def is_loaded(self) -> bool:
        return (self.proc / "net/ip_vs").exists()

    def _read_text(self, name: str) -> str:
        """Reads a file without a file object, which costs several times as much. Even an idle agent reads many."""
        try:
            descriptor = os.open(f"{self.proc}/{name}", os.O_RDONLY)
        except FileNotFoundError:  # the module was unloaded
            return ""
        try:
            return b"".join(iter(partial(os.read, descriptor, _READ_BYTES), b"")).decode()
        finally:
            os.close(descriptor)

    def count_packets(self) -> tuple[int, int]:
        """Returns the incoming and outgoing packets of all services. The kernel's own totals can be 2 s old."""
        rows = (line.split() for line in (self.proc / "net/ip_vs_stats_percpu").read_text().splitlines()[2:])
        cpus = list(takewhile(lambda fields: fields[0] != "~", rows))
        return sum(int(fields[2], 16) for fields in cpus), sum(int(fields[3], 16) for fields in cpus)

    def read_refresh_period_s(self) -> int:
        return int(self._read_text(f"{SYSCTL_DIRECTORY}/sync_refresh_period") or 0)

    def is_enabled(self, sysctl: str) -> bool:
        return bool(int(self._read_text(f"{SYSCTL_DIRECTORY}/{sysctl}") or 0))

    def _compare_sysctls(self, required: dict[str, tuple[str, str]]) -> list[WrongSysctl]:
        return [
            WrongSysctl(name, value, effect)
            for name, (value, effect) in required.items()
            if self._read_text(f"{SYSCTL_DIRECTORY}/{name}").split() != value.split()
        ]

    def find_wrong_balancing_sysctls(self) -> list[WrongSysctl]:
        return self._compare_sysctls(_BALANCING_SYSCTLS)

    def find_wrong_sysctls(self) -> list[WrongSysctl]:
        wrong = self._compare_sysctls(_REQUIRED_SYSCTLS)
        if self.read_refresh_period_s() <= 0:
            effect = "the kernel does not report connections again before they expire"
            wrong.append(WrongSysctl("sync_refresh_period", str(REFRESH_PERIOD_S), effect))
        return wrong

    def read_socket(self, port: int) -> UdpSocketState | None:
        """Returns the state of the socket that receives sync datagrams on `port`, or None if there is none."""
        endpoint = f"{_format_proc_address(SYNC_ADDRESS)}:{port:04X}"
        for fields in self._find_udp_sockets(endpoint):
            if fields[1] == endpoint:
                return UdpSocketState(fields[9], int(fields[4].partition(":")[2], 16), int(fields[12]))
        return None

    def has_master_daemon(self) -> bool:
        """Returns whether a master daemon can send to the agent's port.

        The daemon binds to an arbitrary address of the host, and cannot send once that address is removed."""
        endpoint = f"{_format_proc_address(SYNC_ADDRESS)}:{self.master_port:04X}"
        sources = (fields[1][:8] for fields in self._find_udp_sockets(endpoint) if fields[2] == endpoint)
        return any(is_local_address(int(source, 16).to_bytes(4, sys.byteorder)) for source in sources)

    def _find_udp_sockets(self, endpoint: str) -> list[list[str]]:
        return [line.split() for line in self._read_text("net/udp").splitlines() if endpoint in line]

    def read_services(self) -> Services:
        services = Services()
        service: VirtualService = -1, b"", 0
        servers: dict[tuple[bytes, int], int] = {}
        for line in self._read_text("net/ip_vs").splitlines()[3:]:
            kind, endpoint, *fields = line.split()
            if kind == "->":
                server = _parse_endpoint(endpoint)
                servers[server] = METHOD_NAT if fields[0] == "Masq" else METHOD_DIRECT
                load = services.loads[RealServer(service, *server)] = ServerLoad(*map(int, fields[1:]))
                services.connection_count += load.active + load.inactive
                continue
            if kind == "FWM":
                service = PROTOCOL_FWMARK, bytes.fromhex(endpoint), 0
            else:
                service = _PROTOCOLS.get(kind, -1), *_parse_endpoint(endpoint)
            servers = services.methods.setdefault(service, {})
            if "persistent" in fields:
                jiffies = int(fields[fields.index("persistent") + 1]) % 2**32  # printed as a signed number
                services.persistence_s[service] = jiffies // read_jiffies_per_s()
        _extract_holding_services(services)
        return services

    def has_entries(self) -> bool:
        """Returns whether the kernel's table has any connection or template. Reads only its first page."""
        with suppress(FileNotFoundError), (self.proc / "net/ip_vs_conn_sync").open("rb", buffering=0) as file:
            return file.read(SCAN_BYTES).count(b"\n") > 1
        return False

    def scan_connections(self, services: Services) -> Iterator[tuple[list[SyncEntry], list[SyncEntry]]]:
        """Yields the kernel's table page by page: the entries that began here, and those that were installed.

        The time grows with the square of the table's size, because the kernel walks the table from its start for each
        page."""
        with suppress(FileNotFoundError), (self.proc / "net/ip_vs_conn_sync").open("rb", buffering=0) as file:
            rest = ""
            while page := file.read(SCAN_BYTES):
                *lines, rest = (rest + page.decode()).split("\n")
                entries: tuple[list[SyncEntry], list[SyncEntry]] = [], []
                for fields in map(str.split, lines):
                    if (entry := _parse_connection(fields, services)) is not None:
                        entries[fields[-2] == "SYNC"].append(entry)
                yield entries


def _extract_holding_services(services: Services) -> None:
    for service in [service for service in services.methods if service[0] == PROTOCOL_TCP]:
        holding = to_holding_service(service)
        for address, port in services.methods.pop(holding, ()):
            load = services.loads.pop(RealServer(holding, address, port))
            services.holding_loads[RealServer(service, address, port or service[2])] = load  # only NAT has a port


def read_jiffies_per_s() -> int:
    return round(1 / time.clock_getres(_CLOCK_MONOTONIC_COARSE))


def is_local_address(address: bytes) -> bool:
    """Returns whether this host has an address. Sends nothing.

    With `ip_nonlocal_bind=1`, a socket can bind to any address, so the route lookup of `connect` decides. IPv4 finds no
    route from a foreign address, and IPv6 selects the destination as the source only if it is local."""
    family = socket.AF_INET if len(address) == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        if family == socket.AF_INET:
            probe.bind((format_address(address), 0))
        probe.connect((format_address(address), MASTER_PORT))
        return bool(probe.getsockname()[0] == probe.getpeername()[0])
    return False


def _format_proc_address(address: str) -> str:
    return f"{int.from_bytes(socket.inet_aton(address), sys.byteorder):08X}"


def _parse_address(text: str) -> bytes:
    return bytes.fromhex(text.strip("[]").replace(":", ""))


def _parse_endpoint(text: str) -> tuple[bytes, int]:
    address, _, port = text.rpartition(":")
    return _parse_address(address), int(port, 16)


def _parse_connection(fields: list[str], services: Services) -> SyncEntry | None:
    """Parses a line of ip_vs_conn_sync. Returns None for the heading and for entries that are not shared."""
    if len(fields) != 10 or (protocol := _PROTOCOLS.get(fields[0])) is None:
        return None
    client, virtual, server = map(_parse_address, fields[1:7:2])
    port, vport, dport = (int(text, 16) for text in fields[2:7:2])
    state, timeout_s = fields[7], int(fields[9]) - (_ROUNDING_S if fields[8] == "SYNC" else 0)
    if not port and state in _TEMPLATE_STATES:
        flags, number = TEMPLATE, _TEMPLATE_STATES[state]
    elif state in IPVS_STATES.get(protocol, ()):
        flags, number = 0, IPVS_STATES[protocol][state][0]
    else:
        return None
    if timeout_s <= 0 or len(server) != len(client):
        return None
    method, mark = _find_forwarding(services, (protocol, virtual, vport), server, dport)
    is_v6 = int(len(client) != 4)
    size = ENTRY_LAYOUTS[is_v6].size
    return is_v6, protocol, size, flags | method, number, port, vport, dport, mark, timeout_s, client, virtual, server


def _find_forwarding(services: Services, service: VirtualService, server: bytes, dport: int) -> tuple[int, int]:
    """Infers the forwarding method and the fwmark of a connection from the services, because the table lacks them."""
    protocol, virtual, vport = service
    if protocol == PROTOCOL_FWMARK:
        candidates = [(protocol, virtual[:4], 0)]
    elif service in services.methods:
        candidates = [service]
    else:
        candidates = [(protocol, virtual, 0), *(other for other in services.methods if other[0] == PROTOCOL_FWMARK)]
    for candidate in candidates:
        for (address, _), method in services.methods.get(candidate, {}).items():
            if address == server:
                return method, int.from_bytes(candidate[1]) if candidate[0] == PROTOCOL_FWMARK else 0
    mark = int.from_bytes(virtual[:4]) if protocol == PROTOCOL_FWMARK else 0
    return METHOD_DIRECT if dport == vport else METHOD_NAT, mark
