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
from rocinante.formats.flow_messages import sanitize_batch
from rocinante.tables.flow_rows import FlowRowStore, parse_batch
from rocinante.tables.mmap_array import CurrentLogEntry
from rocinante.tools.bench.payloads import HEADER_BYTES, BatchGenerator, FlowKind
from rocinante.tools.bench.stats import describe_host
from tests.support.native_backends import BACKENDS, use_backend
from tests.support.seeds import SEED

BATCH_RECORDS_MAX: Final = 32_768
RECORDS_PER_ROUND: Final = 65_536
_KEY_BYTES: Final = 16
_RANDOM: Final = random.Random(SEED)


class PackedBatches:
    """Generates packed batches of benchmark flows."""

    def __init__(self, records: int) -> None:
        now_ms = time.time_ns() // 10**6
        self.pattern = BatchGenerator(FlowKind.IPV4, records, zone=1, deadline_ms=now_ms + 10**7, updated_ms=now_ms)
        self.count = max(1, RECORDS_PER_ROUND // records)

    def build_batch(self, first: int) -> bytes:
        return bytes(packed(self.pattern.build_batch(first, 1)))

    def build_sequential(self, first: int) -> list[bytes]:
        return [self.build_batch(first + number * self.pattern.records) for number in range(self.count)]

    def build_random(self, table_size: int) -> list[bytes]:
        """Returns batches of flows drawn at random from the first `table_size` flows."""
        batches = []
        for _ in range(self.count):
            batch = bytearray(self.pattern.build_batch(0, 1))
            rows = np.frombuffer(batch, np.uint8, offset=HEADER_BYTES).reshape(self.pattern.records, -1)
            keys = self.pattern.pack_keys(_RANDOM.sample(range(table_size), self.pattern.records))
            rows[:, :_KEY_BYTES] = np.frombuffer(keys, np.uint8).reshape(-1, _KEY_BYTES)
            batches.append(bytes(packed(batch)))
        return batches


def apply_batch(store: FlowRowStore, batch: bytes) -> None:
    columns = parse_batch(batch).packed
    assert columns is not None
    store.put_columns(columns)


def _time_per_record_us(operation: Callable[[bytes], object], batches: Sequence[bytes], records: int) -> float:
    started_s = time.thread_time()
    for batch in batches:
        operation(batch)
    return (time.thread_time() - started_s) * 1e6 / (len(batches) * records)


def measure_cpu(options: argparse.Namespace) -> dict[str, float]:
    if native.fallback_reason:
        raise SystemExit(f"cannot compare with the C extension: {native.fallback_reason}")
    results = {}
    for rows in options.rows:
        for records in options.batch:
            for (name, backend), value in _measure_cpu(rows, records, options.rounds).items():
                results[f"{name}, {rows:,} rows, batches of {records:,}, {backend}, µs"] = value
    return results


def _measure_cpu(rows: int, records: int, rounds: int) -> dict[tuple[str, str], float]:
    stores, batches, large_batches = {}, PackedBatches(records), PackedBatches(BATCH_RECORDS_MAX)
    for name in BACKENDS:
        with use_backend(name):
            stores[name] = FlowRowStore(_KEY_BYTES)
            for first in range(0, rows, BATCH_RECORDS_MAX):
                apply_batch(stores[name], large_batches.build_batch(first))
    used = stores["fallback"].used
    samples: dict[tuple[str, str], list[float]] = defaultdict(list)
    for round_number in range(rounds):
        workloads = {
            "new": batches.build_sequential(used + round_number * RECORDS_PER_ROUND),
            "updated, in order": batches.build_sequential(_RANDOM.randrange(rows // 2)),
            "updated, from all over": batches.build_random(rows),
        }
        for name in BACKENDS if round_number % 2 else reversed(BACKENDS):
            with use_backend(name):
                samples["checked", name].append(_time_per_record_us(sanitize_batch, workloads["new"], records))
                for workload, values in workloads.items():
                    store = stores[name]
                    per_record_us = _time_per_record_us(
                        lambda batch, store=store: apply_batch(store, batch), values, records
                    )
                    samples[workload, name].append(per_record_us)
    first_store, second_store = stores.values()
    assert first_store.keys[: first_store.used].tobytes() == second_store.keys[: second_store.used].tobytes()
    return {name: median(values) for name, values in samples.items()}


def measure_memory(options: argparse.Namespace) -> dict[str, float]:
    entry, batches = CurrentLogEntry(), PackedBatches(BATCH_RECORDS_MAX)
    entry.begin(1, track_changes=True)
    store = FlowRowStore(_KEY_BYTES, entry=entry)
    apply_batch(store, batches.build_batch(0))
    process = psutil.Process()
    initial_rss, initial_flows = process.memory_info().rss, store.live
    while store.live < options.flows:
        apply_batch(store, batches.build_batch(store.used))
        if store.shortened_rows:
            store.shortened_rows.clear()
    per_flow = (process.memory_info().rss - initial_rss) / max(1, store.live - initial_flows)
    return {"flows": store.live, "table_bytes_per_flow": per_flow}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    benchmarks = {"tables": measure_cpu, "memory": measure_memory}
    parser.add_argument("part", choices=benchmarks)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 5_000_000], help="table sizes (`tables` only)")
    parser.add_argument("--batch", type=int, nargs="+", default=[1_000, 32_768], help="batch sizes (`tables` only)")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds (`tables` only)")
    parser.add_argument("--flows", type=int, default=1_000_000, help="number of flows (`memory` only)")
    options = parser.parse_args()
    results = {name: round(value, 4) for name, value in benchmarks[options.part](options).items()}
    print(json.dumps({**describe_host(), "measured": results}, indent=2, ensure_ascii=False))
    return 0


if __name__ == "__main__":
    sys.exit(main())
