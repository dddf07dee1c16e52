"""A process that continuously updates a shared mirror's table, without a cluster.

    python -m tests.integration.client.shared_mirror_writer DIRECTORY

Each update writes the same value to the mark and the counters of all flows. Every fifth update deletes and reinserts
half of the flows, so that they move to other rows and index slots."""

import sys
from itertools import count
from pathlib import Path
from typing import Final

from rocinante.client.mirror.shared.double_buffer import SharedTableWriter
from rocinante.client.mirror.shared.mirror import SharedMirrorFiles
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch

FLOWS: Final = [
    FlowTuple.from_text("tcp", f"10.0.{number // 250}.{number % 250}:{number + 1}", "192.0.2.1:443")
    for number in range(600)
]
VALUE_COUNT: Final = 50


def pack_keys(flows: list[FlowTuple]) -> bytes:
    return b"".join(flow.key() for flow in flows)


def make_batch(value: int) -> bytes:
    records = [FlowRecord(flow, updated_ms=1, mark=value, packets_original=value, bytes_reply=value) for flow in FLOWS]
    (encoded,) = encode_batch(records)
    return encoded


def main(directory: Path) -> None:
    files = SharedMirrorFiles(directory, "flows")
    files.try_acquire_updater_lock()
    shared = SharedTableWriter(files.create(1, 1 << 24), 1, files.head, FlowFilter())
    batches = [make_batch(value) for value in range(VALUE_COUNT)]
    shared.put("dc1", batches[0])
    shared.commit_changes(1)
    shared.publish()
    print("shown", flush=True)
    for number in count(1):
        if not number % 5:
            shared.delete("dc1", pack_keys(FLOWS[::2]), 16)
        shared.put("dc1", batches[number % VALUE_COUNT])
        shared.commit_changes(number + 1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
