"""The JSON Schema 2020-12 definitions of all request and response bodies. Complete responses set `additionalProperties:
false`, so every new field must also be added here."""

from typing import Final

from rocinante.flows import TcpState
from rocinante.formats.agents import AGENT_API_NAMES, AgentState, AgentView
from rocinante.formats.backends import BackendChanges, BackendState, ServiceStatus
from rocinante.formats.balancers import BalancerGroup
from rocinante.formats.datacenter_links import LinkView, to_camel_case
from rocinante.formats.dataclass_convert import rename_keys
from rocinante.formats.evacuation import MoveAction, TrafficMove
from rocinante.formats.events import ClusterEvent, Incident
from rocinante.formats.failover import FailoverStatus
from rocinante.formats.flow_json import COUNTER_FIELDS, FLAG_NAMES
from rocinante.formats.health import NODE_METRIC_NAMES, Alert, HealthSummary
from rocinante.formats.traffic import TopTalker, TrafficAnomaly, TrafficAnomalyReport, TrafficSummary
from rocinante.server.api.rest.openapi.builders import (
    ADDRESS,
    BOOLEAN,
    ENCODING,
    ID,
    LARGE_UINT,
    LEADER_JSON,
    LOG_LINE_JSON,
    MEMBER_JSON,
    ORIGIN,
    PEER_JSON,
    PORT,
    ROLE,
    STATUS_JSON,
    TEXT,
    UINT,
    Schema,
    field_schemas,
    list_of,
    nullable,
    object_schema,
    optional_field,
    schema_for_type,
    schema_ref,
    with_description,
)
from rocinante.stick_tables import KeyType

KEY_FIELDS: Final[dict[str, Schema]] = {"key": TEXT, "key_encoding": ENCODING}
KEY_VALUE_FIELDS: Final[dict[str, Schema]] = KEY_FIELDS | {
    "value": TEXT,
    "value_encoding": ENCODING,
    "create_revision": with_description(UINT, "The revision at which the key was last created"),
    "mod_revision": with_description(UINT, "The revision of the key's last change"),
    "version": with_description(UINT, "Number of changes since the key was created"),
    "lease": with_description(LARGE_UINT, "The ID of the key's etcd lease; 0 if it has none"),
}
REVISION: Final = with_description(UINT, "The revision of the key-value store")
FLOW_WRITABLE_FIELDS: Final[dict[str, Schema]] = {
    "zone": with_description(PORT, "The zone (VRF or tenant)"),
    "protocol": {
        "anyOf": [{"type": "string"}, {"type": "integer", "minimum": 0, "maximum": 255}],
        "description": "A protocol name such as tcp or udp, or the number if it has no name",
    },
    "source": with_description(schema_ref("Endpoint"), "The initiator"),
    "destination": schema_ref("Endpoint"),
    "reply": optional_field(
        object_schema(
            "The reply direction; present only with NAT",
            source=schema_ref("Endpoint"),
            destination=schema_ref("Endpoint"),
        )
    ),
    "tcp_state": {"type": "string", "enum": list(TcpState.__members__)},
    "flags": list_of({"type": "string", "enum": list(FLAG_NAMES)}),
    "mark": {"type": "integer", "minimum": 0, "maximum": 2**32 - 1, "description": "conntrack's connection mark"},
    "deadline_ms": with_description(LARGE_UINT, "Expiry as Unix time; 0 means no deadline, and 2^64 - 1 means never"),
    "updated_ms": with_description(UINT, "Unix time of the last update"),
    "backend": optional_field(with_description(schema_ref("Endpoint"), "The assigned server")),
    "backend_name": optional_field({"type": "string", "maxLength": 255}),
    **{
        name: with_description(UINT, "Sent to the initiator" if name.endswith("_reply") else "Sent by the initiator")
        for name in COUNTER_FIELDS
    },
    "application_data": optional_field(
        {"type": "string", "contentEncoding": "base64", "description": "Opaque application data; at most 1 KiB"}
    ),
}
FLOW_ID: Final[Schema] = {
    "type": "string",
    "pattern": "^([0-9a-f]{32}|[0-9a-f]{80})$",
    "description": "The flow key in hex",
}
FLOW_EXAMPLE: Final[Schema] = {
    "protocol": "tcp",
    "source": {"address": "192.0.2.1", "port": 41234},
    "destination": {"address": "198.51.100.7", "port": 443},
    "tcp_state": "ESTABLISHED",
    "backend": {"address": "10.0.0.5", "port": 8443},
    "packets_original": 10,
    "bytes_original": 5120,
}
_AGENT_FIELDS: Final = rename_keys(field_schemas(AgentView), AGENT_API_NAMES)
AGENT_FIELDS: Final = _AGENT_FIELDS | {
    "state": with_description(schema_for_type(AgentState), "`silent` after 35 s without a report"),
    "coverage": _AGENT_FIELDS["coverage"] | {"maximum": 1},
    "instance": with_description(ID, "A random ID of the agent process"),
}
LINK_FIELDS: Final = {to_camel_case(name): schema for name, schema in field_schemas(LinkView).items()}
# The skew can be negative.
LINK_FIELDS["clockSkewMs"] = with_description({"type": "integer"}, LINK_FIELDS["clockSkewMs"]["description"])
KEY_WRITE: Final = object_schema(
    datacenter=TEXT,
    written_ms=with_description(UINT, "Unix time of the write, if the clocks were correct; the higher value wins"),
    deleted=BOOLEAN,
    value=with_description(TEXT, "The first 1,024 bytes of the value"),
    value_encoding=ENCODING,
    size=with_description(UINT, "Size of the complete value in bytes"),
)
REMAINING_LIFETIME: Final = with_description(nullable(UINT), "Remaining lifetime; null if the entry never expires")
STICK_RATE: Final[Schema] = object_schema(
    per_period=with_description(UINT, "The current rate per period, as HAProxy would report it"),
    period_ms=UINT,
    age_ms=with_description(UINT, "Time since the start of the current period, when the entry was written"),
    current=with_description(UINT, "The count in the current period, when the entry was written"),
    previous=with_description(UINT, "The count in the previous period, when the entry was written"),
)
STICK_VALUES: Final[Schema] = {
    "type": "object",
    "description": "Values keyed by HAProxy data type name",
    "additionalProperties": {
        "anyOf": [UINT, TEXT, schema_ref("StickRate"), list_of({"anyOf": [UINT, schema_ref("StickRate")]})]
    },
}

# --- cluster health, events and history

_UNIX_TIME: Final = with_description(UINT, "Unix time in milliseconds")
_METRIC_VALUE: Final[Schema] = {"type": ["number", "null"]}
_METRIC_DESCRIPTIONS: Final = {
    "entries_per_second": "Log entries applied",
    "flows_per_second": "Flow records written",
    "keys_per_second": "New revisions of the key-value store",
    "commit_ms": "Median write latency",
    "commit_p99_ms": "Write latency (p99)",
    "processor": "CPU usage of the node's process; 1 is one core",
    "memory_bytes": "Resident memory of the node's process",
    "disk_bytes": "Total size of the file system that holds the data directory",
    "log_bytes": "Size of the Raft log",
    "sync_ms": "Mean duration of a WAL sync",
    "lag_entries": "Committed log entries that the node has not applied yet",
    "link_lag_ms": "The highest replication lag of the links from other datacenters",
}
_NODE_METRICS: Final = object_schema(
    "Metric values; null if unknown",
    **dict.fromkeys(NODE_METRIC_NAMES, _METRIC_VALUE)
    | {name: with_description(_METRIC_VALUE, text) for name, text in _METRIC_DESCRIPTIONS.items()},
)
_TRAFFIC_FIELDS: Final = field_schemas(TrafficSummary) | {
    "carriers": with_description(list_of(schema_ref("Carrier")), "Sorted by number of flows, highest first"),
    "now_ms": _UNIX_TIME,
}
_MONITORING_SCHEMAS: Final[dict[str, Schema]] = {
    "Carrier": schema_for_type(TopTalker),
    "Backends": object_schema(
        **_TRAFFIC_FIELDS,
        first_since_ms=with_description(
            UINT,
            "Unix time since which the first backend has had the most flows; 0 if that began less than a minute ago",
        ),
    ),
    "Services": object_schema(**_TRAFFIC_FIELDS),
    "Change": schema_for_type(TrafficAnomaly),
    "ServiceStatuses": object_schema(
        services=list_of(object_schema(**field_schemas(ServiceStatus))), now_ms=_UNIX_TIME
    ),
    "FailoverStatus": object_schema(**field_schemas(FailoverStatus)),
    "TrafficMove": object_schema(**field_schemas(TrafficMove)),
    "TrafficMoveRequest": object_schema(
        action={"type": "string", "enum": [*MoveAction]},
        place=with_description(TEXT, "The name of a host or datacenter"),
        reason=optional_field(with_description(TEXT, "A note for other operators, of at most 200 characters")),
        owner=optional_field(
            with_description(TEXT, "Refuses the move if the place was evacuated with another owner, or with none")
        ),
        force=optional_field(
            with_description(BOOLEAN, "Begins although the status is not safe, and keeps an unverified evacuation")
        ),
        id=optional_field(
            with_description(TEXT, "Up to 32 letters and digits. A repeated request with it begins no second move")
        ),
    ),
    "ForgetBalancersRequest": object_schema(place=with_description(TEXT, "The name of a host or datacenter")),
    "ForgottenBalancers": object_schema(forgotten=with_description(list_of(TEXT), "Each as SERVICE: BALANCER")),
    "BackendStateRequest": object_schema(
        address=optional_field(with_description(TEXT, "IP:PORT. Either this or `backends` is required")),
        backends=optional_field(
            with_description(
                list_of(TEXT), "At most 100 of IP:PORT, NAME:PORT, or a host without a port for all its backends"
            )
        ),
        state=TEXT | {"enum": [*BackendState]},
        service=optional_field(with_description(TEXT, "By default, each service that has this backend")),
        reason=optional_field(with_description(TEXT, "At most 200 characters")),
        force=optional_field(
            with_description(BOOLEAN, "Accept the last usable backend, and with `service` an unknown address")
        ),
        owner=optional_field(
            with_description(TEXT, "Refuse the change if a state was set with another owner, or with none")
        ),
        deadline_after_ms=optional_field(
            with_description(UINT, "Disable a drained backend after this time; the same value again keeps the deadline")
        ),
        dry_run=optional_field(with_description(BOOLEAN, "Return the result or the error, and change nothing")),
    ),
    "BackendStateChange": object_schema(**field_schemas(BackendChanges)),
    "Changes": object_schema(
        **field_schemas(TrafficAnomalyReport)
        | {
            "changes": with_description(list_of(schema_ref("Change")), "Sorted by size of the change, largest first"),
            "now_ms": _UNIX_TIME,
        }
    ),
    "Concern": schema_for_type(Alert),
    "Headline": object_schema(
        "Health summary of the entire cluster: its nodes, links and agents",
        **field_schemas(HealthSummary)
        | {"concerns": with_description(list_of(schema_ref("Concern")), "Sorted by severity, most severe first")},
    ),
    "Figures": _NODE_METRICS,
    "Event": object_schema(
        **field_schemas(ClusterEvent) | {"node": with_description(TEXT, "The ID of the node that reported the event")}
    ),
    "Incident": schema_for_type(Incident),
    "Events": object_schema(
        events=with_description(list_of(schema_ref("Event")), "The events, oldest first"),
        incidents=with_description(
            list_of(schema_ref("Incident")), "Sorted by last change, with ongoing incidents last"
        ),
        now_ms=_UNIX_TIME,
    ),
    "History": object_schema(
        first_ms=with_description(UINT, "Unix time of the first data point"),
        step_ms=with_description(UINT, "Time between data points"),
        count=with_description(UINT, "Number of data points per metric"),
        now_ms=_UNIX_TIME,
        nodes=list_of(
            object_schema(
                id=TEXT,
                name=TEXT,
                figures={
                    "type": "object",
                    "additionalProperties": list_of(_METRIC_VALUE),
                    "description": "The data points of each metric, oldest first; null if unknown",
                },
            )
        ),
    ),
}

# --- all schemas, by name

SCHEMAS: Final[dict[str, Schema]] = {
    **_MONITORING_SCHEMAS,
    "StickRate": STICK_RATE,
    "StickTables": object_schema(
        tables=list_of(
            object_schema(
                table=with_description(TEXT, "The table name"),
                key_type={"type": "string", "enum": [kind.name.lower() for kind in KeyType]},
                key_bytes=with_description(UINT, "Maximum key length"),
                expire_ms=with_description(UINT, "Lifetime of an entry after its last use; 0 if entries never expire"),
                columns=list_of(
                    object_schema(
                        name=TEXT,
                        items=optional_field(with_description(UINT, "For an array, its length")),
                        period_ms=optional_field(with_description(UINT, "For a rate, its period")),
                    )
                ),
                source=with_description(TEXT, "The load balancer that owns the table; empty if all share it"),
                entries=UINT,
                size_bytes=with_description(UINT, "Approximate size of the entries in memory"),
                written_ms=with_description(UINT, "Unix time of the last write"),
            )
        )
    ),
    "StickEntries": object_schema(
        entries=list_of(schema_ref("StickEntry")),
        cursor=with_description(TEXT, "The cursor for the next page; empty on the last page"),
    ),
    "StickEntry": object_schema(
        table=TEXT,
        key=TEXT,
        source=optional_field(
            with_description(TEXT, "The load balancer that wrote the entry, if each keeps its own counters")
        ),
        sources=optional_field(with_description(list_of(TEXT), "For a sum: the sources whose entries are included")),
        left_ms=REMAINING_LIFETIME,
        written_ms=with_description(UINT, "Unix time of the last write"),
        values=STICK_VALUES,
        data=optional_field(with_description(TEXT, "For an entry that cannot be decoded: its raw bytes in hex")),
        problem=optional_field(with_description(TEXT, "For an entry that cannot be decoded: the reason")),
    ),
    "Limited": object_schema(
        limited=list_of(
            object_schema(
                name=with_description(
                    TEXT, "The name of the rate limit: its domain and rule, or the name that an application assigned"
                ),
                key=with_description(TEXT, "The limited key, with secrets redacted"),
                limit=with_description(UINT, "Units allowed per window"),
                window_s=UINT,
                resets_ms=with_description(UINT, "Time until the current window ends"),
                refused=with_description(UINT, "Requests rejected in the current window"),
                per_second={"type": "number", "minimum": 0, "description": "Units rejected per second"},
                front_ends=list_of(
                    object_schema(name=TEXT, refused=with_description(UINT, "Units that this front end rejected"))
                ),
            )
        )
    ),
    "LimitCleared": object_schema(given_back=with_description(UINT, "Units of used quota that were restored")),
    "StickCleared": object_schema(
        cleared=with_description(UINT, "Number of entries cleared"),
        index=with_description(UINT, "The log index of the change"),
        cursor=optional_field(
            with_description(TEXT, "When clearing by server: repeat the request with this cursor until it is empty")
        ),
    ),
    "Error": object_schema(
        error=object_schema(
            code=with_description(TEXT, "The name of the gRPC status code"),
            message=with_description(TEXT, "A human-readable message; starts with the name of the invalid field"),
            leader=optional_field(with_description(TEXT, "IP:PORT of the leader, if relevant")),
        )
    ),
    "Endpoint": {
        "type": "object",
        "properties": {"address": ADDRESS, "port": PORT},
        "required": ["address"],
        "additionalProperties": False,
        "description": "Requests can also use the string form ADDRESS:PORT or [ADDRESS]:PORT",
    },
    "Peer": object_schema(**MEMBER_JSON.properties, **PEER_JSON.properties),
    "Status": object_schema(
        **STATUS_JSON.properties,
        headline=schema_ref("Headline"),
        figures={
            "type": "object",
            "additionalProperties": schema_ref("Figures"),
            "description": "Metrics of this node and of each peer that reports them, keyed by node ID",
        },
        now_ms=with_description(UINT, "The cluster time, as Unix time"),
    ),
    "Caller": object_schema(
        name=with_description(
            TEXT, "The caller's name in the access file, or the number of its token in the token file"
        ),
        shown_by=with_description(
            TEXT, "How the caller authenticated: `token`, `certificate`, `nothing` or `not asked`"
        ),
        rights=with_description(list_of(TEXT), "The caller's permissions, in the syntax of the access file"),
        may=with_description(
            object_schema(
                **dict.fromkeys(
                    (
                        "admin",
                        "write_flows",
                        "write_sessions",
                        "write_backends",
                        "write_keys",
                        "write_sticks",
                        "failover",
                    ),
                    BOOLEAN,
                )
            ),
            "Whether the caller has each permission, at least for a subset of the data",
        ),
        backend_services=optional_field(
            with_description(list_of(TEXT), "The services to which `write_backends` is limited; absent if it is not")
        ),
    ),
    "Login": object_schema(token=TEXT),
    "LoggedIn": object_schema(name=TEXT),
    "Leader": object_schema(**LEADER_JSON.properties, term=with_description(UINT, "The current Raft term")),
    "Role": object_schema(role=ROLE, term=with_description(UINT, "The current Raft term"), not_ready_reason=TEXT),
    "Peers": object_schema(peers=list_of(schema_ref("Peer"))),
    "Applied": object_schema(index=with_description(UINT, "The last log index applied on this node")),
    "Members": object_schema(
        members=list_of(object_schema(**MEMBER_JSON.properties, leader=BOOLEAN)),
        changing=with_description(BOOLEAN, "Whether a membership change is in progress"),
    ),
    "Size": object_schema(
        size=with_description(UINT, "Number of nodes in the cluster, including this one"),
        voters=UINT,
        learners=UINT,
        quorum=with_description(UINT, "Number of voters that form a majority"),
        connected=with_description(UINT, "Number of nodes that this one is connected to, including itself"),
        log_entries=UINT,
        log_bytes=with_description(UINT, "Size of this node's Raft log"),
        keys=UINT,
        flows=UINT,
    ),
    "Log": object_schema(
        "Log entries, oldest first",
        entries=list_of(schema_ref("LogLine")),
        first_index=with_description(UINT, "The oldest log index that has not been compacted"),
        last_index=with_description(UINT, "The index of the newest entry in this node's log"),
        commit=with_description(UINT, "The last log index that this node knows to be committed"),
    ),
    "LogLine": object_schema(**LOG_LINE_JSON.properties),
    "KeyValue": object_schema(**KEY_VALUE_FIELDS),
    "Key": object_schema(**{name: schema for name, schema in KEY_VALUE_FIELDS.items() if not name.startswith("value")}),
    "KeyFound": object_schema(**KEY_VALUE_FIELDS, revision=REVISION),
    "KeyWritten": object_schema(**KEY_FIELDS, revision=with_description(UINT, "The key's new mod_revision")),
    "KeyDeleted": object_schema(**KEY_FIELDS, deleted=UINT, revision=REVISION),
    "KeyFolder": object_schema(
        prefix=with_description(TEXT, "The common prefix of the keys in the folder"),
        prefix_encoding=ENCODING,
        keys=with_description(UINT, "Number of keys in the folder"),
    ),
    "KeyList": object_schema(
        keys=list_of({"anyOf": [schema_ref("KeyValue"), schema_ref("Key")]}),
        folders=with_description(list_of(schema_ref("KeyFolder")), "The folders; listed only with `delimiter`"),
        remaining=with_description(UINT, "Number of keys after this page"),
        cursor=with_description(TEXT, "The cursor for the next page; empty on the last page"),
        revision=REVISION,
    ),
    "FlowInput": {
        "type": "object",
        "properties": FLOW_WRITABLE_FIELDS
        | {"id": with_description(TEXT, "Ignored"), "origin": with_description(TEXT, "Ignored")},
        "required": ["protocol", "source", "destination"],
        "additionalProperties": False,
        "description": "A null field is treated as absent",
        "examples": [FLOW_EXAMPLE],
    },
    "Flow": object_schema(id=FLOW_ID, origin=ORIGIN, **FLOW_WRITABLE_FIELDS),
    "FlowList": object_schema(
        flows=list_of(schema_ref("Flow")),
        cursor=with_description(
            TEXT, "The cursor for the next page; empty on the last page. A short page can still have one"
        ),
        total=with_description(
            UINT, "Number of records in the table, across all origins. Status records count only with `zone=64999`"
        ),
        matching=optional_field(
            with_description(UINT, "Number of records that match the filter; present with `count` or a sort order")
        ),
    ),
    "FlowCounts": object_schema(
        flows=with_description(
            UINT, "Number of matching flows; a flow held by several datacenters counts once for each"
        ),
        counts=list_of(
            object_schema(
                **{name: FLOW_WRITABLE_FIELDS[name] for name in ("tcp_state", "backend", "backend_name")}, flows=UINT
            )
        ),
    ),
    "FlowsWritten": object_schema(
        records=UINT,
        index=with_description(UINT, "The log index of the change"),
        ended=optional_field(with_description(UINT, "Number of records whose deadline_ms had already passed")),
        results=optional_field(
            with_description(
                list_of(schema_ref("FlowOutcome")),
                "One result per record, in request order; absent for an unconditional write",
            )
        ),
    ),
    "FlowOutcome": object_schema(
        applied=with_description(BOOLEAN, "Whether the record was written"), flow=optional_field(schema_ref("Flow"))
    ),
    "FlowsDeleted": object_schema(
        deleted=with_description(UINT, "Number of flows deleted by this request"),
        index=with_description(UINT, "The log index of the deletion; 0 if nothing was deleted"),
        cursor=with_description(TEXT, "The cursor for the next request; empty when the deletion is complete"),
        looked_at=with_description(UINT, "Number of table rows that this request scanned"),
        places=with_description(UINT, "Total number of table rows"),
    ),
    "FlowsCut": object_schema(
        cut=with_description(UINT, "Number of connections cut by this request"),
        index=with_description(UINT, "The log index of the change; 0 if nothing was cut"),
        gateways=with_description(
            UINT, "Number of connected gateways; if 0, the records are marked but no connection is closed"
        ),
        cursor=with_description(TEXT, "The cursor for the next request; empty when the operation is complete"),
    ),
    "FlowDeleted": object_schema(
        deleted=UINT,
        index=with_description(UINT, "The log index of the change"),
        elsewhere=optional_field(with_description(TEXT, "Another origin that still has this flow")),
    ),
    "Session": object_schema(
        session=ID, idle_ms_max=with_description(UINT, "The session expires after being idle for this long")
    ),
    "SessionClosed": object_schema(session=ID),
    "GrpcSwitch": object_schema(enabled=BOOLEAN),
    "Stopping": object_schema(stopping={"const": True}),
    "NewMember": object_schema(
        address=with_description(TEXT, "An IP address"),
        port=with_description(PORT, "gRPC"),
        name=optional_field(with_description(TEXT, "The member name; default: its address and port")),
        rest=optional_field(with_description(PORT, "The REST port; 0 or absent if it has none")),
        voter=optional_field(with_description(BOOLEAN, "Add the node as a voter immediately instead of as a learner")),
    ),
    "TransferRequest": object_schema(
        to=optional_field(
            with_description(TEXT, "Name, IP:PORT or ID of the new leader; default: the most suitable voter")
        )
    ),
    "SetTimeRequest": object_schema(
        expected_ms=optional_field(
            with_description(
                UINT,
                "The caller's current time; the request is rejected if the node's clock differs by more than a minute",
            )
        )
    ),
    "TimeChange": object_schema(
        previous_ms=with_description(UINT, "The previous cluster time, as Unix time"),
        now_ms=with_description(UINT, "The new cluster time, as Unix time"),
    ),
    "FinalizedUpgrade": object_schema(cluster_version=UINT),
    "Transferred": object_schema(leader=ID, leader_name=TEXT, leader_endpoint=TEXT),
    "Snapshot": object_schema(
        index=with_description(UINT, "The last log index that the snapshot covers"),
        term=with_description(UINT, "The Raft term of that entry"),
        size_bytes=UINT,
        digest={
            "type": "string",
            "pattern": "^[0-9a-f]{64}$",
            "description": "BLAKE2b-256 digest of the snapshot file",
        },
    ),
    "Agents": object_schema(agents=list_of(schema_ref("Agent"))),
    "AgentSummary": object_schema(
        agents=with_description(list_of(schema_ref("Agent")), "All agents except balancers"),
        groups=list_of(schema_for_type(BalancerGroup)),
        balancers=with_description(list_of(schema_ref("Agent")), "The first selected balancers, worst first"),
        matches=with_description(schema_for_type(int), "The number of selected balancers"),
    ),
    "Agent": object_schema(**AGENT_FIELDS),
    "Links": object_schema(
        datacenter=with_description(TEXT, "The local datacenter"), links=list_of(schema_ref("Link"))
    ),
    "Link": object_schema(**LINK_FIELDS),
    "KeyConflicts": object_schema(
        total=with_description(UINT, "Total number of conflicts, which can exceed the number listed"),
        conflicts=list_of(schema_ref("KeyConflict")),
    ),
    "KeyConflict": object_schema(
        **KEY_FIELDS,
        seen_ms=with_description(UINT, "Unix time at which this datacenter detected the conflict"),
        won=schema_ref("KeyWrite"),
        lost=schema_ref("KeyWrite"),
    ),
    "KeyWrite": KEY_WRITE,
    "LinkDone": object_schema(
        index=with_description(UINT, "The log index of the change"),
        flows=with_description(UINT, "For takeover and forget: the number of flows affected"),
        left=with_description(UINT, "Approximate number of flows remaining; repeat the request until it is 0"),
    ),
    "Empty": object_schema(),
}
