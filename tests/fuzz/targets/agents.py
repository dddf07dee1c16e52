"""Fuzz targets for the sniffer: packets of any link type, capture files, and flow tracking."""

import struct
from typing import Final

from rocinante.agents.sniffer.packet import LINK_LAYERS, MalformedPacket, UnsupportedPacket, get_decoder
from rocinante.agents.sniffer.pcap_parser import CapturedFrame, PcapFormatError, PcapParser
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.flows import encode_batch
from tests.fuzz.targets import FuzzTarget
from tests.unit.agents.sniffer import packets

LINK_TYPES: Final = sorted(LINK_LAYERS)


def fuzz_packet(data: bytes) -> None:
    """Decodes and tracks one packet. The first byte selects the link type, and the second how many bytes the capture
    truncated."""
    if len(data) < 2:
        return
    try:
        packet = get_decoder(LINK_TYPES[data[0] % len(LINK_TYPES)])(data[2:], len(data) - 2 + data[1])
    except MalformedPacket, UnsupportedPacket:
        return
    tracker = FlowTracker(flows_max=4, refresh_ms=1)
    for now_ms in (1, 2, 2**41):
        tracker.add_packet(packet, now_ms)
    _flush_tracker(tracker)


def fuzz_capture(data: bytes) -> None:
    """Parses a capture file in chunks and processes its packets all the way to encoded batches."""
    reader, tracker = PcapParser(), FlowTracker(flows_max=4, refresh_ms=1)
    try:
        for position in range(0, len(data), 40):
            for frame in reader.feed(data[position : position + 40]):
                _track_frame(frame, tracker)
        reader.finish()
    except PcapFormatError as error:
        assert 0 <= error.offset <= len(data)
    _flush_tracker(tracker)


def _track_frame(frame: CapturedFrame, tracker: FlowTracker) -> None:
    try:
        packet = get_decoder(frame.link_type)(frame.data, frame.wire_bytes)
    except ValueError, MalformedPacket, UnsupportedPacket:  # ValueError: an unsupported link type.
        return
    tracker.add_packet(packet, frame.time_ms or 0)


def _flush_tracker(tracker: FlowTracker) -> None:
    records = tracker.build_records(tracker.take_due_flows(100))
    if records:
        assert encode_batch(records)
    tracker.expire(2**42)


PACKET_SPECS: Final = [
    "tcp 10.0.0.1:40000 > 10.0.0.2:80 S seq=5",
    "tcp 10.0.0.2:80 > 10.0.0.1:40000 SA seq=9 ack=6",
    "tcp 10.0.0.1:40000 > 10.0.0.2:80 A seq=6 ack=10 data=20",
    "udp [2001:db8::1]:53 > [2001:db8::2]:9 data=10",
    "tcp [2001:db8::1]:5000 > [2001:db8::2]:9 F",
]


def packet_seeds() -> list[bytes]:
    ethernet, raw = (bytes((LINK_TYPES.index(link), 0)) for link in (1, 101))
    frames = [packets.ethernet_frame(line) for line in PACKET_SPECS]
    seeds = [ethernet + frame for frame in frames]
    seeds += [ethernet + packets.add_vlan_tags(frames[0], 5), ethernet + packets.add_vlan_tags(frames[3], 5, 6)]
    seeds += [raw + bytes(packets.ip_packet(line)) for line in PACKET_SPECS]
    fragment = [(44, b"\0" + struct.pack(">HI", 8 << 3, 7)), (0, b"\0" + bytes(6)), (60, b"\0" + bytes(6))]
    seeds.append(raw + packets.ipv6_with_headers(fragment, PACKET_SPECS[3]))
    seeds += [
        bytes((LINK_TYPES.index(link), 0)) + header + bytes(packets.ip_packet(PACKET_SPECS[0]))
        for link, header in (
            (0, b"\x02\0\0\0"),
            (9, b"\xff\x03\0\x21"),
            (51, b"\x11\0\0\x05\0\x2a\x21"),
            (104, b"\x0f\0\x08\0"),
            (239, b"\x02\0\0\0\x08\0\x05\0\0\0\0\x01\x2c\0\x09\0"),
            (108, b"\0\0\0\x02"),
            (113, bytes(14) + b"\x08\0"),
            (276, b"\x08\0" + bytes(18)),
        )
    ]
    return seeds


def capture_seeds() -> list[bytes]:
    from tests.fuzz.targets.storage import scratch_directory

    path = scratch_directory() / "seed.pcap"
    frames = [(1000.5 + position, packets.ethernet_frame(line)) for position, line in enumerate(PACKET_SPECS)]
    seeds = []
    try:
        seeds += [packets.write_pcap(path, frames, nano=nano).read_bytes() for nano in (False, True)]
        seeds.append(packets.write_pcap(path, [(1.0, frames[0][1][14:])], 101).read_bytes())
        seeds.append(packets.write_pcapng(path, frames).read_bytes())
    finally:
        path.unlink()
    return seeds


TARGETS: Final = [
    FuzzTarget("packet", fuzz_packet, packet_seeds, 512, 500),
    FuzzTarget("capture", fuzz_capture, capture_seeds, 2048),
]
