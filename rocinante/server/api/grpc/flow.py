"""The rocinante.v1.Flow service. It translates protobuf messages for `server/api/handlers/flows.py` and starts the
watches of `flow_watch.py`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, check_key, unpack_record
from rocinante.flows.key import KEY_V4_BYTES
from rocinante.flows.matching import zones_of_array
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Calls, Method, Service
from rocinante.server.api.grpc.flow_watch import FlowView, FlowWatch
from rocinante.server.api.grpc.log_watch import EarlyChanges
from rocinante.server.api.grpc.request import entries_checked
from rocinante.server.api.handlers import cluster, flow_updates, flows
from rocinante.server.auth.permissions import KNOWN, READ_FLOWS, WRITE_FLOWS
from rocinante.server.interfaces import ReadPoint
from rocinante.state.events import AppliedEvents
from rocinante.tables.aggregation import Group, grouped
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.flow_commands import read_put
from rocinante.tables.flow_lookup import packed_keys_array
from rocinante.tables.flow_rows import FlowEntry

_INLINE_KEYS_BYTES_MAX: Final = 2_048 * KEY_V4_BYTES
"""Packed keys up to this total size are looked up directly on the event loop (about 0.5 ms)."""


class FlowService(Service):
    contract = pb.DESCRIPTOR.services_by_name["Flow"]

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._status = calls.leader.status
        self._early = EarlyChanges[AppliedEvents]()

    def methods(self) -> dict[str, Method]:
        keys_checked = entries_checked(limits.FLOW_GET_KEYS_MAX, "tuples")
        flows_checked = entries_checked(limits.FLOW_BATCH_RECORDS_MAX, "flows")
        updates_checked = entries_checked(limits.FLOW_UPDATE_RECORDS_MAX, "flows")
        return {
            "Watch": Method(READ_FLOWS, self.watch),
            "Put": Method(WRITE_FLOWS, self.put_flows, has_lead=True, check=flows_checked, is_quick=True),
            "Update": Method(WRITE_FLOWS, self.update_flows, has_lead=True, check=updates_checked, is_quick=True),
            "Get": Method(READ_FLOWS, self.get_flows, check=keys_checked),
            "List": Method(READ_FLOWS, self.list_flows),
            "Delete": Method(WRITE_FLOWS, self.delete_flows, check=keys_checked),
            "Count": Method(READ_FLOWS, self.count_flows),
            "Rank": Method(READ_FLOWS, self.rank_flows),
            "WaitApplied": Method(KNOWN, self.wait_applied),
        }

    async def put_flows(self, call: Call, request: pb.PutFlowsRequest) -> pb.PutFlowsResponse:
        batch = request.batch or call.lead  # If the field occurs twice, the last one wins, as in protobuf.
        during = partial(self._passed_on, request.reader) if request.early else None
        if batch and request.flows:
            raise InvalidArgument("flows", "specify either batch or flows, not both")
        if batch:
            done = await flows.put(call, batch, size_bytes=len(call.raw), origin=request.origin, during=during)
        else:
            done = await flows.put(
                call,
                lambda: flow_messages.records_from_messages(request.flows),
                size_bytes=len(call.raw),
                origin=request.origin,
                where="flows",
                during=during,
            )
        return pb.PutFlowsResponse(
            records=done.records, index=done.index, ended=done.ended, leader=self._status().leader
        )

    async def update_flows(self, call: Call, request: pb.UpdateFlowsRequest) -> pb.UpdateFlowsResponse:
        batch = request.batch or call.lead
        if batch and request.flows:
            raise InvalidArgument("flows", "specify either batch or flows, not both")
        options = flow_updates.UpdateOptions(
            request.if_absent,
            request.if_present,
            request.if_backend,
            tuple(request.fields),
            request.ttl_ms,
            request.if_unassigned,
        )
        given = batch or partial(flow_messages.records_from_messages, request.flows)
        where = "batch" if batch else "flows"
        response = await flow_updates.update(
            call, given, options, size_bytes=len(call.raw), origin=request.origin, where=where
        )
        response.leader = self._status().leader
        if batch:
            return response
        is_small = len(request.flows) <= flows.INLINE_FLOWS_MAX
        return _with_results(response) if is_small else await call.offload(partial(_with_results, response))

    def _passed_on(self, reader: str, body: bytes) -> AbstractContextManager[None]:
        """Returns a context manager that publishes the flows of a write to watches while the write is uncommitted.
        `body` is the body of its command."""
        if len(body) > bounds.FLOW_EARLY_BYTES_MAX:
            return nullcontext()
        origin, batch = read_put(body)
        changes = (FlowChanges(FlowChange.PUT, origin, batch),)
        told = AppliedEvents(self._calls.node.state.position.index, (), changes, len(body))
        return self._early.writing(origin, told, reader)

    async def watch(self, call: Call, request: pb.WatchFlowsRequest) -> None:
        view = FlowView(flow_messages.filter_from_message(request.filter), request.batches)
        call.by.check_zone(view.flow_filter.zone)
        stream = FlowWatch(self._calls, call, view, pieces=request.pieces, reader=request.reader)
        with self._early.watching(stream.early) if request.early else nullcontext():
            await stream.run(from_index=request.from_index, snapshot=request.snapshot)

    async def get_flows(self, call: Call, request: pb.GetFlowsRequest) -> bytes:
        leader, is_linearizable = self._status().leader, linearizable(request.consistency)

        def found(entries: Sequence[FlowEntry | None], point: ReadPoint) -> bytes:
            results = [
                pb.GetFlowsResponse.Found(found=entry is not None, flow=flow_message(entry) if entry else None)
                for entry in entries
            ]
            return pb.GetFlowsResponse(results=results, leader=leader, **_place(point)).SerializeToString()

        if not request.packed_keys:
            return await flows.get(call, _keys_of(request), found, linearizable=is_linearizable)
        if request.keys or request.tuples:
            raise InvalidArgument("packed_keys", "specify either packed_keys or tuples and keys, not both")
        keys = request.packed_keys
        call.by.check_zones(lambda: zones_of_array(packed_keys_array(keys)))
        point = await call.read(linearizable=is_linearizable)

        def looked_up() -> bytes:
            now_ms = self._node.now_ms()
            found, origins, batch, variable = self._state.flows_lookup(keys, now_ms)
            packed = pb.PackedFlows(found=found, origins=origins, batch=batch, variable=variable)
            answered = pb.GetFlowsResponse(packed=packed, leader=leader, now_ms=now_ms, **_place(point))
            return answered.SerializeToString()

        return looked_up() if len(keys) <= _INLINE_KEYS_BYTES_MAX else await call.offload(looked_up)

    async def wait_applied(self, call: Call, request: pb.WaitAppliedRequest) -> pb.WaitAppliedResponse:
        timeout_s = call.timeout_s()
        if request.timeout_ms:
            timeout_s = min(timeout_s, request.timeout_ms / 1000)
        index = await cluster.wait_applied(call, request.index, datacenter=request.datacenter, timeout_s=timeout_s)
        return pb.WaitAppliedResponse(index=index, datacenter=request.datacenter)

    async def list_flows(self, call: Call, request: pb.ListFlowsRequest) -> bytes:
        if request.limit > limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"must be at most {limits.FLOW_LIST_RECORDS_MAX}, not {request.limit}")
        return await flows.page(
            call,
            flow_messages.filter_from_message(request.filter),
            partial(_listed, self._status().leader),
            limit=request.limit or bounds.FLOW_LIST_RECORDS_DEFAULT,
            cursor=request.cursor,
            linearizable=linearizable(request.consistency),
        )

    async def rank_flows(self, call: Call, request: pb.RankFlowsRequest) -> bytes:
        return await flows.first(
            call,
            flow_messages.filter_from_message(request.filter),
            partial(_listed, self._status().leader),
            order=request.order,
            limit=request.limit or bounds.FLOW_LIST_RECORDS_DEFAULT,
            linearizable=linearizable(request.consistency),
        )

    async def count_flows(self, call: Call, request: pb.CountFlowsRequest) -> pb.CountFlowsResponse:
        leader = self._status().leader

        def counted(found: Counter[Group], point: ReadPoint) -> pb.CountFlowsResponse:
            groups = grouped(found, by_backend=request.by_backend, by_tcp_state=request.by_tcp_state)
            counts = [_count_message(group, count) for group, count in groups.most_common()]
            return pb.CountFlowsResponse(flows=found.total(), counts=counts, leader=leader, **_place(point))

        asked = flow_messages.filter_from_message(request.filter)
        return await flows.survey(call, asked, counted, linearizable=linearizable(request.consistency))

    async def delete_flows(self, call: Call, request: pb.DeleteFlowsRequest) -> pb.DeleteFlowsResponse:
        if not (request.HasField("filter") or request.all or request.cursor):
            outcome = await flows.delete(call, _keys_of(request), origin=request.origin)
            deleted = flows.count_of(outcome)
            return pb.DeleteFlowsResponse(index=outcome.index, deleted=deleted, leader=self._status().leader)
        if request.tuples or request.keys:
            raise InvalidArgument("filter", "specify either filter or tuples and keys, not both")
        if request.filter.origin:
            raise InvalidArgument("filter.origin", "must be empty; use the request's top-level origin field instead")
        done = await flows.delete_where(
            call,
            flow_messages.filter_from_message(request.filter),
            origin=request.origin,
            cursor=request.cursor,
            everything=request.all,
        )
        return pb.DeleteFlowsResponse(leader=self._status().leader, **done._asdict())


def linearizable(consistency: pb.Consistency) -> bool:
    """Returns whether the client requested a linearizable read. Raises InvalidArgument for an unknown consistency
    level."""
    if consistency not in (pb.LINEARIZABLE, pb.STALE):
        raise InvalidArgument("consistency", f"must be LINEARIZABLE (0) or STALE (1), not {consistency}")
    return consistency == pb.LINEARIZABLE


def _place(point: ReadPoint) -> dict[str, Any]:
    return {"index": point.index, "age_ms": max(0, point.age_ms)}


def _listed(leader: int, page: flows.Page) -> bytes:
    messages = map(flow_message, page.flows)
    answer = pb.ListFlowsResponse(flows=messages, cursor=page.cursor, leader=leader, **_place(page.point))
    return answer.SerializeToString()


def flow_message(entry: FlowEntry) -> pb.FlowRecord:
    return flow_messages.record_to_message(unpack_record(entry.key, entry.value), entry.origin)


def _with_results(packed: pb.UpdateFlowsResponse) -> pb.UpdateFlowsResponse:
    """Converts a packed update response to one that lists each result as an object."""
    results = [
        pb.UpdateFlowsResponse.Result(applied=bool(applied), flow=flow_message(entry) if entry else None)
        for applied, entry in zip(packed.applied, flow_updates.live_entries(packed), strict=True)
    ]
    return pb.UpdateFlowsResponse(index=packed.index, records=packed.records, leader=packed.leader, results=results)


def _count_message(group: Group, count: int) -> pb.FlowCount:
    message = pb.FlowCount(flows=count, tcp_state=group.tcp_state, backend_name=group.name.decode())
    if group.address:
        message.backend.address, message.backend.port = group.address, group.port
    return message


def _keys_of(request: pb.GetFlowsRequest | pb.DeleteFlowsRequest) -> list[bytes]:
    """Returns the keys of the flows that a request specifies by tuple or by key."""
    return [*_tuple_keys(request.tuples), *_checked_keys(request.keys)]


def _tuple_keys(tuples: Iterable[pb.Tuple]) -> list[bytes]:
    keys: list[bytes] = []
    for index, message in enumerate(tuples):
        try:
            keys.append(flow_messages.tuple_from_message(message).key())
        except FlowError as error:
            raise flow_messages.invalid(error.at(index), "tuples") from None
    return keys


def _checked_keys(keys: Sequence[bytes]) -> Sequence[bytes]:
    for index, key in enumerate(keys):
        try:
            check_key(key)
        except FlowError as error:
            raise InvalidArgument(f"keys[{index}]", error.problem) from None
    return keys
