"""Incremental parser for pcap and pcapng files that yields each frame as soon as it is complete. Performs no I/O.

    parser = PcapParser()
    for frame in parser.feed(data): ...
    parser.finish()    # raises PcapFormatError if the file is truncated

dpkt's own readers require a complete file, mistake corruption for the end of the file, and support only one interface
per pcapng file. This module therefore uses only dpkt's header classes and validates every length before using it.

The formats are specified in draft-ietf-opsawg-pcap and draft-ietf-opsawg-pcapng. Section numbers in the comments refer
to those drafts."""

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
_SECTION_HEADER_TYPE: Final = pcapng.PCAPNG_BT_SHB.to_bytes(4, "big")
_BYTE_ORDERS: Final = {struct.pack(byte_order + "I", pcapng.BYTE_ORDER_MAGIC): byte_order for byte_order in "<>"}
_MICROSECONDS: Final = 1_000_000
_NANOSECONDS: Final = 1_000_000_000

# Maps a magic number to the byte order, timestamp units per second and packet header size ("modified" pcap has 8 extra
# bytes).
_PCAP_VARIANTS: Final = {
    struct.pack(byte_order + "I", magic): (byte_order, units_per_second, header_bytes)
    for byte_order in "<>"
    for magic, units_per_second, header_bytes in (
        (pcap.TCPDUMP_MAGIC, _MICROSECONDS, 16),
        (pcap.TCPDUMP_MAGIC_NANO, _NANOSECONDS, 16),
        (pcap.MODPCAP_MAGIC, _MICROSECONDS, 24),
    )
}


class CapturedFrame(NamedTuple):
    """One link-layer frame from a capture file."""

    time_ms: int | None
    """Capture timestamp, or None if the file has none for this frame (a simple packet block)."""
    link_type: int
    wire_bytes: int
    data: bytes


class PcapFormatError(Exception):
    """Raised when a capture file is invalid. The message gives the byte offset in the file, the field and the
    problem."""

    def __init__(self, offset: int, problem: str) -> None:
        super().__init__(f"at byte {offset}: {problem}")
        self.offset = offset


class _InterfaceDescription(NamedTuple):
    link_type: int
    snaplen: int
    """Maximum number of bytes captured per packet, or 0 for no limit."""
    units_per_second: int
    """Number of timestamp units per second."""
    offset_s: int


class PcapParser:
    """Parses one pcap or pcapng stream incrementally, starting at its first byte."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._position = 0
        """Offset of the next header or block in the buffer."""
        self._discarded_bytes = 0
        """Number of bytes of the file that precede the buffer."""
        self._awaited_structure = 4, "magic number"
        """Size and name of the structure that must be buffered before parsing can continue."""
        self._byte_order = "<"
        self._interfaces: list[_InterfaceDescription] = []
        self._frames = self._parse_frames()

    @property
    def has_interfaces(self) -> bool:
        """Whether the file declares interfaces and may therefore contain several link types."""
        return bool(self._interfaces)

    def feed(self, data: bytes) -> Iterator[CapturedFrame]:
        """Consumes `data` and yields all frames that are now complete. Raises PcapFormatError on invalid input, after
        which the parser is unusable."""
        self._buffer += data
        while (frame := next(self._frames)) is not None:
            yield frame

    def finish(self) -> None:
        """Signals the end of the file. Raises PcapFormatError if the file is truncated."""
        if (available := len(self._buffer)) or not self._discarded_bytes:
            required_bytes, structure_name = self._awaited_structure
            raise self._make_error(f"truncated {structure_name}: expected {required_bytes} bytes, got {available}")

    def _make_error(self, problem: str, relative_offset: int = 0) -> PcapFormatError:
        return PcapFormatError(self._discarded_bytes + self._position + relative_offset, problem)

    def _peek(self, count: int, structure_name: str) -> Generator[None, None, bytes]:
        """Returns the next `count` bytes without consuming them, yielding until they are buffered."""
        while len(self._buffer) - self._position < count:
            del self._buffer[: self._position]
            self._discarded_bytes = self._discarded_bytes + self._position
            self._position = 0
            self._awaited_structure = (count, structure_name)
            yield None
        return bytes(self._buffer[self._position : self._position + count])

    def _parse_frames(self) -> Generator[CapturedFrame | None]:
        """Yields the parsed frames, and None whenever more data is needed."""
        magic = yield from self._peek(4, "magic number")
        while magic == _SECTION_HEADER_TYPE:
            yield from self._parse_block()
        if magic not in _PCAP_VARIANTS:
            raise self._make_error(f"magic number {magic.hex()}: not a pcap or pcapng file")
        header = yield from self._peek(_FILE_HEADER_BYTES, "file header")
        byte_order, units_per_second, header_bytes = _PCAP_VARIANTS[magic]
        parsed = (pcap.LEFileHdr if byte_order == "<" else pcap.FileHdr)(header)
        if parsed.v_major != pcap.PCAP_VERSION_MAJOR:
            raise self._make_error(f"unsupported pcap version {parsed.v_major}.{parsed.v_minor}: expected 2.x", 4)
        # The upper bits describe the frame check sequence (pcap, section 4), which is not needed here.
        link_type = parsed.linktype & 0xFFFF
        self._position += _FILE_HEADER_BYTES
        while True:
            header = yield from self._peek(header_bytes, "packet header")
            seconds, fraction, captured_bytes, wire_bytes = struct.unpack_from(byte_order + "IIII", header)
            if captured_bytes > PACKET_BYTES_MAX:
                raise self._make_error(f"captured length {captured_bytes} exceeds the limit of {PACKET_BYTES_MAX}", 8)
            packet = yield from self._peek(header_bytes + captured_bytes, "packet")
            self._position += len(packet)
            yield CapturedFrame(
                seconds * 1_000 + fraction * 1_000 // units_per_second, link_type, wire_bytes, packet[header_bytes:]
            )

    def _parse_block(self) -> Generator[CapturedFrame | None]:
        """Parses one pcapng block and yields its frame, if any. Skips unknown block types, as section 3.1 of the
        specification requires."""
        header = yield from self._peek(8, "block header")
        if header[:4] == _SECTION_HEADER_TYPE:
            byte_order = _BYTE_ORDERS.get((yield from self._peek(12, "section header"))[8:12])
            if byte_order is None:
                raise self._make_error("invalid byte-order magic", 8)
            self._byte_order = byte_order
        block_type, length = struct.unpack(self._byte_order + "II", header)
        if length % 4 or not _BLOCK_OVERHEAD_BYTES <= length <= BLOCK_BYTES_MAX:
            raise self._make_error(
                f"invalid block length {length}: must be a multiple of 4 from 12 to {BLOCK_BYTES_MAX}", 4
            )
        block = yield from self._peek(length, "block")
        if block[-4:] != block[4:8]:
            raise self._make_error("the trailing block length does not match the leading one", length - 4)
        frame = self._parse_block_body(block_type, block)
        self._position += length
        if frame is not None:
            yield frame

    def _parse_block_body(self, block_type: int, block: bytes) -> CapturedFrame | None:
        try:
            match block_type:
                case pcapng.PCAPNG_BT_SHB:
                    self._parse_section_header(block)
                case pcapng.PCAPNG_BT_IDB:
                    self._interfaces.append(self._parse_interface(block))
                case pcapng.PCAPNG_BT_EPB | pcapng.PCAPNG_BT_PB:
                    return self._parse_enhanced_packet(
                        block, "IIIII" if block_type == pcapng.PCAPNG_BT_EPB else "HxxIIII"
                    )
                case pcapng.PCAPNG_BT_SPB:
                    return self._parse_simple_packet(block)
        except struct.error as error:
            raise self._make_error(
                f"cannot parse block of type {block_type}: {error or type(error).__name__}"
            ) from error
        return None

    def _parse_section_header(self, block: bytes) -> None:
        major, minor = struct.unpack_from(self._byte_order + "HH", block, 12)
        if major != pcapng.PCAPNG_VERSION_MAJOR:
            raise self._make_error(f"unsupported pcapng version {major}.{minor}: expected 1.x", 12)
        self._interfaces = []

    def _parse_interface(self, block: bytes) -> _InterfaceDescription:
        """Parses an interface description block (pcapng section 4.2), including the options if_tsresol and
        if_tsoffset."""
        link_type, snaplen = struct.unpack_from(self._byte_order + "HxxI", block, 8)
        units_per_second, offset_s = _MICROSECONDS, 0
        for code, value in self._iter_options(block, 16):
            if code == pcapng.PCAPNG_OPT_IF_TSRESOL and value:
                units_per_second = (2 if value[0] & 0x80 else 10) ** (value[0] & 0x7F)
            elif code == pcapng.PCAPNG_OPT_IF_TSOFFSET and len(value) == 8:
                (offset_s,) = struct.unpack(self._byte_order + "q", value)
        return _InterfaceDescription(link_type, snaplen, units_per_second, offset_s)

    def _iter_options(self, block: bytes, offset: int) -> Iterator[tuple[int, bytes]]:
        """Yields the code and value of each option in a block (pcapng section 3.5). A truncated or corrupt option ends
        the list without discarding the packet."""
        while offset + 4 <= len(block) - 4:
            code, length = struct.unpack_from(self._byte_order + "HH", block, offset)
            if code == pcapng.PCAPNG_OPT_ENDOFOPT:
                return
            yield code, block[offset + 4 : min(offset + 4 + length, len(block) - 4)]
            offset += 4 + (length + 3) // 4 * 4

    def _parse_simple_packet(self, block: bytes) -> CapturedFrame:
        """Parses a simple packet block (pcapng section 4.4). The packet belongs to the first interface and is limited
        by its snaplen and the block size."""
        (wire_bytes,) = struct.unpack_from(self._byte_order + "I", block, 8)
        if not self._interfaces:
            raise self._make_error("simple packet block in a section that declares no interface")
        interface = self._interfaces[0]
        captured_bytes = min(wire_bytes, interface.snaplen or wire_bytes, len(block) - _BLOCK_OVERHEAD_BYTES - 4)
        return CapturedFrame(None, interface.link_type, wire_bytes, block[12 : 12 + captured_bytes])

    def _parse_enhanced_packet(self, block: bytes, layout: str) -> CapturedFrame:
        """Parses an enhanced packet block (pcapng section 4.3) or an obsolete packet block (appendix A), which has a
        narrower interface ID."""
        interface_id, high, low, captured_bytes, wire_bytes = struct.unpack_from(self._byte_order + layout, block, 8)
        if interface_id >= len(self._interfaces):
            raise self._make_error(
                f"invalid interface ID {interface_id}: the section declares {len(self._interfaces)} interfaces", 8
            )
        if captured_bytes > len(block) - 8 - 20 - 4:
            raise self._make_error(
                f"captured length {captured_bytes} exceeds the {len(block) - 32} bytes available in the block", 20
            )
        interface = self._interfaces[interface_id]
        time_ms = interface.offset_s * 1_000 + (high << 32 | low) * 1_000 // interface.units_per_second
        return CapturedFrame(max(time_ms, 0), interface.link_type, wire_bytes, block[28 : 28 + captured_bytes])
