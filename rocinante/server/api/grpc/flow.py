"""The rocinante.v1.Flow service. It translates protobuf messages for `server/api/handlers/flows.py` and starts the
watches of `watch/`."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, check_key
from rocinante.flows.batch_bytes import mark_deadlines
from rocinante.flows.key import INDEX_PROBE_KEY
from rocinante.flows.layout import KEY_V4_BYTES
from rocinante.flows.matching import zones_in_key_array
from rocinante.flows.session import SESSION_ZONE
from rocinante.formats import flow_messages, flow_objects
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcService, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.flow_results import encode_found_flows, encode_listed_flows
from rocinante.server.api.grpc.flow_writes.rounds import FlowWriteScheduler
from rocinante.server.api.grpc.request import make_entry_count_check
from rocinante.server.api.grpc.watch.flows import FlowView
from rocinante.server.api.grpc.watch.holders import Holder
from rocinante.server.api.grpc.watch.stream import WatchOptions, WatchPool
from rocinante.server.api.handlers import cluster, flow_updates, flows
from rocinante.server.auth import flow_access
from rocinante.server.auth.permissions import ANY_PERMISSION, READ_SESSIONS, WRITE_SESSIONS
from rocinante.server.auth.principal import Principal
from rocinante.server.interfaces import ReadPoint
from rocinante.state.events import AppliedEvents
from rocinante.tables.aggregation import FlowGroup, merge_groups
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_commands import decode_put
from rocinante.tables.flow_lookup import parse_packed_keys
from rocinante.tables.flow_rows import StoredFlow

_INLINE_KEYS_BYTES_MAX: Final = 2_048 * KEY_V4_BYTES
"""Packed keys up to this total size are looked up directly on the event loop (about 0.5 ms)."""


class FlowService(GrpcService):
    descriptor = pb.DESCRIPTOR.services_by_name["Flow"]

    def __init__(self, shared: GrpcSharedResources) -> None:
        super().__init__(shared)
        self._status = shared.leader.status
        self._writes = FlowWriteScheduler(shared)
        self._watches = WatchPool[AppliedEvents](shared)
        self._uncommitted_watches = WatchPool[AppliedEvents](shared)

    def methods(self) -> dict[str, RpcMethod]:
        check_key_count = make_entry_count_check(limits.FLOW_GET_KEYS_MAX, "tuples")
        check_flow_count = make_entry_count_check(limits.FLOW_BATCH_RECORDS_MAX, "flows")
        check_update_count = make_entry_count_check(limits.FLOW_UPDATE_RECORDS_MAX, "flows")
        return {
            "Watch": RpcMethod(READ_SESSIONS, self.watch),
            "Put": RpcMethod(
                WRITE_SESSIONS,
                self.put_flows,
                has_leading_bytes=True,
                check_oversized=check_flow_count,
                runs_without_task=True,
            ),
            "Update": RpcMethod(
                WRITE_SESSIONS,
                self.update_flows,
                has_leading_bytes=True,
                check_oversized=check_update_count,
                fast_path=self._writes.try_accept_call,
                runs_without_task=True,
            ),
            "Write": RpcMethod(WRITE_SESSIONS, self._writes.serve_stream, takes_raw_stream=True),
            "Get": RpcMethod(READ_SESSIONS, self.get_flows, check_oversized=check_key_count),
            "List": RpcMethod(READ_SESSIONS, self.list_flows),
            "Delete": RpcMethod(
                WRITE_SESSIONS,
                self.delete_flows,
                check_oversized=check_key_count,
                fast_path=self._writes.try_accept_call,
                runs_without_task=True,
            ),
            "Count": RpcMethod(READ_SESSIONS, self.count_flows),
            "Rank": RpcMethod(READ_SESSIONS, self.rank_flows),
            "WaitApplied": RpcMethod(ANY_PERMISSION, self.wait_applied),
        }

    async def put_flows(self, ctx: GrpcContext, request: pb.PutFlowsRequest) -> pb.PutFlowsResponse:
        batch = request.batch or ctx.leading_bytes  # If the field occurs twice, the last one wins, as in protobuf.
        publish = partial(self._publish_before_commit, request.reader) if request.early else None
        if batch and request.flows:
            raise InvalidArgument("flows", "specify either batch or flows, not both")
        content = batch or flow_messages.encode_objects(request)
        ended = 0 if batch else mark_deadlines(content, self._node.now_ms()).count(1)
        result = await flows.put(
            ctx,
            content,
            size_bytes=len(ctx.raw_request),
            origin=request.origin,
            field_name="batch" if batch else "flows",
            on_validated=publish,
        )
        return pb.PutFlowsResponse(
            records=result.records, index=result.index, ended=ended, leader=self._status().leader
        )

    async def update_flows(self, ctx: GrpcContext, request: pb.UpdateFlowsRequest) -> pb.UpdateFlowsResponse | bytes:
        if request.await_links:
            self._node.links.check_caught_up()
        encoded_batch = request.batch or ctx.leading_bytes
        if encoded_batch and request.flows:
            raise InvalidArgument("flows", "specify either batch or flows, not both")
        flow_updates.check_flow_count(len(request.flows), "flows")
        options = flow_updates.UpdateFlowsRequestOptions.from_message(request)
        batch = encoded_batch or flow_messages.encode_objects(request)
        field_name = "batch" if encoded_batch else "flows"
        response = await flow_updates.update(
            ctx,
            batch,
            options,
            size_bytes=len(ctx.raw_request),
            origin=request.origin,
            field_name=field_name,
            decisions=request.decisions,
        )
        response.leader = self._status().leader
        response.history = self._state.history_token(response.index)
        if encoded_batch:
            return response
        expand = partial(flow_objects.expand_results, [response.SerializeToString()])
        return (expand() if len(request.flows) <= flows.INLINE_FLOWS_MAX else await ctx.offload(expand))[0]

    def _publish_before_commit(self, reader: str, body: bytes) -> None:
        """Sends the flows of a small write to watches before it is committed. `body` is the body of its command."""
        if len(body) > constants.FLOW_UNCOMMITTED_BYTES_MAX:
            return
        origin, batch = decode_put(body)
        changes = (FlowChangeEvent(FlowChangeKind.PUT, origin, batch),)
        events = AppliedEvents(self._shared.node.state.position.index, (), changes, len(body))
        self._uncommitted_watches.broadcast.send_uncommitted(events, reader)

    async def watch(self, ctx: GrpcContext, request: pb.WatchFlowsRequest) -> None:
        view = FlowView.from_request(request)
        view = replace(view, flow_filter=flow_access.restrict_filter(ctx.principal, view.flow_filter))
        holder = Holder.from_request(request)
        if request.await_links:
            self._node.links.check_caught_up()
        if request.reassignments:
            self._state.track_reassignments(view.flow_filter)
        if holder is not None:
            self._state.track_holders()
        options = WatchOptions(
            from_index=request.from_index,
            history=request.history,
            snapshot=request.snapshot,
            reader=request.reader,
            heartbeats=request.heartbeats,
            may_reload=request.may_reload,
            holder=holder,
        )
        pool = self._uncommitted_watches if request.early else self._watches
        await pool.serve(ctx, view, options)

    async def get_flows(self, ctx: GrpcContext, request: pb.GetFlowsRequest) -> bytes:
        if request.await_links:
            self._node.links.check_caught_up()
        leader, is_linearizable = self._status().leader, wants_linearizable(request.consistency)

        def encode_flows_response(entries: Sequence[StoredFlow | None], point: ReadPoint) -> bytes:
            response = pb.GetFlowsResponse(leader=leader, **_read_position_fields(point))
            return encode_found_flows(entries) + response.SerializeToString()

        if not request.packed_keys:
            return await flows.get(
                ctx, _collect_flow_keys(request), encode_flows_response, linearizable=is_linearizable
            )
        if request.keys or request.tuples:
            raise InvalidArgument("packed_keys", "specify either packed_keys or tuples and keys, not both")
        keys = request.packed_keys
        is_only_probe = keys == INDEX_PROBE_KEY and not ctx.principal.has_zone(0)
        if not is_only_probe:
            _check_packed_keys(ctx.principal, keys)
        point = await ctx.read(linearizable=is_linearizable)

        def look_up_flows_as_batch() -> bytes:
            is_time_known = self._node.is_time_known
            now_ms = self._node.now_ms()
            if is_only_probe:
                packed = pb.PackedFlows(found=b"\0")
            else:
                found, origins, batch, variable = self._state.lookup_packed_flows(keys, now_ms)
                packed = pb.PackedFlows(found=found, origins=origins, batch=batch, variable=variable)
            response = pb.GetFlowsResponse(packed=packed, leader=leader, **_read_position_fields(point))
            response.now_ms = now_ms if is_time_known else 0  # agents set their clocks by it
            response.history = self._state.history_token(self._state.position.index)
            return response.SerializeToString()

        return (
            look_up_flows_as_batch()
            if len(keys) <= _INLINE_KEYS_BYTES_MAX
            else await ctx.offload(look_up_flows_as_batch)
        )

    async def wait_applied(self, ctx: GrpcContext, request: pb.WaitAppliedRequest) -> pb.WaitAppliedResponse:
        timeout_s = ctx.timeout_s()
        if request.timeout_ms:
            timeout_s = min(timeout_s, request.timeout_ms / 1000)
        index = await cluster.wait_applied(ctx, request.index, datacenter=request.datacenter, timeout_s=timeout_s)
        history_changed = await cluster.has_lost_position(ctx, 0, request.history)
        history = self._state.history_token(self._state.position.index)
        return pb.WaitAppliedResponse(
            index=index, datacenter=request.datacenter, history=history, history_changed=history_changed
        )

    async def list_flows(self, ctx: GrpcContext, request: pb.ListFlowsRequest) -> bytes:
        if request.limit > limits.FLOW_LIST_RECORDS_MAX:
            raise InvalidArgument("limit", f"must be at most {limits.FLOW_LIST_RECORDS_MAX}, not {request.limit}")
        return await flows.list_page(
            ctx,
            flow_messages.filter_from_message(request.filter),
            partial(_encode_flow_page, self._status().leader),
            limit=request.limit or constants.FLOW_LIST_RECORDS_DEFAULT,
            cursor=request.cursor,
            linearizable=wants_linearizable(request.consistency),
        )

    async def rank_flows(self, ctx: GrpcContext, request: pb.RankFlowsRequest) -> bytes:
        return await flows.list_top(
            ctx,
            flow_messages.filter_from_message(request.filter),
            partial(_encode_flow_page, self._status().leader),
            order=request.order,
            limit=request.limit or constants.FLOW_LIST_RECORDS_DEFAULT,
            linearizable=wants_linearizable(request.consistency),
        )

    async def count_flows(self, ctx: GrpcContext, request: pb.CountFlowsRequest) -> pb.CountFlowsResponse:
        leader = self._status().leader

        def build_count_response(group_counts: Counter[FlowGroup], point: ReadPoint) -> pb.CountFlowsResponse:
            groups = merge_groups(group_counts, by_backend=request.by_backend, by_tcp_state=request.by_tcp_state)
            counts = [_flow_count_to_message(group, count) for group, count in groups.most_common()]
            return pb.CountFlowsResponse(
                flows=group_counts.total(), counts=counts, leader=leader, **_read_position_fields(point)
            )

        flow_filter = flow_messages.filter_from_message(request.filter)
        return await flows.count_by_group(
            ctx, flow_filter, build_count_response, linearizable=wants_linearizable(request.consistency)
        )

    async def delete_flows(self, ctx: GrpcContext, request: pb.DeleteFlowsRequest) -> pb.DeleteFlowsResponse:
        if request.await_links:
            self._node.links.check_caught_up()
        if not (request.HasField("filter") or request.all or request.cursor):
            outcome = await flows.delete(
                ctx, _collect_flow_keys(request), origin=request.origin, decisions=request.decisions
            )
            return pb.DeleteFlowsResponse(
                index=outcome.index,
                deleted=flows.affected_count(outcome),
                leader=self._status().leader,
                history=self._state.history_token(outcome.index),
            )
        if request.tuples or request.keys:
            raise InvalidArgument("filter", "specify either filter or tuples and keys, not both")
        if request.decisions:
            raise InvalidArgument("decisions", "cannot be combined with a filter")
        if request.filter.origin:
            raise InvalidArgument("filter.origin", "must be empty; use the request's top-level origin field instead")
        result = await flows.delete_where(
            ctx,
            flow_messages.filter_from_message(request.filter),
            origin=request.origin,
            cursor=request.cursor,
            match_all=request.all,
        )
        return pb.DeleteFlowsResponse(leader=self._status().leader, **result._asdict())


def _check_packed_keys(principal: Principal, packed: bytes) -> None:
    if principal.has_zone(None):
        return
    keys = parse_packed_keys(packed)
    zones = zones_in_key_array(keys)
    for zone in zones - {SESSION_ZONE}:
        principal.check_zone(zone)
    if SESSION_ZONE in zones and not principal.has_zone(SESSION_ZONE):
        flow_access.check_keys(principal, keys.tolist())


def wants_linearizable(consistency: pb.Consistency) -> bool:
    """Returns whether the client requested a linearizable read. Raises InvalidArgument for an unknown consistency
    level."""
    if consistency not in (pb.LINEARIZABLE, pb.STALE):
        raise InvalidArgument("consistency", f"must be LINEARIZABLE (0) or STALE (1), not {consistency}")
    return consistency == pb.LINEARIZABLE


def _read_position_fields(point: ReadPoint) -> dict[str, Any]:
    return {"index": point.index, "age_ms": max(0, point.age_ms)}


def _encode_flow_page(leader: int, page: flows.FlowListPage) -> bytes:
    response = pb.ListFlowsResponse(cursor=page.cursor, leader=leader, **_read_position_fields(page.point))
    return encode_listed_flows(page.flows) + response.SerializeToString()


def _flow_count_to_message(group: FlowGroup, count: int) -> pb.FlowCount:
    message = pb.FlowCount(flows=count, tcp_state=group.tcp_state, backend_name=group.name.decode())
    if group.address:
        message.backend.address, message.backend.port = group.address, group.port
    return message


def _collect_flow_keys(request: pb.GetFlowsRequest | pb.DeleteFlowsRequest) -> list[bytes]:
    """Returns the keys of the flows that a request specifies by tuple or by key."""
    try:
        tuple_keys = flow_objects.encode_keys(request) if request.tuples else []
    except FlowError as error:
        raise flow_messages.to_invalid_argument(error, "tuples") from None
    return [*tuple_keys, *_validate_flow_keys(request.keys)]


def _validate_flow_keys(keys: Sequence[bytes]) -> Sequence[bytes]:
    for index, key in enumerate(keys):
        try:
            check_key(key)
        except FlowError as error:
            raise InvalidArgument(f"keys[{index}]", error.problem) from None
    return keys
