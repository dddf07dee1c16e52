"""Helpers for building JSON Schema 2020-12 schemas, and the JSON representations of a node's status, members and log
entries, each with its schema."""

from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from operator import attrgetter
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

from rocinante.coded_text import get_code
from rocinante.identity import format_endpoint, format_id
from rocinante.server.interfaces import ClusterMember, NodeStatus, ObservedPeerStatus
from rocinante.version import PROTOCOL_VERSION, __version__

Schema = dict[str, Any]

TEXT: Final[Schema] = {"type": "string"}
BOOLEAN: Final[Schema] = {"type": "boolean"}
UINT: Final[Schema] = {"type": "integer", "minimum": 0}
LARGE_UINT: Final[Schema] = {"anyOf": [UINT, {"type": "string", "pattern": "^[0-9]{1,20}$"}]}
"""The schema of a 64-bit integer. Values above 2^53, which JavaScript cannot represent exactly, are strings."""
ID: Final[Schema] = {"type": "string", "pattern": "^[0-9a-f]{16}$", "description": "An unsigned 64-bit number in hex"}
PORT: Final[Schema] = {"type": "integer", "minimum": 0, "maximum": 65535}
ROLE: Final[Schema] = {"type": "string", "enum": ["not_ready", "follower", "candidate", "leader"]}
ENCODING: Final[Schema] = {
    "type": "string",
    "enum": ["utf-8", "base64"],
    "description": "The encoding of the corresponding field; base64 for binary data",
}
ORIGIN: Final[Schema] = {"type": "string", "maxLength": 63, "description": "The datacenter that owns the record"}
METRIC_VALUE: Final[Schema] = {"type": "number", "minimum": 0}
_SCHEMA_BY_TYPE: Final[dict[Any, Schema]] = {str: TEXT, bool: BOOLEAN, int: UINT, float: METRIC_VALUE}
ADDRESS: Final[Schema] = {"type": "string", "description": "An IP address"}


def nullable(schema: Schema) -> Schema:
    return schema | {"type": [schema["type"], "null"]}


def with_description(schema: Schema, description: str) -> Schema:
    return schema | {"description": description}


def schema_ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def list_of(items: Schema) -> Schema:
    return {"type": "array", "items": items}


class _OptionalSchema(Schema):
    """A marker type for the schema of an optional field."""


def optional_field(schema: Schema) -> Schema:
    return _OptionalSchema(schema)


def object_schema(description: str = "", /, **fields: Schema) -> Schema:
    """Returns the schema of an object with exactly these fields. All are required except those wrapped in
    `optional_field`."""
    required = [name for name, schema in fields.items() if not isinstance(schema, _OptionalSchema)]
    schema: Schema = {"type": "object", "properties": fields, "required": required, "additionalProperties": False}
    return schema | {"description": description} if description else schema


def schema_for_type(python_type: Any) -> Schema:
    """Derives the JSON schema of a Python type. A dataclass (see `formats/`) becomes an object schema."""
    origin, arguments = get_origin(python_type), get_args(python_type)
    if origin is Annotated:
        return with_description(schema_for_type(arguments[0]), arguments[1])
    if origin is tuple:
        return list_of(schema_for_type(arguments[0]))
    if origin is Mapping:
        return {"type": "object", "additionalProperties": schema_for_type(arguments[1])}
    if type(None) in arguments:
        return nullable(schema_for_type(arguments[0]))
    if is_dataclass(python_type):
        return object_schema(**field_schemas(python_type))
    return _SCHEMA_BY_TYPE.get(python_type) or {"type": "string", "enum": [*python_type]}


def field_schemas(python_type: Any) -> dict[str, Schema]:
    """Returns the schema of each field of a dataclass, by field name."""
    return {name: schema_for_type(hint) for name, hint in get_type_hints(python_type, include_extras=True).items()}


class JsonSerializer:
    """Converts an object to JSON and provides the matching schema, from a single table of fields. A field is read from
    the attribute of the same name unless its schema is paired with a getter."""

    def __init__(self, fields: Mapping[str, Schema | tuple[Schema, Callable[[Any], Any]]]) -> None:
        self.fields = {
            name: entry if isinstance(entry, tuple) else (entry, attrgetter(name)) for name, entry in fields.items()
        }

    @property
    def properties(self) -> dict[str, Schema]:
        return {name: schema for name, (schema, _) in self.fields.items()}

    def __call__(self, value: Any) -> dict[str, Any]:
        return {name: getter(value) for name, (_, getter) in self.fields.items()}


MEMBER_JSON: Final = JsonSerializer(
    {
        "id": (ID, lambda member: format_id(member.id)),
        "name": TEXT,
        "endpoint": with_description(TEXT, "IP:PORT"),
        "address": ADDRESS,
        "port": with_description(PORT, "The gRPC port"),
        "rest": with_description(PORT, "The REST port; 0 if it has none"),
        "learner": with_description(BOOLEAN, "Whether it receives the log without voting"),
    }
)
PEER_JSON: Final = JsonSerializer(
    {
        "connected": BOOLEAN,
        "heard_ms": {
            "type": "integer",
            "minimum": -1,
            "description": "Time since the peer's last message; -1 if none was received",
        },
        "state": with_description(
            TEXT, "The leader's replication state for the peer (probe, replicate or snapshot); empty on other nodes"
        ),
        "match": with_description(
            UINT, "The last log index known to be replicated to the peer; 0 unless this node is the leader"
        ),
        "lag": with_description(
            UINT,
            "Number of entries by which the peer lags behind the leader (as seen by the leader) or this "
            "node's commit index",
        ),
        "role": with_description(TEXT, "The role that the peer last reported; empty if it has not reported yet"),
        "term": with_description(UINT, "The Raft term that the peer last reported; 0 before its first report"),
        "commit": with_description(UINT, "The last committed log index that the peer reported"),
        "applied": with_description(UINT, "The last applied log index that the peer reported"),
        "version": with_description(TEXT, "The peer's release; empty before its first report"),
    }
)


def _leader_getter(name: str) -> Any:
    """Returns a getter that reads the leader's field `name` from a node status. The getter returns None if no leader is
    known."""

    def get_leader_field(status: NodeStatus) -> Any:
        member = status.leader_member()
        return member and (format_id(member.id) if name == "id" else getattr(member, name))

    return get_leader_field


LEADER_JSON: Final = JsonSerializer(
    {
        "leader": (with_description(nullable(ID), "The leader's ID; null if no leader is known"), _leader_getter("id")),
        "leader_name": (nullable(TEXT), _leader_getter("name")),
        "leader_endpoint": (
            with_description(nullable(TEXT), "IP:PORT of the leader's gRPC interface"),
            _leader_getter("endpoint"),
        ),
        "leader_rest": (
            with_description(nullable(PORT), "The port of the leader's REST interface"),
            _leader_getter("rest"),
        ),
    }
)
STATUS_JSON: Final = JsonSerializer(
    {
        "id": (ID, lambda status: format_id(status.id)),
        "name": TEXT,
        "endpoint": (with_description(TEXT, "IP:PORT"), lambda status: format_endpoint(status.address, status.port)),
        "address": ADDRESS,
        "port": with_description(PORT, "The gRPC port"),
        "rest": with_description(PORT, "The REST port"),
        "role": ROLE,
        "ready": (
            with_description(BOOLEAN, "Whether `role` is other than `not_ready`; `/readyz` checks more"),
            lambda status: status.role != "not_ready",
        ),
        "not_ready_reason": with_description(
            TEXT, "Why the node rejects requests, for people; empty if it accepts them"
        ),
        "not_ready_code": (
            with_description(TEXT, "Its code: `starting`, `stopping`, `disabled`, `removed`, or that of an alarm"),
            lambda status: get_code(status.not_ready_reason),
        ),
        "grpc_enabled": with_description(BOOLEAN, "False while an operator has disabled the node's gRPC interface"),
        "term": with_description(UINT, "The current Raft term"),
        **LEADER_JSON.fields,
        "commit": with_description(UINT, "The last log index that this node knows to be committed"),
        "applied": with_description(UINT, "The last log index that this node has applied"),
        "last_index": with_description(UINT, "The index of the newest entry in this node's log, committed or not"),
        "first_index": with_description(UINT, "The oldest log index that has not been compacted"),
        "snapshot_index": with_description(UINT, "The last log index that the latest snapshot covers"),
        "revision": with_description(UINT, "The current revision of the key-value store"),
        "keys": UINT,
        "flows": with_description(UINT, "The number of flows, including those of linked datacenters"),
        "storage": with_description(TEXT, "The storage backend: leveldb, or memory (nothing is stored on disk)"),
        "log_bytes": with_description(UINT, "Size of this node's Raft log"),
        "alarms": (
            with_description(list_of(TEXT), "One message for each active alarm of this node"),
            lambda status: list(status.alarms),
        ),
        "alarm_codes": (
            with_description(list_of(TEXT), "The code of each alarm, such as `disk-full`"),
            lambda status: list(map(get_code, status.alarms)),
        ),
        "history": (
            with_description(
                ID, "Differs between clusters that were started empty or restored separately; 0 if no data"
            ),
            lambda status: format_id(status.history),
        ),
        "cluster": TEXT,
        "datacenter": TEXT,
        "cluster_id": (ID, lambda status: format_id(status.cluster_id)),
        "lineage": with_description(
            TEXT, "The lineage name given when the cluster was restored; empty if it was not restored from a snapshot"
        ),
        "version": (with_description(TEXT, "The node's release, such as 0.11.0"), lambda _status: __version__),
        "protocol_version": (
            with_description(UINT, "The version of the protocol between nodes"),
            lambda _status: PROTOCOL_VERSION,
        ),
        "rules": with_description(UINT, "The cluster version"),
        "upgrade_held": with_description(BOOLEAN, "Whether the cluster version is held until the upgrade is finalized"),
        "upgrade_pending": (
            with_description(BOOLEAN, "The same as `upgrade_held`"),
            lambda status: status.upgrade_held,
        ),
        "upgrade_holders": (with_description(list_of(TEXT), "Always empty"), lambda _status: []),
        "open_access": with_description(
            BOOLEAN, "Whether other hosts can reach the node, and it accepts callers without a token"
        ),
        "uptime_ms": UINT,
        "peers": (list_of(schema_ref("Peer")), lambda status: [peer_to_json(peer) for peer in status.peers]),
    }
)
LOG_LINE_JSON: Final = JsonSerializer(
    {
        "index": UINT,
        "term": UINT,
        "kind": with_description(TEXT, "noop, config or commands"),
        "size_bytes": UINT,
        "commands": (
            with_description(list_of(TEXT), "One human-readable line per command"),
            lambda line: list(line.commands),
        ),
        "committed": BOOLEAN,
    }
)


def peer_to_json(peer: ObservedPeerStatus) -> dict[str, Any]:
    return MEMBER_JSON(peer.member) | PEER_JSON(peer)


def member_to_json(member: ClusterMember, leader: int) -> dict[str, Any]:
    return MEMBER_JSON(member) | {"leader": member.id == leader}
