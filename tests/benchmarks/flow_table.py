"""Measures the memory per IPv4 flow in a table that tracks changes for a link: `python -m tests.benchmarks.flow_table`.

The result is the growth of this process's resident memory."""

import argparse
import json
import time
from typing import Final

import psutil

from rocinante.flows.batch import BatchKind, split_batch
from rocinante.tables.flow_rows import FlowRowStore
from rocinante.tables.mmap_array import CurrentLogEntry
from rocinante.tools.bench.payloads import BatchGenerator, FlowKind
from rocinante.tools.bench.stats import describe_host

_BATCH_RECORDS: Final = 32_768
_KEY_BYTES: Final = 16


def measure_memory(flows: int) -> dict[str, float]:
    entry, now_ms = CurrentLogEntry(), time.time_ns() // 10**6
    entry.begin(1, track_changes=True)
    store = FlowRowStore(_KEY_BYTES, entry=entry)
    batches = BatchGenerator(FlowKind.IPV4, _BATCH_RECORDS, zone=1, deadline_ms=now_ms + 10**7, updated_ms=now_ms)

    def add_batch() -> int:
        store.put(*split_batch(batches.build_batch(store.used, 1), BatchKind.V4))
        if store.shortened_rows:
            store.shortened_rows.clear()
        return psutil.Process().memory_info().rss

    initial_bytes, resident_bytes = add_batch(), add_batch()
    while store.live < flows:
        resident_bytes = add_batch()
    per_flow = (resident_bytes - initial_bytes) / (store.live - _BATCH_RECORDS)
    return {"flows": store.live, "table_bytes_per_flow": round(per_flow, 4)}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--flows", type=int, default=1_000_000)
    print(json.dumps({**describe_host(), "measured": measure_memory(parser.parse_args().flows)}, indent=2))
