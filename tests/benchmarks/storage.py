"""Measures a disk under the durable engine: `python -m tests.benchmarks.storage [--directory DIR]`.

It writes to a new directory below DIR (default: the current directory, for /tmp may be memory) and removes it. Every
figure is of the engine as the node uses it: checksums, the mark, one synced batch per `persist`. The processor time is
beside the disk's.
"""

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
    print(f"{name:40} {figures.replace('_ms', '')} processor {1000 * processor_s / len(seconds):.3f} ms")


def sync(directory: Path, count: int) -> None:
    """The time of the disk alone: append 512 bytes, fdatasync."""
    seconds, busy_s = [], time.process_time()
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(count):
            began_s = time.perf_counter()
            os.write(file.fileno(), bytes(512))
            os.fdatasync(file.fileno())
            seconds.append(time.perf_counter() - began_s)
    show("fdatasync of 512 B, alone", seconds, time.process_time() - busy_s)


def write(directory: Path, name: str, count: int, entries: int, entry_bytes: int) -> None:
    """So many synced writes, and then a restart."""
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
