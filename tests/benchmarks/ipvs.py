"""Measures the IPVS agent without a kernel: `python -m tests.benchmarks.ipvs [--entries N] [--ipv6]`.

One agent process receives the entries from a fake master daemon and writes them to a node. A second one then starts
with an empty table and installs them through a fake backup daemon. All processes share this host."""

import argparse
import re
import socket
import tempfile
import time
from contextlib import closing
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.ipvs_agent import read_status, run_agent_process
from tests.support.ipvs_kernel import FakeKernel, build_datagram, connection
from tests.support.polling import wait_until

POLL_S = 0.02
QUEUED_BYTES_MAX = 100_000
"""The fake master daemon waits while the agent's socket holds more than this, so that the default buffer suffices."""


def build_datagrams(count: int, *, ipv6: bool) -> list[bytes]:
    """Builds full datagrams with `count` different connections, by changing the client's address in one datagram."""
    fields = {"client": "2001:db8::", "virtual": "2001:db8:f::1", "server": "2001:db8:1::21"} if ipv6 else {}
    entries = [connection(number, **fields) for number in range(20 if ipv6 else 40)]
    first = build_datagram(entries)
    prefix = socket.inet_pton(socket.AF_INET6 if ipv6 else socket.AF_INET, entries[0].client)
    return [first.replace(prefix, prefix[:-3] + number.to_bytes(3)) for number in range(count // len(entries))]


def read_memory_mib(pid: int, name: str) -> float:
    return int(re.findall(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def print_result(direction: str, count: int, seconds: float, pid: int) -> None:
    memory = f"{read_memory_mib(pid, 'VmRSS'):.0f} MiB resident, {read_memory_mib(pid, 'VmHWM'):.0f} MiB at most"
    print(f"{direction}: {count:,} entries in {seconds:.1f} s, {count / seconds:,.0f} per second; {memory}")


def measure_export(directory: Path, endpoint: str, datagrams: list[bytes], count: int) -> None:
    with closing(FakeKernel(directory)) as kernel, run_agent_process(kernel.ipvs, endpoint) as process:
        ipvs = kernel.ipvs
        wait_until(lambda: read_status(ipvs).get("healthy"), poll_s=POLL_S)
        print(f"idle agent: {read_memory_mib(process.pid, 'VmRSS'):.0f} MiB resident")
        started_s = time.monotonic()
        for start in range(0, len(datagrams), 100):
            wait_until(lambda: ipvs.read_socket(ipvs.master_port).queued_bytes < QUEUED_BYTES_MAX, poll_s=0.001)
            for datagram in datagrams[start : start + 100]:
                kernel.send(datagram)
        wait_until(lambda: read_status(ipvs)["records"] >= count, lambda: str(read_status(ipvs)), poll_s=POLL_S)
        print_result("kernel to cluster", count, time.monotonic() - started_s, process.pid)
        assert read_status(ipvs)["overruns"] == 0


def measure_restore(directory: Path, endpoint: str, count: int) -> None:
    datagrams: list[bytes] = []
    with (
        closing(FakeKernel(directory, datagrams.append)) as kernel,
        run_agent_process(kernel.ipvs, endpoint) as process,
    ):
        wait_until(lambda: (directory / "control").exists())
        started_s = time.monotonic()
        wait_until(lambda: read_status(kernel.ipvs).get("ready"), poll_s=POLL_S)
        print_result("cluster to kernel", count, time.monotonic() - started_s, process.pid)
    size = int.from_bytes(datagrams[0][10:12])
    endpoints = {
        data[at + 10 : at + 12] + data[at + 24 : at + size] for data in datagrams for at in range(8, len(data), size)
    }
    assert len(endpoints) == count, f"only {len(endpoints):,} entries arrived"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--ipv6", action="store_true")
    options = parser.parse_args()
    datagrams = build_datagrams(options.entries, ipv6=options.ipv6)
    count = sum(datagram[4] for datagram in datagrams)
    with tempfile.TemporaryDirectory() as name, Cluster(Path(name, "nodes"), nodes=1) as cluster:
        cluster.start()
        measure_export(Path(name, "first"), cluster.endpoint(1), datagrams, count)
        measure_restore(Path(name, "second"), cluster.endpoint(1), count)


if __name__ == "__main__":
    main()
