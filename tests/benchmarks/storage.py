"""Benchmarks the durable storage engine on a disk: `python -m tests.benchmarks.storage [--directory DIR]`.

Writes to a temporary directory under DIR, which defaults to the current directory because /tmp may be in memory. The
engine is measured as a node uses it, including checksums, the mark and one synced batch per `persist`. CPU time is
reported next to the latency."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path

from rocinante.raft.types import EntryKind, HardState, RaftEntry
from rocinante.storage import LogWrite, NodeIdentity, open_disk_engine
from rocinante.tools.bench.stats import summarize_latency

IDENTITY = NodeIdentity(1, 1, "benchmark")


def print_latency(name: str, durations_s: list[float], cpu_s: float) -> None:
    latency = summarize_latency(durations_s)
    formatted = " ".join(f"{metric} {latency[metric]:8.3f} ms " for metric in ("p50_ms", "p99_ms", "max_ms"))
    print(f"{name:40} {formatted.replace('_ms', '')} CPU {1000 * cpu_s / len(durations_s):.3f} ms")


def measure_fdatasync(directory: Path, count: int) -> None:
    """Measures the raw disk latency of appending 512 bytes and calling fdatasync."""
    durations_s, cpu_before_s = [], time.process_time()
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(count):
            started_s = time.perf_counter()
            os.write(file.fileno(), bytes(512))
            os.fdatasync(file.fileno())
            durations_s.append(time.perf_counter() - started_s)
    print_latency("raw fdatasync of 512 B", durations_s, time.process_time() - cpu_before_s)


def measure_persist(directory: Path, name: str, count: int, entries: int, entry_bytes: int) -> None:
    """Measures `count` synced log writes, and then the time to reload the log."""
    engine, durations_s = open_disk_engine(directory, IDENTITY), []
    engine.log.load()
    data, cpu_before_s = os.urandom(entry_bytes), time.process_time()
    for first in range(1, count * entries + 1, entries):
        batch = [RaftEntry(first + offset, 1, EntryKind.NORMAL, data) for offset in range(entries)]
        started_s = time.perf_counter()
        engine.log.persist([LogWrite(HardState(1, 1, first - 1), batch)])
        durations_s.append(time.perf_counter() - started_s)
    print_latency(f"persist {name}", durations_s, time.process_time() - cpu_before_s)
    engine.close()
    started_s, cpu_before_s = time.perf_counter(), time.process_time()
    engine = open_disk_engine(directory, IDENTITY)
    loaded = len(engine.log.load().entries)
    print_latency(
        f"  restart with {loaded:,} entries", [time.perf_counter() - started_s], time.process_time() - cpu_before_s
    )
    engine.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--directory", type=Path, default=Path())
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="bench-storage-") as temp_dir:
        measure_fdatasync(Path(temp_dir), 500)
        for number, (name, *sizes) in enumerate((
            ("1 x 100 B", 1000, 1, 100),
            ("1 x 64 KiB", 300, 1, 65536),
            ("100 x 100 B", 1000, 100, 100),
            ("1 x 1.28 MB", 60, 1, 1_280_000),
        )):  # fmt: skip
            measure_persist(Path(temp_dir, str(number)), name, *sizes)
    return 0


if __name__ == "__main__":
    sys.exit(main())
