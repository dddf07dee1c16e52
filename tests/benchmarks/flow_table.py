"""Benchmarks the flow table in isolation, without disk, network or other threads: `python -m
tests.benchmarks.flow_table PART`.

|tables  CPU time per record to validate and to apply a packed batch, alternating between the C extension and the
|        Python fallback
|memory  bytes per IPv4 flow in a table that tracks changes for a link, measured as the growth of this process's
|        resident memory
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

import numpy as np
import psutil

from rocinante import native
from rocinante.flows import packed
from rocinante.formats.flow_messages import checked_batch
from rocinante.tables.flow_rows import FlowRows, read_batch
from rocinante.tables.mmap_array import Entry
from rocinante.tools.bench.payloads import HEADER_BYTES, FlowKind, Pattern
from rocinante.tools.bench.stats import machine
from tests.support.native_backends import WAYS, way
from tests.support.seeds import SEED

LARGEST: Final = 32_768
RECORDS_A_TURN: Final = 65_536
_KEY_BYTES: Final = 16
_RANDOM: Final = random.Random(SEED)


class Batches:
    """Generates packed batches of benchmark flows."""

    def __init__(self, records: int) -> None:
        now_ms = time.time_ns() // 10**6
        self.pattern = Pattern(FlowKind.IPV4, records, zone=1, deadline_ms=now_ms + 10**7, updated_ms=now_ms)
        self.count = max(1, RECORDS_A_TURN // records)

    def one(self, first: int) -> bytes:
        return bytes(packed(self.pattern.batch(first, 1)))

    def following(self, first: int) -> list[bytes]:
        return [self.one(first + number * self.pattern.records) for number in range(self.count)]

    def scattered(self, most: int) -> list[bytes]:
        """Returns batches of flows drawn at random from the first `table_size` flows."""
        made = []
        for _ in range(self.count):
            batch = bytearray(self.pattern.batch(0, 1))
            rows = np.frombuffer(batch, np.uint8, offset=HEADER_BYTES).reshape(self.pattern.records, -1)
            keys = self.pattern.keys(_RANDOM.sample(range(most), self.pattern.records))
            rows[:, :_KEY_BYTES] = np.frombuffer(keys, np.uint8).reshape(-1, _KEY_BYTES)
            made.append(bytes(packed(batch)))
        return made


def apply(store: FlowRows, batch: bytes) -> None:
    columns = read_batch(batch).packed
    assert columns is not None
    store.put_columns(columns)


def _timed_us(work: Callable[[bytes], object], batches: Sequence[bytes], records: int) -> float:
    began_s = time.thread_time()
    for batch in batches:
        work(batch)
    return (time.thread_time() - began_s) * 1e6 / (len(batches) * records)


def tables(options: argparse.Namespace) -> dict[str, float]:
    if native.why_not:
        raise SystemExit(f"cannot compare with the C extension: {native.why_not}")
    found = {}
    for rows in options.rows:
        for records in options.batch:
            for (name, by), value in _tables(rows, records, options.rounds).items():
                found[f"{name}, {rows:,} rows, batches of {records:,}, {by}, µs"] = value
    return found


def _tables(rows: int, records: int, rounds: int) -> dict[tuple[str, str], float]:
    stores, batches, large = {}, Batches(records), Batches(LARGEST)
    for name in WAYS:
        with way(name):
            stores[name] = FlowRows(_KEY_BYTES)
            for first in range(0, rows, LARGEST):
                apply(stores[name], large.one(first))
    used = stores["plain"].used
    figures: dict[tuple[str, str], list[float]] = defaultdict(list)
    for turn in range(rounds):
        what = {
            "new": batches.following(used + turn * RECORDS_A_TURN),
            "updated, in order": batches.following(_RANDOM.randrange(rows // 2)),
            "updated, from all over": batches.scattered(rows),
        }
        for name in WAYS if turn % 2 else reversed(WAYS):
            with way(name):
                figures["checked", name].append(_timed_us(checked_batch, what["new"], records))
                for which, some in what.items():
                    store = stores[name]
                    took_us = _timed_us(lambda batch, store=store: apply(store, batch), some, records)
                    figures[which, name].append(took_us)
    one, other = stores.values()
    assert one.keys[: one.used].tobytes() == other.keys[: other.used].tobytes()
    return {name: median(some) for name, some in figures.items()}


def memory(options: argparse.Namespace) -> dict[str, float]:
    entry, batches = Entry(), Batches(LARGEST)
    entry.begin(1, asked=True)
    store = FlowRows(_KEY_BYTES, entry=entry)
    apply(store, batches.one(0))
    process = psutil.Process()
    before, there = process.memory_info().rss, store.live
    while store.live < options.flows:
        apply(store, batches.one(store.used))
        if store.sooner:
            store.sooner.clear()
    per_flow = (process.memory_info().rss - before) / max(1, store.live - there)
    return {"flows": store.live, "table_bytes_per_flow": per_flow}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = {"tables": tables, "memory": memory}
    parser.add_argument("part", choices=parts)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 5_000_000], help="table sizes (`tables` only)")
    parser.add_argument("--batch", type=int, nargs="+", default=[1_000, 32_768], help="batch sizes (`tables` only)")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds (`tables` only)")
    parser.add_argument("--flows", type=int, default=1_000_000, help="number of flows (`memory` only)")
    options = parser.parse_args()
    figures = {name: round(value, 4) for name, value in parts[options.part](options).items()}
    print(json.dumps({**machine(), "measured": figures}, indent=2, ensure_ascii=False))
    return 0


if __name__ == "__main__":
    sys.exit(main())
