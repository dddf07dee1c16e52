"""A model of the kernel's IPVS table and sync daemons, for tests on kernels without IPVS.

`KernelTable` follows `ip_vs_proc_conn` of Linux 6.1. `FakeKernel` adds the daemons' sockets on the loopback interface
and the files in /proc. Neither uses the agent's codec. tests/e2e/guest tests the agent with the real kernel."""

import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.agents.ipvs.kernel_state import IpvsKernel
from tests.support.ports import free_port

NAT, LOCAL, TUNNEL, DIRECT, INACTIVE, TEMPLATE = 0, 1, 2, 3, 0x100, 0x1000
TCP, UDP, SCTP = 6, 17, 132
ESTABLISHED, FIN_WAIT, CLOSE = 1, 4, 6
VIP, SERVER_A, SERVER_B = "198.51.100.1", "10.1.0.21", "10.1.0.22"
_GROUP: Final = "224.0.0.81"
_FIXED: Final = struct.Struct(">BBHIHHHHII")
_SYSCTLS: Final = {
    "sync_version": "1",
    "sync_threshold": "0\t0",
    "sync_persist_mode": "0",
    "sync_ports": "1",
    "sync_refresh_period": "60",
}


class KernelEntry(NamedTuple):
    """A connection or template in the kernel's table."""

    protocol: int = TCP
    client: str = "192.0.2.2"
    port: int = 40_000
    virtual: str = VIP
    virtual_port: int = 80
    server: str = SERVER_A
    server_port: int = 8080
    flags: int = NAT
    state: int = ESTABLISHED
    mark: int = 0
    timeout_s: int = 900
    options: bytes = b""

    @property
    def key(self) -> tuple[object, ...]:
        return self[:5]


def connection(number: int = 0, **fields: object) -> KernelEntry:
    """Returns an established TCP connection that is different for each number."""
    client = str(ip_address("100.64.0.0") + number // 50_000)
    return KernelEntry(client=client, port=10_000 + number % 50_000)._replace(**fields)


def udp_flow(number: int = 0, **fields: object) -> KernelEntry:
    return connection(number, protocol=UDP, state=0, flags=INACTIVE, timeout_s=300)._replace(**fields)


def template(**fields: object) -> KernelEntry:
    return KernelEntry(port=0, flags=TEMPLATE, state=1, timeout_s=600)._replace(**fields)


def build_datagram(entries: Iterable[KernelEntry]) -> bytes:
    body, count = b"", 0
    for entry in entries:
        tail = b"".join(ip_address(text).packed for text in (entry.client, entry.virtual, entry.server)) + entry.options
        ports = entry.port, entry.virtual_port, entry.server_port
        head = ":" in entry.client, entry.protocol, _FIXED.size + len(tail), entry.flags, entry.state
        body += bytes(-len(body) % 4) + _FIXED.pack(*head, *ports, entry.mark, entry.timeout_s) + tail
        count += 1
    return struct.pack(">BBHBBH", 0, 0, 8 + len(body), count % 256, 1, 0) + body


def parse_datagram(datagram: bytes) -> Iterator[KernelEntry]:
    """Yields as many entries as the header announces, like the kernel."""
    assert struct.unpack_from(">BxHxB", datagram) == (0, len(datagram), 1)
    offset = 8
    for _ in range(datagram[4]):
        is_v6, protocol, size, flags, state, port, vport, dport, mark, timeout_s = _FIXED.unpack_from(datagram, offset)
        addresses = struct.unpack_from("16s16s16s" if is_v6 else "4s4s4s", datagram, offset + _FIXED.size)
        client, virtual, server = (str(ip_address(address)) for address in addresses)
        yield KernelEntry(protocol, client, port, virtual, vport, server, dport, flags, state, mark, timeout_s)
        offset += size


def set_forwarding(proc: Path, *, is_enabled: bool) -> None:
    for version in (4, 6):
        (directory := proc / f"sys/net/ipv{version}/conf/all").mkdir(parents=True, exist_ok=True)
        (directory / "forwarding").write_text(f"{is_enabled:d}\n")


class KernelTable:
    """The kernel's connection table, as the backup daemon changes it. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._entries: dict[tuple[object, ...], tuple[KernelEntry, float, str]] = {}
        """Each entry with its expiry time and its origin."""
        self.received: list[KernelEntry] = []

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, entry: KernelEntry) -> KernelEntry | None:
        """Returns the unexpired entry with the same key."""
        found, expiry_s, _ = self._entries.get(entry.key, (None, 0.0, ""))
        return found if expiry_s > self._clock() else None

    def add(self, entry: KernelEntry, origin: str = "LOCAL") -> None:
        self._entries[entry.key] = entry, self._clock() + entry.timeout_s, origin

    def clear(self) -> None:
        self._entries.clear()

    def receive(self, datagram: bytes) -> None:
        for entry in parse_datagram(datagram):
            self.received.append(entry)
            old = self.get(entry)
            if (
                old
                and not entry.flags & TEMPLATE
                and (old.server, old.server_port) != (entry.server, entry.server_port)
            ):
                if entry.flags & INACTIVE:
                    continue
                old = None
            if old is None:
                self.add(entry, "SYNC")
            else:
                flags = old.flags & ~INACTIVE | entry.flags & INACTIVE
                self.add(
                    old._replace(flags=flags, state=entry.state, timeout_s=entry.timeout_s), self._entries[old.key][2]
                )

    def format_dump(self) -> str:
        """Returns the text of /proc/net/ip_vs_conn_sync."""
        lines = ["Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Origin Expires"]
        for entry, expiry_s, origin in list(self._entries.values()):
            names = {ESTABLISHED: "ESTABLISHED", FIN_WAIT: "FIN_WAIT", CLOSE: "CLOSE", 0: "UDP"}
            state = ("NONE", "ASSURED")[entry.state] if entry.flags & TEMPLATE else names[entry.state]
            endpoints = " ".join(f"{_format_address(entry[index])} {entry[index + 1]:04X}" for index in (1, 3, 5))
            protocol = {0: "IP", TCP: "TCP", UDP: "UDP"}[entry.protocol]
            lines.append(f"{protocol:3} {endpoints} {state:11} {origin:6} {max(int(expiry_s - self._clock()), 0):7}")
        return "\n".join(lines) + "\n"


def _format_address(text: str) -> str:
    return ip_address(text).exploded if ":" in text else ip_address(text).packed.hex().upper()


class FakeKernel:
    """The sync daemons and the /proc files of a director. `ipvs` gives an agent access to them."""

    def __init__(self, proc: Path, receive: Callable[[bytes], None] | None = None) -> None:
        self.table = KernelTable()
        self.is_reading = threading.Event()
        """Can be cleared to stall the backup daemon."""
        self.is_reading.set()
        self._read_socket = receive or self.table.receive
        self._is_closed = False
        self.backup, self._master = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
        self.backup.bind((_GROUP, 0))
        self.backup.settimeout(0.02)
        membership = socket.inet_aton(_GROUP) + socket.inet_aton("127.0.0.1")
        self.backup.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        self._master.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
        self.ipvs = IpvsKernel(proc, free_port(), self.backup.getsockname()[1])
        self._master.connect((_GROUP, self.ipvs.master_port))
        (proc / "sys/net/ipv4/vs").mkdir(parents=True)
        (proc / "net").mkdir()
        set_forwarding(proc, is_enabled=True)
        (proc / "net/udp").symlink_to("/proc/net/udp")
        for name, value in _SYSCTLS.items():
            self.set_sysctl(name, value)
        self.set_servers(SERVER_A, SERVER_B)
        self.write_dump()
        self._thread = threading.Thread(target=self._run_backup_daemon, daemon=True)
        self._thread.start()

    def _write(self, name: str, text: str) -> None:
        (self.ipvs.proc / "new").write_text(text)
        (self.ipvs.proc / "new").replace(self.ipvs.proc / name)

    def set_sysctl(self, name: str, value: str) -> None:
        self._write(f"sys/net/ipv4/vs/{name}", f"{value}\n")

    def set_servers(self, *servers: str, virtual: str = VIP) -> None:
        """Configures one NAT service. With the address 127.0.0.1, this director holds the virtual address."""
        lines = ["IP Virtual Server version 1.2.1 (size=4096)", "Prot LocalAddress:Port", "  -> RemoteAddress:Port"]
        lines.append(f"TCP  {_format_address(virtual)}:0050 rr ")
        lines += [f"  -> {_format_address(server)}:1F90      Masq    1      0          0" for server in servers]
        self._write("net/ip_vs", "\n".join(lines) + "\n")

    def set_services(self, text: str) -> None:
        self._write("net/ip_vs", text)

    def remove_services(self) -> None:
        """Removes the services and their entries, as stopping keepalived does with `expire_nodest_conn=1`."""
        self._write("net/ip_vs", "")
        self.table.clear()
        self.write_dump()

    def write_dump(self) -> None:
        self._write("net/ip_vs_conn_sync", self.table.format_dump())

    def open_connections(self, *entries: KernelEntry) -> None:
        """Adds local connections, and reports them like the master daemon."""
        for entry in entries:
            self.table.add(entry)
        self.write_dump()
        for start in range(0, len(entries), 20):
            self.send(build_datagram(entries[start : start + 20]))

    def send(self, datagram: bytes) -> None:
        self._master.send(datagram)

    def _run_backup_daemon(self) -> None:
        while not self._is_closed:
            try:
                if self.is_reading.wait(0.02):
                    self._read_socket(self.backup.recv(65_535))
            except TimeoutError:
                continue

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        for sock in (self.backup, self._master):
            sock.close()
