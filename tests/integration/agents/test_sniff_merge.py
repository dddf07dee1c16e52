"""Tests that the sniffer preserves a stored flow's direction, backend, NAT fields and counters when it updates the
flow."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.agents.sniffer.flow import Flow
from rocinante.agents.sniffer.tcp import Direction
from rocinante.cli.main import run as command
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState
from tests.integration.agents.sniffer_process import Served
from tests.unit.agents.sniffer.packets import frame, write_pcap

# The server has the higher port, so a sniffer that starts midstream would mistake it for the client.
CLIENT, SERVER = "10.0.0.1:1000", "10.0.0.2:40000"
BEGINNING = [
    f"tcp {CLIENT} > {SERVER} S seq=1",
    f"tcp {SERVER} > {CLIENT} SA seq=9 ack=2",
    f"tcp {CLIENT} > {SERVER} A seq=2 ack=10",
    f"tcp {CLIENT} > {SERVER} PA seq=2 ack=10 data=100",
]
MIDDLE = [f"tcp {SERVER} > {CLIENT} PA seq=10 ack=102 data=200", f"tcp {CLIENT} > {SERVER} A seq=102 ack=210"]
END = [f"tcp {SERVER} > {CLIENT} FA seq=210 ack=102", f"tcp {CLIENT} > {SERVER} FA seq=102 ack=211"]

Sniffed = Callable[..., None]


@pytest.fixture
def sniffed(served: Served, tmp_path: Path) -> Sniffed:
    """Returns a function that runs a new sniffer on the given packets, timestamped `ago_s` seconds before now."""

    def run(lines: list[str], *, ago_s: float = 0) -> None:
        began = time.time() - ago_s
        path = write_pcap(tmp_path / "a.pcap", [(began + at / 1_000, frame(line)) for at, line in enumerate(lines)])
        assert command(["agent", "sniff", "--pcap", str(path), "-c", served.endpoint, "--quiet"]) == 0

    return run


def test_a_sniffer_that_starts_again_in_the_middle_of_a_connection(served: Served, sniffed: Sniffed) -> None:
    sniffed(BEGINNING)
    assert served.texts() == [f"tcp {CLIENT} > {SERVER} ESTABLISHED 3/1"]
    sniffed(MIDDLE)
    assert served.texts() == [f"tcp {CLIENT} > {SERVER} ESTABLISHED 4/2"]
    (record,) = served.flows()
    assert (record.bytes_original, record.bytes_reply) == (4 * 40 + 100, 2 * 40 + 200)
    assert record.flags == FlowFlag.SEEN_REPLY | FlowFlag.ASSURED
    sniffed(MIDDLE[:1] + END)
    assert served.texts() == [f"tcp {CLIENT} > {SERVER} LAST_ACK 5/4"]


def test_a_file_that_is_read_twice_counts_once(served: Served, sniffed: Sniffed) -> None:
    for _ in range(2):
        sniffed(BEGINNING + MIDDLE, ago_s=3_600)
        sniffed(MIDDLE, ago_s=3_600)
    assert served.texts() == [f"tcp {CLIENT} > {SERVER} ESTABLISHED 4/2"]


def balanced(**more: object) -> FlowRecord:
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
    return replace(record, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize("more", [{}, {"backend_name": "web-5", "application_data": b"\0cookie"}])
@pytest.mark.parametrize("lines", [BEGINNING, MIDDLE])
def test_a_load_balancer_s_part_stays(
    served: Served, sniffed: Sniffed, more: dict[str, object], lines: list[str]
) -> None:
    written = balanced(**more)
    served.client.flows.put([written])
    sniffed(lines)
    sniffed(END)
    (record,) = served.flows()
    assert record.tcp_state is TcpState.LAST_ACK
    assert record.packets_reply == 2
    for name in ("original", "mark", "backend", "backend_name", "reply", "application_data"):
        assert getattr(record, name) == getattr(written, name), name
    assert FlowFlag.NAT_DST in record.flags


def test_reused_ports_reset_the_counters_and_keep_the_backend(served: Served, sniffed: Sniffed) -> None:
    long_ago = int(time.time() * 1_000) - 10_000
    served.client.flows.put([balanced(updated_ms=long_ago, tcp_state=TcpState.ESTABLISHED, packets_original=500)])
    sniffed(BEGINNING)
    (record,) = served.flows()
    assert (record.packets_original, record.mark, record.backend) == (3, 7, balanced().backend)
    served.client.flows.put([balanced(tcp_state=TcpState.TIME_WAIT, packets_original=500)])
    sniffed(BEGINNING)
    (record,) = served.flows()
    assert (record.packets_original, record.mark, record.backend) == (3, 7, balanced().backend)


KEY = (6, bytes([10, 0, 0, 1]), 1_000, bytes([10, 0, 0, 2]), 40_000)
TURNED = (6, bytes([10, 0, 0, 2]), 40_000, bytes([10, 0, 0, 1]), 1_000)


def test_several_sniffers_see_the_same_flow() -> None:
    """One sniffer sees the flow from its start, and the other joins midstream. The cluster's counters never decrease,
    and no packet is counted twice."""
    first, second = Flow(KEY, 0, guessed=False), Flow(TURNED, 1_000, guessed=True)
    for _ in range(100):
        first.count(Direction.ORIGINAL, 100)
    first.learn(None, 0)
    table = first.record(0)
    for when in range(1_000, 2_000, 100):
        first.count(Direction.ORIGINAL, 100)
        second.count(Direction.REPLY, 100)
        first.updated_ms = second.updated_ms = when
        for flow in (second, first) if when % 200 else (first, second):
            flow.learn(table, table.updated_ms)
            written = flow.record(0)
            assert written.original == table.original
            assert table.packets_original <= written.packets_original <= first.packets_original
            table = written
    assert (table.packets_original, table.packets_reply, table.bytes_original) == (110, 0, 11_000)
