from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LINEARIZABLE: _ClassVar[Consistency]
    STALE: _ClassVar[Consistency]
LINEARIZABLE: Consistency
STALE: Consistency

class Endpoint(_message.Message):
    __slots__ = ("address", "port")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    address: bytes
    port: int
    def __init__(self, address: _Optional[bytes] = ..., port: _Optional[int] = ...) -> None: ...

class Tuple(_message.Message):
    __slots__ = ("zone", "protocol", "source", "destination")
    ZONE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    DESTINATION_FIELD_NUMBER: _ClassVar[int]
    zone: int
    protocol: int
    source: Endpoint
    destination: Endpoint
    def __init__(self, zone: _Optional[int] = ..., protocol: _Optional[int] = ..., source: _Optional[_Union[Endpoint, _Mapping]] = ..., destination: _Optional[_Union[Endpoint, _Mapping]] = ...) -> None: ...

class FlowRecord(_message.Message):
    __slots__ = ("original", "reply", "tcp_state", "flags", "deadline_ms", "updated_ms", "mark", "backend", "backend_name", "packets_original", "bytes_original", "packets_reply", "bytes_reply", "application_data", "origin", "id")
    ORIGINAL_FIELD_NUMBER: _ClassVar[int]
    REPLY_FIELD_NUMBER: _ClassVar[int]
    TCP_STATE_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    UPDATED_MS_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    BACKEND_FIELD_NUMBER: _ClassVar[int]
    BACKEND_NAME_FIELD_NUMBER: _ClassVar[int]
    PACKETS_ORIGINAL_FIELD_NUMBER: _ClassVar[int]
    BYTES_ORIGINAL_FIELD_NUMBER: _ClassVar[int]
    PACKETS_REPLY_FIELD_NUMBER: _ClassVar[int]
    BYTES_REPLY_FIELD_NUMBER: _ClassVar[int]
    APPLICATION_DATA_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    original: Tuple
    reply: Tuple
    tcp_state: int
    flags: int
    deadline_ms: int
    updated_ms: int
    mark: int
    backend: Endpoint
    backend_name: str
    packets_original: int
    bytes_original: int
    packets_reply: int
    bytes_reply: int
    application_data: bytes
    origin: str
    id: str
    def __init__(self, original: _Optional[_Union[Tuple, _Mapping]] = ..., reply: _Optional[_Union[Tuple, _Mapping]] = ..., tcp_state: _Optional[int] = ..., flags: _Optional[int] = ..., deadline_ms: _Optional[int] = ..., updated_ms: _Optional[int] = ..., mark: _Optional[int] = ..., backend: _Optional[_Union[Endpoint, _Mapping]] = ..., backend_name: _Optional[str] = ..., packets_original: _Optional[int] = ..., bytes_original: _Optional[int] = ..., packets_reply: _Optional[int] = ..., bytes_reply: _Optional[int] = ..., application_data: _Optional[bytes] = ..., origin: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class PutFlowsRequest(_message.Message):
    __slots__ = ("batch", "flows", "origin", "early", "reader")
    BATCH_FIELD_NUMBER: _ClassVar[int]
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    READER_FIELD_NUMBER: _ClassVar[int]
    batch: bytes
    flows: _containers.RepeatedCompositeFieldContainer[FlowRecord]
    origin: str
    early: bool
    reader: str
    def __init__(self, batch: _Optional[bytes] = ..., flows: _Optional[_Iterable[_Union[FlowRecord, _Mapping]]] = ..., origin: _Optional[str] = ..., early: _Optional[bool] = ..., reader: _Optional[str] = ...) -> None: ...

class PutFlowsResponse(_message.Message):
    __slots__ = ("index", "records", "leader", "ended")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    index: int
    records: int
    leader: int
    ended: int
    def __init__(self, index: _Optional[int] = ..., records: _Optional[int] = ..., leader: _Optional[int] = ..., ended: _Optional[int] = ...) -> None: ...

class FlowDecision(_message.Message):
    __slots__ = ("decided_ms", "known_ms", "guessed")
    DECIDED_MS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_MS_FIELD_NUMBER: _ClassVar[int]
    GUESSED_FIELD_NUMBER: _ClassVar[int]
    decided_ms: int
    known_ms: int
    guessed: bool
    def __init__(self, decided_ms: _Optional[int] = ..., known_ms: _Optional[int] = ..., guessed: _Optional[bool] = ...) -> None: ...

class UpdateFlowsRequest(_message.Message):
    __slots__ = ("batch", "flows", "origin", "if_absent", "if_present", "if_backend", "fields", "ttl_ms", "if_unassigned", "await_links", "decisions")
    BATCH_FIELD_NUMBER: _ClassVar[int]
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    IF_ABSENT_FIELD_NUMBER: _ClassVar[int]
    IF_PRESENT_FIELD_NUMBER: _ClassVar[int]
    IF_BACKEND_FIELD_NUMBER: _ClassVar[int]
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    IF_UNASSIGNED_FIELD_NUMBER: _ClassVar[int]
    AWAIT_LINKS_FIELD_NUMBER: _ClassVar[int]
    DECISIONS_FIELD_NUMBER: _ClassVar[int]
    batch: bytes
    flows: _containers.RepeatedCompositeFieldContainer[FlowRecord]
    origin: str
    if_absent: bool
    if_present: bool
    if_backend: str
    fields: _containers.RepeatedScalarFieldContainer[str]
    ttl_ms: int
    if_unassigned: bool
    await_links: bool
    decisions: _containers.RepeatedCompositeFieldContainer[FlowDecision]
    def __init__(self, batch: _Optional[bytes] = ..., flows: _Optional[_Iterable[_Union[FlowRecord, _Mapping]]] = ..., origin: _Optional[str] = ..., if_absent: _Optional[bool] = ..., if_present: _Optional[bool] = ..., if_backend: _Optional[str] = ..., fields: _Optional[_Iterable[str]] = ..., ttl_ms: _Optional[int] = ..., if_unassigned: _Optional[bool] = ..., await_links: _Optional[bool] = ..., decisions: _Optional[_Iterable[_Union[FlowDecision, _Mapping]]] = ...) -> None: ...

class UpdateFlowsResponse(_message.Message):
    __slots__ = ("index", "records", "leader", "results", "applied", "packed", "decisions_checked", "history")
    class Result(_message.Message):
        __slots__ = ("applied", "flow")
        APPLIED_FIELD_NUMBER: _ClassVar[int]
        FLOW_FIELD_NUMBER: _ClassVar[int]
        applied: bool
        flow: FlowRecord
        def __init__(self, applied: _Optional[bool] = ..., flow: _Optional[_Union[FlowRecord, _Mapping]] = ...) -> None: ...
    INDEX_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    DECISIONS_CHECKED_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    index: int
    records: int
    leader: int
    results: _containers.RepeatedCompositeFieldContainer[UpdateFlowsResponse.Result]
    applied: bytes
    packed: PackedFlows
    decisions_checked: bool
    history: bytes
    def __init__(self, index: _Optional[int] = ..., records: _Optional[int] = ..., leader: _Optional[int] = ..., results: _Optional[_Iterable[_Union[UpdateFlowsResponse.Result, _Mapping]]] = ..., applied: _Optional[bytes] = ..., packed: _Optional[_Union[PackedFlows, _Mapping]] = ..., decisions_checked: _Optional[bool] = ..., history: _Optional[bytes] = ...) -> None: ...

class WriteFlowsRequest(_message.Message):
    __slots__ = ("session", "seq", "ack", "timeout_ms", "update", "delete")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    session: int
    seq: int
    ack: int
    timeout_ms: int
    update: UpdateFlowsRequest
    delete: DeleteFlowsRequest
    def __init__(self, session: _Optional[int] = ..., seq: _Optional[int] = ..., ack: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., update: _Optional[_Union[UpdateFlowsRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteFlowsRequest, _Mapping]] = ...) -> None: ...

class WriteFlowsResponse(_message.Message):
    __slots__ = ("seq", "update", "delete", "error", "leader_endpoint")
    class Error(_message.Message):
        __slots__ = ("code", "message", "reason")
        CODE_FIELD_NUMBER: _ClassVar[int]
        MESSAGE_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        code: int
        message: str
        reason: str
        def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...
    SEQ_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    LEADER_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    seq: int
    update: UpdateFlowsResponse
    delete: DeleteFlowsResponse
    error: WriteFlowsResponse.Error
    leader_endpoint: str
    def __init__(self, seq: _Optional[int] = ..., update: _Optional[_Union[UpdateFlowsResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteFlowsResponse, _Mapping]] = ..., error: _Optional[_Union[WriteFlowsResponse.Error, _Mapping]] = ..., leader_endpoint: _Optional[str] = ...) -> None: ...

class GetFlowsRequest(_message.Message):
    __slots__ = ("tuples", "keys", "consistency", "packed_keys", "await_links")
    TUPLES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    PACKED_KEYS_FIELD_NUMBER: _ClassVar[int]
    AWAIT_LINKS_FIELD_NUMBER: _ClassVar[int]
    tuples: _containers.RepeatedCompositeFieldContainer[Tuple]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    consistency: Consistency
    packed_keys: bytes
    await_links: bool
    def __init__(self, tuples: _Optional[_Iterable[_Union[Tuple, _Mapping]]] = ..., keys: _Optional[_Iterable[bytes]] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., packed_keys: _Optional[bytes] = ..., await_links: _Optional[bool] = ...) -> None: ...

class GetFlowsResponse(_message.Message):
    __slots__ = ("results", "index", "age_ms", "leader", "packed", "now_ms", "history")
    class Found(_message.Message):
        __slots__ = ("found", "flow")
        FOUND_FIELD_NUMBER: _ClassVar[int]
        FLOW_FIELD_NUMBER: _ClassVar[int]
        found: bool
        flow: FlowRecord
        def __init__(self, found: _Optional[bool] = ..., flow: _Optional[_Union[FlowRecord, _Mapping]] = ...) -> None: ...
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[GetFlowsResponse.Found]
    index: int
    age_ms: int
    leader: int
    packed: PackedFlows
    now_ms: int
    history: bytes
    def __init__(self, results: _Optional[_Iterable[_Union[GetFlowsResponse.Found, _Mapping]]] = ..., index: _Optional[int] = ..., age_ms: _Optional[int] = ..., leader: _Optional[int] = ..., packed: _Optional[_Union[PackedFlows, _Mapping]] = ..., now_ms: _Optional[int] = ..., history: _Optional[bytes] = ...) -> None: ...

class PackedFlows(_message.Message):
    __slots__ = ("found", "origins", "batch", "variable")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    ORIGINS_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    VARIABLE_FIELD_NUMBER: _ClassVar[int]
    found: bytes
    origins: _containers.RepeatedScalarFieldContainer[str]
    batch: bytes
    variable: bytes
    def __init__(self, found: _Optional[bytes] = ..., origins: _Optional[_Iterable[str]] = ..., batch: _Optional[bytes] = ..., variable: _Optional[bytes] = ...) -> None: ...

class WaitAppliedRequest(_message.Message):
    __slots__ = ("index", "timeout_ms", "datacenter", "history")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    index: int
    timeout_ms: int
    datacenter: str
    history: bytes
    def __init__(self, index: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., datacenter: _Optional[str] = ..., history: _Optional[bytes] = ...) -> None: ...

class WaitAppliedResponse(_message.Message):
    __slots__ = ("index", "datacenter", "history", "history_changed")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    HISTORY_CHANGED_FIELD_NUMBER: _ClassVar[int]
    index: int
    datacenter: str
    history: bytes
    history_changed: bool
    def __init__(self, index: _Optional[int] = ..., datacenter: _Optional[str] = ..., history: _Optional[bytes] = ..., history_changed: _Optional[bool] = ...) -> None: ...

class FlowFilter(_message.Message):
    __slots__ = ("address", "port", "protocol", "tcp_state", "backend", "zone", "origin")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    TCP_STATE_FIELD_NUMBER: _ClassVar[int]
    BACKEND_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    address: _containers.RepeatedScalarFieldContainer[str]
    port: _containers.RepeatedScalarFieldContainer[int]
    protocol: _containers.RepeatedScalarFieldContainer[int]
    tcp_state: _containers.RepeatedScalarFieldContainer[int]
    backend: str
    zone: int
    origin: str
    def __init__(self, address: _Optional[_Iterable[str]] = ..., port: _Optional[_Iterable[int]] = ..., protocol: _Optional[_Iterable[int]] = ..., tcp_state: _Optional[_Iterable[int]] = ..., backend: _Optional[str] = ..., zone: _Optional[int] = ..., origin: _Optional[str] = ...) -> None: ...

class ListFlowsRequest(_message.Message):
    __slots__ = ("filter", "limit", "cursor", "consistency")
    FILTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    filter: FlowFilter
    limit: int
    cursor: bytes
    consistency: Consistency
    def __init__(self, filter: _Optional[_Union[FlowFilter, _Mapping]] = ..., limit: _Optional[int] = ..., cursor: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class ListFlowsResponse(_message.Message):
    __slots__ = ("flows", "cursor", "index", "age_ms", "leader")
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    flows: _containers.RepeatedCompositeFieldContainer[FlowRecord]
    cursor: bytes
    index: int
    age_ms: int
    leader: int
    def __init__(self, flows: _Optional[_Iterable[_Union[FlowRecord, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., index: _Optional[int] = ..., age_ms: _Optional[int] = ..., leader: _Optional[int] = ...) -> None: ...

class CountFlowsRequest(_message.Message):
    __slots__ = ("filter", "by_backend", "by_tcp_state", "consistency")
    FILTER_FIELD_NUMBER: _ClassVar[int]
    BY_BACKEND_FIELD_NUMBER: _ClassVar[int]
    BY_TCP_STATE_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    filter: FlowFilter
    by_backend: bool
    by_tcp_state: bool
    consistency: Consistency
    def __init__(self, filter: _Optional[_Union[FlowFilter, _Mapping]] = ..., by_backend: _Optional[bool] = ..., by_tcp_state: _Optional[bool] = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class FlowCount(_message.Message):
    __slots__ = ("flows", "tcp_state", "backend", "backend_name")
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    TCP_STATE_FIELD_NUMBER: _ClassVar[int]
    BACKEND_FIELD_NUMBER: _ClassVar[int]
    BACKEND_NAME_FIELD_NUMBER: _ClassVar[int]
    flows: int
    tcp_state: int
    backend: Endpoint
    backend_name: str
    def __init__(self, flows: _Optional[int] = ..., tcp_state: _Optional[int] = ..., backend: _Optional[_Union[Endpoint, _Mapping]] = ..., backend_name: _Optional[str] = ...) -> None: ...

class CountFlowsResponse(_message.Message):
    __slots__ = ("flows", "counts", "index", "age_ms", "leader")
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    flows: int
    counts: _containers.RepeatedCompositeFieldContainer[FlowCount]
    index: int
    age_ms: int
    leader: int
    def __init__(self, flows: _Optional[int] = ..., counts: _Optional[_Iterable[_Union[FlowCount, _Mapping]]] = ..., index: _Optional[int] = ..., age_ms: _Optional[int] = ..., leader: _Optional[int] = ...) -> None: ...

class RankFlowsRequest(_message.Message):
    __slots__ = ("filter", "order", "limit", "consistency")
    FILTER_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    filter: FlowFilter
    order: str
    limit: int
    consistency: Consistency
    def __init__(self, filter: _Optional[_Union[FlowFilter, _Mapping]] = ..., order: _Optional[str] = ..., limit: _Optional[int] = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class DeleteFlowsRequest(_message.Message):
    __slots__ = ("tuples", "keys", "origin", "filter", "all", "cursor", "await_links", "decisions")
    TUPLES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    AWAIT_LINKS_FIELD_NUMBER: _ClassVar[int]
    DECISIONS_FIELD_NUMBER: _ClassVar[int]
    tuples: _containers.RepeatedCompositeFieldContainer[Tuple]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    origin: str
    filter: FlowFilter
    all: bool
    cursor: bytes
    await_links: bool
    decisions: _containers.RepeatedCompositeFieldContainer[FlowDecision]
    def __init__(self, tuples: _Optional[_Iterable[_Union[Tuple, _Mapping]]] = ..., keys: _Optional[_Iterable[bytes]] = ..., origin: _Optional[str] = ..., filter: _Optional[_Union[FlowFilter, _Mapping]] = ..., all: _Optional[bool] = ..., cursor: _Optional[bytes] = ..., await_links: _Optional[bool] = ..., decisions: _Optional[_Iterable[_Union[FlowDecision, _Mapping]]] = ...) -> None: ...

class DeleteFlowsResponse(_message.Message):
    __slots__ = ("index", "deleted", "leader", "cursor", "looked_at", "places", "history")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    LOOKED_AT_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    index: int
    deleted: int
    leader: int
    cursor: bytes
    looked_at: int
    places: int
    history: bytes
    def __init__(self, index: _Optional[int] = ..., deleted: _Optional[int] = ..., leader: _Optional[int] = ..., cursor: _Optional[bytes] = ..., looked_at: _Optional[int] = ..., places: _Optional[int] = ..., history: _Optional[bytes] = ...) -> None: ...

class WatchFlowsRequest(_message.Message):
    __slots__ = ("from_index", "filter", "snapshot", "batches", "pieces", "early", "reader", "reassignments", "heartbeats", "merged", "history", "await_links", "may_reload", "packed", "holder")
    FROM_INDEX_FIELD_NUMBER: _ClassVar[int]
    FILTER_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    READER_FIELD_NUMBER: _ClassVar[int]
    REASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEATS_FIELD_NUMBER: _ClassVar[int]
    MERGED_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    AWAIT_LINKS_FIELD_NUMBER: _ClassVar[int]
    MAY_RELOAD_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    from_index: int
    filter: FlowFilter
    snapshot: bool
    batches: bool
    pieces: bool
    early: bool
    reader: str
    reassignments: bool
    heartbeats: bool
    merged: bool
    history: bytes
    await_links: bool
    may_reload: bool
    packed: bool
    holder: FlowHolder
    def __init__(self, from_index: _Optional[int] = ..., filter: _Optional[_Union[FlowFilter, _Mapping]] = ..., snapshot: _Optional[bool] = ..., batches: _Optional[bool] = ..., pieces: _Optional[bool] = ..., early: _Optional[bool] = ..., reader: _Optional[str] = ..., reassignments: _Optional[bool] = ..., heartbeats: _Optional[bool] = ..., merged: _Optional[bool] = ..., history: _Optional[bytes] = ..., await_links: _Optional[bool] = ..., may_reload: _Optional[bool] = ..., packed: _Optional[bool] = ..., holder: _Optional[_Union[FlowHolder, _Mapping]] = ...) -> None: ...

class FlowHolder(_message.Message):
    __slots__ = ("sessions", "omits_own")
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    OMITS_OWN_FIELD_NUMBER: _ClassVar[int]
    sessions: _containers.RepeatedScalarFieldContainer[int]
    omits_own: bool
    def __init__(self, sessions: _Optional[_Iterable[int]] = ..., omits_own: _Optional[bool] = ...) -> None: ...

class FlowEvent(_message.Message):
    __slots__ = ("type", "index", "origin", "flows", "batch", "keys", "packed_keys", "key_bytes", "early", "expired")
    class Type(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        PUT: _ClassVar[FlowEvent.Type]
        DELETE: _ClassVar[FlowEvent.Type]
        EXPIRE: _ClassVar[FlowEvent.Type]
    PUT: FlowEvent.Type
    DELETE: FlowEvent.Type
    EXPIRE: FlowEvent.Type
    TYPE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    PACKED_KEYS_FIELD_NUMBER: _ClassVar[int]
    KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    type: FlowEvent.Type
    index: int
    origin: str
    flows: _containers.RepeatedCompositeFieldContainer[FlowRecord]
    batch: bytes
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    packed_keys: bytes
    key_bytes: int
    early: bool
    expired: bool
    def __init__(self, type: _Optional[_Union[FlowEvent.Type, str]] = ..., index: _Optional[int] = ..., origin: _Optional[str] = ..., flows: _Optional[_Iterable[_Union[FlowRecord, _Mapping]]] = ..., batch: _Optional[bytes] = ..., keys: _Optional[_Iterable[bytes]] = ..., packed_keys: _Optional[bytes] = ..., key_bytes: _Optional[int] = ..., early: _Optional[bool] = ..., expired: _Optional[bool] = ...) -> None: ...

class WatchFlowsResponse(_message.Message):
    __slots__ = ("state", "index", "events", "heartbeat", "history", "history_changed", "reload", "datacenter")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        EVENTS: _ClassVar[WatchFlowsResponse.State]
        SNAPSHOT: _ClassVar[WatchFlowsResponse.State]
        SNAPSHOT_DONE: _ClassVar[WatchFlowsResponse.State]
        FELL_BEHIND: _ClassVar[WatchFlowsResponse.State]
    EVENTS: WatchFlowsResponse.State
    SNAPSHOT: WatchFlowsResponse.State
    SNAPSHOT_DONE: WatchFlowsResponse.State
    FELL_BEHIND: WatchFlowsResponse.State
    STATE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    HISTORY_CHANGED_FIELD_NUMBER: _ClassVar[int]
    RELOAD_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    state: WatchFlowsResponse.State
    index: int
    events: _containers.RepeatedCompositeFieldContainer[FlowEvent]
    heartbeat: WatchHeartbeat
    history: bytes
    history_changed: bool
    reload: bool
    datacenter: str
    def __init__(self, state: _Optional[_Union[WatchFlowsResponse.State, str]] = ..., index: _Optional[int] = ..., events: _Optional[_Iterable[_Union[FlowEvent, _Mapping]]] = ..., heartbeat: _Optional[_Union[WatchHeartbeat, _Mapping]] = ..., history: _Optional[bytes] = ..., history_changed: _Optional[bool] = ..., reload: _Optional[bool] = ..., datacenter: _Optional[str] = ...) -> None: ...

class WatchHeartbeat(_message.Message):
    __slots__ = ("clock_ms", "index")
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    clock_ms: int
    index: int
    def __init__(self, clock_ms: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...
