"""Isolates gateway groups (sets of gateways that share flows only with each other): hides the flows of other groups,
and maps the zone that identifies a group in the cluster to the kernel's conntrack zone.

The rest of the agent is unaware of groups. Written records get the group's zone, received records get the kernel's
zone, and the flows of other groups are hidden. A gateway without a group sees all zones except those reserved for
groups."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Final

from rocinante.agents.conntrack.record_codec import encode_records
from rocinante.agents.writer import ClientFlowCluster, FlowChangeStream
from rocinante.client import Client, FlowChange, FlowLookupResult, FlowSelection, PutFlowsResult
from rocinante.client.catch_up import wait_for_linked_flows
from rocinante.flows import BatchKind, FlowError, FlowRecord
from rocinante.flows.batch import PAIRS, iter_pairs, peek_header, validate_batch
from rocinante.flows.key import GROUP_ZONES
from rocinante.flows.layout import FRAME_HEADER, HEADER_BYTES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2

_LINK_CHECK_TIMEOUT_S: Final = 3.0
"""Short, because an agent that stops waits for the check to end."""
_ZONE_BYTES: Final = 2
_GROUP_ZONE_HIGH_BYTE_MIN: Final = GROUP_ZONES[0] >> 8
"""Lowest value of the high byte of a zone that is reserved for groups."""


class _GatewayConnection(ClientFlowCluster):
    uses_uncommitted = True
    _group_zone = 0
    _has_watched = False

    def _open_watch(self, selection: FlowSelection | None = None) -> FlowChangeStream:
        """Opens a watch. After an outage, the gateway writes its backlog once it has the snapshot, so that must include
        what other datacenters have decided since."""
        if self._has_watched:
            wait_for_linked_flows(self._client, self._group_zone, _LINK_CHECK_TIMEOUT_S)
        self._has_watched = True
        return super()._open_watch(selection)


class UngroupedGatewayConnection(_GatewayConnection):
    """Cluster connection of a gateway that is not in a gateway group (a set of gateways that share flows only with each
    other). Its watch hides the flows of all such groups."""

    def watch(self) -> FlowChangeStream:
        return _FilteredWatch(super().watch(), _hide_gateway_group_flows)


class GatewayGroupConnection(_GatewayConnection):
    """Cluster connection of a gateway in a gateway group: a set of gateways that share flows only with each other.

    `group_zone` is the zone of the group's flows in the cluster (flows/key.py), and `kernel_zone` is their conntrack
    zone in the local kernel."""

    def __init__(self, client: Client, timeout_s: float, group_zone: int, kernel_zone: int) -> None:
        super().__init__(client, timeout_s)
        self._group_zone, self._kernel_zone = group_zone, kernel_zone

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowLookupResult]:
        zone = self._group_zone.to_bytes(_ZONE_BYTES)
        result: Future[FlowLookupResult] = Future()
        lookup = super().look_up([zone + key[_ZONE_BYTES:] for key in keys])
        lookup.add_done_callback(lambda done: self._finish_zone_mapped_lookup(done, result))
        return result

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        if not isinstance(flows, bytes):
            raise TypeError("flows must be an encoded batch (bytes)")
        return super().submit(rewrite_zone(flows, self._group_zone))

    def watch(self) -> FlowChangeStream:
        return _FilteredWatch(self._open_watch(FlowSelection(zone=self._group_zone)), self._map_to_kernel_zone)

    def _map_to_kernel_zone(self, change: FlowChange) -> FlowChange:
        zone = self._kernel_zone.to_bytes(_ZONE_BYTES)
        batch = rewrite_zone(change.batch, self._kernel_zone) if change.batch else b""
        return replace(change, batch=batch, keys=tuple(zone + key[_ZONE_BYTES:] for key in change.keys))

    def _finish_zone_mapped_lookup(self, done: Future[FlowLookupResult], result: Future[FlowLookupResult]) -> None:
        if (error := done.exception()) is not None:
            result.set_exception(error)
            return
        response = done.result()
        packed = flow_pb2.PackedFlows()
        packed.CopyFrom(response.packed)
        packed.batch = rewrite_zone(packed.batch, self._kernel_zone) if packed.batch else b""
        packed.variable = rewrite_zone(packed.variable, self._kernel_zone) if packed.variable else b""
        result.set_result(replace(response, packed=packed))


class _FilteredWatch:
    """Wraps a watch and passes each change through `transform`, which returns None to hide the change."""

    def __init__(self, watch: FlowChangeStream, transform: Callable[[FlowChange], FlowChange | None]) -> None:
        self._watch, self._transform = watch, transform

    @property
    def problem(self) -> str:
        return self._watch.problem

    def __iter__(self) -> Iterator[FlowChange]:
        for change in self._watch:
            if (transformed := self._transform(change)) is not None:
                yield transformed

    def close(self) -> None:
        self._watch.close()


def _hide_gateway_group_flows(change: FlowChange) -> FlowChange | None:
    if change.keys and max(key[0] for key in change.keys) >= _GROUP_ZONE_HIGH_BYTE_MIN:
        keys = tuple(key for key in change.keys if not _is_gateway_group_key(key))
        return replace(change, keys=keys) if keys else None
    if not change.batch or not _may_contain_group_flows(change.batch):
        return change
    info = validate_batch(change.batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
    records = [(key, value) for key, value in iter_pairs(change.batch, info) if not _is_gateway_group_key(key)]
    return replace(change, batch=encode_records(info.kind, records)) if records else None


def _is_gateway_group_key(key: bytes) -> bool:
    return int.from_bytes(key[:_ZONE_BYTES]) in GROUP_ZONES


def _may_contain_group_flows(batch: bytes) -> bool:
    """Returns whether the batch may contain flows in a conntrack zone reserved for gateway groups (gateways that share
    flows only with each other). This cheap check is False for almost all batches."""
    kind = peek_header(batch).kind
    return kind not in PAIRS or max(batch[HEADER_BYTES :: PAIRS[kind].size]) >= _GROUP_ZONE_HIGH_BYTE_MIN


def rewrite_zone(batch: bytes, zone: int) -> bytes:
    """Returns a copy of an encoded flow batch in which every flow has the conntrack zone `zone`."""
    buffer, (kind, count) = bytearray(batch), peek_header(batch)
    if kind in PAIRS:
        for offset, byte in enumerate(zone.to_bytes(_ZONE_BYTES)):
            buffer[HEADER_BYTES + offset :: PAIRS[kind].size] = bytes((byte,)) * count
        return bytes(buffer)
    if kind != BatchKind.VARIABLE:
        raise FlowError("kind", f"{kind} is not a batch kind that gateways use")
    offset = HEADER_BYTES
    while offset < len(buffer):
        key_bytes, value_bytes = FRAME_HEADER.unpack_from(buffer, offset)
        offset += FRAME_HEADER.size
        buffer[offset : offset + _ZONE_BYTES] = zone.to_bytes(_ZONE_BYTES)
        offset += key_bytes + value_bytes
    return bytes(buffer)
