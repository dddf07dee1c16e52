"""Tests of `rocinante agent sniff --pcap`: writing the flows of a capture file to the flow table, and handling invalid
files."""

import bz2
import gzip
import json
import lzma
import os
import signal
import struct
import subprocess
import time
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import pytest

from rocinante.cli.main import run as command
from tests.integration.agents.sniffer_process import FlowServer, SnifferProcess, run_sniffer
from tests.support.ports import free_port
from tests.unit.agents.sniffer.packets import add_vlan_tags, ethernet_frame, write_pcap, write_pcapng

CLIENT, SERVER = "10.0.0.1:40000", "10.0.0.2:80"
PACKET_LINES = [
    f"tcp {CLIENT} > {SERVER} S seq=1",
    f"tcp {SERVER} > {CLIENT} SA seq=9 ack=2",
    f"tcp {CLIENT} > {SERVER} A seq=2 ack=10",
    f"tcp {CLIENT} > {SERVER} PA seq=2 ack=10 data=100",
    f"tcp {SERVER} > {CLIENT} FA seq=10 ack=102",
    "udp [2001:db8::1]:5353 > [2001:db8::2]:53 data=30",
    "udp [2001:db8::2]:53 > [2001:db8::1]:5353 data=90",
]
EXPECTED_FLOWS = [
    "tcp 10.0.0.1:40000 > 10.0.0.2:80 FIN_WAIT 3/2",
    "udp [2001:db8::1]:5353 > [2001:db8::2]:53 NONE 1/1",
]
OLD_TIMESTAMP = 1_000_000_000.0


@pytest.fixture
def sniff_in_process(capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """Returns a function that runs the sniffer in this process and returns its exit status, standard output and
    standard error."""

    def run(*arguments: str) -> tuple[int, str, str]:
        status = command(["agent", "sniff", *arguments])
        captured = capsys.readouterr()
        return status, captured.out, captured.err

    return run


SniffRunner = Callable[..., tuple[int, str, str]]


def make_frames(lines: list[str] = PACKET_LINES) -> list[tuple[float, bytes]]:
    return [(OLD_TIMESTAMP + number / 100, ethernet_frame(line)) for number, line in enumerate(lines)]


@pytest.mark.slow
def test_pcap_flows_are_written(tmp_path: Path, flow_server: FlowServer) -> None:
    path = write_pcap(tmp_path / "a.pcap", make_frames())
    status, output, errors = run_sniffer("--pcap", str(path), "-c", flow_server.endpoint, "-o", "json")
    assert status == 0, errors
    assert flow_server.format_flows() == EXPECTED_FLOWS
    assert json.loads(output) == {
        "packets": 7, "flows": 2, "waiting": 0, "records": 2, "batches": 1, "dropped": 0, "malformed": 0, "other": 0,
        "evicted": 0,
    }  # fmt: skip


def test_old_timestamps_are_shifted_to_now(
    tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    path = write_pcap(tmp_path / "a.pcap", make_frames())
    before_ms = time.time() * 1_000 - 1
    assert sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint)[0] == 0
    tcp, udp = flow_server.flows()
    assert before_ms <= tcp.updated_ms <= time.time() * 1_000
    assert tcp.deadline_ms == tcp.updated_ms + 120_000
    assert udp.deadline_ms == udp.updated_ms + 30_000


@pytest.mark.parametrize("capture_format", ["nanoseconds", "pcapng", "vlan", "pcapng vlan"])
def test_other_capture_formats_are_read(
    capture_format: str, tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    packets = [
        (timestamp, add_vlan_tags(data, 7) if "vlan" in capture_format else data) for timestamp, data in make_frames()
    ]
    path = tmp_path / "capture"
    if "pcapng" in capture_format:
        write_pcapng(path, packets)
    else:
        write_pcap(path, packets, nano=capture_format == "nanoseconds")
    assert sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint)[0] == 0
    assert flow_server.format_flows() == EXPECTED_FLOWS


def test_zone_and_filter_options_apply(tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner) -> None:
    path = write_pcap(tmp_path / "a.pcap", make_frames())
    assert (
        sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint, "--zone", "7", "--filter", "udp port 53")[0]
        == 0
    )
    assert flow_server.format_flows() == ["udp [2001:db8::1]:5353 > [2001:db8::2]:53 zone 7 NONE 1/1"]


def test_flows_that_ended_early_in_long_capture_are_still_written(
    tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    """The file is read faster than it was recorded, so a flow that ended long before the end of the file is also
    written."""
    packets = [
        (OLD_TIMESTAMP + 60 * n, ethernet_frame(f"udp 10.0.0.1:{3_000 + n} > 10.0.0.2:53 data=9")) for n in range(60)
    ]
    assert sniff_in_process("--pcap", str(write_pcap(tmp_path / "a.pcap", packets)), "-c", flow_server.endpoint)[0] == 0
    assert len(flow_server.flows()) == 60


@pytest.mark.slow
def test_flows_beyond_max_flows_are_all_written(
    tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    """The sniffer pauses reading the file until the cluster catches up."""
    count, data = 30_000, bytearray(ethernet_frame("udp 10.0.0.1:3000 > 10.0.0.2:53"))
    packets = []
    for number in range(count):
        data[26:30] = struct.pack(">I", 0x0A010000 + number)  # source address
        packets.append((OLD_TIMESTAMP + number / 100_000, bytes(data)))
    path = write_pcap(tmp_path / "a.pcap", packets)
    _, output, _ = sniff_in_process(
        "--pcap", str(path), "-c", flow_server.endpoint, "--max-flows", "10000", "-o", "json"
    )
    assert json.loads(output)["evicted"] > 0
    assert flow_server.node.status().flows == count


@pytest.mark.slow
def test_stdin_flows_are_written_while_streaming(flow_server: FlowServer, tmp_path: Path) -> None:
    """With `tcpdump -U -w - | …`, flows are written while the input is still open. SIGTERM stops the sniffer."""
    data = write_pcap(tmp_path / "a.pcap", make_frames()).read_bytes()
    read_fd, write_fd = os.pipe()
    with SnifferProcess("--pcap", "-", "-c", flow_server.endpoint, stdin=read_fd) as sniffer:
        os.close(read_fd)
        os.write(write_fd, data)
        flow_server.wait_for(lambda texts: texts == EXPECTED_FLOWS)
        status, _, errors = sniffer.end(signal.SIGTERM)
        os.close(write_fd)
    assert status == 0, errors


@pytest.mark.slow
def test_follow_reads_growing_file(flow_server: FlowServer, tmp_path: Path) -> None:
    data = write_pcap(tmp_path / "a.pcap", make_frames()).read_bytes()
    path = tmp_path / "growing.pcap"
    split_at = 24 + 2 * (16 + len(ethernet_frame(PACKET_LINES[0]))) + 5  # in the middle of the third record
    path.write_bytes(data[:split_at])
    with SnifferProcess("--pcap", str(path), "-c", flow_server.endpoint, "--follow") as sniffer:
        flow_server.wait_for(lambda texts: texts == ["tcp 10.0.0.1:40000 > 10.0.0.2:80 SYN_RECV 1/1"])
        with path.open("ab") as file:
            file.write(data[split_at:])
        flow_server.wait_for(lambda texts: texts == EXPECTED_FLOWS)
        assert sniffer.end(signal.SIGINT)[0] == 0


def test_idle_timeout_stops_sniffer(flow_server: FlowServer, tmp_path: Path, sniff_in_process: SniffRunner) -> None:
    path = write_pcap(tmp_path / "a.pcap", make_frames())
    assert sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint, "--follow", "--idle", "0.3")[0] == 0
    assert flow_server.format_flows() == EXPECTED_FLOWS


def test_malformed_packets_are_counted_and_skipped(
    flow_server: FlowServer, tmp_path: Path, sniff_in_process: SniffRunner
) -> None:
    packets = make_frames()
    packets.insert(3, (OLD_TIMESTAMP, packets[0][1][:40]))
    _, output, _ = sniff_in_process(
        "--pcap", str(write_pcap(tmp_path / "a.pcap", packets)), "-c", flow_server.endpoint, "-o", "json"
    )
    assert json.loads(output)["malformed"] == 1
    assert flow_server.format_flows() == EXPECTED_FLOWS


def pcap_bytes(tmp_path: Path, link_type: int = 1) -> bytes:
    return write_pcap(tmp_path / "good.pcap", make_frames(), link_type).read_bytes()


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        pytest.param(lambda data: b"", "at byte 0: truncated magic number: expected 4 bytes, got 0", id="empty"),
        pytest.param(lambda data: b"hello, no capture", "at byte 0: magic number 68656c6c: not a pcap", id="text"),
        pytest.param(lambda data: data[:20], "at byte 0: truncated file header: expected 24 bytes, "
        "got 20", id="header"),
        pytest.param(lambda data: data[:-3], "truncated packet: expected 168 bytes, got 165", id="truncated packet"),
        pytest.param(lambda data: data[:30], "at byte 24: truncated packet header: expected 16 bytes, "
        "got 6", id="truncated packet header"),
        pytest.param(lambda data: data[:32] + b"\xff\xff\xff\x7f" + data[36:],
                     "at byte 32: captured length 2147483647 exceeds the limit of 262144, "
                     "after 0 packets", id="excessive length"),
        pytest.param(lambda data: data[:20] + b"\x69\0\0\0" + data[24:],
                     "link type 105 is not supported; supported types:", id="wireless"),
        pytest.param(lambda data: data[:4] + b"\x09\0" + data[6:], "at byte 4: unsupported pcap version 9.4: "
        "expected 2.x", id="version"),
    ],
)  # fmt: skip
def test_invalid_pcap_reports_error(
    corrupt: object, message: str, tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    path = tmp_path / "bad.pcap"
    path.write_bytes(corrupt(pcap_bytes(tmp_path)))  # type: ignore[operator]
    status, _, errors = sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint)
    assert status == 1
    line = errors.splitlines()[-1]
    assert line.startswith(f"rocinante: agent sniff: --pcap {path}: "), errors
    assert message in line
    assert "Traceback" not in errors


@pytest.mark.parametrize(
    ("offset", "value", "message"),
    [
        (8, b"\0\0\0\0", "at byte 8: invalid byte-order magic"),
        (12, b"\7\0", "at byte 12: unsupported pcapng version 7.0"),
        (24, b"\0\0\0\0", "at byte 24: the trailing block length does not match"),
        (32, b"\xff\xff\xff\xff", "at byte 32: invalid block length 4294967295"),
        (56, b"\1\0\0\0", "at byte 56: invalid interface ID 1: the section declares 1"),
        (68, b"\xff\0\0\0", "at byte 68: captured length 255 exceeds the 56 bytes available in the block"),
    ],
)
def test_invalid_pcapng_reports_error(
    offset: int, value: bytes, message: str, tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    path = write_pcapng(tmp_path / "a.pcapng", make_frames())
    data = bytearray(path.read_bytes())
    data[offset : offset + len(value)] = value
    path.write_bytes(data)
    status, _, errors = sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint)
    assert status == 1
    assert message in errors.splitlines()[-1]


def test_packets_before_truncation_are_written(
    tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    path = tmp_path / "cut.pcap"
    path.write_bytes(pcap_bytes(tmp_path)[:-3])
    assert sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint)[0] == 1
    assert flow_server.format_flows() == [EXPECTED_FLOWS[0], "udp [2001:db8::1]:5353 > [2001:db8::2]:53 NONE 1/0"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--pcap", "/nowhere/a.pcap"], "--pcap /nowhere/a.pcap: No such file or directory"),
        (["--pcap", "/"], "--pcap /: is a directory"),
        ([], "specify either --interface (one or more times) or --pcap"),
        (["-i", "lo", "--pcap", "-"], "specify either --interface"),
        (["-i", "lo", "--follow"], "--follow requires --pcap"),
        (
            ["--pcap", "-", "--filter", "tcp prot 80"],
            "--filter 'tcp prot 80': can't parse filter expression: syntax error",
        ),
        (["--pcap", "-", "--filter", "host 1.2.3.4.5"], "--filter 'host 1.2.3.4.5': "),
        (["--pcap", "-", "--refresh-ms", "60000"], "--refresh-ms"),
        (["--pcap", "-", "--zone", "65536"], "--zone"),
        (["--pcap", "-", "--max-flows", "0"], "--max-flows"),
        (["--pcap", "-", "-c", "nonsense"], "nonsense"),
    ],
)
def test_invalid_arguments_exit_with_usage_error(
    arguments: list[str], message: str, sniff_in_process: SniffRunner
) -> None:
    status, _, errors = sniff_in_process(*arguments)
    assert status == 2, errors
    assert message in " ".join(errors.split()), errors
    assert "Traceback" not in errors


@pytest.mark.slow
def test_unreachable_cluster_is_reported_once(tmp_path: Path) -> None:
    """The sniffer logs the failure once and exits with status 3 (unavailable)."""
    path = write_pcap(tmp_path / "a.pcap", make_frames())
    with SnifferProcess("--pcap", str(path), "-c", f"127.0.0.1:{free_port()}", "--timeout", "0.3") as sniffer:
        sniffer.wait_line("cannot write flows to the cluster (the capture continues)")
        status, _, errors = sniffer.end(signal.SIGTERM)
    assert status == 3
    assert errors.count("cannot write flows to the cluster") == 1
    assert "2 flows were not written" in errors.splitlines()[-1]


@pytest.mark.slow
def test_recovered_cluster_receives_latest_state(tmp_path: Path, flow_server: FlowServer) -> None:
    """Only the intermediate states are lost while the cluster is unavailable."""
    data = write_pcap(tmp_path / "a.pcap", make_frames()).read_bytes()
    split_at = 24 + 16 + len(ethernet_frame(PACKET_LINES[0]))
    flow_server.node.be_without_leader()
    read_fd, write_fd = os.pipe()
    with SnifferProcess("--pcap", "-", "-c", flow_server.endpoint, "--timeout", "0.3", stdin=read_fd) as sniffer:
        os.close(read_fd)
        os.write(write_fd, data[:split_at])
        sniffer.wait_line("cannot write flows to the cluster")
        os.write(write_fd, data[split_at:])
        os.close(write_fd)
        flow_server.node.be_normal()
        sniffer.wait_line("flow writes to the cluster resumed after")
        status, _, errors = sniffer.end(None)
    assert status == 0, errors
    assert flow_server.format_flows() == EXPECTED_FLOWS


@pytest.mark.slow
def test_empty_stdin_reports_truncated_file(flow_server: FlowServer) -> None:
    """Standard input is closed before it has provided any capture data."""
    status, _, errors = run_sniffer("--pcap", "-", "-c", flow_server.endpoint, stdin=subprocess.DEVNULL)
    assert status == 1
    assert "--pcap standard input: at byte 0: truncated" in errors


def compress_in_two_streams(compress: Callable[[bytes], bytes], data: bytes) -> bytes:
    """Compresses `data` as two concatenated streams, like `cat a.gz b.gz`."""
    return compress(data[:100]) + compress(data[100:])


@pytest.mark.slow
@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress, zstd.compress])
@pytest.mark.parametrize("input_mode", ["name", "standard input"])
def test_compressed_capture_is_read(
    compress: Callable[[bytes], bytes], input_mode: str, tmp_path: Path, flow_server: FlowServer
) -> None:
    path = tmp_path / "capture"
    path.write_bytes(compress_in_two_streams(compress, pcap_bytes(tmp_path)) + b"\0\0")
    with path.open("rb") as file:
        pcap_argument = str(path) if input_mode == "name" else "-"
        status, _, errors = run_sniffer("--pcap", pcap_argument, "-c", flow_server.endpoint, stdin=file)
    assert status == 0, errors
    assert flow_server.format_flows() == EXPECTED_FLOWS


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        pytest.param(lambda data: data[:-6], "the compressed data is truncated, after 7 packets", id="truncated"),
        pytest.param(lambda data: data[:-8] + bytes(8), "the compressed data is corrupt: ", id="checksum"),
        pytest.param(lambda _: zstd.compress(b"")[:4] + b"\xff" * 99, "the compressed data is corrupt: ", id="zstd"),
        pytest.param(lambda _: b"\x04\x22\x4d\x18" + bytes(9), "lz4 compression is not supported", id="lz4"),
        pytest.param(lambda _: gzip.compress(b"hello, no capture"), "magic number 68656c6c: not a pcap", id="text"),
    ],
)
def test_invalid_compressed_data_reports_error(
    corrupt: object, message: str, tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    path = tmp_path / "bad.pcap.gz"
    path.write_bytes(corrupt(gzip.compress(pcap_bytes(tmp_path))))  # type: ignore[operator]
    status, _, errors = sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint)
    assert status == 1
    assert message in errors.splitlines()[-1], errors


def make_block(byte_order: str, block_type: int, *parts: bytes) -> bytes:
    body = b"".join(parts)
    body += bytes(-len(body) % 4)
    length = struct.pack(byte_order + "I", 12 + len(body))
    return struct.pack(byte_order + "I", block_type) + length + body + length


@pytest.mark.parametrize("byte_order", "<>")
def test_pcapng_block_types_are_handled(
    byte_order: str, tmp_path: Path, flow_server: FlowServer, sniff_in_process: SniffRunner
) -> None:
    """Simple packet blocks have no timestamp, an interface name may use any encoding, and an interface may have a
    non-IP link type."""
    packets = [data for _, data in make_frames()]
    section = make_block(byte_order, 0x0A0D0D0A, struct.pack(byte_order + "IHHq", 0x1A2B3C4D, 1, 0, -1))
    name = struct.pack(byte_order + "HH", 2, 3) + b"B\xfcr\0" + bytes(4)
    ethernet, wireless = (
        make_block(byte_order, 1, struct.pack(byte_order + "HHI", link, 0, 96), name) for link in (1, 105)
    )

    def enhanced_block(interface: int, data: bytes) -> bytes:
        header = struct.pack(
            byte_order + "IIIII", interface, *divmod(1_340_954_905_000_000, 1 << 32), len(data), len(data)
        )
        return make_block(byte_order, 6, header, data)

    def simple_block(data: bytes) -> bytes:
        return make_block(byte_order, 3, struct.pack(byte_order + "I", len(data)), data[:96])

    custom = make_block(byte_order, 0xBAD, b"\0\0\x7e\xd9", b"whatever")
    parts = [section, ethernet, wireless, custom, enhanced_block(1, bytes(30))]
    parts += [enhanced_block(0, data) if index % 3 == 1 else simple_block(data) for index, data in enumerate(packets)]
    path = tmp_path / "a.pcapng"
    path.write_bytes(b"".join(parts))
    status, output, errors = sniff_in_process("--pcap", str(path), "-c", flow_server.endpoint, "-o", "json")
    assert status == 0, errors
    assert flow_server.format_flows() == EXPECTED_FLOWS
    assert json.loads(output)["other"] == 1
    assert errors.splitlines()[-1] == "ignored packets that are neither TCP nor UDP: 1 link type 105"
