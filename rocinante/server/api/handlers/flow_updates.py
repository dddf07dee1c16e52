"""The request handler for conditional and partial flow writes (`state/flow_update.py`)."""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowRecord
from rocinante.flows.batch import Buffer, peek_header
from rocinante.flows.field_mask import FieldMask, parse_fields
from rocinante.flows.filter import BackendMatch
from rocinante.formats.flow_objects import list_packed_flows
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.api.handlers.flow_decisions import date_decisions
from rocinante.server.api.handlers.flows import (
    INLINE_BYTES_MAX,
    REUSED_SEQ_ERROR,
    encode_put_body,
    encode_put_prefix,
    is_cheap_to_validate,
    validate_write,
)
from rocinante.server.interfaces import NodeInterface, ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.state.flow_decisions import DecisionTimes
from rocinante.state.flow_lifetimes import LIFETIME_FIELDS
from rocinante.state.flow_update import UPDATE_TIMES, ExistenceCondition, FlowUpdateOptions, encode_update_rules
from rocinante.tables.flow_commands import encode_origin
from rocinante.tables.flow_rows import StoredFlow

BatchSource = Buffer | Callable[[], Sequence[FlowRecord]]


class UpdateFlowsRequestOptions(NamedTuple):
    """The options of an UpdateFlowsRequest, as documented in flow.proto."""

    if_absent: bool = False
    if_present: bool = False
    if_backend: str = ""
    fields: tuple[str, ...] = ()
    ttl_ms: int = 0
    if_unassigned: bool = False

    @classmethod
    def from_message(cls, request: pb.UpdateFlowsRequest) -> UpdateFlowsRequestOptions:
        return cls(
            if_absent=request.if_absent,
            if_present=request.if_present,
            if_backend=request.if_backend,
            fields=tuple(request.fields),
            ttl_ms=request.ttl_ms,
            if_unassigned=request.if_unassigned,
        )


class UpdateEncoder:
    """Builds the FLOW_UPDATE commands of all requests that have the same options."""

    def __init__(self, options: UpdateFlowsRequestOptions) -> None:
        """Raises InvalidArgument for invalid options."""
        self._ttl_ms = options.ttl_ms
        self._update = _parse_update_options(options)
        self._rules = encode_update_rules(self._update)
        fields = self._update.fields
        is_move = not fields and bool(options.if_backend)
        self._derives_deadlines = not options.ttl_ms and (is_move or bool(fields & LIFETIME_FIELDS))
        self._writes_deadlines = not fields or FieldMask.DEADLINE_MS in fields

    def encode(
        self, node: NodeInterface, encoded_origin: bytes, valid_batch: Buffer, decisions: Sequence[DecisionTimes] = ()
    ) -> bytes:
        """Returns the body of the command, at the node's current time."""
        put_body = encode_put_body(node, encoded_origin, valid_batch, has_ttl=self._ttl_ms > 0)
        update = self._update._replace(decisions=decisions) if decisions else self._update
        if self._derives_deadlines:
            lifetimes = node.collect_flow_timeouts(valid_batch)
            if not self._writes_deadlines or lifetimes.lacks_deadline.any():
                update = update._replace(lifetimes=lifetimes)
        rules = self._rules if update is self._update else encode_update_rules(update)
        return b"".join((self._encode_times(node), rules, put_body))

    def encode_prefix(self, node: NodeInterface, encoded_origin: bytes) -> bytes:
        """Returns the result of `encode` up to the batch, or b"" if that depends on the batch. With a prefix, a batch
        lacks only its update times, because the TTL provides the deadlines."""
        return self._encode_times(node) + self._rules + encode_put_prefix(encoded_origin) if self._ttl_ms else b""

    def _encode_times(self, node: NodeInterface) -> bytes:
        now_ms = node.now_ms()
        links = node.state.links
        return UPDATE_TIMES.pack(self._ttl_ms and now_ms + self._ttl_ms, now_ms, links.hold_ms, links.started_ms)


_get_encoder: Final = lru_cache(maxsize=256)(UpdateEncoder)


async def update(
    ctx: RequestContext,
    batch: BatchSource,
    options: UpdateFlowsRequestOptions,
    *,
    size_bytes: int,
    origin: str = "",
    field_name: str = "batch",
    decisions: Sequence[pb.FlowDecision] = (),
) -> pb.UpdateFlowsResponse:
    """Writes the flow records that satisfy the request's condition, such as `if_absent`, in a single Raft command.

    The arguments other than `options` and `decisions` are the same as for `flows.put`. The response has `applied` and
    `packed` set."""
    encoder = _get_encoder(options)
    prepare = partial(_build_update_body, ctx, encoder, batch, origin or ctx.datacenter, field_name, decisions)
    is_inline = size_bytes <= INLINE_BYTES_MAX or (not callable(batch) and is_cheap_to_validate(batch))
    body = prepare() if is_inline else await ctx.prepare_command(prepare)
    return get_response(await ctx.propose(CommandKind.FLOW_UPDATE, body))


def get_response(outcome: ProposalOutcome) -> pb.UpdateFlowsResponse:
    """Returns the response in the outcome of a FLOW_UPDATE command. Raises InvalidArgument."""
    if not isinstance(response := outcome.result, pb.UpdateFlowsResponse):
        raise InvalidArgument(*REUSED_SEQ_ERROR)
    response.index = outcome.index
    return response


def list_live_entries(response: pb.UpdateFlowsResponse) -> list[StoredFlow | None]:
    """Returns the currently stored record of each flow in an UpdateFlows response, or None for a flow that has none."""
    return [flow and StoredFlow(*flow) for flow in list_packed_flows(response.packed)]


def check_flow_count(count: int, field_name: str) -> None:
    """Raises InvalidArgument if a conditional or partial write has too many flows."""
    if count > limits.FLOW_UPDATE_RECORDS_MAX:
        limit_text = f"a conditional or partial write allows at most {limits.FLOW_UPDATE_RECORDS_MAX}"
        raise InvalidArgument(field_name, f"has {count} flows; {limit_text}")


def _build_update_body(
    ctx: RequestContext,
    encoder: UpdateEncoder,
    batch: BatchSource,
    origin: str,
    field_name: str,
    decisions: Sequence[pb.FlowDecision],
) -> bytes:
    valid_batch, _ = validate_write(ctx, batch, origin, field_name)
    count = peek_header(valid_batch).count
    check_flow_count(count, field_name)
    return encoder.encode(
        ctx.node, encode_origin(origin), valid_batch, date_decisions(ctx.node, decisions, count, valid_batch)
    )


def _parse_update_options(options: UpdateFlowsRequestOptions) -> FlowUpdateOptions:
    if options.ttl_ms > limits.FLOW_TTL_MS_MAX:
        raise InvalidArgument("ttl_ms", f"must be at most {limits.FLOW_TTL_MS_MAX} (100 years), not {options.ttl_ms}")
    try:
        fields = parse_fields(options.fields)
        if_backend = BackendMatch.parse(options.if_backend, "if_backend") if options.if_backend else None
    except FlowError as error:
        raise InvalidArgument(error.field, error.problem) from None
    if fields and options.ttl_ms:
        fields |= FieldMask.DEADLINE_MS
    existence = ExistenceCondition(
        ExistenceCondition.ABSENT * options.if_absent | ExistenceCondition.PRESENT * options.if_present
    )
    existence |= ExistenceCondition.UNASSIGNED * options.if_unassigned
    if not existence and if_backend is None:
        existence = ExistenceCondition.ABSENT | ExistenceCondition.PRESENT
    return FlowUpdateOptions(existence, if_backend, fields)
