"""Helpers for building JSON Schema 2020-12 schemas, and the JSON representations of a node's status, members and log
entries, each with its schema."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from operator import attrgetter
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

from rocinante.identity import endpoint, format_id
from rocinante.server.interfaces import Member, NodeStatus, PeerView
from rocinante.version import PROTOCOL_VERSION, __version__

Schema = dict[str, Any]

TEXT: Final[Schema] = {"type": "string"}
FLAG: Final[Schema] = {"type": "boolean"}
NUMBER: Final[Schema] = {"type": "integer", "minimum": 0}
LARGE: Final[Schema] = {"anyOf": [NUMBER, {"type": "string", "pattern": "^[0-9]{1,20}$"}]}
"""The schema of a 64-bit integer. Values above 2^53, which JavaScript cannot represent exactly, are strings."""
ID: Final[Schema] = {"type": "string", "pattern": "^[0-9a-f]{16}$", "description": "An unsigned 64-bit number in hex"}
PORT: Final[Schema] = {"type": "integer", "minimum": 0, "maximum": 65535}
ROLE: Final[Schema] = {"type": "string", "enum": ["not_ready", "follower", "candidate", "leader"]}
ENCODING: Final[Schema] = {"type": "string", "enum": ["utf-8", "base64"]}
ORIGIN: Final[Schema] = {"type": "string", "maxLength": 63, "description": "The datacenter that owns the record"}
FIGURE: Final[Schema] = {"type": "number", "minimum": 0}
_OF_TYPES: Final[dict[Any, Schema]] = {str: TEXT, bool: FLAG, int: NUMBER, float: FIGURE}
ADDRESS: Final[Schema] = {"type": "string", "description": "An IP address"}


def nullable(schema: Schema) -> Schema:
    return schema | {"type": [schema["type"], "null"]}


def described(schema: Schema, description: str) -> Schema:
    return schema | {"description": description}


def ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def list_of(items: Schema) -> Schema:
    return {"type": "array", "items": items}


class _Maybe(Schema):
    """A marker type for the schema of an optional field."""


def maybe(schema: Schema) -> Schema:
    return _Maybe(schema)


def record(description: str = "", /, **fields: Schema) -> Schema:
    """Returns the schema of an object with exactly these fields. All are required except those wrapped in
    `optional_field`."""
    required = [name for name, schema in fields.items() if not isinstance(schema, _Maybe)]
    schema: Schema = {"type": "object", "properties": fields, "required": required, "additionalProperties": False}
    return schema | {"description": description} if description else schema


def schema_of(kind: Any) -> Schema:
    """Derives the JSON schema of a Python type. A dataclass (see `formats/`) becomes an object schema."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return described(schema_of(arguments[0]), arguments[1])
    if origin is tuple:
        return list_of(schema_of(arguments[0]))
    if origin is Mapping:
        return {"type": "object", "additionalProperties": schema_of(arguments[1])}
    if type(None) in arguments:
        return nullable(schema_of(arguments[0]))
    if is_dataclass(kind):
        return record(**fields_of(kind))
    return _OF_TYPES.get(kind) or {"type": "string", "enum": [*kind]}


def fields_of(kind: Any) -> dict[str, Schema]:
    """Returns the schema of each field of a dataclass, by field name."""
    return {name: schema_of(hint) for name, hint in get_type_hints(kind, include_extras=True).items()}


class Shape:
    """Converts an object to JSON and provides the matching schema, from a single table of fields. A field is read from
    the attribute of the same name unless its schema is paired with a getter."""

    def __init__(self, fields: Mapping[str, Schema | tuple[Schema, Callable[[Any], Any]]]) -> None:
        self.fields = {
            name: each if isinstance(each, tuple) else (each, attrgetter(name)) for name, each in fields.items()
        }

    @property
    def properties(self) -> dict[str, Schema]:
        return {name: schema for name, (schema, _) in self.fields.items()}

    def __call__(self, value: Any) -> dict[str, Any]:
        return {name: get(value) for name, (_, get) in self.fields.items()}


MEMBER: Final = Shape(
    {
        "id": (ID, lambda member: format_id(member.id)),
        "name": TEXT,
        "endpoint": described(TEXT, "IP:PORT"),
        "address": ADDRESS,
        "port": PORT,
        "rest": PORT,
        "learner": FLAG,
    }
)
PEER: Final = Shape(
    {
        "connected": FLAG,
        "heard_ms": {"type": "integer", "minimum": -1, "description": "Time since the peer's last message; -1 if none was received"},
        "state": described(TEXT, "The leader's replication state for the peer (probe, replicate or snapshot); empty on other nodes"),
        "match": NUMBER,
        "lag": described(NUMBER, "Number of entries by which the peer lags behind the leader (as seen by the leader) or this node's commit index"),
        "role": described(TEXT, "The role that the peer last reported; empty if it has not reported yet"),
        "term": NUMBER,
        "commit": NUMBER,
        "applied": NUMBER,
        "version": TEXT,
    }
)


def _leader(name: str) -> Any:
    """Returns a getter that reads the leader's field `name` from a node status. The getter returns None if no leader is
    known."""

    def get(status: NodeStatus) -> Any:
        member = status.leader_member()
        return member and (format_id(member.id) if name == "id" else getattr(member, name))

    return get


LEADER: Final = Shape(
    {
        "leader": (described(nullable(ID), "The leader's ID; null if no leader is known"), _leader("id")),
        "leader_name": (nullable(TEXT), _leader("name")),
        "leader_endpoint": (described(nullable(TEXT), "IP:PORT of the leader's gRPC interface"), _leader("endpoint")),
        "leader_rest": (described(nullable(PORT), "The port of the leader's REST interface"), _leader("rest")),
    }
)
STATUS: Final = Shape(
    {
        "id": (ID, lambda status: format_id(status.id)),
        "name": TEXT,
        "endpoint": (described(TEXT, "IP:PORT"), lambda status: endpoint(status.address, status.port)),
        "address": ADDRESS,
        "port": PORT,
        "rest": PORT,
        "role": ROLE,
        "ready": (FLAG, lambda status: status.role != "not_ready"),
        "not_ready_reason": TEXT,
        "grpc_enabled": FLAG,
        "term": NUMBER,
        **LEADER.fields,
        "commit": NUMBER,
        "applied": NUMBER,
        "last_index": NUMBER,
        "first_index": NUMBER,
        "snapshot_index": NUMBER,
        "revision": described(NUMBER, "The current revision of the key-value store"),
        "keys": NUMBER,
        "flows": NUMBER,
        "storage": described(TEXT, "The storage backend: leveldb, or memory (nothing is stored on disk)"),
        "log_bytes": NUMBER,
        "alarms": (list_of(TEXT), lambda status: list(status.alarms)),
        "cluster": TEXT,
        "datacenter": TEXT,
        "cluster_id": (ID, lambda status: format_id(status.cluster_id)),
        "lineage": described(TEXT, "The lineage name given when the cluster was restored; empty if it was not restored from a snapshot"),
        "version": (TEXT, lambda _status: __version__),
        "protocol_version": (NUMBER, lambda _status: PROTOCOL_VERSION),
        "rules": described(NUMBER, "The cluster version; it is upgraded once all members support the next one"),
        "uptime_ms": NUMBER,
        "peers": (list_of(ref("Peer")), lambda status: [peer_to_json(peer) for peer in status.peers]),
    }
)
LOG_LINE: Final = Shape(
    {
        "index": NUMBER,
        "term": NUMBER,
        "kind": described(TEXT, "noop, config or commands"),
        "size_bytes": NUMBER,
        "commands": (described(list_of(TEXT), "One human-readable line per command"), lambda line: list(line.commands)),
        "committed": FLAG,
    }
)


def peer_to_json(peer: PeerView) -> dict[str, Any]:
    return MEMBER(peer.member) | PEER(peer)


def member_to_json(member: Member, leader: int) -> dict[str, Any]:
    return MEMBER(member) | {"leader": member.id == leader}
