"""The framing of pcap and pcapng files, without I/O: bytes in, frames out, as soon as they are complete.

    reader = CaptureReader()
    for frame in reader.feed(data): ...
    reader.end()    # raises FormatError where the file ends in the middle of something

dpkt's own readers need a complete file, take damage for its end, and know one interface in a pcapng file. So only
dpkt's header classes are used, and every length is checked before it is used.
pcap: draft-ietf-opsawg-pcap; pcapng: draft-ietf-opsawg-pcapng (sections in the comments).
"""

from __future__ import annotations

import struct
from collections.abc import Generator, Iterator
from typing import Final, NamedTuple

from dpkt import pcap, pcapng

PACKET_BYTES_MAX: Final = 262_144
"""The greatest length of a captured packet, libpcap's MAXIMUM_SNAPLEN."""
BLOCK_BYTES_MAX: Final = 16 * 1024 * 1024
"""libpcap's limit of a pcapng block."""

_FILE_HEADER_BYTES: Final = 24
_BLOCK_OVERHEAD_BYTES: Final = 12
"""The bytes of a pcapng block besides its body: the type, and the length twice (section 3.1)."""
_SECTION: Final = pcapng.PCAPNG_BT_SHB.to_bytes(4, "big")
_ORDERS: Final = {struct.pack(order + "I", pcapng.BYTE_ORDER_MAGIC): order for order in "<>"}
_MICROSECONDS: Final = 1_000_000
_NANOSECONDS: Final = 1_000_000_000

# The magic number's bytes → byte order, time units a second, bytes of a packet's header ("modified" pcap has 8 more).
_PCAP_KINDS: Final = {
    struct.pack(order + "I", magic): (order, units, header_bytes)
    for order in "<>"
    for magic, units, header_bytes in (
        (pcap.TCPDUMP_MAGIC, _MICROSECONDS, 16),
        (pcap.TCPDUMP_MAGIC_NANO, _NANOSECONDS, 16),
        (pcap.MODPCAP_MAGIC, _MICROSECONDS, 24),
    )
}


class Frame(NamedTuple):
    time_ms: int | None
    """The time stamp; None: the file does not have it (a simple packet block)."""
    link_type: int
    wire_bytes: int
    data: bytes


class FormatError(Exception):
    """The file is not valid. The message has the problem, the byte's offset in the file, and the field."""

    def __init__(self, offset: int, problem: str) -> None:
        super().__init__(f"at byte {offset}: {problem}")
        self.offset = offset


class _Interface(NamedTuple):
    link_type: int
    snaplen: int
    """The most bytes that were captured of a packet; 0: no limit."""
    units: int
    """The number of units of a time stamp in a second."""
    offset_s: int


class CaptureReader:
    """Reads one capture, from its first byte on."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._at = 0
        """The offset of the next header or block in the buffer."""
        self._dropped = 0
        """The number of the file's bytes before the buffer."""
        self._missing = 4, "magic number"
        """The number of bytes that have to be in the buffer before the next step, and the part that they are."""
        self._order = "<"
        self._interfaces: list[_Interface] = []
        self._frames = self._read()

    @property
    def has_interfaces(self) -> bool:
        """Whether the file may have packets of several link types."""
        return bool(self._interfaces)

    def feed(self, data: bytes) -> Iterator[Frame]:
        """All frames that are complete now. Raises FormatError; after that the reader cannot be used."""
        self._buffer += data
        while (frame := next(self._frames)) is not None:
            yield frame

    def end(self) -> None:
        """Marks the end of the file. Raises FormatError when it is in the middle of something."""
        if (left := len(self._buffer)) or not self._dropped:
            need, what = self._missing
            raise self._error(f"truncated: {what} has {need} bytes, only {left} are there")

    def _error(self, problem: str, ahead: int = 0) -> FormatError:
        return FormatError(self._dropped + self._at + ahead, problem)

    def _need(self, count: int, what: str) -> Generator[None, None, bytes]:
        """Returns the next `count` bytes without consuming them. Yields until the buffer has them."""
        while len(self._buffer) - self._at < count:
            del self._buffer[: self._at]
            self._dropped, self._at, self._missing = self._dropped + self._at, 0, (count, what)
            yield None
        return bytes(self._buffer[self._at : self._at + count])

    def _read(self) -> Generator[Frame | None, None, None]:
        """Yields the frames, and None whenever it needs more data."""
        magic = yield from self._need(4, "magic number")
        while magic == _SECTION:
            yield from self._block()
        if magic not in _PCAP_KINDS:
            raise self._error(f"magic number {magic.hex()}: not a pcap or pcapng file")
        header = yield from self._need(_FILE_HEADER_BYTES, "file header")
        order, units, header_bytes = _PCAP_KINDS[magic]
        parsed = (pcap.LEFileHdr if order == "<" else pcap.FileHdr)(header)
        if parsed.v_major != pcap.PCAP_VERSION_MAJOR:
            raise self._error(f"version {parsed.v_major}.{parsed.v_minor}: only 2.x is known", 4)
        # The upper bits describe a frame check sequence (pcap, section 4), which does not matter here.
        link_type = parsed.linktype & 0xFFFF
        self._at += _FILE_HEADER_BYTES
        while True:
            header = yield from self._need(header_bytes, "packet header")
            seconds, fraction, captured, wire = struct.unpack_from(order + "IIII", header)
            if captured > PACKET_BYTES_MAX:
                raise self._error(f"captured length {captured}: at most {PACKET_BYTES_MAX}", 8)
            packet = yield from self._need(header_bytes + captured, "packet")
            self._at += len(packet)
            yield Frame(seconds * 1_000 + fraction * 1_000 // units, link_type, wire, packet[header_bytes:])

    def _block(self) -> Generator[Frame | None, None, None]:
        """Reads one pcapng block (section 3.1). Unknown types are skipped, as section 3.1 requires."""
        head = yield from self._need(8, "block header")
        if head[:4] == _SECTION:
            order = _ORDERS.get((yield from self._need(12, "section header"))[8:12])
            if order is None:
                raise self._error("byte-order magic is wrong", 8)
            self._order = order
        kind, length = struct.unpack(self._order + "II", head)
        if length % 4 or not _BLOCK_OVERHEAD_BYTES <= length <= BLOCK_BYTES_MAX:
            raise self._error(f"block length {length}: a multiple of 4 from 12 to {BLOCK_BYTES_MAX}", 4)
        block = yield from self._need(length, "block")
        if block[-4:] != block[4:8]:
            raise self._error("the block's length at its end differs from that at its beginning", length - 4)
        frame = self._known_block(kind, block)
        self._at += length
        if frame is not None:
            yield frame

    def _known_block(self, kind: int, block: bytes) -> Frame | None:
        try:
            match kind:
                case pcapng.PCAPNG_BT_SHB:
                    self._section(block)
                case pcapng.PCAPNG_BT_IDB:
                    self._interfaces.append(self._interface(block))
                case pcapng.PCAPNG_BT_EPB | pcapng.PCAPNG_BT_PB:
                    return self._enhanced_packet(block, "IIIII" if kind == pcapng.PCAPNG_BT_EPB else "HxxIIII")
                case pcapng.PCAPNG_BT_SPB:
                    return self._simple_packet(block)
        except struct.error as error:
            raise self._error(f"block of type {kind} cannot be read: {error or type(error).__name__}") from error
        return None

    def _section(self, block: bytes) -> None:
        major, minor = struct.unpack_from(self._order + "HH", block, 12)
        if major != pcapng.PCAPNG_VERSION_MAJOR:
            raise self._error(f"pcapng version {major}.{minor}: only 1.x is known", 12)
        self._interfaces = []

    def _interface(self, block: bytes) -> _Interface:
        """Section 4.2, with the options if_tsresol and if_tsoffset."""
        link_type, snaplen = struct.unpack_from(self._order + "HxxI", block, 8)
        units, offset_s = _MICROSECONDS, 0
        for code, value in self._options(block, 16):
            if code == pcapng.PCAPNG_OPT_IF_TSRESOL and value:
                units = (2 if value[0] & 0x80 else 10) ** (value[0] & 0x7F)
            elif code == pcapng.PCAPNG_OPT_IF_TSOFFSET and len(value) == 8:
                (offset_s,) = struct.unpack(self._order + "q", value)
        return _Interface(link_type, snaplen, units, offset_s)

    def _options(self, block: bytes, at: int) -> Iterator[tuple[int, bytes]]:
        """Reads the options (section 3.5). A truncated or damaged option ends them; the packet itself is kept."""
        while at + 4 <= len(block) - 4:
            code, length = struct.unpack_from(self._order + "HH", block, at)
            if code == pcapng.PCAPNG_OPT_ENDOFOPT:
                return
            yield code, block[at + 4 : min(at + 4 + length, len(block) - 4)]
            at += 4 + (length + 3) // 4 * 4

    def _simple_packet(self, block: bytes) -> Frame:
        """Section 4.4: a packet of the first interface, with as many bytes as its snaplen and the block have."""
        (wire,) = struct.unpack_from(self._order + "I", block, 8)
        if not self._interfaces:
            raise self._error("a simple packet block, and the section describes no interface")
        interface = self._interfaces[0]
        captured = min(wire, interface.snaplen or wire, len(block) - _BLOCK_OVERHEAD_BYTES - 4)
        return Frame(None, interface.link_type, wire, block[12 : 12 + captured])

    def _enhanced_packet(self, block: bytes, layout: str) -> Frame:
        """Section 4.3; the obsolete packet block (appendix A) has a narrower interface number."""
        number, high, low, captured, wire = struct.unpack_from(self._order + layout, block, 8)
        if number >= len(self._interfaces):
            raise self._error(f"interface {number}: the section describes {len(self._interfaces)}", 8)
        if captured > len(block) - 8 - 20 - 4:
            raise self._error(f"captured length {captured}: the block has {len(block) - 32} bytes for it", 20)
        interface = self._interfaces[number]
        time_ms = interface.offset_s * 1_000 + (high << 32 | low) * 1_000 // interface.units
        return Frame(max(time_ms, 0), interface.link_type, wire, block[28 : 28 + captured])
