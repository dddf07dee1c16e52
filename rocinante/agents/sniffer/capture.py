"""The sources of packets: live interfaces (in this module, through libpcap) and capture files (`pcap_file.py`).

The package cypcap contains libpcap. It offers packet sockets with a ring that the kernel fills, and BPF filters in the
kernel. On Linux it ignores the second copy of each packet on the loopback interface. It runs in immediate mode
(TPACKET_V2): with TPACKET_V3 the kernel delivers blocks of packets, and sometimes never delivers the last, incomplete
block of a burst (Linux 6.18).

A packet counts once although several watched interfaces see it (`Once`): a bridge and its port, an interface and a VLAN
on it, a bond and its members, both ends of a veth pair, the two sides of a router. Each interface sees a packet once.
So the number of equal packets is the highest count that any one interface has of them. This holds for retransmitted
packets, too, and needs no knowledge of how the interfaces are connected."""

from __future__ import annotations

import logging
import os
import selectors
import socket
import struct
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol

from rocinante.agents.clock import HostClock
from rocinante.agents.errors import AgentError
from rocinante.agents.sniffer import bounds
from rocinante.agents.sniffer.packet import Decoder, Malformed, Other, Packet, decoder
from rocinante.agents.sniffer.pcap_parser import Frame
from rocinante.errors import EXIT_USAGE
from rocinante.flows import format_address

try:
    import cypcap
except ImportError:  # there is no wheel for this platform
    cypcap = None

log = logging.getLogger(__name__)

Endpoint = tuple[bytes, int]

_ETHERNET: Final = 1
_DLT: Final = {101: 12}
"""Link types whose numbers differ between files and libpcap on Linux (pcap/dlt.h): RAW."""
_NETMASK_UNKNOWN: Final = 0xFFFF_FFFF
_COOKED: Final = frozenset({113, 276})
"""Link types for which libpcap rewrites a filter, because the packets in the kernel have no such header (pcap/dlt.h:
LINUX_SLL and LINUX_SLL2)."""
_SO_ATTACH_FILTER: Final = 26
"""asm-generic/socket.h; the module socket has no name for it."""
_SOCK_FILTER: Final = struct.Struct("=HBBI")
"""struct sock_filter of linux/filter.h: code, jump if true, jump if false, k."""


class Source(Protocol):
    """A source of packets."""

    tally: Tally
    can_wait: bool
    """Whether the source loses no packets when it is not read for some time."""

    def read(self, sink: Sink, timeout_s: float) -> int:
        """Passes the packets that have arrived to `sink`, and waits for them up to `timeout_s`. Returns their number,
        of all protocols.

        Raises AgentError when the capture fails.
        """

    @property
    def ended(self) -> bool:
        """Whether no more packets will arrive."""

    def leave_out(self, endpoints: Iterable[Endpoint]) -> None:
        """Lets the source leave out TCP traffic of these endpoints. A source may ignore it."""

    def dropped(self) -> int:
        """Packets that the kernel dropped because its buffer was full."""

    def close(self) -> None: ...


def require_libpcap() -> Any:
    """The module cypcap. Raises AgentError when it is not installed."""
    if cypcap is None:
        raise AgentError(
            "capturing needs the Python package cypcap: pip install cypcap (where it has no wheel, with libpcap-dev)"
        )
    return cypcap


class Program:
    """A compiled filter for packets that libpcap did not read."""

    def __init__(self, compiled: Any) -> None:
        self._compiled = compiled

    def matches(self, frame: Frame) -> bool:
        header = cypcap.Pkthdr(ts=(frame.time_ms or 0) / 1_000, caplen=len(frame.data), len=frame.wire_bytes)
        return bool(self._compiled.offline_filter(header, frame.data))


def compile_filter(expression: str, link_type: int) -> Program:
    """Compiles the expression for packets of a link type. Raises AgentError with libpcap's message and the exit status
    for wrong usage."""
    handle = require_libpcap().open_dead(_DLT.get(link_type, link_type), 65_535)
    try:
        return Program(_compile(handle, expression))
    finally:
        handle.close()


def check_filter(expression: str) -> None:
    """Raises AgentError unless this is a valid filter for Ethernet; another link type may support less."""
    compile_filter(expression, _ETHERNET)


def _compile(handle: Any, expression: str) -> Any:
    try:
        return handle.compile(expression, True, _NETMASK_UNKNOWN)
    except cypcap.Error as error:
        raise AgentError(f"--filter {expression!r}: {_message(error)}", EXIT_USAGE) from error


def _replace_filter(handle: Any, program: Any) -> None:
    """Replaces the filter of a capturing socket. The kernel does that between two packets (socket(7))."""
    count, *lines = program.dumps().split(",")
    code = array("B", b"".join(_SOCK_FILTER.pack(*map(int, line.split())) for line in lines))
    address, _ = code.buffer_info()
    try:
        with socket.socket(fileno=os.dup(handle.get_selectable_fd())) as packets:
            packets.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("@HP", int(count), address))
    except OSError as error:  # the filter is too long for the kernel, or there is no memory for it
        log.info("the kernel keeps its filter: %s", error.strerror)


def _message(error: Any) -> str:
    return str(error.msg or error.code.name)


def own_traffic(endpoints: Sequence[Endpoint]) -> str:
    """The BPF expression for TCP to or from these endpoints."""
    return " or ".join(f"(tcp port {port} and host {format_address(address)})" for address, port in endpoints)


class LiveCapture:
    """Captures packets of network interfaces live. A packet that passes several of them is counted once."""

    can_wait = False

    def __init__(
        self, interfaces: Sequence[str], *, snaplen: int, expression: str = "", clock: HostClock | None = None
    ) -> None:
        """Raises AgentError for an interface that does not exist, missing permission, an unknown link type, or a wrong
        filter."""
        require_libpcap()
        self.tally = Tally()
        self._expression = expression
        self._clock = clock or HostClock()
        self._left_out: tuple[Endpoint, ...] = ()
        self._selector = selectors.DefaultSelector()
        self._handles: dict[str, tuple[Any, Decoder]] = {}
        self._once = Once() if len(set(interfaces)) > 1 else None
        try:
            for interface in dict.fromkeys(interfaces):
                self._open(interface, snaplen)
        except BaseException:
            self.close()
            raise

    def _open(self, interface: str, snaplen: int) -> None:
        handle = cypcap.create(interface)
        try:
            handle.set_snaplen(snaplen)
            handle.set_promisc(False)
            handle.set_immediate_mode(True)
            handle.set_buffer_size(bounds.RING_BYTES)
            handle.activate()
            handle.setnonblock(True)
            self._handles[interface] = (handle, decoder(int(handle.datalink())))
        except cypcap.Error as error:
            handle.close()
            raise AgentError(_cannot_capture(interface, error)) from error
        except ValueError as error:
            handle.close()
            raise AgentError(f"--interface {interface}: {error}") from error
        handle.setfilter(self._program(handle))
        self._selector.register(handle.get_selectable_fd(), selectors.EVENT_READ, interface)

    def _program(self, handle: Any) -> Any:
        """Returns the filter for the kernel: the user's expression, without the cluster's own traffic. That part is
        first, because `vlan` in an expression moves the offsets of all that follows."""
        own = f"not ({own_traffic(self._left_out)})" if 0 < len(self._left_out) <= bounds.KERNEL_ENDPOINTS_MAX else ""
        both = " and ".join(part for part in (own, f"({self._expression})" if self._expression else "") if part)
        return _compile(handle, both)

    def read(self, sink: Sink, timeout_s: float) -> int:
        counts = [self._dispatch(key.data, sink) for key, _ in self._selector.select(timeout_s)]
        if self._once is not None:
            drained = max(counts, default=0) < bounds.READ_PACKETS_MAX
            self._once.forget(time.monotonic(), drained=drained)
        return sum(counts)

    def _dispatch(self, interface: str, sink: Sink) -> int:
        handle, decode = self._handles[interface]
        count, once = 0, self._once
        now_ms = self._clock.now_ms()  # the kernel's time stamps follow the wall clock, which can be set

        def take(header: Any, data: bytes) -> None:
            nonlocal count
            count += 1
            packet = self.tally.decoded(decode, data, header.len)
            if packet is not None and (once is None or once.is_new(packet, interface)):
                sink(packet, now_ms)

        try:
            handle.dispatch(bounds.READ_PACKETS_MAX, take)
        except cypcap.Error as error:
            self._close_interface(interface, _message(error))
        return count

    def _close_interface(self, interface: str, reason: str) -> None:
        """Closes an interface that was removed, and continues with the others."""
        handle, _ = self._handles.pop(interface)
        self._selector.unregister(handle.get_selectable_fd())
        handle.close()
        if not self._handles:
            raise AgentError(f"{interface}: the capture ended: {reason}")
        log.warning("%s: the capture ended: %s; going on with %s", interface, reason, ", ".join(self._handles))

    @property
    def ended(self) -> bool:
        return False

    def leave_out(self, endpoints: Iterable[Endpoint]) -> None:
        """Replaces the kernel's filter without losing a packet. libpcap's own function would block all packets for a
        moment. If the filter cannot be replaced, the old one is kept, and the tracker ignores the remaining packets."""
        self._left_out = tuple(sorted(set(endpoints)))
        for handle, _ in self._handles.values():
            if int(handle.datalink()) not in _COOKED:
                _replace_filter(handle, self._program(handle))

    def dropped(self) -> int:
        total = 0
        for handle, _ in self._handles.values():
            total += handle.stats().drop
        return total

    def close(self) -> None:
        self._selector.close()
        for handle, _ in self._handles.values():
            handle.close()
        self._handles.clear()


def _cannot_capture(interface: str, error: Any) -> str:
    code = error.code.name
    if code in ("PERM_DENIED", "PROMISC_PERM_DENIED"):
        return (
            f"--interface {interface}: capturing needs the capability CAP_NET_RAW: run it as root, or "
            "`setcap cap_net_raw+ep` on the Python that runs it, or AmbientCapabilities=CAP_NET_RAW in its systemd unit"
        )
    if code == "NO_SUCH_DEVICE":
        return f"--interface {interface}: there is no such interface (`ip link` lists them)"
    if code == "IFACE_NOT_UP":
        return f"--interface {interface}: the interface is down (`ip link set {interface} up`)"
    return f"--interface {interface}: {_message(error)}"


Sink = Callable[[Packet, int], None]
"""Receives a packet and the time of its capture in ms."""

_KINDS_MAX: Final = 64
"""The number of kinds of other packets that are counted separately."""


class Tally:
    """Counts the frames that were no packet of a flow."""

    def __init__(self) -> None:
        self.malformed = 0
        """Frames that claimed to be TCP or UDP and could not be read."""
        self.others: Counter[str] = Counter()
        """Frames that are neither TCP nor UDP over IP, by their kind."""

    def decoded(self, decode: Decoder, data: bytes, wire_bytes: int) -> Packet | None:
        """Decodes a frame; None: it is no packet of a flow, and was counted here."""
        try:
            return decode(data, wire_bytes)
        except Malformed:
            self.malformed += 1
        except Other as other:
            self.count(str(other))
        return None

    def count(self, kind: str) -> None:
        if kind not in self.others and len(self.others) >= _KINDS_MAX:
            kind = "others"
        self.others[kind] += 1


class Once:
    """Recognises packets that another interface has already captured. It receives the packets of all interfaces, in the
    order of reading."""

    def __init__(self) -> None:
        self._seen: dict[Packet, dict[str, int]] = {}
        """Packet → how often each interface has seen it."""
        self._before: dict[Packet, dict[str, int]] = {}
        """The same for the previous period. The interfaces are read one after the other, so the second copy may arrive
        late."""
        self._renewed_s = 0.0

    def is_new(self, packet: Packet, interface: str) -> bool:
        """Whether to count the packet. False: another interface has already captured it."""
        seen = self._seen.get(packet)
        if seen is None:
            seen = self._seen[packet] = self._before.pop(packet, {})
        count = seen[interface] = seen.get(interface, 0) + 1
        return count == max(seen.values()) and list(seen.values()).count(count) == 1

    def forget(self, now_s: float, *, drained: bool) -> None:
        """Removes old packets, but only when no interface has unread ones (`drained`), because these may be second
        copies. If the table is full, it always removes them."""
        if (drained and now_s - self._renewed_s >= bounds.ALIKE_S) or len(self._seen) >= bounds.ALIKE_MAX:
            self._seen, self._before, self._renewed_s = {}, self._seen, now_s
