"""Tests that the sniffer preserves a stored flow's direction, backend, NAT fields and counters when it updates the
flow."""

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.agents.sniffer.flow import TrackedFlow
from rocinante.agents.sniffer.tcp import PacketDirection
from rocinante.cli.main import run as command
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState
from tests.integration.agents.sniffer_process import FlowServer
from tests.unit.agents.sniffer.packets import ethernet_frame, write_pcap

# The server has the higher port, so a sniffer that starts midstream would mistake it for the client.
CLIENT, SERVER = "10.0.0.1:1000", "10.0.0.2:40000"
OPENING_PACKETS = [
    f"tcp {CLIENT} > {SERVER} S seq=1",
    f"tcp {SERVER} > {CLIENT} SA seq=9 ack=2",
    f"tcp {CLIENT} > {SERVER} A seq=2 ack=10",
    f"tcp {CLIENT} > {SERVER} PA seq=2 ack=10 data=100",
]
MIDSTREAM_PACKETS = [
    f"tcp {SERVER} > {CLIENT} PA seq=10 ack=102 data=200",
    f"tcp {CLIENT} > {SERVER} A seq=102 ack=210",
]
CLOSING_PACKETS = [f"tcp {SERVER} > {CLIENT} FA seq=210 ack=102", f"tcp {CLIENT} > {SERVER} FA seq=102 ack=211"]

SniffPackets = Callable[..., None]


@pytest.fixture
def sniff_packets(flow_server: FlowServer, tmp_path: Path) -> SniffPackets:
    """Returns a function that runs a new sniffer on the given packets, timestamped `ago_s` seconds before now."""

    def run(lines: list[str], *, ago_s: float = 0) -> None:
        start_s = time.time() - ago_s
        path = write_pcap(
            tmp_path / "a.pcap", [(start_s + index / 1_000, ethernet_frame(line)) for index, line in enumerate(lines)]
        )
        assert command(["agent", "sniff", "--pcap", str(path), "-c", flow_server.endpoint, "--quiet"]) == 0

    return run


def test_restarted_sniffer_continues_flow_midstream(flow_server: FlowServer, sniff_packets: SniffPackets) -> None:
    sniff_packets(OPENING_PACKETS)
    assert flow_server.format_flows() == [f"tcp {CLIENT} > {SERVER} ESTABLISHED 3/1"]
    sniff_packets(MIDSTREAM_PACKETS)
    assert flow_server.format_flows() == [f"tcp {CLIENT} > {SERVER} ESTABLISHED 4/2"]
    (record,) = flow_server.flows()
    assert (record.bytes_original, record.bytes_reply) == (4 * 40 + 100, 2 * 40 + 200)
    assert record.flags == FlowFlag.SEEN_REPLY | FlowFlag.ASSURED
    sniff_packets(MIDSTREAM_PACKETS[:1] + CLOSING_PACKETS)
    assert flow_server.format_flows() == [f"tcp {CLIENT} > {SERVER} LAST_ACK 5/4"]


def test_file_read_twice_is_counted_once(flow_server: FlowServer, sniff_packets: SniffPackets) -> None:
    for _ in range(2):
        sniff_packets(OPENING_PACKETS + MIDSTREAM_PACKETS, ago_s=3_600)
        sniff_packets(MIDSTREAM_PACKETS, ago_s=3_600)
    assert flow_server.format_flows() == [f"tcp {CLIENT} > {SERVER} ESTABLISHED 4/2"]


def make_balancer_record(**overrides: object) -> FlowRecord:
    """Returns a load balancer's flow record, with fields that cannot be derived from packets."""
    original = FlowTuple.from_text("tcp", CLIENT, SERVER)
    record = FlowRecord(
        original,
        TcpState.SYN_SENT,
        FlowFlag.NAT_DST,
        deadline_ms=int(time.time() * 1_000) + 60_000,
        updated_ms=int(time.time() * 1_000),
        mark=7,
        backend=Backend(bytes([10, 1, 0, 5]), 8443),
        reply=FlowTuple.from_text("tcp", "10.1.0.5:8443", CLIENT),
    )
    return replace(record, **overrides)  # type: ignore[arg-type]


@pytest.mark.parametrize("overrides", [{}, {"backend_name": "web-5", "application_data": b"\0cookie"}])
@pytest.mark.parametrize("lines", [OPENING_PACKETS, MIDSTREAM_PACKETS])
def test_sniffer_preserves_load_balancer_fields(
    flow_server: FlowServer, sniff_packets: SniffPackets, overrides: dict[str, object], lines: list[str]
) -> None:
    written = make_balancer_record(**overrides)
    flow_server.client.flows.put([written])
    sniff_packets(lines)
    sniff_packets(CLOSING_PACKETS)
    (record,) = flow_server.flows()
    assert record.tcp_state is TcpState.LAST_ACK
    assert record.packets_reply == 2
    for name in ("original", "mark", "backend", "backend_name", "reply", "application_data"):
        assert getattr(record, name) == getattr(written, name), name
    assert FlowFlag.NAT_DST in record.flags


def test_port_reuse_resets_counters_and_keeps_backend(flow_server: FlowServer, sniff_packets: SniffPackets) -> None:
    earlier_ms = int(time.time() * 1_000) - 10_000
    flow_server.client.flows.put(
        [make_balancer_record(updated_ms=earlier_ms, tcp_state=TcpState.ESTABLISHED, packets_original=500)]
    )
    sniff_packets(OPENING_PACKETS)
    (record,) = flow_server.flows()
    assert (record.packets_original, record.mark, record.backend) == (3, 7, make_balancer_record().backend)
    flow_server.client.flows.put([make_balancer_record(tcp_state=TcpState.TIME_WAIT, packets_original=500)])
    sniff_packets(OPENING_PACKETS, ago_s=-0.1)  # the SYN must be newer than the record, which is from this millisecond
    (record,) = flow_server.flows()
    assert (record.packets_original, record.mark, record.backend) == (3, 7, make_balancer_record().backend)


KEY = (6, bytes([10, 0, 0, 1]), 1_000, bytes([10, 0, 0, 2]), 40_000)
REVERSED_KEY = (6, bytes([10, 0, 0, 2]), 40_000, bytes([10, 0, 0, 1]), 1_000)


def test_concurrent_sniffers_count_each_packet_once() -> None:
    """One sniffer sees the flow from its start, and the other joins midstream. The cluster's counters never decrease,
    and no packet is counted twice."""
    first, second = TrackedFlow(KEY, 0, is_midstream=False), TrackedFlow(REVERSED_KEY, 1_000, is_midstream=True)
    for _ in range(100):
        first.count_packet(PacketDirection.ORIGINAL, 100)
    first.merge_record(None, 0)
    stored = first.to_record(0)
    for time_ms in range(1_000, 2_000, 100):
        first.count_packet(PacketDirection.ORIGINAL, 100)
        second.count_packet(PacketDirection.REPLY, 100)
        first.updated_ms = second.updated_ms = time_ms
        for flow in (second, first) if time_ms % 200 else (first, second):
            flow.merge_record(stored, stored.updated_ms)
            written = flow.to_record(0)
            assert written.original == stored.original
            assert stored.packets_original <= written.packets_original <= first.packets_original
            stored = written
    assert (stored.packets_original, stored.packets_reply, stored.bytes_original) == (110, 0, 11_000)
