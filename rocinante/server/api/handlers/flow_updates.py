"""The request handler for conditional and partial flow writes (`state/flow_update.py`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowRecord, iter_pairs, validate_batch
from rocinante.flows.batch import Buffer, claim_of
from rocinante.flows.field_mask import FieldMask, parse_fields
from rocinante.flows.filter import BackendMatch
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.handlers.context import Asking, until_known
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX, is_quick, prepared
from rocinante.state.command import Kind
from rocinante.state.flow_update import Existence, FlowUpdate, encode_update
from rocinante.tables.flow_commands import read_put
from rocinante.tables.flow_lookup import IN_VARIABLE
from rocinante.tables.flow_rows import FlowEntry

_RULES: Final = 5
Given = Buffer | Callable[[], Sequence[FlowRecord]]


class UpdateOptions(NamedTuple):
    """The options of an UpdateFlowsRequest, as documented in flow.proto."""

    if_absent: bool = False
    if_present: bool = False
    if_backend: str = ""
    fields: tuple[str, ...] = ()
    ttl_ms: int = 0
    if_unassigned: bool = False


async def update(
    ask: Asking, given: Given, options: UpdateOptions, *, size_bytes: int, origin: str = "", where: str = "batch"
) -> pb.UpdateFlowsResponse:
    """Writes the flow records whose condition holds, in a single command.

    The arguments other than `options` are the same as for `flows.put`. The response has `applied` and `packed` set.
    Raises FailedPrecondition until all nodes support the command."""
    parsed = _parse(options)
    prepare = partial(_put_body, ask, given, origin or ask.datacenter, where)
    is_inline = size_bytes <= INLINE_BYTES_MAX or (not callable(given) and is_quick(given))
    put_body = prepare() if is_inline else await ask.prepare(prepare)
    await until_known(ask, _RULES, "conditional and partial flow writes")
    now_ms, links = ask.node.now_ms(), ask.node.state.links
    deadline_ms = options.ttl_ms and now_ms + options.ttl_ms
    parsed = FlowUpdate(*parsed[:3], deadline_ms, now_ms, links.hold_ms, links.began_ms)
    outcome = await ask.propose(Kind.FLOW_UPDATE, encode_update(parsed, put_body))
    if not isinstance(response := outcome.result, pb.UpdateFlowsResponse):
        raise InvalidArgument("rocinante-seq", "was already used for a different type of request")
    response.index = outcome.index
    return response


def live_entries(response: pb.UpdateFlowsResponse) -> Iterator[FlowEntry | None]:
    """Yields the live record of each flow in the update request, or None for a flow that has none."""
    packed = response.packed
    fixed, variable = _pairs(packed.batch), _pairs(packed.variable)
    for mark in packed.found:
        records = variable if mark & IN_VARIABLE else fixed
        yield FlowEntry(packed.origins[(mark & ~IN_VARIABLE) - 1], *next(records)) if mark else None


def _pairs(batch: bytes) -> Iterator[tuple[bytes, bytes]]:
    if not batch:
        return iter(())
    return iter_pairs(batch, validate_batch(batch, records_max=limits.FLOW_UPDATE_RECORDS_MAX, bytes_max=len(batch)))


def _put_body(ask: Asking, given: Given, origin: str, where: str) -> bytes:
    body, _ = prepared(ask, given, origin, where)
    _, batch = read_put(body)
    if (count := claim_of(batch).count) > limits.FLOW_UPDATE_RECORDS_MAX:
        limit = f"a conditional or partial write allows at most {limits.FLOW_UPDATE_RECORDS_MAX}"
        raise InvalidArgument(where, f"has {count} flows; {limit}")
    return body


@lru_cache(maxsize=256)
def _parse(options: UpdateOptions) -> FlowUpdate:
    if options.ttl_ms > limits.FLOW_TTL_MS_MAX:
        raise InvalidArgument("ttl_ms", f"must be at most {limits.FLOW_TTL_MS_MAX} (100 years), not {options.ttl_ms}")
    try:
        fields = parse_fields(options.fields)
        if_backend = BackendMatch.parse(options.if_backend, "if_backend") if options.if_backend else None
    except FlowError as error:
        raise InvalidArgument(error.field, error.problem) from None
    if fields and options.ttl_ms:
        fields |= FieldMask.DEADLINE_MS
    existence = Existence(Existence.ABSENT * options.if_absent | Existence.PRESENT * options.if_present)
    existence |= Existence.UNASSIGNED * options.if_unassigned
    if not existence and if_backend is None:
        existence = Existence.ABSENT | Existence.PRESENT
    return FlowUpdate(existence, if_backend, fields)
