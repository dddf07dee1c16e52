"""Builds records for a `FlowWriter` and reads back what it wrote."""

from __future__ import annotations

from typing import Any

from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple, decode_batch
from rocinante.tables.events import FlowChange
from tests.integration.client.servers import Cluster


def record(at: int, count: int = 1, **more: Any) -> FlowRecord:
    flow = FlowTuple.from_text("tcp", f"10.0.{at // 256}.{at % 256}:7", "192.0.2.1:443")
    return FlowRecord(flow, packets_original=count, updated_ms=1, **more)


def counts(client: Client) -> dict[int, int]:
    """Returns the packet counter of each stored flow, keyed by flow number."""
    found = client.flows.list()
    return {int.from_bytes(e.record.original.source[2:]): e.record.packets_original for e in found}


def batches(cluster: Cluster) -> list[list[FlowRecord]]:
    """Returns all written batches in log order."""
    found, watch, last = [], cluster.node.watch(1), cluster.node.status().applied
    while (events := watch.get(0.2)) is not None:
        found += [decode_batch(change.batch) for change in events.flows if change.kind is FlowChange.PUT]
        if events.index >= last:
            break
    return found
