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

from rocinante.raft.types import Entry, EntryKind, HardState
from rocinante.storage import Identity, Write, open_disk
from rocinante.tools.bench.stats import latency_of

ME = Identity(1, 1, "benchmark")


def show(name: str, seconds: list[float], processor_s: float) -> None:
    found = latency_of(seconds)
    figures = " ".join(f"{each} {found[each]:8.3f} ms " for each in ("p50_ms", "p99_ms", "max_ms"))
    print(f"{name:40} {figures.replace('_ms', '')} CPU {1000 * processor_s / len(seconds):.3f} ms")


def sync(directory: Path, count: int) -> None:
    """Measures the raw disk latency of appending 512 bytes and calling fdatasync."""
    seconds, busy_s = [], time.process_time()
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(count):
            began_s = time.perf_counter()
            os.write(file.fileno(), bytes(512))
            os.fdatasync(file.fileno())
            seconds.append(time.perf_counter() - began_s)
    show("raw fdatasync of 512 B", seconds, time.process_time() - busy_s)


def write(directory: Path, name: str, count: int, entries: int, entry_bytes: int) -> None:
    """Measures `count` synced log writes, and then the time to reload the log."""
    engine, seconds = open_disk(directory, ME), []
    engine.log.load()
    data, busy_s = os.urandom(entry_bytes), time.process_time()
    for first in range(1, count * entries + 1, entries):
        batch = [Entry(first + at, 1, EntryKind.NORMAL, data) for at in range(entries)]
        began_s = time.perf_counter()
        engine.log.persist([Write(HardState(1, 1, first - 1), batch)])
        seconds.append(time.perf_counter() - began_s)
    show(f"persist {name}", seconds, time.process_time() - busy_s)
    engine.close()
    began_s, busy_s = time.perf_counter(), time.process_time()
    engine = open_disk(directory, ME)
    loaded = len(engine.log.load().entries)
    show(f"  restart with {loaded:,} entries", [time.perf_counter() - began_s], time.process_time() - busy_s)
    engine.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--directory", type=Path, default=Path())
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="bench-storage-") as place:
        sync(Path(place), 500)
        for number, (name, *sizes) in enumerate((
            ("1 x 100 B", 1000, 1, 100),
            ("1 x 64 KiB", 300, 1, 65536),
            ("100 x 100 B", 1000, 100, 100),
            ("1 x 1.28 MB", 60, 1, 1_280_000),
        )):  # fmt: skip
            write(Path(place, str(number)), name, *sizes)
    return 0


if __name__ == "__main__":
    sys.exit(main())
