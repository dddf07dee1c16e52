"""Combines small flow writes for watches, because nodes and clients spend far more time per event than per flow."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

from rocinante.flows.batch import HEADER_BYTES, PAIRS, build_batch, peek_header
from rocinante.server.api.grpc import constants
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind


def merge_flow_changes(entries: Iterable[AppliedEvents]) -> list[FlowChangeEvent]:
    """Returns the flow changes of log entries, with consecutive small writes of one origin and record format combined
    into one batch. The order of the records is preserved."""
    merged: list[FlowChangeEvent] = []
    for key, changes in groupby((change for entry in entries for change in entry.flows), _get_merge_key):
        if key is None:
            merged += changes
            continue
        origin, kind = key
        records = b"".join([change.raw_batch[HEADER_BYTES:] for change in changes])
        record_bytes = PAIRS[kind].size
        step = constants.FLOW_WATCH_RESPONSE_BYTES_MAX // record_bytes * record_bytes or record_bytes
        for offset in range(0, len(records), step):
            part = records[offset : offset + step]
            batch = build_batch(kind, len(part) // record_bytes, (part,))
            merged.append(FlowChangeEvent(FlowChangeKind.PUT, origin, batch))
    return merged


def _get_merge_key(change: FlowChangeEvent) -> tuple[str, int] | None:
    """Returns the origin and batch kind of a small write of fixed-width records, or None for any other change."""
    if not 0 < len(change.raw_batch) <= constants.FLOW_WATCH_MERGE_BYTES_MAX:
        return None
    kind = peek_header(change.raw_batch).kind
    return (change.origin, kind) if kind in PAIRS else None
