"""REST routes for flows. The operations are implemented in `server/api/handlers/flows.py`, which gRPC also uses."""

import math
import re
from collections import Counter, deque
from collections.abc import Sequence
from functools import partial
from time import monotonic
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument, NotApplied, NotFound, OutcomeUnknown, RocinanteError
from rocinante.flows import FlowError, FlowFilter, FlowRecord, TcpState, check_key, unpack_record
from rocinante.flows.field_mask import FIELD_NAMES
from rocinante.formats.agents import count_connected_gateways
from rocinante.formats.duration import EXAMPLES, parse_duration
from rocinante.formats.flow_json import count_to_json, record_from_json, record_to_json
from rocinante.server.api.handlers import cluster, flow_updates, flows
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import (
    BYTES_TYPE,
    RestResponse,
    encode_cursor,
    iter_json_array,
    json_response,
    local_read_response,
)
from rocinante.server.api.rest.openapi.builders import schema_ref
from rocinante.server.api.rest.openapi.schemas import FLOW_EXAMPLE, FLOW_ID
from rocinante.server.api.rest.routing import (
    BINARY,
    CURSOR,
    JSON,
    LINEARIZABLE,
    SESSION,
    STRING,
    TIMEOUT,
    OpenApiSpec,
    RouteGroup,
    RouteParameter,
    choice_param,
    collect_param_specs,
    confirmation_param,
    flag_param,
    limit_param,
    list_param,
    optional_param,
    path_param,
    response_spec,
    text_param,
)
from rocinante.server.auth.permissions import READ_SESSIONS, WRITE_FLOWS, WRITE_SESSIONS
from rocinante.server.interfaces import ReadPoint
from rocinante.tables.aggregation import ORDERS as RANKS
from rocinante.tables.aggregation import FlowGroup, merge_groups
from rocinante.tables.flow_rows import StoredFlow

routes = RouteGroup("flows")

# --- the flow filter, used by listings, writes and event streams

_PORT_SCHEMA: Final[OpenApiSpec] = {"type": "integer", "minimum": 0, "maximum": 65535}
_FILTER_PARAMS: Final[dict[str, RouteParameter[Any]]] = {
    "address": list_param("address", STRING, "Match flows with this address or CIDR at either end"),
    "port": list_param("port", _PORT_SCHEMA, "Match flows with this port at either end"),
    "protocol": list_param("protocol", STRING, "Match flows with this protocol name or number"),
    "tcp_state": list_param("state", STRING | {"enum": list(TcpState.__members__)}, "Match flows in this TCP state"),
    "backend": text_param("backend", "Match flows with this backend: an address, CIDR, address:port or name"),
    "zone": optional_param("zone", "Match flows in this zone (VRF or tenant)", _PORT_SCHEMA),
}
_FILTER_PARAMS_WITH_ORIGIN: Final = _FILTER_PARAMS | {
    "origin": text_param("origin", "Match flows owned by this datacenter")
}


def _flow_filter_param(
    conditions: dict[str, RouteParameter[Any]], *, allow_blank: bool = False
) -> RouteParameter[FlowFilter]:
    specs = collect_param_specs(conditions.values())

    def parse_filter(ctx: RestContext) -> FlowFilter:
        if not allow_blank:
            ctx.query.reject_blank(spec["name"] for spec in specs)
        try:
            return FlowFilter.parse(**{name: condition.read(ctx) for name, condition in conditions.items()})
        except FlowError as error:
            raise InvalidArgument(error.field.replace("tcp_state", "state"), error.problem) from None

    return RouteParameter(parse_filter, *specs)


FILTER: Final = _flow_filter_param(_FILTER_PARAMS_WITH_ORIGIN, allow_blank=True)
CUT_FILTER: Final = _flow_filter_param(_FILTER_PARAMS_WITH_ORIGIN)
"""The filter for cutting flows. An empty condition is rejected, because ignoring it would affect more flows than
intended."""
DELETION_FILTER: Final = _flow_filter_param(_FILTER_PARAMS)
"""The filter for deleting flows. It has no origin condition, because `origin` has a different meaning in a delete
request."""

# --- routes

ARRIVAL_ORDER: Final = "came"
ORDERS: Final = (ARRIVAL_ORDER, *RANKS)
LIST_TIME_S_MAX: Final = 0.5
_ENVELOPE_FIELD: Final = rb'"(?:cursor|total|matching)"\s*:\s*(?:"[\w-]*"|\d+)'
_ENVELOPE_PREFIX: Final = re.compile(rb"\s*\{\s*(?:" + _ENVELOPE_FIELD + rb'\s*,\s*)*"flows"\s*:\s*(?=\[)')
_ENVELOPE_SUFFIX: Final = re.compile(rb"\]\s*(?:,\s*" + _ENVELOPE_FIELD + rb"\s*)*\}\s*\Z")
"""Patterns for the text around the flow list in a `list_flows` response. They allow such a response to be posted back
without parsing it in one piece."""
_ENVELOPE_BYTES_MAX: Final = 1024
"""Maximum bytes searched on each side of the flow list. This limits the cost for a body that is not a `list_flows`
response, regardless of its length."""


ID: Final = path_param("id", "The flow key in hex", FLOW_ID, pattern="(?!(?:count|cut)$)[^/]+")
"""The flow ID path parameter. It excludes `count` and `cut`, which are separate routes with one method each."""
IDS: Final = list_param("id", FLOW_ID, "Flow keys in hex")
LIMIT: Final = limit_param(limits.FLOW_LIST_RECORDS_MAX, constants.REST_FLOWS_PAGE_DEFAULT)
ORDER: Final = choice_param(
    "order",
    ORDERS,
    ARRIVAL_ORDER,
    "Sort order: by arrival, most bytes or packets first, most recently updated first, or next to expire first. "
    f"Except by arrival, a page after the first {limits.FLOW_LIST_RECORDS_MAX} flows is an error",
)
COUNT: Final = flag_param("count", "Also return the number of matching flows")
WRITE_ORIGIN: Final = text_param(
    "origin",
    "The datacenter that owns the records; default: this node's datacenter",
    maxLength=limits.FLOW_ORIGIN_BYTES_MAX,
)
READ_ORIGIN: Final = text_param("origin", "Return only the record owned by this datacenter")
DELETE_ORIGIN: Final = text_param(
    "origin", "Delete flows owned by this datacenter, or by any with `*`; default: this node's datacenter"
)
DELETE_ALL: Final = confirmation_param("all", "Required if no filter is given")
CUT_ALL: Final = confirmation_param("all", "Required if neither an ID nor a filter other than `origin` is given")
FLOWS_BODY: Final[OpenApiSpec] = {
    "required": True,
    "content": {
        JSON: {
            "schema": {
                "type": "array",
                "items": schema_ref("FlowInput"),
                "minItems": 1,
                "maxItems": limits.FLOW_BATCH_RECORDS_MAX,
                "description": "A response object of listFlows is also accepted",
            },
            "example": [FLOW_EXAMPLE],
        },
        **BINARY,
    },
}
COMMITTED: Final = "committed"
UNTIL: Final = text_param(
    "until",
    "With `applied:dc2`, respond only after that datacenter has also applied the write. On timeout, "
    "the response is 503 with `DEADLINE_EXCEEDED` and states that the write succeeded locally",
    COMMITTED,
)
_APPLIED_PREFIX: Final = "applied:"
IF_ABSENT: Final = flag_param("if_absent", "Claim flows: write a record only if its flow has no live record")
IF_BACKEND: Final = text_param(
    "if_backend", "Write a record only if its flow has this backend: address:port, or a name"
)
TTL: Final = text_param("ttl", "Set the deadlines to this duration from now, in seconds or with a unit such as `10m`")
FIELDS: Final = list_param(
    "fields",
    STRING | {"enum": list(FIELD_NAMES)},
    "The fields to update; default: the fields present in the JSON objects",
)
IF_UNASSIGNED: Final = flag_param("if_unassigned", "Update a record only if it has no backend address")
CREATE: Final = flag_param("create", "Write the full record if its flow does not exist")
UPDATED_RESPONSE: Final = response_spec("The live record of each flow, and whether it was written", "FlowsWritten")
WRITTEN_RESPONSE: Final = response_spec("The number of records written and their log index", "FlowsWritten")
DELETED_RESPONSE: Final = response_spec("The number of flows deleted and the progress of the scan", "FlowsDeleted")
CUT_RESPONSE: Final = response_spec("The number of connections cut", "FlowsCut")


@routes(
    "GET /v1/flows",
    READ_SESSIONS,
    FILTER,
    LIMIT,
    CURSOR,
    ORDER,
    COUNT,
    LINEARIZABLE,
    responses=response_spec("A page of flows", "FlowList"),
)
def list_flows(ctx: RestContext) -> RestResponse:
    """Returns a page of the flows that match all filters.

    A page can be short or even empty and still have a cursor, at which the next page continues."""
    state = ctx.node.state
    flow_filter = flows.select_readable(ctx, ctx[FILTER])
    order = ctx[ORDER]
    include_count = ctx[COUNT]

    def build_list_response(page: flows.FlowListPage, matching: int | None = None) -> RestResponse:
        if include_count and matching is None:
            matching = state.count_matching_flows(flow_filter, ctx.node.now_ms())
        hidden = state.count_status_records() if flow_filter.hides_status else 0
        payload = {
            "flows": [_flow_entry_to_json(entry) for entry in page.flows],
            "cursor": encode_cursor(page.cursor),
            "total": max(0, state.count_visible_flows() - hidden),
        }
        return local_read_response(payload if matching is None else payload | {"matching": matching}, page.point)

    options: dict[str, Any] = {"limit": ctx[LIMIT], "cursor": ctx[CURSOR], "linearizable": ctx[LINEARIZABLE]}
    if order == ARRIVAL_ORDER:
        return ctx.run_synchronously(
            flows.list_page(ctx, ctx[FILTER], build_list_response, fill_s=LIST_TIME_S_MAX, **options)
        )
    return ctx.run_synchronously(flows.list_ranked(ctx, ctx[FILTER], build_list_response, order=order, **options))


@routes(
    "GET /v1/flows/count", READ_SESSIONS, FILTER, LINEARIZABLE, responses=response_spec("The flow counts", "FlowCounts")
)
def count_flows(ctx: RestContext) -> RestResponse:
    """Counts the flows that match all filters, grouped by backend and TCP state."""

    def build_count_response(totals: Counter[FlowGroup], point: ReadPoint) -> RestResponse:
        groups = merge_groups(totals, by_backend=True, by_tcp_state=True)
        counts = [
            count_to_json(count, group.tcp_state, (group.address, group.port), group.name.decode())
            for group, count in groups.most_common()
        ]
        return local_read_response({"flows": totals.total(), "counts": counts}, point)

    return ctx.run_synchronously(
        flows.count_by_group(ctx, ctx[FILTER], build_count_response, linearizable=ctx[LINEARIZABLE])
    )


@routes(
    "GET /v1/flows/{id}",
    READ_SESSIONS,
    ID,
    READ_ORIGIN,
    LINEARIZABLE,
    responses=response_spec("The flow", "Flow"),
    errors=(404,),
)
def get_flow(ctx: RestContext) -> RestResponse:
    """Returns one flow. If several datacenters have a record for it, returns the newest."""
    key, origin = _parse_flow_id(ctx[ID]), ctx[READ_ORIGIN]

    def build_flow_response(entries: Sequence[StoredFlow | None], point: ReadPoint) -> RestResponse:
        (entry,) = entries
        if entry is None:
            raise NotFound(f"flow {key.hex()} not found" + (f" in origin {origin}" if origin else ""))
        return local_read_response(_flow_entry_to_json(entry), point)

    return ctx.run_synchronously(
        flows.get(ctx, [key], build_flow_response, linearizable=ctx[LINEARIZABLE], origin=origin)
    )


@routes(
    "POST /v1/flows",
    WRITE_SESSIONS,
    WRITE_ORIGIN,
    IF_ABSENT,
    IF_BACKEND,
    TTL,
    UNTIL,
    SESSION,
    body=FLOWS_BODY,
    body_bytes_max=constants.REST_BODY_BYTES_MAX,
    responses=WRITTEN_RESPONSE,
)
def put_flows(ctx: RestContext) -> RestResponse:
    """Writes complete flow records: atomically, or, with a condition, only those that satisfy it.

    If both conditions are given, either one is sufficient."""
    options = _parse_update_options(ctx)._replace(if_absent=ctx[IF_ABSENT])
    if any(options):
        return _apply_flow_update(ctx, _read_body(ctx), options)
    origin = ctx[WRITE_ORIGIN]
    remote_datacenter = _parse_wait_datacenter(ctx)
    deadline_s = monotonic() + ctx.timeout_s()
    if ctx.content_type() == BYTES_TYPE:
        body = ctx.body()
        operation = flows.put(ctx, body, size_bytes=len(body), origin=origin, field_name="records")
    else:
        body = ctx.json_body()
        operation = flows.put(ctx, lambda: _parse_records(body), size_bytes=len(body), origin=origin, field_name="body")
    result = ctx.run_synchronously(operation)
    ctx.audit_count = result.records
    if remote_datacenter:
        _wait_applied(ctx, result.index, remote_datacenter, deadline_s)
    payload = {"records": result.records, "index": result.index}
    return json_response(payload | ({"ended": result.ended} if result.ended else {}), index=result.index)


@routes(
    "PATCH /v1/flows",
    WRITE_SESSIONS,
    WRITE_ORIGIN,
    FIELDS,
    IF_BACKEND,
    IF_UNASSIGNED,
    CREATE,
    TTL,
    UNTIL,
    SESSION,
    body=FLOWS_BODY,
    body_bytes_max=constants.REST_BODY_BYTES_MAX,
    responses=UPDATED_RESPONSE,
)
def update_flows(ctx: RestContext) -> RestResponse:
    """Updates selected fields of live flows, or renews them with `ttl`."""
    ctx.query.reject_blank(("fields",))
    options, body = _parse_update_options(ctx)._replace(if_unassigned=ctx[IF_UNASSIGNED]), _read_body(ctx)
    fields = ctx[FIELDS] or _fields_in_body(ctx, body) or (["deadline_ms"] if options.ttl_ms else [])
    if not fields:
        raise InvalidArgument("fields", "nothing to update: specify `fields`, `ttl`, or JSON objects with new values")
    if_present = not (options.if_backend or options.if_unassigned)
    options = options._replace(fields=tuple(fields), if_absent=ctx[CREATE], if_present=if_present)
    return _apply_flow_update(ctx, body, options)


def _parse_update_options(ctx: RestContext) -> flow_updates.UpdateFlowsRequestOptions:
    ctx.query.reject_blank(("if_backend", "ttl"))
    ttl_s = parse_duration(ctx[TTL]) if ctx[TTL] else 0
    if ttl_s is None or (ctx[TTL] and not 0 < ttl_s * 1000 <= limits.FLOW_TTL_MS_MAX):
        raise InvalidArgument(
            "ttl", f"{ctx[TTL]!r:.40} must be a positive duration of at most 100 years, such as {EXAMPLES}"
        )
    return flow_updates.UpdateFlowsRequestOptions(if_backend=ctx[IF_BACKEND], ttl_ms=math.ceil(round(ttl_s * 1000, 3)))


def _read_body(ctx: RestContext) -> bytes:
    return ctx.body() if ctx.content_type() == BYTES_TYPE else ctx.json_body()


def _fields_in_body(ctx: RestContext, body: bytes) -> list[str]:
    """Returns the flow fields that are set in the request's JSON objects. Raises InvalidArgument if the objects set
    different fields."""
    if ctx.content_type() == BYTES_TYPE:
        return []
    items = iter_json_array(_extract_flow_list(body), limits.FLOW_UPDATE_RECORDS_MAX, "flows")
    field_sets = [
        [name for name in FIELD_NAMES if item.get(name) is not None] for item in items if isinstance(item, dict)
    ]
    for position, names in enumerate(field_sets):
        if names != field_sets[0]:
            raise InvalidArgument(
                f"flows[{position}]", "updates different fields than flows[0]; send it in a separate request"
            )
    return field_sets[0] if field_sets else []


def _apply_flow_update(ctx: RestContext, body: bytes, options: flow_updates.UpdateFlowsRequestOptions) -> RestResponse:
    origin = ctx[WRITE_ORIGIN]
    remote_datacenter = _parse_wait_datacenter(ctx)
    deadline_s = monotonic() + ctx.timeout_s()
    is_batch = ctx.content_type() == BYTES_TYPE
    records, where = (
        (body, "records") if is_batch else (partial(_parse_records, body, limits.FLOW_UPDATE_RECORDS_MAX), "body")
    )
    result = ctx.run_synchronously(
        flow_updates.update(ctx, records, options, size_bytes=len(body), origin=origin, field_name=where)
    )
    ctx.audit_count = result.records
    if remote_datacenter:
        _wait_applied(ctx, result.index, remote_datacenter, deadline_s)
    results = [
        {"applied": bool(applied)} | ({"flow": _flow_entry_to_json(entry)} if entry else {})
        for applied, entry in zip(result.applied, flow_updates.list_live_entries(result), strict=True)
    ]
    return json_response({"records": result.records, "index": result.index, "results": results}, index=result.index)


def _parse_wait_datacenter(ctx: RestContext) -> str:
    """Returns the remote datacenter that must apply the write before the response is sent, or "" if there is none.
    Raises InvalidArgument. Call it before the write, so that an invalid datacenter is rejected before anything is
    written."""
    text, local_datacenter = ctx[UNTIL], ctx.datacenter
    if text in (COMMITTED, _APPLIED_PREFIX + local_datacenter):
        return ""
    linked_datacenters = [view.datacenter for view in ctx.node.links.link_statuses()]
    datacenter = text.removeprefix(_APPLIED_PREFIX)
    if not text.startswith(_APPLIED_PREFIX) or datacenter not in linked_datacenters:
        valid_values = ", ".join(
            [COMMITTED, *(_APPLIED_PREFIX + name for name in (local_datacenter, *linked_datacenters))]
        )
        raise InvalidArgument(
            "until", f"must be one of {valid_values}, not {text[:80]!r} (to wait for a member, use GET /v1/applied)"
        )
    return datacenter


def _wait_applied(ctx: RestContext, index: int, datacenter: str, deadline_s: float) -> None:
    """Waits until the remote datacenter has applied the write. On failure, raises OutcomeUnknown, stating that the
    write succeeded locally but may not have been applied there."""
    timeout_s = max(0.001, deadline_s - monotonic())
    try:
        ctx.run_synchronously(cluster.wait_applied(ctx, index, datacenter=datacenter, timeout_s=timeout_s))
    except RocinanteError as error:
        raise OutcomeUnknown(NotApplied(index, {datacenter: error.message}).message) from None


def _parse_records(body: bytes, records_max: int = limits.FLOW_BATCH_RECORDS_MAX) -> list[FlowRecord]:
    """Parses flow records from a JSON body that is either a list or a `list_flows` response. Raises InvalidArgument
    naming the invalid element and field."""
    flow_list = _extract_flow_list(body)
    if flow_list.count(b"{") > records_max:  # counting takes a fraction of the time of the conversion
        deque(iter_json_array(flow_list, records_max, "flows"), maxlen=0)
    items = iter_json_array(flow_list, records_max, "flows")
    return [record_from_json(item, f"flows[{position}]", 0) for position, item in enumerate(items)]


def _extract_flow_list(body: bytes) -> bytes:
    """Extracts the flow list from a `list_flows` response. Returns any other body unchanged."""
    prefix = _ENVELOPE_PREFIX.match(body, 0, _ENVELOPE_BYTES_MAX)
    suffix = _ENVELOPE_SUFFIX.search(body, max(0, len(body) - _ENVELOPE_BYTES_MAX))
    return body if prefix is None or suffix is None else body[prefix.end() : suffix.start() + 1]


@routes(
    "DELETE /v1/flows",
    WRITE_SESSIONS,
    DELETION_FILTER,
    DELETE_ORIGIN,
    DELETE_ALL,
    CURSOR,
    TIMEOUT,
    responses=DELETED_RESPONSE,
)
def delete_flows(ctx: RestContext) -> RestResponse:
    """Deletes the flows that match all filters. Repeat with the returned cursor until it is empty.

    Flows of a linked datacenter are deleted only if `origin` selects it."""
    ctx.query.reject_blank(("origin",))
    origin = ctx[DELETE_ORIGIN]
    cursor = ctx[CURSOR]
    match_all = ctx[DELETE_ALL]
    result = ctx.run_synchronously(
        flows.delete_where(ctx, ctx[DELETION_FILTER], origin=origin, cursor=cursor, match_all=match_all)
    )
    ctx.audit_count = result.deleted
    return json_response(result._asdict() | {"cursor": encode_cursor(result.cursor)}, index=result.index)


@routes(
    "DELETE /v1/flows/{id}",
    WRITE_SESSIONS,
    ID,
    WRITE_ORIGIN,
    SESSION,
    responses=response_spec("The number of flows deleted", "FlowDeleted"),
)
def delete_flow(ctx: RestContext) -> RestResponse:
    """Deletes one flow. A missing flow is not an error.

    The flow ends in all linked datacenters, regardless of which one wrote it. If nothing was deleted and the flow
    exists under another origin, `elsewhere` contains that origin."""
    key, node = _parse_flow_id(ctx[ID]), ctx.node
    outcome = ctx.run_synchronously(flows.delete(ctx, [key], origin=ctx[WRITE_ORIGIN]))
    payload: dict[str, Any] = {"deleted": flows.affected_count(outcome), "index": outcome.index}
    if not payload["deleted"]:
        (entry,) = node.state.get_flows([key], node.now_ms())
        payload |= {"elsewhere": entry.origin} if entry is not None else {}
    return json_response(payload, index=outcome.index)


@routes("POST /v1/flows/cut", WRITE_FLOWS, IDS, CUT_FILTER, CUT_ALL, CURSOR, TIMEOUT, responses=CUT_RESPONSE)
def cut_flows(ctx: RestContext) -> RestResponse:
    """Terminates connections on all gateways (routers that run the conntrack agent), selected by flow ID or by filter.

    Repeat with the returned cursor until it is empty. New connections are not affected."""
    ctx.query.reject_blank(("id",))
    ids = ctx[IDS]
    if len(ids) > limits.FLOW_GET_KEYS_MAX:
        raise InvalidArgument("id", f"has {len(ids)} values; the maximum is {limits.FLOW_GET_KEYS_MAX}")
    keys = [*map(_parse_flow_id, ids)]
    result = ctx.run_synchronously(flows.cut(ctx, keys, ctx[CUT_FILTER], cursor=ctx[CURSOR], match_all=ctx[CUT_ALL]))
    ctx.audit_count = result.cut
    gateways = count_connected_gateways(ctx.node.agents.list_reports())
    return json_response(
        result._asdict() | {"cursor": encode_cursor(result.cursor), "gateways": gateways}, index=result.index
    )


def _parse_flow_id(text: str) -> bytes:
    """Converts a flow ID, which is the key in hex, to the key. Raises InvalidArgument."""
    try:
        key = bytes.fromhex(text)
        check_key(key)
    except FlowError as error:
        raise InvalidArgument("id", f"is not a valid flow key: {error.problem}") from None
    except ValueError:
        raise InvalidArgument("id", "must be hexadecimal") from None
    return key


def _flow_entry_to_json(entry: StoredFlow) -> dict[str, Any]:
    return record_to_json(unpack_record(entry.key, entry.value), entry.origin)
