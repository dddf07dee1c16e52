"""Passes the flows of gateway_load.py through a gateway as synthetic packets. Runs in its namespace.

    python -m tests.benchmarks.gateway_packets WORKLOAD SERVICE-ADDRESS RATE
    python -m tests.benchmarks.gateway_packets WORKLOAD SERVICE-ADDRESS events

It plays both ends of each flow at a TUN device, which needs a fraction of the CPU time of sockets. The kernel forwards
a packet back to that device before the write returns, so the generator sees each translation and each drop, and its own
CPU time includes the forwarding. No packet leaves the namespace.

RATE may be `inf`. For each line on its standard input, it prints the number of flows that have received a response.

`events` prints the microseconds per flow that the forwarding path spends on conntrack events. It sends flows with and
without events in turns, because a comparison of two runs would mostly measure the host's other load."""

import fcntl
import heapq
import itertools
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from statistics import median
from typing import Final

from tests.benchmarks.gateway_load import CLOSING_PORT, WORKLOADS, FlowPlan

_DEVICE: Final = "load0"
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001
_SETUP: Final = f"""
sysctl -qw net.ipv6.conf.{_DEVICE}.disable_ipv6=1 net.netfilter.nf_conntrack_checksum=0
for name in all {_DEVICE}; do sysctl -qw net.ipv4.conf.$name.rp_filter=0 net.ipv4.conf.$name.send_redirects=0; done
ip link set {_DEVICE} up
ip rule add iif {_DEVICE} lookup 100
ip route add default dev {_DEVICE} table 100
nft add rule inet gateway forward iifname {_DEVICE} accept
"""
_CLIENTS: Final = range(0x0A32_0001, 0x0A32_0401)
"""10.50.0.1 and the following addresses, which the lab does not use."""
_EVENT_CLIENTS: Final = range(0x0A33_0001, 0x0A33_0065)
_SILENT_CLIENTS: Final = range(0x0A34_0001, 0x0A34_0065)
_SILENCE: Final = """
table ip silence {
 chain prerouting {
  type filter hook prerouting priority mangle + 1;
  ct state new ip saddr 10.52.0.0/16 ct event set label
 }
}
"""
"""Leaves the flows of `_SILENT_CLIENTS` only an event that never occurs."""
_EVENT_ROUNDS: Final = 50
_EVENT_PAUSE_S: Final = 0.02
"""Lets the listener read the events of a round."""
_SOURCE_PORTS: Final = range(1025, 65536)
_FIN, _SYN, _ACK = 0x01, 0x02, 0x10
_SEGMENT: Final = struct.Struct(">HHIHHIIHHIIBBHI")
_DATAGRAM: Final = struct.Struct(">HHIHHIIHHHH")
_ENDS: Final = struct.Struct(">12xIIHH")
_ARREARS_S_MAX: Final = 0.2
"""After a longer stall, the generator skips flows instead of sending a burst."""
_PAUSE_S_MIN: Final = 0.002
"""On a virtual machine, a wakeup costs more than several flows."""
_FLOWS_PER_POLL: Final = 64

type Ends = tuple[int, int, int, int]
"""The source and destination addresses of a packet, and its source and destination ports."""


class PacketGenerator:
    def __init__(self, service: str) -> None:
        self._service = int.from_bytes(socket.inet_aton(service))
        self._device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self._device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN_NO_PI))
        subprocess.run(["sh", "-ec", _SETUP], check=True)
        self._held: list[tuple[float, Ends, Ends]] = []
        """A heap of the open connections, by the time at which they end."""
        self._response_count = 0

    def run(self, plans: Iterator[FlowPlan], rate: float) -> None:
        origins = ((client, port) for port in itertools.cycle(_SOURCE_PORTS) for client in _CLIENTS)
        due_s = time.monotonic()
        for number, (plan, (client, port)) in enumerate(zip(plans, origins, strict=True)):
            now_s = time.monotonic()
            due_s = max(due_s + 1 / rate, now_s - _ARREARS_S_MAX)
            pause_s = max(due_s - now_s, _PAUSE_S_MIN) if due_s > now_s else 0
            if (pause_s or number % _FLOWS_PER_POLL == 0) and not self._serve_input(pause_s):
                return
            self._open(plan, (client, self._service, port, plan.port), now_s)
            while self._held and self._held[0][0] <= now_s:
                self._close(*heapq.heappop(self._held)[1:])

    def measure_events_us(self, plans: Iterator[FlowPlan]) -> float:
        subprocess.run(["nft", "-f", "-"], input=_SILENCE, text=True, check=True)
        differences_s = []
        for port in _SOURCE_PORTS[:_EVENT_ROUNDS]:
            batch = list(itertools.islice(plans, len(_EVENT_CLIENTS)))
            order = (_EVENT_CLIENTS, _SILENT_CLIENTS)[:: 1 if port % 2 else -1]
            cpu_s = {clients: self._time_flows_s(batch, clients, port) for clients in order}
            differences_s.append(cpu_s[_EVENT_CLIENTS] - cpu_s[_SILENT_CLIENTS])
        if self._response_count != 2 * _EVENT_ROUNDS * len(_EVENT_CLIENTS):
            raise SystemExit(f"the gateway has forwarded only {self._response_count} flows")
        return 1e6 * median(differences_s) / len(_EVENT_CLIENTS)

    def _time_flows_s(self, plans: list[FlowPlan], clients: range, port: int) -> float:
        """Opens and closes one flow of each client, and returns the CPU time."""
        time.sleep(_EVENT_PAUSE_S)
        started_s = time.thread_time()
        for plan, client in zip(plans, clients, strict=True):
            self._open(plan, (client, self._service, port, plan.port), 0)
        while self._held:
            self._close(*self._held.pop()[1:])
        return time.thread_time() - started_s

    def _serve_input(self, timeout_s: float) -> bool:
        """Returns False at the end of the input."""
        if select.select([sys.stdin], [], [], timeout_s)[0]:
            if not os.read(sys.stdin.fileno(), 1):
                return False
            print(self._response_count, flush=True)
        return True

    def _open(self, plan: FlowPlan, request: Ends, now_s: float) -> None:
        is_udp = plan.kind == socket.SOCK_DGRAM
        forwarded = self._send_datagram(request) if is_udp else self._send_segment(request, _SYN, 0, 0)
        if not forwarded:
            return
        source, backend, source_port, port = _ENDS.unpack_from(forwarded)
        response = backend, source, port, source_port
        if not (self._send_datagram(response) if is_udp else self._send_segment(response, _SYN | _ACK, 0, 1)):
            return
        self._response_count += 1
        if is_udp:
            return
        self._send_segment(request, _ACK, 1, 1)
        if plan.port == CLOSING_PORT:
            self._close(response, request)
        else:
            heapq.heappush(self._held, (now_s + plan.lifetime_s, request, response))

    def _close(self, first: Ends, second: Ends) -> None:
        self._send_segment(first, _FIN | _ACK, 1, 1)
        self._send_segment(second, _FIN | _ACK, 1, 2)
        self._send_segment(first, _ACK, 2, 2)

    def _send_segment(self, ends: Ends, flags: int, sequence: int, acknowledgment: int) -> bytes:
        header = _build_ip_header(_SEGMENT.size, 6, ends)
        return self._forward(_SEGMENT.pack(*header, *ends, sequence, acknowledgment, 0x50, flags, 0xFFFF, 0))

    def _send_datagram(self, ends: Ends) -> bytes:
        return self._forward(_DATAGRAM.pack(*_build_ip_header(_DATAGRAM.size, 17, ends), *ends, 8, 0))

    def _forward(self, packet: bytes) -> bytes:
        """Returns the packet as the gateway has forwarded it, or b"" if it was dropped."""
        os.write(self._device, packet)
        try:
            return os.read(self._device, 256)
        except BlockingIOError:
            return b""


def _build_ip_header(size: int, protocol: int, ends: Ends) -> tuple[int, ...]:
    """Returns the fields before the addresses."""
    version, ttl_and_protocol = 0x4500, 0x4000 | protocol
    return version, size, 0, ttl_and_protocol, -(version + size + ttl_and_protocol + ends[0] + ends[1]) % 0xFFFF


if __name__ == "__main__":
    workload, service, rate = sys.argv[1:]
    if rate == "events":
        print(PacketGenerator(service).measure_events_us(WORKLOADS[workload]()))
    else:
        PacketGenerator(service).run(WORKLOADS[workload](), float(rate))
