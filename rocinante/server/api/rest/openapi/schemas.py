"""The JSON Schema 2020-12 definitions of all request and response bodies. Complete responses set `additionalProperties:
false`, so every new field must also be added here."""

from __future__ import annotations

from typing import Final

from rocinante.flows import TcpState
from rocinante.formats.agents import AgentState, AgentView
from rocinante.formats.flow_json import COUNTERS, FLAG_NAMES
from rocinante.formats.health import (
    FIGURE_NAMES,
    Carrier,
    Change,
    ChangesView,
    Concern,
    Event,
    Headline,
    Incident,
    TrafficView,
)
from rocinante.formats.links import LinkView, camel_case
from rocinante.server.api.rest.openapi.builders import (
    ADDRESS,
    ENCODING,
    FLAG,
    ID,
    LARGE,
    LEADER,
    LOG_LINE,
    MEMBER,
    NUMBER,
    ORIGIN,
    PEER,
    PORT,
    ROLE,
    STATUS,
    TEXT,
    Schema,
    described,
    fields_of,
    list_of,
    maybe,
    nullable,
    record,
    ref,
    schema_of,
)
from rocinante.sticks import KeyType

KEY: Final[dict[str, Schema]] = {"key": TEXT, "key_encoding": ENCODING}
KEY_VALUE: Final[dict[str, Schema]] = KEY | {
    "value": TEXT,
    "value_encoding": ENCODING,
    "create_revision": NUMBER,
    "mod_revision": NUMBER,
    "version": described(NUMBER, "Number of changes since the key was created"),
    "lease": described(LARGE, "The ID of the key's lease; 0 if it has none"),
}
REVISION: Final = described(NUMBER, "The revision of the key-value store")
FLOW_WRITABLE: Final[dict[str, Schema]] = {
    "zone": described(PORT, "The zone (VRF or tenant)"),
    "protocol": {
        "anyOf": [{"type": "string"}, {"type": "integer", "minimum": 0, "maximum": 255}],
        "description": "A protocol name such as tcp or udp, or the number if it has no name",
    },
    "source": ref("Endpoint"),
    "destination": ref("Endpoint"),
    "reply": maybe(record("The reply direction; present only with NAT", source=ref("Endpoint"), destination=ref("Endpoint"))),
    "tcp_state": {"type": "string", "enum": list(TcpState.__members__)},
    "flags": list_of({"type": "string", "enum": list(FLAG_NAMES)}),
    "mark": {"type": "integer", "minimum": 0, "maximum": 2**32 - 1},
    "deadline_ms": described(LARGE, "Expiry as Unix time; 0 means no deadline, and 2^64 - 1 means never"),
    "updated_ms": described(NUMBER, "Unix time of the last update"),
    "backend": maybe(ref("Endpoint")),
    "backend_name": maybe({"type": "string", "maxLength": 255}),
    **dict.fromkeys(COUNTERS, NUMBER),
    "application_data": maybe({"type": "string", "contentEncoding": "base64", "description": "Opaque application data; at most 1 KiB"}),
}
FLOW_ID: Final[Schema] = {"type": "string", "pattern": "^([0-9a-f]{32}|[0-9a-f]{80})$", "description": "The flow key in hex"}
FLOW_EXAMPLE: Final[Schema] = {
    "protocol": "tcp",
    "source": {"address": "192.0.2.1", "port": 41234},
    "destination": {"address": "198.51.100.7", "port": 443},
    "tcp_state": "ESTABLISHED",
    "backend": {"address": "10.0.0.5", "port": 8443},
    "packets_original": 10,
    "bytes_original": 5120,
}
_AGENT: Final = fields_of(AgentView)
AGENT: Final = _AGENT | {
    "state": schema_of(AgentState),
    "coverage": _AGENT["coverage"] | {"maximum": 1},
    "instance": described(ID, "A random ID of the agent process"),
}
LINK: Final = {camel_case(name): schema for name, schema in fields_of(LinkView).items()}
LINK["clockSkewMs"] = described({"type": "integer"}, LINK["clockSkewMs"]["description"])  # the skew can be negative
KEY_WRITE: Final = record(
    datacenter=TEXT,
    written_ms=described(NUMBER, "Unix time of the write, if the clocks were correct; the higher value wins"),
    deleted=FLAG,
    value=described(TEXT, "The first 1,024 bytes of the value"),
    value_encoding=ENCODING,
    size=described(NUMBER, "Size of the complete value in bytes"),
)
LEFT: Final = described(nullable(NUMBER), "Remaining lifetime; null if the entry never expires")
RATE: Final[Schema] = record(
    per_period=described(NUMBER, "The current rate per period, as HAProxy would report it"),
    period_ms=NUMBER,
    age_ms=described(NUMBER, "Time since the start of the current period, when the entry was written"),
    current=described(NUMBER, "The count in the current period, when the entry was written"),
    previous=described(NUMBER, "The count in the previous period, when the entry was written"),
)
VALUES: Final[Schema] = {
    "type": "object",
    "description": "Values keyed by HAProxy data type name",
    "additionalProperties": {"anyOf": [NUMBER, TEXT, ref("StickRate"), list_of({"anyOf": [NUMBER, ref("StickRate")]})]},
}

# --- cluster health, events and history

_UNIX: Final = described(NUMBER, "Unix time in milliseconds")
_FIGURE: Final[Schema] = {"type": ["number", "null"]}
_FIGURES: Final = record("Metric values; null if unknown", **dict.fromkeys(FIGURE_NAMES, _FIGURE))
_TRAFFIC: Final = fields_of(TrafficView) | {
    "carriers": described(list_of(ref("Carrier")), "Sorted by number of flows, highest first"),
    "now_ms": _UNIX,
}
_MONITORING: Final[dict[str, Schema]] = {
    "Carrier": schema_of(Carrier),
    "Backends": record(**_TRAFFIC, first_since_ms=described(NUMBER, "Unix time since which the first backend has had the most flows; 0 if that began less than a minute ago")),
    "Services": record(**_TRAFFIC),
    "Change": schema_of(Change),
    "Changes": record(
        **fields_of(ChangesView)
        | {"changes": described(list_of(ref("Change")), "Sorted by size of the change, largest first"), "now_ms": _UNIX}
    ),
    "Concern": schema_of(Concern),
    "Headline": record(
        "Health summary of the entire cluster: its nodes, links and agents",
        **fields_of(Headline) | {"concerns": described(list_of(ref("Concern")), "Sorted by severity, most severe first")},
    ),
    "Figures": _FIGURES,
    "Event": record(**fields_of(Event) | {"node": TEXT}),
    "Incident": schema_of(Incident),
    "Events": record(
        events=described(list_of(ref("Event")), "The events, oldest first"),
        incidents=described(list_of(ref("Incident")), "Sorted by last change, with ongoing incidents last"),
        now_ms=_UNIX,
    ),
    "History": record(
        first_ms=described(NUMBER, "Unix time of the first data point"),
        step_ms=NUMBER,
        count=described(NUMBER, "Number of data points per metric"),
        now_ms=_UNIX,
        nodes=list_of(record(id=TEXT, name=TEXT, figures={"type": "object", "additionalProperties": list_of(_FIGURE)})),
    ),
}

# --- all schemas, by name

SCHEMAS: Final[dict[str, Schema]] = {
    **_MONITORING,
    "StickRate": RATE,
    "StickTables": record(
        tables=list_of(
            record(
                table=described(TEXT, "The table name"),
                key_type={"type": "string", "enum": [kind.name.lower() for kind in KeyType]},
                key_bytes=described(NUMBER, "Maximum key length"),
                expire_ms=described(NUMBER, "Lifetime of an entry after its last use; 0 if entries never expire"),
                columns=list_of(record(name=TEXT, items=maybe(NUMBER), period_ms=maybe(NUMBER))),
                source=described(TEXT, "The load balancer that owns the table; empty if all share it"),
                entries=NUMBER,
                size_bytes=NUMBER,
                written_ms=described(NUMBER, "Unix time of the last write"),
            )
        )
    ),
    "StickEntries": record(entries=list_of(ref("StickEntry")), cursor=TEXT),
    "StickEntry": record(
        table=TEXT,
        key=TEXT,
        source=maybe(described(TEXT, "The load balancer that wrote the entry, if each keeps its own counters")),
        sources=maybe(described(list_of(TEXT), "For a sum: the sources whose entries are included")),
        left_ms=LEFT,
        written_ms=NUMBER,
        values=VALUES,
        data=maybe(described(TEXT, "For an entry that cannot be decoded: its raw bytes in hex")),
        problem=maybe(described(TEXT, "For an entry that cannot be decoded: the reason")),
    ),
    "Limited": record(
        limited=list_of(
            record(
                name=described(TEXT, "The name of the rate limit: its domain and rule, or the name that an application assigned"),
                key=TEXT,
                limit=NUMBER,
                window_s=NUMBER,
                resets_ms=described(NUMBER, "Time until the current window ends"),
                refused=described(NUMBER, "Requests rejected in the current window"),
                per_second={"type": "number", "minimum": 0},
                front_ends=list_of(record(name=TEXT, refused=NUMBER)),
            )
        )
    ),
    "LimitCleared": record(given_back=described(NUMBER, "Units of used quota that were restored")),
    "StickCleared": record(
        cleared=described(NUMBER, "Number of entries cleared"),
        index=NUMBER,
        cursor=maybe(described(TEXT, "When clearing by server: repeat the request with this cursor until it is empty")),
    ),
    "Error": record(
        error=record(
            code=described(TEXT, "The name of the gRPC status code"),
            message=described(TEXT, "A human-readable message; starts with the name of the invalid field"),
            leader=maybe(described(TEXT, "IP:PORT of the leader, if relevant")),
        )
    ),
    "Endpoint": {
        "type": "object",
        "properties": {"address": ADDRESS, "port": PORT},
        "required": ["address"],
        "additionalProperties": False,
        "description": "Requests can also use the string form ADDRESS:PORT or [ADDRESS]:PORT",
    },
    "Peer": record(**MEMBER.properties, **PEER.properties),
    "Status": record(
        **STATUS.properties,
        headline=ref("Headline"),
        figures={
            "type": "object",
            "additionalProperties": ref("Figures"),
            "description": "Metrics of this node and of each peer that reports them, keyed by node ID",
        },
        now_ms=described(NUMBER, "The cluster time, as Unix time"),
    ),
    "Caller": record(
        name=described(TEXT, "The caller's name in the access file, or the number of its token in the token file"),
        shown_by=described(TEXT, "How the caller authenticated: `token`, `certificate`, `nothing` or `not asked`"),
        rights=list_of(TEXT),
        may=described(
            record(**dict.fromkeys(("admin", "write_flows", "write_keys", "write_sticks"), FLAG)),
            "Whether the caller has each permission, at least for a subset of the data",
        ),
    ),
    "Login": record(token=TEXT),
    "LoggedIn": record(name=TEXT),
    "Leader": record(**LEADER.properties, term=NUMBER),
    "Role": record(role=ROLE, term=NUMBER, not_ready_reason=TEXT),
    "Peers": record(peers=list_of(ref("Peer"))),
    "Applied": record(index=described(NUMBER, "The last log index applied on this node")),
    "Members": record(members=list_of(record(**MEMBER.properties, leader=FLAG)), changing=FLAG),
    "Size": record(
        size=described(NUMBER, "Number of nodes in the cluster, including this one"),
        voters=NUMBER,
        learners=NUMBER,
        quorum=NUMBER,
        connected=described(NUMBER, "Number of nodes that this one is connected to, including itself"),
        log_entries=NUMBER,
        log_bytes=NUMBER,
        keys=NUMBER,
        flows=NUMBER,
    ),
    "Log": record(
        "Log entries, oldest first", entries=list_of(ref("LogLine")), first_index=NUMBER, last_index=NUMBER, commit=NUMBER
    ),
    "LogLine": record(**LOG_LINE.properties),
    "KeyValue": record(**KEY_VALUE),
    "Key": record(**{name: schema for name, schema in KEY_VALUE.items() if not name.startswith("value")}),
    "KeyFound": record(**KEY_VALUE, revision=REVISION),
    "KeyWritten": record(**KEY, revision=described(NUMBER, "The key's new mod_revision")),
    "KeyDeleted": record(**KEY, deleted=NUMBER, revision=REVISION),
    "KeyFolder": record(
        prefix=described(TEXT, "The common prefix of the keys in the folder"),
        prefix_encoding=ENCODING,
        keys=described(NUMBER, "Number of keys in the folder"),
    ),
    "KeyList": record(
        keys=list_of({"anyOf": [ref("KeyValue"), ref("Key")]}),
        folders=described(list_of(ref("KeyFolder")), "The folders; listed only with `delimiter`"),
        remaining=described(NUMBER, "Number of keys after this page"),
        cursor=described(TEXT, "The cursor for the next page; empty on the last page"),
        revision=REVISION,
    ),
    "FlowInput": {
        "type": "object",
        "properties": FLOW_WRITABLE | {"id": described(TEXT, "Ignored"), "origin": described(TEXT, "Ignored")},
        "required": ["protocol", "source", "destination"],
        "additionalProperties": False,
        "description": "A null field is treated as absent",
        "examples": [FLOW_EXAMPLE],
    },
    "Flow": record(id=FLOW_ID, origin=ORIGIN, **FLOW_WRITABLE),
    "FlowList": record(
        flows=list_of(ref("Flow")),
        cursor=described(TEXT, "The cursor for the next page; empty on the last page. A short page can still have one"),
        total=described(NUMBER, "Number of records in the table, across all origins and regardless of the filter"),
        matching=maybe(described(NUMBER, "Number of records that match the filter; present with `count` or a sort order")),
    ),
    "FlowCounts": record(
        flows=described(NUMBER, "Number of matching flows; a flow held by several datacenters counts once for each"),
        counts=list_of(
            record(**{name: FLOW_WRITABLE[name] for name in ("tcp_state", "backend", "backend_name")}, flows=NUMBER)
        ),
    ),
    "FlowsWritten": record(
        records=NUMBER,
        index=NUMBER,
        ended=maybe(described(NUMBER, "Number of records whose deadline_ms had already passed")),
        results=maybe(described(list_of(ref("FlowOutcome")), "One result per record, in request order; absent for an unconditional write")),
    ),
    "FlowOutcome": record(applied=described(FLAG, "Whether the record was written"), flow=maybe(ref("Flow"))),
    "FlowsDeleted": record(
        deleted=described(NUMBER, "Number of flows deleted by this request"),
        index=described(NUMBER, "The log index of the deletion; 0 if nothing was deleted"),
        cursor=described(TEXT, "The cursor for the next request; empty when the deletion is complete"),
        looked_at=described(NUMBER, "Number of table rows that this request scanned"),
        places=described(NUMBER, "Total number of table rows"),
    ),
    "FlowsCut": record(
        cut=described(NUMBER, "Number of connections cut by this request"),
        index=described(NUMBER, "The log index of the change; 0 if nothing was cut"),
        gateways=described(NUMBER, "Number of connected gateways; if 0, the records are marked but no connection is closed"),
        cursor=described(TEXT, "The cursor for the next request; empty when the operation is complete"),
    ),
    "FlowDeleted": record(
        deleted=NUMBER, index=NUMBER, elsewhere=maybe(described(TEXT, "Another origin that still has this flow"))
    ),
    "Session": record(session=ID, idle_ms_max=described(NUMBER, "The session expires after being idle for this long")),
    "SessionClosed": record(session=ID),
    "GrpcSwitch": record(enabled=FLAG),
    "Stopping": record(stopping={"const": True}),
    "NewMember": record(
        address=described(TEXT, "An IP address"),
        port=described(PORT, "gRPC"),
        name=maybe(described(TEXT, "The member name; default: its address and port")),
        rest=maybe(described(PORT, "The REST port; 0 or absent if it has none")),
        voter=maybe(described(FLAG, "Add the node as a voter immediately instead of as a learner")),
    ),
    "TransferRequest": record(to=maybe(described(TEXT, "Name, IP:PORT or ID of the new leader; default: the most suitable voter"))),
    "SetTimeRequest": record(
        expected_ms=maybe(described(NUMBER, "The caller's current time; the request is rejected if the node's clock differs by more than a minute"))
    ),
    "TimeChange": record(previous_ms=NUMBER, now_ms=NUMBER),
    "Transferred": record(leader=ID, leader_name=TEXT, leader_endpoint=TEXT),
    "Snapshot": record(
        index=NUMBER,
        term=NUMBER,
        size_bytes=NUMBER,
        digest={"type": "string", "pattern": "^[0-9a-f]{64}$", "description": "BLAKE2b-256 digest of the snapshot file"},
    ),
    "Agents": record(agents=list_of(ref("Agent"))),
    "Agent": record(**AGENT),
    "Links": record(datacenter=described(TEXT, "The local datacenter"), links=list_of(ref("Link"))),
    "Link": record(**LINK),
    "KeyConflicts": record(
        total=described(NUMBER, "Total number of conflicts, which can exceed the number listed"), conflicts=list_of(ref("KeyConflict"))
    ),
    "KeyConflict": record(
        **KEY, seen_ms=described(NUMBER, "Unix time at which this datacenter detected the conflict"), won=ref("KeyWrite"), lost=ref("KeyWrite")
    ),
    "KeyWrite": KEY_WRITE,
    "LinkDone": record(
        index=NUMBER,
        flows=described(NUMBER, "For takeover and forget: the number of flows affected"),
        left=described(NUMBER, "Approximate number of flows remaining; repeat the request until it is 0"),
    ),
    "Empty": record(),
}
