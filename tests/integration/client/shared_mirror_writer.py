"""A process that continuously updates a shared mirror's table, without a cluster.

    python -m tests.integration.client.shared_mirror_writer DIRECTORY

Each update writes the same value to the mark and the counters of all flows. Every fifth update deletes and reinserts
half of the flows, so that they move to other rows and index slots."""

from __future__ import annotations

import sys
from itertools import count
from pathlib import Path
from typing import Final

from rocinante.client.mirror.shared.double_buffer import SharedTable
from rocinante.client.mirror.shared.mirror import SharedFiles
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch

FLOWS: Final = [
    FlowTuple.from_text("tcp", f"10.0.{number // 250}.{number % 250}:{number + 1}", "192.0.2.1:443")
    for number in range(600)
]
FIGURES: Final = 50


def keys_of(flows: list[FlowTuple]) -> bytes:
    return b"".join(flow.key() for flow in flows)


def batch(figure: int) -> bytes:
    records = [
        FlowRecord(flow, updated_ms=1, mark=figure, packets_original=figure, bytes_reply=figure) for flow in FLOWS
    ]
    (made,) = encode_batch(records)
    return made


def main(directory: Path) -> None:
    place = SharedFiles(directory, "flows")
    place.follow()
    shared = SharedTable(place.create(1, 1 << 24), 1, place.head, FlowFilter())
    batches = [batch(figure) for figure in range(FIGURES)]
    shared.put("dc1", batches[0])
    shared.settle(1)
    shared.show()
    print("shown", flush=True)
    for number in count(1):
        if not number % 5:
            shared.delete("dc1", keys_of(FLOWS[::2]), 16)
        shared.put("dc1", batches[number % FIGURES])
        shared.settle(number + 1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
