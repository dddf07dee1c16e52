"""The packet source interface, and live capture from network interfaces through libpcap. Capture files are read by
`pcap_file.py`.

The cypcap package bundles libpcap, which provides packet sockets with a ring buffer that the kernel fills, and
in-kernel BPF filters. On Linux it ignores the second copy of each packet on the loopback interface. Capture uses
immediate mode (TPACKET_V2), because TPACKET_V3 delivers packets in blocks and sometimes never delivers the last,
partial block of a burst (Linux 6.18).

A packet is counted once even if several monitored interfaces see it (see `PacketDeduplicator`). Examples are a bridge
and its port, an interface and its VLAN, a bond and its members, both ends of a veth pair, and both sides of a router.
Each interface sees a packet once, so the true number of identical packets is the highest count on any one interface.
This also holds for retransmissions and requires no knowledge of the topology."""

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
from rocinante.agents.sniffer import constants
from rocinante.agents.sniffer.packet import (
    CapturedPacket,
    MalformedPacket,
    PacketDecoder,
    UnsupportedPacket,
    get_decoder,
)
from rocinante.agents.sniffer.pcap_parser import CapturedFrame
from rocinante.errors import EXIT_USAGE
from rocinante.flows import format_address

try:
    import cypcap
except ImportError:  # no wheel is available for this platform
    cypcap = None

log = logging.getLogger(__name__)

Endpoint = tuple[bytes, int]

_ETHERNET: Final = 1
_LINK_TYPE_TO_DLT: Final = {101: 12}
"""Maps the link type numbers of capture files to those of libpcap on Linux where they differ, which is only for RAW
(pcap/dlt.h)."""
_NETMASK_UNKNOWN: Final = 0xFFFF_FFFF
_COOKED_LINK_TYPES: Final = frozenset({113, 276})
"""Link types for which libpcap rewrites filters, because packets in the kernel do not have their header (LINUX_SLL and
LINUX_SLL2 in pcap/dlt.h)."""
_SO_ATTACH_FILTER: Final = 26
"""Socket option from asm-generic/socket.h, which Python's `socket` module does not define."""
_SOCK_FILTER: Final = struct.Struct("=HBBI")
"""Layout of struct sock_filter in linux/filter.h: code, jump if true, jump if false, k."""


class PacketSource(Protocol):
    """A source of captured packets, such as a network interface or a capture file."""

    skipped: SkippedFrameCounter
    is_pausable: bool
    """Whether reading can be paused without losing packets."""

    def read(self, sink: PacketSink, timeout_s: float) -> int:
        """Waits up to `timeout_s` for packets and passes them to `sink`. Returns the number of packets read, of any
        protocol.

        Raises AgentError if the capture fails."""

    @property
    def is_exhausted(self) -> bool:
        """Whether the source is exhausted and will deliver no more packets."""

    def exclude_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        """Asks the source to exclude TCP traffic to and from these endpoints. A source may ignore the request."""

    def count_dropped(self) -> int:
        """Returns the number of packets that the kernel dropped because its buffer was full."""

    def close(self) -> None: ...


def require_libpcap() -> Any:
    """Returns the `cypcap` module. Raises AgentError if it is not installed."""
    if cypcap is None:
        raise AgentError(
            "packet capture requires the Python package cypcap: run `pip install cypcap` (install libpcap-dev first if "
            "no wheel is available)"
        )
    return cypcap


class BpfFilter:
    """A compiled BPF filter for packets that were not captured by libpcap, such as those from a file."""

    def __init__(self, compiled: Any) -> None:
        self._compiled = compiled

    def matches(self, frame: CapturedFrame) -> bool:
        header = cypcap.Pkthdr(ts=(frame.time_ms or 0) / 1_000, caplen=len(frame.data), len=frame.wire_bytes)
        return bool(self._compiled.offline_filter(header, frame.data))


def compile_filter(expression: str, link_type: int) -> BpfFilter:
    """Compiles a BPF expression for a link type. If it is invalid, raises AgentError with libpcap's message and the
    usage exit status."""
    handle = require_libpcap().open_dead(_LINK_TYPE_TO_DLT.get(link_type, link_type), 65_535)
    try:
        return BpfFilter(_compile_expression(handle, expression))
    finally:
        handle.close()


def check_filter(expression: str) -> None:
    """Raises AgentError unless the expression is a valid BPF filter for Ethernet. Other link types may support fewer
    expressions."""
    compile_filter(expression, _ETHERNET)


def _compile_expression(handle: Any, expression: str) -> Any:
    try:
        return handle.compile(expression, True, _NETMASK_UNKNOWN)
    except cypcap.Error as error:
        raise AgentError(f"--filter {expression!r}: {_format_pcap_error(error)}", EXIT_USAGE) from error


def _replace_filter(handle: Any, program: Any) -> None:
    """Replaces the BPF filter of a capture socket. The kernel switches filters atomically between two packets
    (socket(7))."""
    count, *lines = program.dumps().split(",")
    code = array("B", b"".join(_SOCK_FILTER.pack(*map(int, line.split())) for line in lines))
    address, _ = code.buffer_info()
    try:
        with socket.socket(fileno=os.dup(handle.get_selectable_fd())) as capture_socket:
            capture_socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("@HP", int(count), address))
    except OSError as error:  # the filter is too long for the kernel, or the kernel is out of memory
        log.info("failed to replace the kernel's capture filter; keeping the previous one: %s", error.strerror)


def _format_pcap_error(error: Any) -> str:
    return str(error.msg or error.code.name)


def build_endpoint_filter(endpoints: Sequence[Endpoint]) -> str:
    """Builds a BPF expression that matches TCP traffic to or from the given endpoints."""
    return " or ".join(f"(tcp port {port} and host {format_address(address)})" for address, port in endpoints)


class LiveCapture:
    """Captures packets from network interfaces. A packet that passes through several of them is counted once."""

    is_pausable = False

    def __init__(
        self, interfaces: Sequence[str], *, snaplen: int, expression: str = "", clock: HostClock | None = None
    ) -> None:
        """Opens the interfaces for capture. Raises AgentError for a nonexistent interface, missing permissions, an
        unsupported link type or an invalid filter."""
        require_libpcap()
        self.skipped = SkippedFrameCounter()
        self._expression = expression
        self._clock = clock or HostClock()
        self._excluded_endpoints: tuple[Endpoint, ...] = ()
        self._selector = selectors.DefaultSelector()
        self._handles: dict[str, tuple[Any, PacketDecoder]] = {}
        self._deduplicator = PacketDeduplicator() if len(set(interfaces)) > 1 else None
        try:
            for interface in dict.fromkeys(interfaces):
                self._open_interface(interface, snaplen)
        except BaseException:
            self.close()
            raise

    def _open_interface(self, interface: str, snaplen: int) -> None:
        handle = cypcap.create(interface)
        try:
            handle.set_snaplen(snaplen)
            handle.set_promisc(False)
            handle.set_immediate_mode(True)
            handle.set_buffer_size(constants.CAPTURE_BUFFER_BYTES)
            handle.activate()
            handle.setnonblock(True)
            self._handles[interface] = (handle, get_decoder(int(handle.datalink())))
        except cypcap.Error as error:
            handle.close()
            raise AgentError(_format_capture_error(interface, error)) from error
        except ValueError as error:
            handle.close()
            raise AgentError(f"--interface {interface}: {error}") from error
        handle.setfilter(self._compile_kernel_filter(handle))
        self._selector.register(handle.get_selectable_fd(), selectors.EVENT_READ, interface)

    def _compile_kernel_filter(self, handle: Any) -> Any:
        """Compiles the kernel filter, which combines the user's expression with an exclusion of the cluster's own
        traffic. The exclusion comes first, because `vlan` in an expression shifts the offsets of everything after
        it."""
        exclusion = (
            f"not ({build_endpoint_filter(self._excluded_endpoints)})"
            if 0 < len(self._excluded_endpoints) <= constants.KERNEL_ENDPOINTS_MAX
            else ""
        )
        combined = " and ".join(
            part for part in (exclusion, f"({self._expression})" if self._expression else "") if part
        )
        return _compile_expression(handle, combined)

    def read(self, sink: PacketSink, timeout_s: float) -> int:
        counts = [self._read_interface(key.data, sink) for key, _ in self._selector.select(timeout_s)]
        if self._deduplicator is not None:
            drained = max(counts, default=0) < constants.READ_PACKETS_MAX
            self._deduplicator.expire(time.monotonic(), drained=drained)
        return sum(counts)

    def _read_interface(self, interface: str, sink: PacketSink) -> int:
        handle, decode = self._handles[interface]
        count, deduplicator = 0, self._deduplicator
        now_ms = self._clock.now_ms()  # kernel timestamps follow the wall clock, which can jump

        def on_packet(header: Any, data: bytes) -> None:
            nonlocal count
            count += 1
            packet = self.skipped.decode_or_count(decode, data, header.len)
            if packet is not None and (deduplicator is None or deduplicator.is_new(packet, interface)):
                sink(packet, now_ms)

        try:
            handle.dispatch(constants.READ_PACKETS_MAX, on_packet)
        except cypcap.Error as error:
            self._close_interface(interface, _format_pcap_error(error))
        return count

    def _close_interface(self, interface: str, reason: str) -> None:
        """Closes an interface that has disappeared and continues with the others. Raises AgentError if none remain."""
        handle, _ = self._handles.pop(interface)
        self._selector.unregister(handle.get_selectable_fd())
        handle.close()
        if not self._handles:
            raise AgentError(f"{interface}: capture stopped: {reason}")
        log.warning("%s: capture stopped: %s; continuing with %s", interface, reason, ", ".join(self._handles))

    @property
    def is_exhausted(self) -> bool:
        return False

    def exclude_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        """Updates the kernel filter to exclude these endpoints without losing packets.

        libpcap's own function would briefly block all packets. If the filter cannot be replaced, the old one stays in
        effect and the tracker ignores the excess packets."""
        self._excluded_endpoints = tuple(sorted(set(endpoints)))
        for handle, _ in self._handles.values():
            if int(handle.datalink()) not in _COOKED_LINK_TYPES:
                _replace_filter(handle, self._compile_kernel_filter(handle))

    def count_dropped(self) -> int:
        total = 0
        for handle, _ in self._handles.values():
            total += handle.stats().drop
        return total

    def close(self) -> None:
        self._selector.close()
        for handle, _ in self._handles.values():
            handle.close()
        self._handles.clear()


def _format_capture_error(interface: str, error: Any) -> str:
    code = error.code.name
    if code in ("PERM_DENIED", "PROMISC_PERM_DENIED"):
        return (
            f"--interface {interface}: packet capture requires CAP_NET_RAW: run as root, run `setcap cap_net_raw+ep` "
            "on the Python interpreter, or set AmbientCapabilities=CAP_NET_RAW in the systemd unit"
        )
    if code == "NO_SUCH_DEVICE":
        return f"--interface {interface}: no such interface (list them with `ip link`)"
    if code == "IFACE_NOT_UP":
        return f"--interface {interface}: the interface is down (`ip link set {interface} up`)"
    return f"--interface {interface}: {_format_pcap_error(error)}"


PacketSink = Callable[[CapturedPacket, int], None]
"""Callback that receives a packet and its capture time in milliseconds."""

_PACKET_KINDS_MAX: Final = 64
"""Maximum number of distinct kinds of non-TCP/UDP packets that are counted separately."""


class SkippedFrameCounter:
    """Counts captured frames that were skipped because they are malformed or neither TCP nor UDP."""

    def __init__(self) -> None:
        self.malformed = 0
        """Number of frames that appeared to be TCP or UDP but could not be parsed."""
        self.others: Counter[str] = Counter()
        """Number of frames that are neither TCP nor UDP over IP, by kind."""

    def decode_or_count(self, decode: PacketDecoder, data: bytes, wire_bytes: int) -> CapturedPacket | None:
        """Decodes a frame into a packet. If the frame is malformed or neither TCP nor UDP, counts it and returns
        None."""
        try:
            return decode(data, wire_bytes)
        except MalformedPacket:
            self.malformed += 1
        except UnsupportedPacket as other:
            self.count_unsupported_packet(str(other))
        return None

    def count_unsupported_packet(self, kind: str) -> None:
        if kind not in self.others and len(self.others) >= _PACKET_KINDS_MAX:
            kind = "others"
        self.others[kind] += 1


class PacketDeduplicator:
    """Detects packets that another interface has already captured. It must receive the packets of all interfaces in the
    order they are read."""

    def __init__(self) -> None:
        self._current_counts: dict[CapturedPacket, dict[str, int]] = {}
        """Maps a packet to the number of times that each interface has seen it."""
        self._previous_counts: dict[CapturedPacket, dict[str, int]] = {}
        """Packet counts of the previous period. They are kept because the interfaces are read in turn, so a duplicate
        may arrive late."""
        self._rotated_at_s = 0.0

    def is_new(self, packet: CapturedPacket, interface: str) -> bool:
        """Returns whether the packet should be counted, or False if another interface has already captured it."""
        counts = self._current_counts.get(packet)
        if counts is None:
            counts = self._current_counts[packet] = self._previous_counts.pop(packet, {})
        count = counts[interface] = counts.get(interface, 0) + 1
        return count == max(counts.values()) and list(counts.values()).count(count) == 1

    def expire(self, now_s: float, *, drained: bool) -> None:
        """Discards old packets, but only if no interface has unread packets (`drained`), which might be duplicates of
        them. Always discards them if the table is full."""
        if (drained and now_s - self._rotated_at_s >= constants.DEDUP_WINDOW_S) or len(
            self._current_counts
        ) >= constants.DEDUP_PACKETS_MAX:
            self._previous_counts = self._current_counts
            self._current_counts = {}
            self._rotated_at_s = now_s
