"""Makes a mirror with a condition on TCP state or backend return what `list` returns, when datacenters are linked.

Such a condition applies to the newest record of a flow. A record that does not match must therefore hide an older one
from another datacenter that does, whichever arrives first. The mirror keeps all records here, without lookup dicts, and
passes only the newest matching ones to the table that readers use."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from rocinante.client.mirror.table import MirrorTable
from rocinante.flows import BatchKind, FlowFilter, iter_pairs, validate_batch
from rocinante.flows.batch import build_batch, build_variable_length_batch
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.flows.layout import KEY_V4_BYTES
from rocinante.limits import FLOW_BATCH_RECORDS_MAX, FLOW_LIST_RECORDS_MAX, GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1.flow_pb2 import FlowEvent
from rocinante.tables.events import FlowKeyBuffer
from rocinante.tables.flow_rows import StoredFlow


class NewestRecordFilter:
    """Translates the events of all origins into events for the newest records that match a filter."""

    def __init__(self, flow_filter: FlowFilter) -> None:
        self._flow_filter = flow_filter
        self.all_records = MirrorTable(FlowFilter(), columns_only=True)

    def list_matches(self, index: int) -> Iterator[FlowEvent]:
        """Yields the events that load an empty table, after a snapshot was written to `all_records`."""
        cursor = b""
        while True:
            page = self.all_records.list_flows(self._flow_filter, FLOW_LIST_RECORDS_MAX, cursor, 0)
            yield from _build_put_events(page.flows, index)
            if not (cursor := page.cursor):
                return

    def translate(self, event: FlowEvent) -> Iterator[FlowEvent]:
        """Applies an event and yields its effects. Writes come first, so that a lookup never misses a flow whose newest
        record only moves to another origin."""
        keys = list(dict.fromkeys(_iter_keys(event)))
        before = self._find_matches(keys)
        if event.type == FlowEvent.PUT:
            self.all_records.put(event.origin, event.batch)
        else:
            self.all_records.delete(event.origin, event.packed_keys, event.key_bytes)
        changed = [(old, new) for old, new in zip(before, self._find_matches(keys), strict=True) if old != new]
        yield from _build_put_events((new for _, new in changed if new is not None), event.index)
        removed: defaultdict[tuple[str, int], list[bytes]] = defaultdict(list)
        for old, new in changed:
            if old is not None and (new is None or (new.origin, new.key) != (old.origin, old.key)):
                removed[old.origin, len(old.key)].append(old.key)
        kind = FlowEvent.DELETE if event.type == FlowEvent.PUT else event.type
        for (origin, key_bytes), group in removed.items():
            yield FlowEvent(
                type=kind,
                index=event.index,
                origin=origin,
                packed_keys=b"".join(group),
                key_bytes=key_bytes,
                expired=event.expired,
            )

    def _find_matches(self, keys: list[bytes]) -> list[StoredFlow | None]:
        return [
            flow if flow is not None and self._flow_filter.matches(flow.key, flow.value, flow.origin) else None
            for flow in self.all_records.get_flows(keys, 0)
        ]


def _iter_keys(event: FlowEvent) -> Iterable[bytes]:
    if event.type != FlowEvent.PUT:
        return FlowKeyBuffer(event.packed_keys, event.key_bytes)
    info = validate_batch(event.batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
    return (key for key, _ in iter_pairs(event.batch, info))


def _build_put_events(flows: Iterable[StoredFlow], index: int) -> Iterator[FlowEvent]:
    groups: defaultdict[tuple[str, BatchKind], list[tuple[bytes, bytes]]] = defaultdict(list)
    for flow in flows:
        fixed_kind = BatchKind.V4 if len(flow.key) == KEY_V4_BYTES else BatchKind.V6
        kind = fixed_kind if len(flow.value) == SLOT_BYTES[len(flow.key)] else BatchKind.VARIABLE
        groups[flow.origin, kind].append((flow.key, flow.value))
    for (origin, kind), pairs in groups.items():
        for start in range(0, len(pairs), FLOW_LIST_RECORDS_MAX):
            part = pairs[start : start + FLOW_LIST_RECORDS_MAX]
            if kind is BatchKind.VARIABLE:
                batch = build_variable_length_batch(part)
            else:
                batch = build_batch(kind, len(part), map(b"".join, part))
            yield FlowEvent(index=index, origin=origin, batch=batch)
