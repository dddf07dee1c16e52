"""Passes a packet through this host's real path of forwarding, without letting it leave the host.

A firewall judges a packet by the interface on which it arrives, and so does the sysctl `forwarding`. A socket cannot
choose that interface. The agent therefore sends the packet on `lo`, to a MAC address that names the interface, and a
`tc` filter redirects it to that interface's ingress. Without the filter, the kernel discards it as another host's.

The table `rocinante_probe` puts the packet into a conntrack zone of its own, where it matches no client's entry. After
all other forward chains, the table records the packet and drops it. A new connection thus never gets an entry. That of
an established one is created as the copy of another gateway's flow is, and is deleted at once."""

import errno
import logging
import shutil
import socket
import subprocess
import time
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from itertools import cycle
from math import inf
from typing import Final

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.balancer.serving import PASSED, UNKNOWN, Finding
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import PROBE_ZONE, ConntrackEntry
from rocinante.agents.conntrack.layout import ASSURED, ESTABLISHED, SEEN_REPLY
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.entry_filter import EntryFilter, FilteredTable
from rocinante.agents.gateway.forward_probe import PacketKind
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.packets import ACK, SYN, Packet, encode_packet
from rocinante.agents.gateway.routes import find_disabled_forwarding, list_forwarding_interfaces

log = logging.getLogger(__name__)

TABLE_NAME: Final = "rocinante_probe"
"""It is separate, so that a kernel without conntrack zones still accepts the services' rules."""
_PRIORITY: Final = 0x526F636B
INJECTED_MATCH: Final = f"meta priority {_PRIORITY >> 16:x}:{_PRIORITY & 0xFFFF:x}"
"""Selects an injected packet in the hook `prerouting`."""
_DELETION: Final = f"add table inet {TABLE_NAME}\ndelete table inet {TABLE_NAME}\n"
_SET: Final = "flags dynamic,timeout; size 4096; timeout"
# An arrival expires first, so a late reader never takes it for a drop.
_TABLE: Final = f"""table inet {TABLE_NAME} {{
set arrived {{ type inet_service . inet_service; {_SET} 2s; }}
set passed {{ type inet_service . inet_service; {_SET} 10s; }}
set admitting4 {{ type ipv4_addr; {_SET} 3s; }}
set admitting6 {{ type ipv6_addr; {_SET} 3s; }}
chain arrivals {{
type filter hook prerouting priority raw - 3
{INJECTED_MATCH} ct zone set {PROBE_ZONE} update @arrived {{ th sport . th dport }}
}}
chain departures {{
type filter hook forward priority 2147483647
ct zone {PROBE_ZONE} update @passed {{ th sport . th dport }}
ct zone {PROBE_ZONE} drop
ct state != new accept
ct status dnat meta nfproto ipv4 update @admitting4 {{ ct original ip daddr }}
ct status dnat meta nfproto ipv6 update @admitting6 {{ ct original ip6 daddr }}
}}
chain local_backends {{
type filter hook input priority raw
ct zone {PROBE_ZONE} update @passed {{ th sport . th dport }} drop
}}
chain rejections {{
type filter hook output priority raw
ct zone {PROBE_ZONE} drop
}}
}}
"""
_FILTERS: Final = ("dev", "lo", "egress", "pref", "167")
_MAC_PREFIX: Final = b"\x02\x52"
_ETHERNET_TYPES: Final = {4: 0x0800, 16: 0x86DD}
_CLIENT_PORTS: Final = range(40_000, 44_096)
_SETUP_PAUSE_S: Final = 60.0
"""Time after a failure until the filters and the table are created again."""
_FIREWALL_REMEDY: Final = "accept `ct status dnat` in every forward chain, including those of Docker and ufw"


class PacketInjector:
    """Implements `Injector`. It changes the host only at the first injection. Not thread-safe."""

    def __init__(self, table: NftablesTable) -> None:
        self._table = table
        self._nftables = NftablesSocket()
        self._kernel = CtnetlinkClient()
        self._socket: socket.socket | None = None
        self._redirected: set[int] = set()
        """The interfaces that have a filter."""
        self._ports = cycle(_CLIENT_PORTS)
        self._paused_until_s = -inf
        self._problem = ""

    def list_entries(self, frontends: Collection[EntryFilter]) -> Iterator[ConntrackEntry]:
        """Yields the entries of these frontends, and possibly others. Raises DataPlaneError."""
        with closing(FilteredTable()) as table:
            yield from table.list_entries(frontends)

    def list_admitting_addresses(self, version: int) -> Collection[bytes]:
        """Returns the addresses to which a client has just begun a flow that passed. Raises DataPlaneError."""
        return self._nftables.list_elements(TABLE_NAME, f"admitting{version}")

    def inject(self, flow: ConntrackEntry, kind: PacketKind) -> Finding:
        """Returns whether the host forwards a packet of a flow like this one. The reason of a drop is its remedy."""
        if time.monotonic() < self._paused_until_s:
            return UNKNOWN
        try:
            return self._inject_on_interfaces(flow, kind)
        except (DataPlaneError, OSError, subprocess.SubprocessError) as error:
            if str(error) != self._problem:
                log.warning("cannot test whether this host forwards the packets of its services: %s", error)
            self._problem = str(error)
            self._paused_until_s = time.monotonic() + _SETUP_PAUSE_S
            self._tear_down()
            return UNKNOWN

    def close(self) -> None:
        self._tear_down()
        self._nftables.close()
        self._kernel.close()

    def _inject_on_interfaces(self, flow: ConntrackEntry, kind: PacketKind) -> Finding:
        """A packet arrives where the route to its source leaves. A standby may get its routes only with its address."""
        to_client = list_forwarding_interfaces(flow.source)
        to_backend = list_forwarding_interfaces(flow.reply_source)
        finding = UNKNOWN
        if to_client and to_backend:
            for interface in to_backend if kind is PacketKind.RESPONSE else to_client:
                finding = self._inject_with_entry(flow, kind, interface)
                if finding is PASSED:
                    break
        return finding

    def _inject_with_entry(self, flow: ConntrackEntry, kind: PacketKind, interface: int) -> Finding:
        sock = self._set_up(interface)
        port = next(self._ports)
        flow = flow._replace(source_port=port, reply_destination=flow.source, reply_destination_port=port)
        if self._kernel.look_up([flow]):  # a flowtable ignores zones, and would forward the packet into that flow
            return UNKNOWN
        entry = flow._replace(zone=PROBE_ZONE, status=SEEN_REPLY | ASSURED, tcp_state=ESTABLISHED, timeout_s=10)
        try:
            # The entry of a new connection only shows that the table is not full, which is another fault.
            if self._kernel.create([entry]):
                return UNKNOWN
            if kind is PacketKind.NEW:
                self._kernel.delete([entry])
            address = "lo", _ETHERNET_TYPES[len(flow.source)], 0, 0, _MAC_PREFIX + interface.to_bytes(4)
            sock.sendto(encode_packet(_build_packet(entry, kind)), address)
            return self._read_result(port, interface, len(flow.source))
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            return UNKNOWN  # the interface is down, or its queue is full
        finally:
            self._kernel.delete([entry])

    def _read_result(self, port: int, interface: int, address_size: int) -> Finding:
        if self._has_port("passed", port):
            return PASSED
        if not self._has_port("arrived", port):
            self._redirected.clear()  # another program may have deleted the filters
            return UNKNOWN
        if self._has_port("passed", port):  # another CPU was still processing it
            return PASSED
        sysctl = find_disabled_forwarding(interface) if address_size == 4 else ""
        return Finding.failed(f"set {sysctl}=1" if sysctl else _FIREWALL_REMEDY)

    def _has_port(self, name: str, port: int) -> bool:
        keys = self._nftables.list_elements(TABLE_NAME, name)
        return any(port.to_bytes(2) in (key[:2], key[4:6]) for key in keys)

    def _set_up(self, interface: int) -> socket.socket:
        if self._socket is None:
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, _PRIORITY)
            self._table.run_script(_DELETION + _TABLE)
        elif not self._nftables.has_table(TABLE_NAME):
            self._table.run_script(_DELETION + _TABLE)
        if not self._redirected:
            _run_tc("qdisc", "add", "dev", "lo", "clsact")  # it may exist
            _run_tc("filter", "delete", *_FILTERS)
        if interface not in self._redirected:
            match = f"match u16 0x{_MAC_PREFIX.hex()} 0xffff at -14 match u32 {interface:#x} 0xffffffff at -12"
            rule = f"protocol all u32 {match} action mirred ingress redirect dev"
            if error := _run_tc("filter", "add", *_FILTERS, *rule.split(), socket.if_indextoname(interface)):
                raise DataPlaneError(f"tc failed, and needs the modules sch_ingress, cls_u32 and act_mirred: {error}")
            self._redirected.add(interface)
        return self._socket

    def _tear_down(self) -> None:
        if self._socket is None:
            return
        self._socket.close()
        self._socket = None
        self._redirected.clear()
        with suppress(DataPlaneError, OSError, subprocess.SubprocessError):  # what remains affects no other packet
            self._table.run_script(_DELETION)
            _run_tc("filter", "delete", *_FILTERS)


def _build_packet(entry: ConntrackEntry, kind: PacketKind) -> Packet:
    if kind is PacketKind.RESPONSE:
        ends = entry.reply_source, entry.source, entry.reply_source_port, entry.source_port
    else:
        ends = entry.source, entry.destination, entry.source_port, entry.destination_port
    return Packet(entry.protocol, *ends, flags=SYN if kind is PacketKind.NEW else ACK, sequence=1)


def _run_tc(*arguments: str) -> str:
    """Returns the error of `tc`, or "". Raises DataPlaneError, OSError or SubprocessError if it cannot run."""
    program = shutil.which("tc") or shutil.which("tc", path="/usr/sbin:/sbin")
    if program is None:
        raise DataPlaneError("the program tc is missing: install the package iproute2")
    command = [program, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=constants.NFT_TIMEOUT_S, check=False)
    return (result.stderr.strip().partition("\n")[0] or "no message") if result.returncode else ""
