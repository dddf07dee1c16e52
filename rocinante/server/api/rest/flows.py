"""The REST routes for flows. `server/api/handlers/flows.py` carries them out, for gRPC as well."""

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

# --- the filter, of lists, changes and event streams

_PORT: Final[Spec] = {"type": "integer", "minimum": 0, "maximum": 65535}
_CONDITIONS: Final[dict[str, Parameter[Any]]] = {
    "address": several("address", STRING, "Address or CIDR of either end"),
    "port": several("port", _PORT, "Port of either end"),
    "protocol": several("protocol", STRING, "Name or number"),
    "tcp_state": several("state", STRING | {"enum": list(TcpState.__members__)}, "TCP state"),
    "backend": text("backend", "Address, CIDR, address:port, or name"),
    "zone": optional("zone", "VRF or tenant", _PORT),
}
_WITH_ORIGIN: Final = _CONDITIONS | {"origin": text("origin", "Datacenter")}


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
"""The filter of a change. A condition that is given but empty is refused, because without it more flows would be
changed than intended."""
DELETION_FILTER: Final = _filter(_CONDITIONS)
"""The filter of a deletion. It has no origin, because that parameter means something else in a deletion."""

# --- routes

AS_THEY_CAME: Final = "came"
ORDERS: Final = (AS_THEY_CAME, *RANKS)
LIST_TIME_S_MAX: Final = 0.5
_MEMBER: Final = rb'"(?:cursor|total|matching)"\s*:\s*(?:"[\w-]*"|\d+)'
_BEFORE_LIST: Final = re.compile(rb"\s*\{\s*(?:" + _MEMBER + rb'\s*,\s*)*"flows"\s*:\s*(?=\[)')
_BEHIND_LIST: Final = re.compile(rb"\]\s*(?:,\s*" + _MEMBER + rb"\s*)*\}\s*\Z")
"""The text around the list in an answer of `list_flows`. With it such an answer can be posted again without being
parsed as a whole."""
_AROUND_BYTES_MAX: Final = 1024
"""Bytes that are searched on either side of the list. A body that is no such answer costs no more, however long it
is."""


ID: Final = in_path("id", "The flow's key in hex", FLOW_ID, pattern="(?!(?:count|cut)$)[^/]+")
"""`count` and `cut` are paths of their own, which know one method each."""
IDS: Final = several("id", FLOW_ID, "The flow's key in hex")
LIMIT: Final = page(limits.FLOW_LIST_RECORDS_MAX, bounds.REST_FLOWS_PAGE_DEFAULT)
ORDER: Final = choice(
    "order",
    ORDERS,
    AS_THEY_CAME,
    "As they came, most bytes or packets first, the latest update first, or the next to expire first; an order of "
    f"figures ends after {limits.FLOW_LIST_RECORDS_MAX} flows",
)
COUNT: Final = flag("count", "Say also how many there are that match")
OWNER: Final = text("origin", "Datacenter; default: the node's own", maxLength=limits.FLOW_ORIGIN_BYTES_MAX)
ONLY_OF: Final = text("origin", "Only this datacenter's record")
DELETED_OF: Final = text("origin", "Datacenter; default: the node's own; `*`: every one")
ALL: Final = flag("all", "Needed where there is neither a filter nor an origin")
ALL_CUT: Final = flag("all", "Needed where there is neither an id nor a filter")
FLOWS: Final[Spec] = {
    "required": True,
    "content": {
        JSON: {
            "schema": {
                "type": "array",
                "items": ref("FlowInput"),
                "minItems": 1,
                "maxItems": limits.FLOW_BATCH_RECORDS_MAX,
                "description": "Or an object as listFlows answers it",
            },
            "example": [FLOW_EXAMPLE],
        },
        **BINARY,
    },
}
COMMITTED: Final = "committed"
UNTIL: Final = text(
    "until",
    "`applied:dc2`: answer when that datacenter has it, too. Where it does not get it in time, the answer is 503 with "
    "`DEADLINE_EXCEEDED`, and says that it is written here",
    COMMITTED,
)
_APPLIED: Final = "applied:"
IF_ABSENT: Final = flag("if_absent", "Claim: write a record only if its flow has no live record")
IF_BACKEND: Final = text("if_backend", "Write a record only if its flow has this backend: address:port, or a name")
TTL: Final = text("ttl", "Set the deadlines to this time from now: seconds, or a duration such as `10m`")
FIELDS: Final = several(
    "fields", STRING | {"enum": list(FIELD_NAMES)}, "The fields to change; default: the members of the JSON objects"
)
IF_UNASSIGNED: Final = flag("if_unassigned", "Change a record only if it has no backend address")
CREATE: Final = flag("create", "Write the whole record if its flow is missing")
UPDATED: Final = answer("The live record of each flow, and whether it was written", "FlowsWritten")
WRITTEN: Final = answer("How many, and where in the log", "FlowsWritten")
DELETED: Final = answer("How many were deleted, and how far it is", "FlowsDeleted")
CUT_OFF: Final = answer("How many were cut off", "FlowsCut")


@routes(
    "GET /v1/flows", READ_FLOWS, FILTER, LIMIT, CURSOR, ORDER, COUNT, LINEARIZABLE, gives=answer("Flows", "FlowList")
)
def list_flows(ask: Ask) -> Reply:
    """A page of flows that match all filters.

    A page may be short, or even empty, and still have a cursor: the next page continues there."""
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


@routes("GET /v1/flows/count", READ_FLOWS, FILTER, LINEARIZABLE, gives=answer("Counts", "FlowCounts"))
def count_flows(ask: Ask) -> Reply:
    """The number of flows that match all filters, by backend and TCP state."""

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
    """One flow. If several datacenters have it, the newest record."""
    key, origin = _key(ask[ID]), ask[ONLY_OF]

    def told(found: Sequence[FlowEntry | None], point: ReadPoint) -> Reply:
        (entry,) = found
        if entry is None:
            raise NotFound(f"there is no flow {key.hex()}" + (f" of origin {origin}" if origin else ""))
        return read_reply(_entry_to_json(entry), point)

    return ask.run(flows.get(ask, [key], told, linearizable=ask[LINEARIZABLE], origin=origin))


@routes("POST /v1/flows", WRITE_FLOWS, OWNER, IF_ABSENT, IF_BACKEND, TTL, UNTIL, SESSION, body=FLOWS, gives=WRITTEN)
def put_flows(ask: Ask) -> Reply:
    """Write whole records: all or none, or with a condition those for which it holds.

    If both conditions are given, either suffices."""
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
    """Change some fields of live flows, or renew them with `ttl`."""
    ask.query.refuse_blank(("fields",))
    options, body = _update_options(ask)._replace(if_unassigned=ask[IF_UNASSIGNED]), _body(ask)
    fields = ask[FIELDS] or _members_given(ask, body) or ["deadline_ms"] * bool(options.ttl_ms)
    if not fields:
        raise InvalidArgument("fields", "nothing would change: give `fields`, `ttl`, or JSON objects with new values")
    if_present = not (options.if_backend or options.if_unassigned)
    options = options._replace(fields=tuple(fields), if_absent=ask[CREATE], if_present=if_present)
    return _update(ask, body, options)


def _update_options(ask: Ask) -> flow_updates.UpdateOptions:
    ask.query.refuse_blank(("if_backend", "ttl"))
    ttl_s = parse_duration(ask[TTL]) if ask[TTL] else 0
    if ttl_s is None or (ask[TTL] and not 0 < ttl_s * 1000 <= limits.FLOW_TTL_MS_MAX):
        raise InvalidArgument("ttl", f"{ask[TTL]!r:.40} must be above 0 and at most 100 years, like {EXAMPLES}")
    return flow_updates.UpdateOptions(if_backend=ask[IF_BACKEND], ttl_ms=math.ceil(round(ttl_s * 1000, 3)))


def _body(ask: Ask) -> bytes:
    return ask.body() if ask.content_type() == BYTES_TYPE else ask.json_body()


def _members_given(ask: Ask, body: bytes) -> list[str]:
    """Returns the fields that the JSON objects of the request have. Raises InvalidArgument if they differ."""
    if ask.content_type() == BYTES_TYPE:
        return []
    items = read_list(_list_in(body), limits.FLOW_UPDATE_RECORDS_MAX, "flows")
    members = [[name for name in FIELD_NAMES if item.get(name) is not None] for item in items if isinstance(item, dict)]
    for number, names in enumerate(members):
        if names != members[0]:
            raise InvalidArgument(f"flows[{number}]", "changes other fields than flows[0]: send it separately")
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
    """The other datacenter that must have applied the write before it is answered; "": none. Read before the write, so
    that a datacenter that nobody can wait for is refused before anything is written. Raises InvalidArgument."""
    text, own = ask[UNTIL], ask.datacenter
    if text in (COMMITTED, _APPLIED + own):
        return ""
    there = [view.datacenter for view in ask.node.links.views()]
    datacenter = text.removeprefix(_APPLIED)
    if not text.startswith(_APPLIED) or datacenter not in there:
        words = ", ".join([COMMITTED, *(_APPLIED + name for name in (own, *there))])
        raise InvalidArgument("until", f"is one of {words}; not {text[:80]!r} (ask a member by GET /v1/applied)")
    return datacenter


def _wait_applied(ask: Ask, index: int, datacenter: str, until_s: float) -> None:
    """Wait until the datacenter has applied the write. Raises OutcomeUnknown, which says that the write is done here,
    and perhaps not there."""
    timeout_s = max(0.001, until_s - monotonic())
    try:
        ask.run(cluster.wait_applied(ask, index, datacenter=datacenter, timeout_s=timeout_s))
    except RocinanteError as error:
        raise OutcomeUnknown(NotApplied(index, {datacenter: error.message}).message) from None


def _records(body: bytes) -> list[FlowRecord]:
    """The records of a request's JSON, which is a list or an answer of `list_flows`. Raises InvalidArgument that names
    the element and the field."""
    items = read_list(_list_in(body), limits.FLOW_BATCH_RECORDS_MAX, "flows")
    return [record_from_json(item, f"flows[{number}]", 0) for number, item in enumerate(items)]


def _list_in(body: bytes) -> bytes:
    """The list of flows in an answer of `list_flows`. Any other body is returned as it is."""
    begin = _BEFORE_LIST.match(body, 0, _AROUND_BYTES_MAX)
    end = _BEHIND_LIST.search(body, max(0, len(body) - _AROUND_BYTES_MAX))
    return body if begin is None or end is None else body[begin.end() : end.start() + 1]


@routes("DELETE /v1/flows", WRITE_FLOWS, DELETION_FILTER, DELETED_OF, ALL, CURSOR, TIMEOUT, gives=DELETED)
def delete_flows(ask: Ask) -> Reply:
    """Delete all flows that match all filters. Call again with the cursor until it is empty.

    The flows of a linked datacenter are only deleted if `origin` names it."""
    how: dict[str, Any] = {"origin": ask[DELETED_OF], "cursor": ask[CURSOR], "everything": ask[ALL]}
    done = ask.run(flows.delete_where(ask, ask[DELETION_FILTER], **how))
    ask.number = done.deleted
    return json_reply(done._asdict() | {"cursor": encode_cursor(done.cursor)}, index=done.index)


@routes("DELETE /v1/flows/{id}", WRITE_FLOWS, ID, OWNER, SESSION, gives=answer("How many were deleted", "FlowDeleted"))
def delete_flow(ask: Ask) -> Reply:
    """Delete one flow. A missing flow is no error.

    The flow ends in all linked datacenters, whichever of them wrote it. If nothing was deleted and the flow exists
    under another origin, `elsewhere` names that origin."""
    key, node = _key(ask[ID]), ask.node
    outcome = ask.run(flows.delete(ask, [key], origin=ask[OWNER]))
    answered: dict[str, Any] = {"deleted": flows.count_of(outcome), "index": outcome.index}
    if not answered["deleted"]:
        (entry,) = node.state.flows_get([key], node.now_ms())
        answered |= {"elsewhere": entry.origin} if entry is not None else {}
    return json_reply(answered, index=outcome.index)


@routes("POST /v1/flows/cut", WRITE_FLOWS, IDS, CUT_FILTER, ALL_CUT, CURSOR, TIMEOUT, gives=CUT_OFF)
def cut_flows(ask: Ask) -> Reply:
    """Cut connections off on all gateways: those with these ids, or all that match all filters.

    Call again with the cursor until it is empty. New connections are not affected."""
    ask.query.refuse_blank(("id",))
    ids = ask[IDS]
    if len(ids) > limits.FLOW_GET_KEYS_MAX:
        raise InvalidArgument("id", f"{len(ids)} ids; at most {limits.FLOW_GET_KEYS_MAX}")
    keys = [*map(_key, ids)]
    done = ask.run(flows.cut(ask, keys, ask[CUT_FILTER], cursor=ask[CURSOR], everything=ask[ALL_CUT]))
    ask.number = done.cut
    gateways = connected_gateways(ask.node.agents.views())
    return json_reply(done._asdict() | {"cursor": encode_cursor(done.cursor), "gateways": gateways}, index=done.index)


def _key(text: str) -> bytes:
    """The key of the flow with this id, which is the key in hex. Raises InvalidArgument."""
    try:
        key = bytes.fromhex(text)
        check_key(key)
    except FlowError as error:
        raise InvalidArgument("id", f"is not a flow's key: {error.problem}") from None
    except ValueError:
        raise InvalidArgument("id", "must be hex digits") from None
    return key


def _entry_to_json(entry: FlowEntry) -> dict[str, Any]:
    return record_to_json(unpack_record(entry.key, entry.value), entry.origin)
