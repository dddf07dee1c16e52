"""Tests of `rocinante agent sniff --pcap`: writing the flows of a capture file to the flow table, and handling invalid
files."""

from __future__ import annotations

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
from pathlib import Path

import pytest

from rocinante.cli.main import run as command
from tests.integration.agents.sniffer_process import Served, Sniff, sniff
from tests.support.ports import free_port
from tests.unit.agents.sniffer.packets import frame, vlan, write_pcap, write_pcapng

CLIENT, SERVER = "10.0.0.1:40000", "10.0.0.2:80"
LINES = [
    f"tcp {CLIENT} > {SERVER} S seq=1",
    f"tcp {SERVER} > {CLIENT} SA seq=9 ack=2",
    f"tcp {CLIENT} > {SERVER} A seq=2 ack=10",
    f"tcp {CLIENT} > {SERVER} PA seq=2 ack=10 data=100",
    f"tcp {SERVER} > {CLIENT} FA seq=10 ack=102",
    "udp [2001:db8::1]:5353 > [2001:db8::2]:53 data=30",
    "udp [2001:db8::2]:53 > [2001:db8::1]:5353 data=90",
]
FLOWS = [
    "tcp 10.0.0.1:40000 > 10.0.0.2:80 FIN_WAIT 3/2",
    "udp [2001:db8::1]:5353 > [2001:db8::2]:53 NONE 1/1",
]
LONG_AGO = 1_000_000_000.0


@pytest.fixture
def here(capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """Returns a function that runs the sniffer in this process and returns its exit status, standard output and
    standard error."""

    def run_here(*arguments: str) -> tuple[int, str, str]:
        status = command(["agent", "sniff", *arguments])
        captured = capsys.readouterr()
        return status, captured.out, captured.err

    return run_here


Here = Callable[..., tuple[int, str, str]]


def frames(lines: list[str] = LINES) -> list[tuple[float, bytes]]:
    return [(LONG_AGO + number / 100, frame(line)) for number, line in enumerate(lines)]


def test_pcap(tmp_path: Path, served: Served) -> None:
    path = write_pcap(tmp_path / "a.pcap", frames())
    status, output, errors = sniff("--pcap", str(path), "-c", served.endpoint, "-o", "json")
    assert status == 0, errors
    assert served.texts() == FLOWS
    assert json.loads(output) == {
        "packets": 7, "flows": 2, "waiting": 0, "records": 2, "batches": 1, "dropped": 0, "malformed": 0, "other": 0,
        "evicted": 0,
    }  # fmt: skip


def test_a_file_of_long_ago_is_seen_as_of_now(tmp_path: Path, served: Served, here: Here) -> None:
    path = write_pcap(tmp_path / "a.pcap", frames())
    before_ms = time.time() * 1_000 - 1
    assert here("--pcap", str(path), "-c", served.endpoint)[0] == 0
    tcp, udp = served.flows()
    assert before_ms <= tcp.updated_ms <= time.time() * 1_000
    assert tcp.deadline_ms == tcp.updated_ms + 120_000
    assert udp.deadline_ms == udp.updated_ms + 30_000


@pytest.mark.parametrize("form", ["nanoseconds", "pcapng", "vlan", "pcapng vlan"])
def test_other_forms(form: str, tmp_path: Path, served: Served, here: Here) -> None:
    given = [(when, vlan(data, 7) if "vlan" in form else data) for when, data in frames()]
    path = tmp_path / "capture"
    if "pcapng" in form:
        write_pcapng(path, given)
    else:
        write_pcap(path, given, nano=form == "nanoseconds")
    assert here("--pcap", str(path), "-c", served.endpoint)[0] == 0
    assert served.texts() == FLOWS


def test_zone_and_filter(tmp_path: Path, served: Served, here: Here) -> None:
    path = write_pcap(tmp_path / "a.pcap", frames())
    assert here("--pcap", str(path), "-c", served.endpoint, "--zone", "7", "--filter", "udp port 53")[0] == 0
    assert served.texts() == ["udp [2001:db8::1]:5353 > [2001:db8::2]:53 zone 7 NONE 1/1"]


def test_flows_of_an_hour_are_all_written(tmp_path: Path, served: Served, here: Here) -> None:
    """The file is read faster than it was recorded, so a flow that ended long before the end of the file is also
    written."""
    given = [(LONG_AGO + 60 * n, frame(f"udp 10.0.0.1:{3_000 + n} > 10.0.0.2:53 data=9")) for n in range(60)]
    assert here("--pcap", str(write_pcap(tmp_path / "a.pcap", given)), "-c", served.endpoint)[0] == 0
    assert len(served.flows()) == 60


def test_more_flows_than_it_keeps_are_all_written(tmp_path: Path, served: Served, here: Here) -> None:
    """The sniffer pauses reading the file until the cluster catches up."""
    count, data = 30_000, bytearray(frame("udp 10.0.0.1:3000 > 10.0.0.2:53"))
    given = []
    for number in range(count):
        data[26:30] = struct.pack(">I", 0x0A010000 + number)  # source address
        given.append((LONG_AGO + number / 100_000, bytes(data)))
    path = write_pcap(tmp_path / "a.pcap", given)
    _, output, _ = here("--pcap", str(path), "-c", served.endpoint, "--max-flows", "10000", "-o", "json")
    assert json.loads(output)["evicted"] > 0
    assert served.node.status().flows == count


def test_standard_input_while_it_comes(served: Served, tmp_path: Path) -> None:
    """With `tcpdump -U -w - | …`, flows are written while the input is still open. SIGTERM stops the sniffer."""
    data = write_pcap(tmp_path / "a.pcap", frames()).read_bytes()
    reading, writing = os.pipe()
    with Sniff("--pcap", "-", "-c", served.endpoint, stdin=reading) as run:
        os.close(reading)
        os.write(writing, data)
        served.wait_for(lambda texts: texts == FLOWS)
        status, _, errors = run.end(signal.SIGTERM)
        os.close(writing)
    assert status == 0, errors


def test_a_file_that_grows(served: Served, tmp_path: Path) -> None:
    data = write_pcap(tmp_path / "a.pcap", frames()).read_bytes()
    path = tmp_path / "growing.pcap"
    cut = 24 + 2 * (16 + len(frame(LINES[0]))) + 5  # in the middle of the third record
    path.write_bytes(data[:cut])
    with Sniff("--pcap", str(path), "-c", served.endpoint, "--follow") as run:
        served.wait_for(lambda texts: texts == ["tcp 10.0.0.1:40000 > 10.0.0.2:80 SYN_RECV 1/1"])
        with path.open("ab") as file:
            file.write(data[cut:])
        served.wait_for(lambda texts: texts == FLOWS)
        assert run.end(signal.SIGINT)[0] == 0


def test_idle_ends_it(served: Served, tmp_path: Path, here: Here) -> None:
    path = write_pcap(tmp_path / "a.pcap", frames())
    assert here("--pcap", str(path), "-c", served.endpoint, "--follow", "--idle", "0.3")[0] == 0
    assert served.texts() == FLOWS


def test_malformed_packets_are_counted_and_the_rest_is_read(served: Served, tmp_path: Path, here: Here) -> None:
    given = frames()
    given.insert(3, (LONG_AGO, given[0][1][:40]))
    _, output, _ = here("--pcap", str(write_pcap(tmp_path / "a.pcap", given)), "-c", served.endpoint, "-o", "json")
    assert json.loads(output)["malformed"] == 1
    assert served.texts() == FLOWS


GOOD = frame(LINES[0])


def pcap_bytes(tmp_path: Path, link_type: int = 1) -> bytes:
    return write_pcap(tmp_path / "good.pcap", frames(), link_type).read_bytes()


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        pytest.param(lambda data: b"", "at byte 0: truncated magic number: expected 4 bytes, got 0", id="empty"),
        pytest.param(lambda data: b"hello, no capture", "at byte 0: magic number 68656c6c: not a pcap", id="text"),
        pytest.param(lambda data: data[:20], "at byte 0: truncated file header: expected 24 bytes, got 20", id="header"),
        pytest.param(lambda data: data[:-3], "truncated packet: expected 168 bytes, got 165", id="truncated packet"),
        pytest.param(lambda data: data[:30], "at byte 24: truncated packet header: expected 16 bytes, got 6", id="truncated packet header"),
        pytest.param(lambda data: data[:32] + b"\xff\xff\xff\x7f" + data[36:],
                     "at byte 32: captured length 2147483647 exceeds the limit of 262144, after 0 packets", id="excessive length"),
        pytest.param(lambda data: data[:20] + b"\x69\0\0\0" + data[24:],
                     "link type 105 is not supported; supported types:", id="wireless"),
        pytest.param(lambda data: data[:4] + b"\x09\0" + data[6:], "at byte 4: unsupported pcap version 9.4: expected 2.x", id="version"),
    ],
)  # fmt: skip
def test_bad_pcap(damage: object, message: str, tmp_path: Path, served: Served, here: Here) -> None:
    path = tmp_path / "bad.pcap"
    path.write_bytes(damage(pcap_bytes(tmp_path)))  # type: ignore[operator]
    status, _, errors = here("--pcap", str(path), "-c", served.endpoint)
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
def test_bad_pcapng(offset: int, value: bytes, message: str, tmp_path: Path, served: Served, here: Here) -> None:
    path = write_pcapng(tmp_path / "a.pcapng", frames())
    data = bytearray(path.read_bytes())
    data[offset : offset + len(value)] = value
    path.write_bytes(data)
    status, _, errors = here("--pcap", str(path), "-c", served.endpoint)
    assert status == 1
    assert message in errors.splitlines()[-1]


def test_what_was_read_before_the_damage_is_written(tmp_path: Path, served: Served, here: Here) -> None:
    path = tmp_path / "cut.pcap"
    path.write_bytes(pcap_bytes(tmp_path)[:-3])
    assert here("--pcap", str(path), "-c", served.endpoint)[0] == 1
    assert served.texts() == [FLOWS[0], "udp [2001:db8::1]:5353 > [2001:db8::2]:53 NONE 1/0"]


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
def test_wrong_use(arguments: list[str], message: str, here: Here) -> None:
    status, _, errors = here(*arguments)
    assert status == 2, errors
    assert message in " ".join(errors.split()), errors
    assert "Traceback" not in errors


def test_no_cluster_at_all(tmp_path: Path) -> None:
    """The sniffer logs the failure once and exits with status 3 (unavailable)."""
    path = write_pcap(tmp_path / "a.pcap", frames())
    with Sniff("--pcap", str(path), "-c", f"127.0.0.1:{free_port()}", "--timeout", "0.3") as run:
        run.wait_line("cannot write flows to the cluster (the capture continues)")
        status, _, errors = run.end(signal.SIGTERM)
    assert status == 3
    assert errors.count("cannot write flows to the cluster") == 1
    assert "2 flows were not written" in errors.splitlines()[-1]


def test_the_cluster_comes_back_and_gets_the_latest_state(tmp_path: Path, served: Served) -> None:
    """Only the intermediate states are lost while the cluster is unavailable."""
    data = write_pcap(tmp_path / "a.pcap", frames()).read_bytes()
    cut = 24 + 16 + len(frame(LINES[0]))
    served.node.be_without_leader()
    reading, writing = os.pipe()
    with Sniff("--pcap", "-", "-c", served.endpoint, "--timeout", "0.3", stdin=reading) as run:
        os.close(reading)
        os.write(writing, data[:cut])
        run.wait_line("cannot write flows to the cluster")
        os.write(writing, data[cut:])
        os.close(writing)
        served.node.be_normal()
        run.wait_line("flow writes to the cluster resumed after")
        status, _, errors = run.end(None)
    assert status == 0, errors
    assert served.texts() == FLOWS


def test_nothing_but_a_file_is_needed_for_a_pipe_to_nowhere(served: Served) -> None:
    """Standard input is closed before it has provided any capture data."""
    status, _, errors = sniff("--pcap", "-", "-c", served.endpoint, stdin=subprocess.DEVNULL)
    assert status == 1
    assert "--pcap standard input: at byte 0: truncated" in errors


def packed_twice(pack: Callable[[bytes], bytes], data: bytes) -> bytes:
    """Compresses `data` as two concatenated streams, like `cat a.gz b.gz`."""
    return pack(data[:100]) + pack(data[100:])


@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress])
@pytest.mark.parametrize("by", ["name", "standard input"])
def test_compressed(pack: Callable[[bytes], bytes], by: str, tmp_path: Path, served: Served) -> None:
    path = tmp_path / "capture"
    path.write_bytes(packed_twice(pack, pcap_bytes(tmp_path)) + b"\0\0")
    with path.open("rb") as file:
        given = str(path) if by == "name" else "-"
        status, _, errors = sniff("--pcap", given, "-c", served.endpoint, stdin=file)
    assert status == 0, errors
    assert served.texts() == FLOWS


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        pytest.param(lambda data: data[:-6], "the compressed data is truncated, after 7 packets", id="truncated"),
        pytest.param(lambda data: data[:-8] + bytes(8), "the compressed data is corrupt: ", id="checksum"),
        pytest.param(lambda _: b"\x04\x22\x4d\x18" + bytes(9), "lz4 compression is not supported", id="lz4"),
        pytest.param(lambda _: gzip.compress(b"hello, no capture"), "magic number 68656c6c: not a pcap", id="text"),
    ],
)
def test_bad_compressed(damage: object, message: str, tmp_path: Path, served: Served, here: Here) -> None:
    path = tmp_path / "bad.pcap.gz"
    path.write_bytes(damage(gzip.compress(pcap_bytes(tmp_path))))  # type: ignore[operator]
    status, _, errors = here("--pcap", str(path), "-c", served.endpoint)
    assert status == 1
    assert message in errors.splitlines()[-1], errors


def block(order: str, kind: int, *parts: bytes) -> bytes:
    body = b"".join(parts)
    body += bytes(-len(body) % 4)
    length = struct.pack(order + "I", 12 + len(body))
    return struct.pack(order + "I", kind) + length + body + length


@pytest.mark.parametrize("order", "<>")
def test_pcapng_of_all_kinds_of_blocks(order: str, tmp_path: Path, served: Served, here: Here) -> None:
    """Simple packet blocks have no timestamp, an interface name may use any encoding, and an interface may have a
    non-IP link type."""
    given = [data for _, data in frames()]
    section = block(order, 0x0A0D0D0A, struct.pack(order + "IHHq", 0x1A2B3C4D, 1, 0, -1))
    name = struct.pack(order + "HH", 2, 3) + b"B\xfcr\0" + bytes(4)
    ethernet, wireless = (block(order, 1, struct.pack(order + "HHI", link, 0, 96), name) for link in (1, 105))

    def enhanced(interface: int, data: bytes) -> bytes:
        head = struct.pack(order + "IIIII", interface, *divmod(1_340_954_905_000_000, 1 << 32), len(data), len(data))
        return block(order, 6, head, data)

    def simple(data: bytes) -> bytes:
        return block(order, 3, struct.pack(order + "I", len(data)), data[:96])

    custom = block(order, 0xBAD, b"\0\0\x7e\xd9", b"whatever")
    parts = [section, ethernet, wireless, custom, enhanced(1, bytes(30))]
    parts += [enhanced(0, data) if at % 3 == 1 else simple(data) for at, data in enumerate(given)]
    path = tmp_path / "a.pcapng"
    path.write_bytes(b"".join(parts))
    status, output, errors = here("--pcap", str(path), "-c", served.endpoint, "-o", "json")
    assert status == 0, errors
    assert served.texts() == FLOWS
    assert json.loads(output)["other"] == 1
    assert errors.splitlines()[-1] == "ignored packets that are neither TCP nor UDP: 1 link type 105"
