"""Builds records for a `FlowWriter` and reads back what it wrote."""

from typing import Any

from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple, decode_batch
from rocinante.tables.events import FlowChangeKind
from tests.integration.client.servers import InProcessCluster


def make_record(number: int, count: int = 1, **fields: Any) -> FlowRecord:
    flow = FlowTuple.from_text("tcp", f"10.0.{number // 256}.{number % 256}:7", "192.0.2.1:443")
    return FlowRecord(flow, packets_original=count, updated_ms=1, **fields)


def stored_counts(client: Client) -> dict[int, int]:
    """Returns the packet counter of each stored flow, keyed by flow number."""
    entries = client.flows.list()
    return {int.from_bytes(entry.record.original.source[2:]): entry.record.packets_original for entry in entries}


def written_batches(cluster: InProcessCluster) -> list[list[FlowRecord]]:
    """Returns all written batches in log order."""
    decoded, watch, last = [], cluster.node.watch(1), cluster.node.status().applied
    while (events := watch.get(0.2)) is not None:
        writes = [write for change in events.flows for write in change.split_writes()]
        decoded += [decode_batch(change.batch) for change in writes if change.kind is FlowChangeKind.PUT]
        if events.index >= last:
            break
    return decoded
