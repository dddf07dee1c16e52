"""Measures the sniffer's throughput in packets per second: `python -m tests.benchmarks.sniffer [PACKETS] [FLOWS]`.

Each stage includes the previous ones: `decode` (dpkt), `track` (the flow tracker) and `file` (reading a pcap file, as
`--pcap` does). The benchmark measures CPU time, so a busy host has little effect on it. As root it also runs `live`,
which captures as many packets as possible from the loopback interface under a UDP flood."""

import os
import socket
import sys
import tempfile
import time
from pathlib import Path

from rocinante.agents.sniffer.capture import LiveCapture
from rocinante.agents.sniffer.packet import CapturedPacket, get_decoder
from rocinante.agents.sniffer.pcap_file import FileCapture
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.cli.constants import SNIFF_SNAPLEN_BYTES
from rocinante.tools.dev.launcher import can_capture_packets
from tests.support.ports import free_port
from tests.unit.agents.sniffer.packets import ethernet_frame, write_pcap

LIVE_S = 3.0


def build_frames(flows: int) -> list[bytes]:
    """Builds one TCP data frame per direction for each flow. Half of the flows are IPv6."""
    frames = []
    for number in range(flows):
        client_format, server_address = (
            ("10.0.{}.{}", "10.9.0.1") if number % 2 else ("[2001:db8::{}:{}]", "[2001:db8::9]")
        )
        client, server = (
            f"{client_format.format(number // 250, number % 250)}:{20_000 + number % 40_000}",
            f"{server_address}:443",
        )
        frames += [
            ethernet_frame(f"tcp {client} > {server} PA data=60"),
            ethernet_frame(f"tcp {server} > {client} A data=60"),
        ]
    return frames


def create_tracker() -> FlowTracker:
    return FlowTracker(flows_max=200_000, refresh_ms=5_000)


def print_stage(stage: str, packets: int, seconds: float) -> None:
    print(
        f"{stage:8} {packets:>9,} packets  {seconds / packets * 1e6:6.2f} µs each  {packets / seconds:>9,.0f} packets/s"
    )


def measure_live_capture() -> None:
    """Floods the loopback interface with UDP and prints the numbers of captured packets and of kernel drops."""
    port = free_port()
    source = LiveCapture(["lo"], snaplen=SNIFF_SNAPLEN_BYTES, expression=f"udp port {port}")
    tracker = create_tracker()
    child = os.fork()
    if not child:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            deadline_s = time.monotonic() + LIVE_S
            while time.monotonic() < deadline_s:
                sender.sendto(b"x" * 100, ("127.0.0.1", port))
        os._exit(0)
    started_cpu_s, deadline_s = time.process_time(), time.monotonic() + LIVE_S + 0.5
    while time.monotonic() < deadline_s:
        source.read(tracker.add_packet, 0.1)
    seconds = time.process_time() - started_cpu_s
    os.waitpid(child, 0)
    print_stage("live", tracker.packets, seconds)
    print(f"         in {LIVE_S:.0f} s with the sender running; the kernel dropped {source.count_dropped():,}")
    source.close()


def main() -> None:
    packets = int(sys.argv[1]) if len(sys.argv) > 1 else 200_000
    frames = build_frames(int(sys.argv[2]) if len(sys.argv) > 2 else 10_000)
    decode = get_decoder(1)
    started_s = time.process_time()
    decoded: list[CapturedPacket] = []
    for number in range(packets):
        data = frames[number % len(frames)]
        packet = decode(data, len(data))
        decoded.append(packet)
    print_stage("decode", packets, decode_s := time.process_time() - started_s)
    tracker = create_tracker()
    started_s = time.process_time()
    for number, packet in enumerate(decoded):
        tracker.add_packet(packet, number // 50)
    print_stage("track", packets, decode_s + time.process_time() - started_s)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "a.pcap"
        write_pcap(path, [(1e9 + n / 50_000, frames[n % len(frames)]) for n in range(packets)])
        source, tracker = FileCapture(str(path)), create_tracker()
        started_s = time.process_time()
        while not source.is_exhausted:
            source.read(tracker.add_packet, 0.1)
        print_stage("file", packets, time.process_time() - started_s)
        source.close()
    if can_capture_packets():
        measure_live_capture()


if __name__ == "__main__":
    main()
