"""The schemas of all bodies (JSON Schema 2020-12). Complete answers have `additionalProperties: false`, so a new field
has to be added here, too."""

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
    "version": described(NUMBER, "Changes since the key was made"),
    "lease": described(LARGE, "0: none"),
}
REVISION: Final = described(NUMBER, "The store's revision")
FLOW_WRITABLE: Final[dict[str, Schema]] = {
    "zone": described(PORT, "VRF or tenant"),
    "protocol": {
        "anyOf": [{"type": "string"}, {"type": "integer", "minimum": 0, "maximum": 255}],
        "description": "A name such as tcp or udp, or the number where it has none",
    },
    "source": ref("Endpoint"),
    "destination": ref("Endpoint"),
    "reply": maybe(record("Only with NAT", source=ref("Endpoint"), destination=ref("Endpoint"))),
    "tcp_state": {"type": "string", "enum": list(TcpState.__members__)},
    "flags": list_of({"type": "string", "enum": list(FLAG_NAMES)}),
    "mark": {"type": "integer", "minimum": 0, "maximum": 2**32 - 1},
    "deadline_ms": described(LARGE, "Unix time; 0: none, 2^64 - 1: never"),
    "updated_ms": described(NUMBER, "Unix time"),
    "backend": maybe(ref("Endpoint")),
    "backend_name": maybe({"type": "string", "maxLength": 255}),
    **dict.fromkeys(COUNTERS, NUMBER),
    "application_data": maybe({"type": "string", "contentEncoding": "base64", "description": "Opaque; at most 1 KiB"}),
}
FLOW_ID: Final[Schema] = {"type": "string", "pattern": "^([0-9a-f]{32}|[0-9a-f]{80})$", "description": "The key in hex"}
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
    "instance": described(ID, "A random number of its process"),
}
LINK: Final = {camel_case(name): schema for name, schema in fields_of(LinkView).items()}
LINK["clockSkewMs"] = described({"type": "integer"}, LINK["clockSkewMs"]["description"])  # it can be negative
KEY_WRITE: Final = record(
    datacenter=TEXT,
    written_ms=described(NUMBER, "Unix time, where the clocks were right; the greater one wins"),
    deleted=FLAG,
    value=described(TEXT, "The first 1,024 bytes"),
    value_encoding=ENCODING,
    size=described(NUMBER, "Of the whole value, in bytes"),
)
LEFT: Final = described(nullable(NUMBER), "How long it still lives; null: for ever")
RATE: Final[Schema] = record(
    per_period=described(NUMBER, "How often it happened in a period, as HAProxy says it now"),
    period_ms=NUMBER,
    age_ms=described(NUMBER, "When it was written: since the present period had begun, …"),
    current=described(NUMBER, "… what was counted in it, …"),
    previous=described(NUMBER, "… and in the one before"),
)
VALUES: Final[Schema] = {
    "type": "object",
    "description": "By HAProxy's names of the data types",
    "additionalProperties": {"anyOf": [NUMBER, TEXT, ref("StickRate"), list_of({"anyOf": [NUMBER, ref("StickRate")]})]},
}

# --- the health of the cluster, its events and its history

_UNIX: Final = described(NUMBER, "Unix time")
_FIGURE: Final[Schema] = {"type": ["number", "null"]}
_FIGURES: Final = record("null: not known", **dict.fromkeys(FIGURE_NAMES, _FIGURE))
_TRAFFIC: Final = fields_of(TrafficView) | {
    "carriers": described(list_of(ref("Carrier")), "The ones with the most flows come first"),
    "now_ms": _UNIX,
}
_MONITORING: Final[dict[str, Schema]] = {
    "Carrier": schema_of(Carrier),
    "Backends": record(**_TRAFFIC, first_since_ms=described(NUMBER, "Since when the first has most; 0: just now")),
    "Services": record(**_TRAFFIC),
    "Change": schema_of(Change),
    "Changes": record(
        **fields_of(ChangesView)
        | {"changes": described(list_of(ref("Change")), "The largest comes first"), "now_ms": _UNIX}
    ),
    "Concern": schema_of(Concern),
    "Headline": record(
        "The state of the whole cluster: its nodes, links and agents",
        **fields_of(Headline) | {"concerns": described(list_of(ref("Concern")), "The worst comes first")},
    ),
    "Figures": _FIGURES,
    "Event": record(**fields_of(Event) | {"node": TEXT}),
    "Incident": schema_of(Incident),
    "Events": record(
        events=described(list_of(ref("Event")), "Oldest first"),
        incidents=described(list_of(ref("Incident")), "By their last change; those that last are at the end"),
        now_ms=_UNIX,
    ),
    "History": record(
        first_ms=described(NUMBER, "Unix time of the first value"),
        step_ms=NUMBER,
        count=described(NUMBER, "Values of each figure"),
        now_ms=_UNIX,
        nodes=list_of(record(id=TEXT, name=TEXT, figures={"type": "object", "additionalProperties": list_of(_FIGURE)})),
    ),
}

# --- all of them

SCHEMAS: Final[dict[str, Schema]] = {
    **_MONITORING,
    "StickRate": RATE,
    "StickTables": record(
        tables=list_of(
            record(
                table=described(TEXT, "Its name"),
                key_type={"type": "string", "enum": [kind.name.lower() for kind in KeyType]},
                key_bytes=described(NUMBER, "The longest key"),
                expire_ms=described(NUMBER, "How long an entry lives after its last use; 0: for ever"),
                columns=list_of(record(name=TEXT, items=maybe(NUMBER), period_ms=maybe(NUMBER))),
                source=described(TEXT, "Whose it is; empty: all load balancers share it"),
                entries=NUMBER,
                size_bytes=NUMBER,
                written_ms=described(NUMBER, "The last write, unix time"),
            )
        )
    ),
    "StickEntries": record(entries=list_of(ref("StickEntry")), cursor=TEXT),
    "StickEntry": record(
        table=TEXT,
        key=TEXT,
        source=maybe(described(TEXT, "Who wrote it, where each load balancer counts for itself")),
        sources=maybe(described(list_of(TEXT), "Of a sum: whose entries are in it")),
        left_ms=LEFT,
        written_ms=NUMBER,
        values=VALUES,
        data=maybe(described(TEXT, "Of an entry that cannot be read: its bytes in hex, and …")),
        problem=maybe(described(TEXT, "… why")),
    ),
    "Limited": record(
        limited=list_of(
            record(
                name=described(TEXT, "The limit: its domain and rule, or the name that a program gave it"),
                key=TEXT,
                limit=NUMBER,
                window_s=NUMBER,
                resets_ms=described(NUMBER, "Until the window ends"),
                refused=described(NUMBER, "Requests that were refused in this window"),
                per_second={"type": "number", "minimum": 0},
                front_ends=list_of(record(name=TEXT, refused=NUMBER)),
            )
        )
    ),
    "LimitCleared": record(given_back=described(NUMBER, "Units that were used up")),
    "StickCleared": record(
        cleared=described(NUMBER, "Entries that were there"),
        index=NUMBER,
        cursor=maybe(described(TEXT, "Of what sticks to a server: ask again with it, until it is empty")),
    ),
    "Error": record(
        error=record(
            code=described(TEXT, "gRPC's name of the error"),
            message=described(TEXT, "For a person; begins with the name of the field at fault"),
            leader=maybe(described(TEXT, "IP:PORT of the leader, where that helps")),
        )
    ),
    "Endpoint": {
        "type": "object",
        "properties": {"address": ADDRESS, "port": PORT},
        "required": ["address"],
        "additionalProperties": False,
        "description": "In what is written, the text ADDRESS:PORT ([ADDRESS]:PORT) will do as well",
    },
    "Peer": record(**MEMBER.properties, **PEER.properties),
    "Status": record(
        **STATUS.properties,
        headline=ref("Headline"),
        figures={
            "type": "object",
            "additionalProperties": ref("Figures"),
            "description": "Of this node, and of each peer that tells them, by id",
        },
        now_ms=described(NUMBER, "The cluster's time, unix"),
    ),
    "Caller": record(
        name=described(TEXT, "In the access file, or which token of the token file"),
        shown_by=described(TEXT, "token, certificate, nothing, or not asked"),
        rights=list_of(TEXT),
        may=described(
            record(**dict.fromkeys(("admin", "write_flows", "write_keys", "write_sticks"), FLAG)),
            "Whether there is a door at all: it may be open for a part only",
        ),
    ),
    "Login": record(token=TEXT),
    "LoggedIn": record(name=TEXT),
    "Leader": record(**LEADER.properties, term=NUMBER),
    "Role": record(role=ROLE, term=NUMBER, not_ready_reason=TEXT),
    "Peers": record(peers=list_of(ref("Peer"))),
    "Applied": record(index=described(NUMBER, "The last log index that is applied on this node")),
    "Members": record(members=list_of(record(**MEMBER.properties, leader=FLAG)), changing=FLAG),
    "Size": record(
        size=described(NUMBER, "Nodes of the cluster, this one included"),
        voters=NUMBER,
        learners=NUMBER,
        quorum=NUMBER,
        connected=described(NUMBER, "Nodes that this one is connected to, and itself"),
        log_entries=NUMBER,
        log_bytes=NUMBER,
        keys=NUMBER,
        flows=NUMBER,
    ),
    "Log": record(
        "Oldest first", entries=list_of(ref("LogLine")), first_index=NUMBER, last_index=NUMBER, commit=NUMBER
    ),
    "LogLine": record(**LOG_LINE.properties),
    "KeyValue": record(**KEY_VALUE),
    "Key": record(**{name: schema for name, schema in KEY_VALUE.items() if not name.startswith("value")}),
    "KeyFound": record(**KEY_VALUE, revision=REVISION),
    "KeyWritten": record(**KEY, revision=described(NUMBER, "The key's new mod_revision")),
    "KeyDeleted": record(**KEY, deleted=NUMBER, revision=REVISION),
    "KeyFolder": record(
        prefix=described(TEXT, "What its keys begin with"),
        prefix_encoding=ENCODING,
        keys=described(NUMBER, "Keys in it"),
    ),
    "KeyList": record(
        keys=list_of({"anyOf": [ref("KeyValue"), ref("Key")]}),
        folders=described(list_of(ref("KeyFolder")), "With `delimiter`"),
        remaining=described(NUMBER, "Keys behind this page"),
        cursor=described(TEXT, "For the next page; empty: that was all"),
        revision=REVISION,
    ),
    "FlowInput": {
        "type": "object",
        "properties": FLOW_WRITABLE | {"id": described(TEXT, "Ignored"), "origin": described(TEXT, "Ignored")},
        "required": ["protocol", "source", "destination"],
        "additionalProperties": False,
        "description": "A field that is null counts as left out",
        "examples": [FLOW_EXAMPLE],
    },
    "Flow": record(id=FLOW_ID, origin=ORIGIN, **FLOW_WRITABLE),
    "FlowList": record(
        flows=list_of(ref("Flow")),
        cursor=described(TEXT, "For the next page; empty: that was all. A short page may have one"),
        total=described(NUMBER, "Records in the table, of all origins, whatever the filter"),
        matching=maybe(described(NUMBER, "Records that the filter means; with `count`, and in an order")),
    ),
    "FlowCounts": record(
        flows=described(NUMBER, "All that match; one that several datacenters have counts for each"),
        counts=list_of(
            record(**{name: FLOW_WRITABLE[name] for name in ("tcp_state", "backend", "backend_name")}, flows=NUMBER)
        ),
    ),
    "FlowsWritten": record(
        records=NUMBER,
        index=NUMBER,
        ended=maybe(described(NUMBER, "Those whose deadline_ms was past already")),
        results=maybe(described(list_of(ref("FlowOutcome")), "In the request's order; not for a plain put")),
    ),
    "FlowOutcome": record(applied=described(FLAG, "The record was written"), flow=maybe(ref("Flow"))),
    "FlowsDeleted": record(
        deleted=described(NUMBER, "By this request"),
        index=described(NUMBER, "0 where nothing was deleted"),
        cursor=described(TEXT, "For the next request; empty: that was all"),
        looked_at=described(NUMBER, "Places of the table that this request went through …"),
        places=described(NUMBER, "… of so many there are"),
    ),
    "FlowsCut": record(
        cut=described(NUMBER, "By this request"),
        index=described(NUMBER, "0 where nothing was cut off"),
        gateways=described(NUMBER, "Connected gateways; with 0, the records are marked but no connection is closed"),
        cursor=described(TEXT, "For the next request; empty: that was all"),
    ),
    "FlowDeleted": record(
        deleted=NUMBER, index=NUMBER, elsewhere=maybe(described(TEXT, "Another origin that still has this flow"))
    ),
    "Session": record(session=ID, idle_ms_max=described(NUMBER, "It ends when unused for so long")),
    "SessionClosed": record(session=ID),
    "GrpcSwitch": record(enabled=FLAG),
    "Stopping": record(stopping={"const": True}),
    "NewMember": record(
        address=described(TEXT, "An IP address"),
        port=described(PORT, "gRPC"),
        name=maybe(described(TEXT, "Absent: its address and port")),
        rest=maybe(described(PORT, "0 or absent: none")),
        voter=maybe(described(FLAG, "At once, not a learner first")),
    ),
    "TransferRequest": record(to=maybe(described(TEXT, "Name, IP:PORT or id; absent: the best of the voters"))),
    "SetTimeRequest": record(
        expected_ms=maybe(described(NUMBER, "The caller's clock; refused if the node's differs by more than a minute"))
    ),
    "TimeChange": record(previous_ms=NUMBER, now_ms=NUMBER),
    "Transferred": record(leader=ID, leader_name=TEXT, leader_endpoint=TEXT),
    "Snapshot": record(
        index=NUMBER,
        term=NUMBER,
        size_bytes=NUMBER,
        digest={"type": "string", "pattern": "^[0-9a-f]{64}$", "description": "BLAKE2b-256 of the file"},
    ),
    "Agents": record(agents=list_of(ref("Agent"))),
    "Agent": record(**AGENT),
    "Links": record(datacenter=described(TEXT, "This one"), links=list_of(ref("Link"))),
    "Link": record(**LINK),
    "KeyConflicts": record(
        total=described(NUMBER, "More than are listed, once there were too many"), conflicts=list_of(ref("KeyConflict"))
    ),
    "KeyConflict": record(
        **KEY, seen_ms=described(NUMBER, "When it was found here, unix time"), won=ref("KeyWrite"), lost=ref("KeyWrite")
    ),
    "KeyWrite": KEY_WRITE,
    "LinkDone": record(
        index=NUMBER,
        flows=described(NUMBER, "takeover, forget: how many"),
        left=described(NUMBER, "About so many are left: call again until it is 0"),
    ),
    "Empty": record(),
}
