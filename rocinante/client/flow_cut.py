"""`client.flows.cut`: ends connections on all gateways. It overwrites each connection's record with a special one
(flows/extensions.py), and the gateways' agents then delete the connection from their kernels. Nodes of every version
accept such records."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING

from rocinante.client.bounds import CLIENT_LIST_PAGE_RECORDS
from rocinante.client.cluster import ClusterClient
from rocinante.client.flow_messages import Flow, FlowSelection, keys_of
from rocinante.client.types import CutFlowsResult, FlowEntry
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import encode_batch, iter_pairs, validate_batch
from rocinante.flows.extensions import cut_batch
from rocinante.formats.agents import connected_gateways
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, FLOW_GET_KEYS_MAX

if TYPE_CHECKING:
    from rocinante.client.flows import Flows


def cut_flows(
    table: Flows,
    flows: FlowSelection | Flow | Iterable[Flow],
    everything: bool,
    on_progress: Callable[[int], None] | None,
    timeout_s: float | None,
) -> CutFlowsResult:
    """See `Flows.cut`."""
    cut = index = cut_ms = 0
    seen: set[bytes] = set()
    found = _found(table, flows, everything, timeout_s)
    while entries := list(islice(found, CLIENT_LIST_PAGE_RECORDS)):
        new = {key: entry for entry in entries if (key := entry.record.original.key()) not in seen}
        seen |= new.keys()
        if not new:
            continue
        if not cut_ms:  # the cluster's time, if its nodes report it
            first = next(iter(new.values()))
            cut_ms = table.get_many(first, timeout_s=timeout_s).now_ms or int(time.time() * 1000)
        batch, count = cut_batch(_pairs(new.values()), cut_ms)
        if count:
            index = table.put(batch, timeout_s=timeout_s).index
            cut += count
            if on_progress is not None:
                on_progress(cut)
    return CutFlowsResult(cut, index, _gateways(table, timeout_s))


def _gateways(table: Flows, timeout_s: float | None) -> int | None:
    """Count the connected gateways. The records are written already, so a failure here only makes the count unknown."""
    try:
        return connected_gateways(ClusterClient(table._connection).agents(timeout_s=timeout_s))
    except RocinanteError:
        return None


def _found(
    table: Flows, flows: FlowSelection | Flow | Iterable[Flow], everything: bool, timeout_s: float | None
) -> Iterator[FlowEntry]:
    if isinstance(flows, FlowSelection):
        if flows == FlowSelection() and not everything:
            raise InvalidArgument("flows", "has no condition: this would cut off all connections (everything=True)")
        return table.list(flows, timeout_s=timeout_s)
    keys = keys_of(flows)
    pages = (keys[at : at + FLOW_GET_KEYS_MAX] for at in range(0, len(keys), FLOW_GET_KEYS_MAX))
    return (entry for page in pages for entry in table.get(page, timeout_s=timeout_s) if entry is not None)


def _pairs(entries: Iterable[FlowEntry]) -> Iterator[tuple[bytes, bytes]]:
    bounds = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}
    for batch in encode_batch([entry.record for entry in entries], **bounds):
        yield from iter_pairs(batch, validate_batch(batch, **bounds))
