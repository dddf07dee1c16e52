"""Incremental parser for pcap and pcapng files that yields each frame as soon as it is complete. Performs no I/O.

    parser = PcapParser()
    for frame in parser.feed(data): ...
    parser.finish()    # raises PcapFormatError if the file is truncated

dpkt's own readers require a complete file, mistake corruption for the end of the file, and support only one interface
per pcapng file. This module therefore uses only dpkt's header classes and validates every length before using it.

The formats are specified in draft-ietf-opsawg-pcap and draft-ietf-opsawg-pcapng. Section numbers in the comments refer
to those drafts."""

from __future__ import annotations

import struct
from collections.abc import Generator, Iterator
from typing import Final, NamedTuple

from dpkt import pcap, pcapng

PACKET_BYTES_MAX: Final = 262_144
"""Maximum length of a captured packet, equal to libpcap's MAXIMUM_SNAPLEN."""
BLOCK_BYTES_MAX: Final = 16 * 1024 * 1024
"""Maximum size of a pcapng block, as in libpcap."""

_FILE_HEADER_BYTES: Final = 24
_BLOCK_OVERHEAD_BYTES: Final = 12
"""Size of a pcapng block excluding its body: the type and two copies of the length (section 3.1)."""
_SECTION: Final = pcapng.PCAPNG_BT_SHB.to_bytes(4, "big")
_ORDERS: Final = {struct.pack(order + "I", pcapng.BYTE_ORDER_MAGIC): order for order in "<>"}
_MICROSECONDS: Final = 1_000_000
_NANOSECONDS: Final = 1_000_000_000

# Maps a magic number to the byte order, timestamp units per second and packet header size ("modified" pcap has 8 extra
# bytes).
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
    """One link-layer frame from a capture file."""
    time_ms: int | None
    """Capture timestamp, or None if the file has none for this frame (a simple packet block)."""
    link_type: int
    wire_bytes: int
    data: bytes


class FormatError(Exception):
    """Raised when a capture file is invalid. The message gives the byte offset in the file, the field and the
    problem."""

    def __init__(self, offset: int, problem: str) -> None:
        super().__init__(f"at byte {offset}: {problem}")
        self.offset = offset


class _Interface(NamedTuple):
    link_type: int
    snaplen: int
    """Maximum number of bytes captured per packet, or 0 for no limit."""
    units: int
    """Number of timestamp units per second."""
    offset_s: int


class CaptureReader:
    """Parses one pcap or pcapng stream incrementally, starting at its first byte."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._at = 0
        """Offset of the next header or block in the buffer."""
        self._dropped = 0
        """Number of bytes of the file that precede the buffer."""
        self._missing = 4, "magic number"
        """Size and name of the structure that must be buffered before parsing can continue."""
        self._order = "<"
        self._interfaces: list[_Interface] = []
        self._frames = self._read()

    @property
    def has_interfaces(self) -> bool:
        """Whether the file declares interfaces and may therefore contain several link types."""
        return bool(self._interfaces)

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Consumes `data` and yields all frames that are now complete. Raises PcapFormatError on invalid input, after
        which the parser is unusable."""
        self._buffer += data
        while (frame := next(self._frames)) is not None:
            yield frame

    def end(self) -> None:
        """Signals the end of the file. Raises PcapFormatError if the file is truncated."""
        if (left := len(self._buffer)) or not self._dropped:
            need, what = self._missing
            raise self._error(f"truncated {what}: expected {need} bytes, got {left}")

    def _error(self, problem: str, ahead: int = 0) -> FormatError:
        return FormatError(self._dropped + self._at + ahead, problem)

    def _need(self, count: int, what: str) -> Generator[None, None, bytes]:
        """Returns the next `count` bytes without consuming them, yielding until they are buffered."""
        while len(self._buffer) - self._at < count:
            del self._buffer[: self._at]
            self._dropped, self._at, self._missing = self._dropped + self._at, 0, (count, what)
            yield None
        return bytes(self._buffer[self._at : self._at + count])

    def _read(self) -> Generator[Frame | None, None, None]:
        """Yields the parsed frames, and None whenever more data is needed."""
        magic = yield from self._need(4, "magic number")
        while magic == _SECTION:
            yield from self._block()
        if magic not in _PCAP_KINDS:
            raise self._error(f"magic number {magic.hex()}: not a pcap or pcapng file")
        header = yield from self._need(_FILE_HEADER_BYTES, "file header")
        order, units, header_bytes = _PCAP_KINDS[magic]
        parsed = (pcap.LEFileHdr if order == "<" else pcap.FileHdr)(header)
        if parsed.v_major != pcap.PCAP_VERSION_MAJOR:
            raise self._error(f"unsupported pcap version {parsed.v_major}.{parsed.v_minor}: expected 2.x", 4)
        # The upper bits describe the frame check sequence (pcap, section 4), which is not needed here.
        link_type = parsed.linktype & 0xFFFF
        self._at += _FILE_HEADER_BYTES
        while True:
            header = yield from self._need(header_bytes, "packet header")
            seconds, fraction, captured, wire = struct.unpack_from(order + "IIII", header)
            if captured > PACKET_BYTES_MAX:
                raise self._error(f"captured length {captured} exceeds the limit of {PACKET_BYTES_MAX}", 8)
            packet = yield from self._need(header_bytes + captured, "packet")
            self._at += len(packet)
            yield Frame(seconds * 1_000 + fraction * 1_000 // units, link_type, wire, packet[header_bytes:])

    def _block(self) -> Generator[Frame | None, None, None]:
        """Parses one pcapng block and yields its frame, if any. Skips unknown block types, as section 3.1 of the
        specification requires."""
        head = yield from self._need(8, "block header")
        if head[:4] == _SECTION:
            order = _ORDERS.get((yield from self._need(12, "section header"))[8:12])
            if order is None:
                raise self._error("invalid byte-order magic", 8)
            self._order = order
        kind, length = struct.unpack(self._order + "II", head)
        if length % 4 or not _BLOCK_OVERHEAD_BYTES <= length <= BLOCK_BYTES_MAX:
            raise self._error(f"invalid block length {length}: must be a multiple of 4 from 12 to {BLOCK_BYTES_MAX}", 4)
        block = yield from self._need(length, "block")
        if block[-4:] != block[4:8]:
            raise self._error("the trailing block length does not match the leading one", length - 4)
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
            raise self._error(f"cannot parse block of type {kind}: {error or type(error).__name__}") from error
        return None

    def _section(self, block: bytes) -> None:
        major, minor = struct.unpack_from(self._order + "HH", block, 12)
        if major != pcapng.PCAPNG_VERSION_MAJOR:
            raise self._error(f"unsupported pcapng version {major}.{minor}: expected 1.x", 12)
        self._interfaces = []

    def _interface(self, block: bytes) -> _Interface:
        """Parses an interface description block (pcapng section 4.2), including the options if_tsresol and
        if_tsoffset."""
        link_type, snaplen = struct.unpack_from(self._order + "HxxI", block, 8)
        units, offset_s = _MICROSECONDS, 0
        for code, value in self._options(block, 16):
            if code == pcapng.PCAPNG_OPT_IF_TSRESOL and value:
                units = (2 if value[0] & 0x80 else 10) ** (value[0] & 0x7F)
            elif code == pcapng.PCAPNG_OPT_IF_TSOFFSET and len(value) == 8:
                (offset_s,) = struct.unpack(self._order + "q", value)
        return _Interface(link_type, snaplen, units, offset_s)

    def _options(self, block: bytes, at: int) -> Iterator[tuple[int, bytes]]:
        """Yields the code and value of each option in a block (pcapng section 3.5). A truncated or corrupt option ends
        the list without discarding the packet."""
        while at + 4 <= len(block) - 4:
            code, length = struct.unpack_from(self._order + "HH", block, at)
            if code == pcapng.PCAPNG_OPT_ENDOFOPT:
                return
            yield code, block[at + 4 : min(at + 4 + length, len(block) - 4)]
            at += 4 + (length + 3) // 4 * 4

    def _simple_packet(self, block: bytes) -> Frame:
        """Parses a simple packet block (pcapng section 4.4). The packet belongs to the first interface and is limited
        by its snaplen and the block size."""
        (wire,) = struct.unpack_from(self._order + "I", block, 8)
        if not self._interfaces:
            raise self._error("simple packet block in a section that declares no interface")
        interface = self._interfaces[0]
        captured = min(wire, interface.snaplen or wire, len(block) - _BLOCK_OVERHEAD_BYTES - 4)
        return Frame(None, interface.link_type, wire, block[12 : 12 + captured])

    def _enhanced_packet(self, block: bytes, layout: str) -> Frame:
        """Parses an enhanced packet block (pcapng section 4.3) or an obsolete packet block (appendix A), which has a
        narrower interface ID."""
        number, high, low, captured, wire = struct.unpack_from(self._order + layout, block, 8)
        if number >= len(self._interfaces):
            raise self._error(f"invalid interface ID {number}: the section declares {len(self._interfaces)} interfaces", 8)
        if captured > len(block) - 8 - 20 - 4:
            raise self._error(f"captured length {captured} exceeds the {len(block) - 32} bytes available in the block", 20)
        interface = self._interfaces[number]
        time_ms = interface.offset_s * 1_000 + (high << 32 | low) * 1_000 // interface.units
        return Frame(max(time_ms, 0), interface.link_type, wire, block[28 : 28 + captured])
