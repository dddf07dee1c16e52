"""Builds test packets with dpkt from one-line descriptions such as these:

tcp 10.0.0.1:40000 > 10.0.0.2:80 SA seq=5 ack=9 data=100
udp [2001:db8::1]:53 > [2001:db8::2]:9 data=10
"""

import struct
from pathlib import Path

import dpkt
from dpkt.ethernet import Ethernet
from dpkt.ip import IP
from dpkt.ip6 import IP6
from dpkt.tcp import TCP
from dpkt.udp import UDP

from rocinante.flows import parse_endpoint

TCP_FLAGS = {"F": 1, "S": 2, "R": 4, "P": 8, "A": 16}


def ip_packet(line: str) -> IP | IP6:
    """Builds the IP packet that `line` describes, with the length fields set as a sender would set them."""
    protocol, source, _, destination, *rest = line.split()
    options = dict(word.split("=") for word in rest if "=" in word)
    flags = sum(TCP_FLAGS[letter] for word in rest if "=" not in word for letter in word)
    (src, sport), (dst, dport) = parse_endpoint(source, "source"), parse_endpoint(destination, "destination")
    payload = b"x" * int(options.get("data", 0))
    if protocol == "tcp":
        segment = TCP(
            sport=sport, dport=dport, seq=int(options.get("seq", 0)), ack=int(options.get("ack", 0)), flags=flags
        )
        segment.data = payload
    else:
        segment = UDP(sport=sport, dport=dport, data=payload)
        segment.ulen = len(segment)
    protocol_number = 6 if protocol == "tcp" else 17
    if len(src) == 4:
        packet = IP(src=src, dst=dst, p=protocol_number, data=segment)
        packet.len = len(packet)
        return packet
    packet = IP6(src=src, dst=dst, nxt=protocol_number, hlim=64, data=segment)
    packet.plen = len(segment)
    return packet


def ethernet_frame(line: str) -> bytes:
    packet = ip_packet(line)
    return bytes(Ethernet(type=0x0800 if isinstance(packet, IP) else 0x86DD, data=packet))


def write_pcap(path: Path, frames: list[tuple[float, bytes]], link_type: int = 1, nano: bool = False) -> Path:
    with path.open("wb") as file:
        writer = dpkt.pcap.Writer(file, linktype=link_type, nano=nano)
        for timestamp, data in frames:
            writer.writepkt(data, timestamp)
    return path


def write_pcapng(path: Path, frames: list[tuple[float, bytes]], link_type: int = 1) -> Path:
    with path.open("wb") as file:
        writer = dpkt.pcapng.Writer(file, linktype=link_type)
        for timestamp, data in frames:
            writer.writepkt(data, timestamp)
    return path


def add_vlan_tags(data: bytes, *tags: int) -> bytes:
    """Inserts VLAN tags into an Ethernet frame, outermost first."""
    body = data[12:]
    for tag in reversed(tags):
        body = struct.pack(">HH", 0x8100, tag) + body
    return data[:12] + body


def ipv6_with_headers(headers: list[tuple[int, bytes]], line: str) -> bytes:
    """Builds a raw IPv6 packet with extension headers, each given as (protocol number, bytes without the next-header
    byte)."""
    packet = ip_packet(line)
    segment = bytes(packet.data)
    chain = b""
    numbers = [number for number, _ in headers] + [packet.nxt]
    for (_, body), next_header in zip(headers, numbers[1:], strict=True):
        chain += bytes([next_header]) + body
    packet.nxt, packet.plen = numbers[0], len(chain) + len(segment)
    return bytes(packet)[:40] + chain + segment
