"""REST routes for flows. The operations are implemented in `server/api/handlers/flows.py`, which gRPC also uses."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from functools import partial
from time import monotonic
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument, NotApplied, NotFound, OutcomeUnknown, RocinanteError
from rocinante.flows import FlowError, FlowFilter, FlowRecord, TcpState, check_key, unpack_record
from rocinante.flows.field_mask import FIELD_NAMES
from rocinante.formats.agents import connected_gateways
from rocinante.formats.duration import EXAMPLES, parse_duration
from rocinante.formats.flow_json import count_to_json, record_from_json, record_to_json
from rocinante.server.api.handlers import cluster, flow_updates, flows
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import BYTES_TYPE, Reply, encode_cursor, json_reply, read_list, read_reply
from rocinante.server.api.rest.openapi.builders import ref
from rocinante.server.api.rest.openapi.schemas import FLOW_EXAMPLE, FLOW_ID
from rocinante.server.api.rest.routing import (
    BINARY,
    CURSOR,
    JSON,
    LINEARIZABLE,
    SESSION,
    STRING,
    TIMEOUT,
    Parameter,
    Routes,
    Spec,
    all_specs,
    answer,
    choice,
    flag,
    in_path,
    optional,
    page,
    several,
    text,
)
from rocinante.server.auth.permissions import READ_FLOWS, WRITE_FLOWS
from rocinante.server.interfaces import ReadPoint
from rocinante.tables.aggregation import ORDERS as RANKS
from rocinante.tables.aggregation import Group, grouped
from rocinante.tables.flow_rows import FlowEntry

routes = Routes("flows")

# --- the flow filter, used by listings, writes and event streams

_PORT: Final[Spec] = {"type": "integer", "minimum": 0, "maximum": 65535}
_CONDITIONS: Final[dict[str, Parameter[Any]]] = {
    "address": several("address", STRING, "Match flows with this address or CIDR at either end"),
    "port": several("port", _PORT, "Match flows with this port at either end"),
    "protocol": several("protocol", STRING, "Match flows with this protocol name or number"),
    "tcp_state": several("state", STRING | {"enum": list(TcpState.__members__)}, "Match flows in this TCP state"),
    "backend": text("backend", "Match flows with this backend: an address, CIDR, address:port or name"),
    "zone": optional("zone", "Match flows in this zone (VRF or tenant)", _PORT),
}
_WITH_ORIGIN: Final = _CONDITIONS | {"origin": text("origin", "Match flows owned by this datacenter")}


def _filter(conditions: dict[str, Parameter[Any]], *, may_be_blank: bool = False) -> Parameter[FlowFilter]:
    specs = all_specs(conditions.values())

    def read(ask: Ask) -> FlowFilter:
        if not may_be_blank:
            ask.query.refuse_blank(each["name"] for each in specs)
        try:
            return FlowFilter.parse(**{name: condition.read(ask) for name, condition in conditions.items()})
        except FlowError as error:
            raise InvalidArgument(error.field.replace("tcp_state", "state"), error.problem) from None

    return Parameter(read, *specs)


FILTER: Final = _filter(_WITH_ORIGIN, may_be_blank=True)
CUT_FILTER: Final = _filter(_WITH_ORIGIN)
"""The filter for cutting flows. An empty condition is rejected, because ignoring it would affect more flows than
intended."""
DELETION_FILTER: Final = _filter(_CONDITIONS)
"""The filter for deleting flows. It has no origin condition, because `origin` has a different meaning in a delete
request."""

# --- routes

AS_THEY_CAME: Final = "came"
ORDERS: Final = (AS_THEY_CAME, *RANKS)
LIST_TIME_S_MAX: Final = 0.5
_MEMBER: Final = rb'"(?:cursor|total|matching)"\s*:\s*(?:"[\w-]*"|\d+)'
_BEFORE_LIST: Final = re.compile(rb"\s*\{\s*(?:" + _MEMBER + rb'\s*,\s*)*"flows"\s*:\s*(?=\[)')
_BEHIND_LIST: Final = re.compile(rb"\]\s*(?:,\s*" + _MEMBER + rb"\s*)*\}\s*\Z")
"""Patterns for the text around the flow list in a `list_flows` response. They allow such a response to be posted back
without parsing it in one piece."""
_AROUND_BYTES_MAX: Final = 1024
"""Maximum bytes searched on each side of the flow list. This limits the cost for a body that is not a `list_flows`
response, regardless of its length."""


ID: Final = in_path("id", "The flow key in hex", FLOW_ID, pattern="(?!(?:count|cut)$)[^/]+")
"""The flow ID path parameter. It excludes `count` and `cut`, which are separate routes with one method each."""
IDS: Final = several("id", FLOW_ID, "Flow keys in hex")
LIMIT: Final = page(limits.FLOW_LIST_RECORDS_MAX, bounds.REST_FLOWS_PAGE_DEFAULT)
ORDER: Final = choice(
    "order",
    ORDERS,
    AS_THEY_CAME,
    f"Sort order: by arrival, most bytes or packets first, most recently updated first, or next to expire first. All orders except arrival return at most {limits.FLOW_LIST_RECORDS_MAX} flows",
)
COUNT: Final = flag("count", "Also return the number of matching flows")
OWNER: Final = text("origin", "The datacenter that owns the records; default: this node's datacenter", maxLength=limits.FLOW_ORIGIN_BYTES_MAX)
ONLY_OF: Final = text("origin", "Return only the record owned by this datacenter")
DELETED_OF: Final = text("origin", "Delete flows owned by this datacenter, or by any with `*`; default: this node's datacenter")
ALL: Final = flag("all", "Required if neither a filter nor an origin is given")
ALL_CUT: Final = flag("all", "Required if neither an ID nor a filter is given")
FLOWS: Final[Spec] = {
    "required": True,
    "content": {
        JSON: {
            "schema": {
                "type": "array",
                "items": ref("FlowInput"),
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
UNTIL: Final = text(
    "until",
    "With `applied:dc2`, respond only after that datacenter has also applied the write. On timeout, the response is 503 with `DEADLINE_EXCEEDED` and states that the write succeeded locally",
    COMMITTED,
)
_APPLIED: Final = "applied:"
IF_ABSENT: Final = flag("if_absent", "Claim flows: write a record only if its flow has no live record")
IF_BACKEND: Final = text("if_backend", "Write a record only if its flow has this backend: address:port, or a name")
TTL: Final = text("ttl", "Set the deadlines to this duration from now, in seconds or with a unit such as `10m`")
FIELDS: Final = several(
    "fields", STRING | {"enum": list(FIELD_NAMES)}, "The fields to update; default: the fields present in the JSON objects"
)
IF_UNASSIGNED: Final = flag("if_unassigned", "Update a record only if it has no backend address")
CREATE: Final = flag("create", "Write the full record if its flow does not exist")
UPDATED: Final = answer("The live record of each flow, and whether it was written", "FlowsWritten")
WRITTEN: Final = answer("The number of records written and their log index", "FlowsWritten")
DELETED: Final = answer("The number of flows deleted and the progress of the scan", "FlowsDeleted")
CUT_OFF: Final = answer("The number of connections cut", "FlowsCut")


@routes(
    "GET /v1/flows", READ_FLOWS, FILTER, LIMIT, CURSOR, ORDER, COUNT, LINEARIZABLE, gives=answer("A page of flows", "FlowList")
)
def list_flows(ask: Ask) -> Reply:
    """Returns a page of the flows that match all filters.

    A page can be short or even empty and still have a cursor, at which the next page continues."""
    state, asked, order, is_counted = ask.node.state, ask[FILTER], ask[ORDER], ask[COUNT]

    def told(page: flows.Page, matching: int | None = None) -> Reply:
        if is_counted and matching is None:
            matching = state.flows_number(asked, ask.node.now_ms())
        answered = {
            "flows": [_entry_to_json(entry) for entry in page.flows],
            "cursor": encode_cursor(page.cursor),
            "total": state.flows_shown(),
        }
        return read_reply(answered if matching is None else answered | {"matching": matching}, page.point)

    how: dict[str, Any] = {"limit": ask[LIMIT], "cursor": ask[CURSOR], "linearizable": ask[LINEARIZABLE]}
    if order == AS_THEY_CAME:
        return ask.run(flows.page(ask, asked, told, fill_s=LIST_TIME_S_MAX, **how))
    return ask.run(flows.ranked(ask, asked, told, order=order, **how))


@routes("GET /v1/flows/count", READ_FLOWS, FILTER, LINEARIZABLE, gives=answer("The flow counts", "FlowCounts"))
def count_flows(ask: Ask) -> Reply:
    """Counts the flows that match all filters, grouped by backend and TCP state."""

    def told(found: Counter[Group], point: ReadPoint) -> Reply:
        groups = grouped(found, by_backend=True, by_tcp_state=True)
        counts = [
            count_to_json(count, group.tcp_state, (group.address, group.port), group.name.decode())
            for group, count in groups.most_common()
        ]
        return read_reply({"flows": found.total(), "counts": counts}, point)

    return ask.run(flows.survey(ask, ask[FILTER], told, linearizable=ask[LINEARIZABLE]))


@routes("GET /v1/flows/{id}", READ_FLOWS, ID, ONLY_OF, LINEARIZABLE, gives=answer("The flow", "Flow"), errors=(404,))
def get_flow(ask: Ask) -> Reply:
    """Returns one flow. If several datacenters have a record for it, returns the newest."""
    key, origin = _key(ask[ID]), ask[ONLY_OF]

    def told(found: Sequence[FlowEntry | None], point: ReadPoint) -> Reply:
        (entry,) = found
        if entry is None:
            raise NotFound(f"flow {key.hex()} not found" + (f" in origin {origin}" if origin else ""))
        return read_reply(_entry_to_json(entry), point)

    return ask.run(flows.get(ask, [key], told, linearizable=ask[LINEARIZABLE], origin=origin))


@routes("POST /v1/flows", WRITE_FLOWS, OWNER, IF_ABSENT, IF_BACKEND, TTL, UNTIL, SESSION, body=FLOWS, gives=WRITTEN)
def put_flows(ask: Ask) -> Reply:
    """Writes complete flow records: atomically, or, with a condition, only those that satisfy it.

    If both conditions are given, either one is sufficient."""
    options = _update_options(ask)._replace(if_absent=ask[IF_ABSENT])
    if any(options):
        return _update(ask, _body(ask), options)
    origin, elsewhere, until_s = ask[OWNER], _elsewhere(ask), monotonic() + ask.timeout_s()
    if ask.content_type() == BYTES_TYPE:
        body = ask.body()
        written = flows.put(ask, body, size_bytes=len(body), origin=origin, where="records")
    else:
        body = ask.json_body()
        written = flows.put(ask, lambda: _records(body), size_bytes=len(body), origin=origin, where="body")
    done = ask.run(written)
    ask.number = done.records
    if elsewhere:
        _wait_applied(ask, done.index, elsewhere, until_s)
    answered = {"records": done.records, "index": done.index}
    return json_reply(answered | ({"ended": done.ended} if done.ended else {}), index=done.index)


@routes(
    "PATCH /v1/flows",
    WRITE_FLOWS,
    OWNER,
    FIELDS,
    IF_BACKEND,
    IF_UNASSIGNED,
    CREATE,
    TTL,
    UNTIL,
    SESSION,
    body=FLOWS,
    gives=UPDATED,
)
def update_flows(ask: Ask) -> Reply:
    """Updates selected fields of live flows, or renews them with `ttl`."""
    ask.query.refuse_blank(("fields",))
    options, body = _update_options(ask)._replace(if_unassigned=ask[IF_UNASSIGNED]), _body(ask)
    fields = ask[FIELDS] or _members_given(ask, body) or ["deadline_ms"] * bool(options.ttl_ms)
    if not fields:
        raise InvalidArgument("fields", "nothing to update: specify `fields`, `ttl`, or JSON objects with new values")
    if_present = not (options.if_backend or options.if_unassigned)
    options = options._replace(fields=tuple(fields), if_absent=ask[CREATE], if_present=if_present)
    return _update(ask, body, options)


def _update_options(ask: Ask) -> flow_updates.UpdateOptions:
    ask.query.refuse_blank(("if_backend", "ttl"))
    ttl_s = parse_duration(ask[TTL]) if ask[TTL] else 0
    if ttl_s is None or (ask[TTL] and not 0 < ttl_s * 1000 <= limits.FLOW_TTL_MS_MAX):
        raise InvalidArgument("ttl", f"{ask[TTL]!r:.40} must be a positive duration of at most 100 years, such as {EXAMPLES}")
    return flow_updates.UpdateOptions(if_backend=ask[IF_BACKEND], ttl_ms=math.ceil(round(ttl_s * 1000, 3)))


def _body(ask: Ask) -> bytes:
    return ask.body() if ask.content_type() == BYTES_TYPE else ask.json_body()


def _members_given(ask: Ask, body: bytes) -> list[str]:
    """Returns the flow fields that are set in the request's JSON objects. Raises InvalidArgument if the objects set
    different fields."""
    if ask.content_type() == BYTES_TYPE:
        return []
    items = read_list(_list_in(body), limits.FLOW_UPDATE_RECORDS_MAX, "flows")
    members = [[name for name in FIELD_NAMES if item.get(name) is not None] for item in items if isinstance(item, dict)]
    for number, names in enumerate(members):
        if names != members[0]:
            raise InvalidArgument(f"flows[{number}]", "updates different fields than flows[0]; send it in a separate request")
    return members[0] if members else []


def _update(ask: Ask, body: bytes, options: flow_updates.UpdateOptions) -> Reply:
    origin, elsewhere, until_s = ask[OWNER], _elsewhere(ask), monotonic() + ask.timeout_s()
    is_batch = ask.content_type() == BYTES_TYPE
    given, where = (body, "records") if is_batch else (partial(_records, body), "body")
    done = ask.run(flow_updates.update(ask, given, options, size_bytes=len(body), origin=origin, where=where))
    ask.number = done.records
    if elsewhere:
        _wait_applied(ask, done.index, elsewhere, until_s)
    results = [
        {"applied": bool(applied)} | ({"flow": _entry_to_json(entry)} if entry else {})
        for applied, entry in zip(done.applied, flow_updates.live_entries(done), strict=True)
    ]
    return json_reply({"records": done.records, "index": done.index, "results": results}, index=done.index)


def _elsewhere(ask: Ask) -> str:
    """Returns the remote datacenter that must apply the write before the response is sent, or "" if there is none.
    Raises InvalidArgument. Call it before the write, so that an invalid datacenter is rejected before anything is
    written."""
    text, own = ask[UNTIL], ask.datacenter
    if text in (COMMITTED, _APPLIED + own):
        return ""
    there = [view.datacenter for view in ask.node.links.views()]
    datacenter = text.removeprefix(_APPLIED)
    if not text.startswith(_APPLIED) or datacenter not in there:
        words = ", ".join([COMMITTED, *(_APPLIED + name for name in (own, *there))])
        raise InvalidArgument("until", f"must be one of {words}, not {text[:80]!r} (to wait for a member, use GET /v1/applied)")
    return datacenter


def _wait_applied(ask: Ask, index: int, datacenter: str, until_s: float) -> None:
    """Waits until the remote datacenter has applied the write. On failure, raises OutcomeUnknown, stating that the
    write succeeded locally but may not have been applied there."""
    timeout_s = max(0.001, until_s - monotonic())
    try:
        ask.run(cluster.wait_applied(ask, index, datacenter=datacenter, timeout_s=timeout_s))
    except RocinanteError as error:
        raise OutcomeUnknown(NotApplied(index, {datacenter: error.message}).message) from None


def _records(body: bytes) -> list[FlowRecord]:
    """Parses flow records from a JSON body that is either a list or a `list_flows` response. Raises InvalidArgument
    naming the invalid element and field."""
    items = read_list(_list_in(body), limits.FLOW_BATCH_RECORDS_MAX, "flows")
    return [record_from_json(item, f"flows[{number}]", 0) for number, item in enumerate(items)]


def _list_in(body: bytes) -> bytes:
    """Extracts the flow list from a `list_flows` response. Returns any other body unchanged."""
    begin = _BEFORE_LIST.match(body, 0, _AROUND_BYTES_MAX)
    end = _BEHIND_LIST.search(body, max(0, len(body) - _AROUND_BYTES_MAX))
    return body if begin is None or end is None else body[begin.end() : end.start() + 1]


@routes("DELETE /v1/flows", WRITE_FLOWS, DELETION_FILTER, DELETED_OF, ALL, CURSOR, TIMEOUT, gives=DELETED)
def delete_flows(ask: Ask) -> Reply:
    """Deletes the flows that match all filters. Repeat with the returned cursor until it is empty.

    Flows of a linked datacenter are deleted only if `origin` selects it."""
    how: dict[str, Any] = {"origin": ask[DELETED_OF], "cursor": ask[CURSOR], "everything": ask[ALL]}
    done = ask.run(flows.delete_where(ask, ask[DELETION_FILTER], **how))
    ask.number = done.deleted
    return json_reply(done._asdict() | {"cursor": encode_cursor(done.cursor)}, index=done.index)


@routes("DELETE /v1/flows/{id}", WRITE_FLOWS, ID, OWNER, SESSION, gives=answer("The number of flows deleted", "FlowDeleted"))
def delete_flow(ask: Ask) -> Reply:
    """Deletes one flow. A missing flow is not an error.

    The flow ends in all linked datacenters, regardless of which one wrote it. If nothing was deleted and the flow
    exists under another origin, `elsewhere` contains that origin."""
    key, node = _key(ask[ID]), ask.node
    outcome = ask.run(flows.delete(ask, [key], origin=ask[OWNER]))
    answered: dict[str, Any] = {"deleted": flows.count_of(outcome), "index": outcome.index}
    if not answered["deleted"]:
        (entry,) = node.state.flows_get([key], node.now_ms())
        answered |= {"elsewhere": entry.origin} if entry is not None else {}
    return json_reply(answered, index=outcome.index)


@routes("POST /v1/flows/cut", WRITE_FLOWS, IDS, CUT_FILTER, ALL_CUT, CURSOR, TIMEOUT, gives=CUT_OFF)
def cut_flows(ask: Ask) -> Reply:
    """Cuts connections on all gateways, selected by flow ID or by filter.

    Repeat with the returned cursor until it is empty. New connections are not affected."""
    ask.query.refuse_blank(("id",))
    ids = ask[IDS]
    if len(ids) > limits.FLOW_GET_KEYS_MAX:
        raise InvalidArgument("id", f"has {len(ids)} values; the maximum is {limits.FLOW_GET_KEYS_MAX}")
    keys = [*map(_key, ids)]
    done = ask.run(flows.cut(ask, keys, ask[CUT_FILTER], cursor=ask[CURSOR], everything=ask[ALL_CUT]))
    ask.number = done.cut
    gateways = connected_gateways(ask.node.agents.views())
    return json_reply(done._asdict() | {"cursor": encode_cursor(done.cursor), "gateways": gateways}, index=done.index)


def _key(text: str) -> bytes:
    """Converts a flow ID, which is the key in hex, to the key. Raises InvalidArgument."""
    try:
        key = bytes.fromhex(text)
        check_key(key)
    except FlowError as error:
        raise InvalidArgument("id", f"is not a valid flow key: {error.problem}") from None
    except ValueError:
        raise InvalidArgument("id", "must be hexadecimal") from None
    return key


def _entry_to_json(entry: FlowEntry) -> dict[str, Any]:
    return record_to_json(unpack_record(entry.key, entry.value), entry.origin)
