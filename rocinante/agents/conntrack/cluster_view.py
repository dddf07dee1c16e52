"""Restricts a gateway's view of the cluster to the flows of its group, and maps the group's zone to the kernel's
conntrack zone.

The rest of the agent is unaware of groups. Written records get the group's zone, received records get the kernel's
zone, and the flows of other groups are hidden. A gateway without a group sees all zones except those reserved for
groups."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Final

from rocinante.agents.conntrack.convert import batch_of
from rocinante.agents.writer import Changes, ClientCluster
from rocinante.client import Client, FlowChange, FlowSelection, FlowsFound, PutFlowsResult
from rocinante.flows import BatchKind, FlowError, FlowRecord
from rocinante.flows.batch import FRAME, HEADER_BYTES, PAIRS, claim_of, iter_pairs, validate_batch
from rocinante.flows.key import GROUP_ZONES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2

_ZONE_BYTES: Final = 2
_GROUPS_FROM: Final = GROUP_ZONES[0] >> 8
"""Lowest value of the high byte of a zone that is reserved for groups."""


class OutsideGroups(ClientCluster):
    """Cluster connection of a gateway without a group. Its watch hides the flows of all groups."""

    is_early = True

    def watch(self) -> Changes:
        return _View(super().watch(), _outside)


class GroupView(ClientCluster):
    """Cluster connection of a gateway that belongs to a group.

    `group_zone` is the zone of the group's flows in the cluster (flows/key.py), and `kernel_zone` is their conntrack
    zone in the local kernel."""

    is_early = True

    def __init__(self, client: Client, timeout_s: float, group_zone: int, kernel_zone: int) -> None:
        super().__init__(client, timeout_s)
        self._group_zone, self._kernel_zone = group_zone, kernel_zone

    def look_up(self, keys: Sequence[bytes], /) -> Future[FlowsFound]:
        zone = self._group_zone.to_bytes(_ZONE_BYTES)
        answer: Future[FlowsFound] = Future()
        asked = super().look_up([zone + key[_ZONE_BYTES:] for key in keys])
        asked.add_done_callback(lambda done: self._answer(done, answer))
        return answer

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        if not isinstance(flows, bytes):
            raise TypeError("flows must be an encoded batch (bytes)")
        return super().submit(zoned(flows, self._group_zone))

    def watch(self) -> Changes:
        return _View(self._watch(FlowSelection(zone=self._group_zone)), self._as_here)

    def _as_here(self, change: FlowChange) -> FlowChange:
        zone = self._kernel_zone.to_bytes(_ZONE_BYTES)
        batch = zoned(change.batch, self._kernel_zone) if change.batch else b""
        return replace(change, batch=batch, keys=tuple(zone + key[_ZONE_BYTES:] for key in change.keys))

    def _answer(self, done: Future[FlowsFound], answer: Future[FlowsFound]) -> None:
        if (error := done.exception()) is not None:
            answer.set_exception(error)
            return
        found = done.result()
        packed = flow_pb2.PackedFlows()
        packed.CopyFrom(found.packed)
        packed.batch = zoned(packed.batch, self._kernel_zone) if packed.batch else b""
        packed.variable = zoned(packed.variable, self._kernel_zone) if packed.variable else b""
        answer.set_result(replace(found, packed=packed))


class _View:
    """Wraps a watch and passes each change through `transform`, which returns None to hide the change."""

    def __init__(self, watch: Changes, view: Callable[[FlowChange], FlowChange | None]) -> None:
        self._watch, self._view = watch, view

    def __iter__(self) -> Iterator[FlowChange]:
        for change in self._watch:
            if (seen := self._view(change)) is not None:
                yield seen

    def close(self) -> None:
        self._watch.close()


def _outside(change: FlowChange) -> FlowChange | None:
    if change.keys and max(key[0] for key in change.keys) >= _GROUPS_FROM:
        keys = tuple(key for key in change.keys if not _is_groups(key))
        return replace(change, keys=keys) if keys else None
    if not change.batch or not _may_have_groups(change.batch):
        return change
    info = validate_batch(change.batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
    records = [(key, value) for key, value in iter_pairs(change.batch, info) if not _is_groups(key)]
    return replace(change, batch=batch_of(info.kind, records)) if records else None


def _is_groups(key: bytes) -> bool:
    return int.from_bytes(key[:_ZONE_BYTES]) in GROUP_ZONES


def _may_have_groups(batch: bytes) -> bool:
    """Returns whether the batch may contain flows in a group zone. This cheap check is False for almost all batches."""
    kind = claim_of(batch).kind
    return kind not in PAIRS or max(batch[HEADER_BYTES :: PAIRS[kind].size]) >= _GROUPS_FROM


def zoned(batch: bytes, zone: int) -> bytes:
    """Returns a copy of the batch in which every flow has the zone `zone`."""
    made, (kind, count) = bytearray(batch), claim_of(batch)
    if kind in PAIRS:
        for at, byte in enumerate(zone.to_bytes(_ZONE_BYTES)):
            made[HEADER_BYTES + at :: PAIRS[kind].size] = bytes((byte,)) * count
        return bytes(made)
    if kind != BatchKind.VARIABLE:
        raise FlowError("kind", f"{kind} is not a batch kind that gateways use")
    at = HEADER_BYTES
    while at < len(made):
        key_bytes, value_bytes = FRAME.unpack_from(made, at)
        at += FRAME.size
        made[at : at + _ZONE_BYTES] = zone.to_bytes(_ZONE_BYTES)
        at += key_bytes + value_bytes
    return bytes(made)
