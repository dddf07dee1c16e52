from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Hello(_message.Message):
    __slots__ = ("cluster_id", "sender", "to", "protocol_version", "channel", "address", "port", "name", "rules", "history", "config")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    RULES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    sender: int
    to: int
    protocol_version: int
    channel: str
    address: str
    port: int
    name: str
    rules: int
    history: int
    config: ConfigReport
    def __init__(self, cluster_id: _Optional[int] = ..., sender: _Optional[int] = ..., to: _Optional[int] = ..., protocol_version: _Optional[int] = ..., channel: _Optional[str] = ..., address: _Optional[str] = ..., port: _Optional[int] = ..., name: _Optional[str] = ..., rules: _Optional[int] = ..., history: _Optional[int] = ..., config: _Optional[_Union[ConfigReport, _Mapping]] = ...) -> None: ...

class ConfigReport(_message.Message):
    __slots__ = ("digest", "controllers", "options", "authorities", "grants")
    class OptionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    CONTROLLERS_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    AUTHORITIES_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    digest: bytes
    controllers: _containers.RepeatedScalarFieldContainer[int]
    options: _containers.ScalarMap[str, bytes]
    authorities: bytes
    grants: _containers.RepeatedCompositeFieldContainer[AccessGrant]
    def __init__(self, digest: _Optional[bytes] = ..., controllers: _Optional[_Iterable[int]] = ..., options: _Optional[_Mapping[str, bytes]] = ..., authorities: _Optional[bytes] = ..., grants: _Optional[_Iterable[_Union[AccessGrant, _Mapping]]] = ...) -> None: ...

class AccessGrant(_message.Message):
    __slots__ = ("credential", "caller", "may", "expires_s")
    CREDENTIAL_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    MAY_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    credential: bytes
    caller: str
    may: _containers.RepeatedScalarFieldContainer[str]
    expires_s: float
    def __init__(self, credential: _Optional[bytes] = ..., caller: _Optional[str] = ..., may: _Optional[_Iterable[str]] = ..., expires_s: _Optional[float] = ...) -> None: ...

class LogEntryFrame(_message.Message):
    __slots__ = ("index", "term", "kind", "data")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    kind: int
    data: bytes
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., kind: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class ConfigFrame(_message.Message):
    __slots__ = ("voters", "voters_outgoing", "learners", "learners_next", "auto_leave")
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    VOTERS_OUTGOING_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_NEXT_FIELD_NUMBER: _ClassVar[int]
    AUTO_LEAVE_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[int]
    voters_outgoing: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    learners_next: _containers.RepeatedScalarFieldContainer[int]
    auto_leave: bool
    def __init__(self, voters: _Optional[_Iterable[int]] = ..., voters_outgoing: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ..., learners_next: _Optional[_Iterable[int]] = ..., auto_leave: _Optional[bool] = ...) -> None: ...

class RaftMessage(_message.Message):
    __slots__ = ("type", "to", "sender", "term", "log_index", "log_term", "entries", "commit", "reject", "hint_index", "hint_term", "context", "force")
    TYPE_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    REJECT_FIELD_NUMBER: _ClassVar[int]
    HINT_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_TERM_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    type: int
    to: int
    sender: int
    term: int
    log_index: int
    log_term: int
    entries: _containers.RepeatedCompositeFieldContainer[LogEntryFrame]
    commit: int
    reject: bool
    hint_index: int
    hint_term: int
    context: int
    force: bool
    def __init__(self, type: _Optional[int] = ..., to: _Optional[int] = ..., sender: _Optional[int] = ..., term: _Optional[int] = ..., log_index: _Optional[int] = ..., log_term: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[LogEntryFrame, _Mapping]]] = ..., commit: _Optional[int] = ..., reject: _Optional[bool] = ..., hint_index: _Optional[int] = ..., hint_term: _Optional[int] = ..., context: _Optional[int] = ..., force: _Optional[bool] = ...) -> None: ...

class Forward(_message.Message):
    __slots__ = ("commands", "number")
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    commands: _containers.RepeatedScalarFieldContainer[bytes]
    number: int
    def __init__(self, commands: _Optional[_Iterable[bytes]] = ..., number: _Optional[int] = ...) -> None: ...

class ForwardDropped(_message.Message):
    __slots__ = ("number", "reason", "exhausted")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    EXHAUSTED_FIELD_NUMBER: _ClassVar[int]
    number: int
    reason: str
    exhausted: bool
    def __init__(self, number: _Optional[int] = ..., reason: _Optional[str] = ..., exhausted: _Optional[bool] = ...) -> None: ...

class ReadRequest(_message.Message):
    __slots__ = ("context", "term")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    context: int
    term: int
    def __init__(self, context: _Optional[int] = ..., term: _Optional[int] = ...) -> None: ...

class ReadResponse(_message.Message):
    __slots__ = ("context", "index", "refused")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    context: int
    index: int
    refused: str
    def __init__(self, context: _Optional[int] = ..., index: _Optional[int] = ..., refused: _Optional[str] = ...) -> None: ...

class NodeInfo(_message.Message):
    __slots__ = ("role", "term", "commit", "applied", "version", "protocol_version", "last_index", "recovering", "rules", "links", "watched", "report", "counts", "term_start", "cluster_ms", "clock_offset_ms", "balancers", "impairment", "oldest_rules", "history", "voters", "config")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    RECOVERING_FIELD_NUMBER: _ClassVar[int]
    RULES_FIELD_NUMBER: _ClassVar[int]
    LINKS_FIELD_NUMBER: _ClassVar[int]
    WATCHED_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    TERM_START_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_MS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_OFFSET_MS_FIELD_NUMBER: _ClassVar[int]
    BALANCERS_FIELD_NUMBER: _ClassVar[int]
    IMPAIRMENT_FIELD_NUMBER: _ClassVar[int]
    OLDEST_RULES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    role: str
    term: int
    commit: int
    applied: int
    version: str
    protocol_version: int
    last_index: int
    recovering: bool
    rules: int
    links: bytes
    watched: bool
    report: bytes
    counts: bool
    term_start: int
    cluster_ms: int
    clock_offset_ms: int
    balancers: bytes
    impairment: int
    oldest_rules: int
    history: int
    voters: _containers.RepeatedScalarFieldContainer[int]
    config: ConfigReport
    def __init__(self, role: _Optional[str] = ..., term: _Optional[int] = ..., commit: _Optional[int] = ..., applied: _Optional[int] = ..., version: _Optional[str] = ..., protocol_version: _Optional[int] = ..., last_index: _Optional[int] = ..., recovering: _Optional[bool] = ..., rules: _Optional[int] = ..., links: _Optional[bytes] = ..., watched: _Optional[bool] = ..., report: _Optional[bytes] = ..., counts: _Optional[bool] = ..., term_start: _Optional[int] = ..., cluster_ms: _Optional[int] = ..., clock_offset_ms: _Optional[int] = ..., balancers: _Optional[bytes] = ..., impairment: _Optional[int] = ..., oldest_rules: _Optional[int] = ..., history: _Optional[int] = ..., voters: _Optional[_Iterable[int]] = ..., config: _Optional[_Union[ConfigReport, _Mapping]] = ...) -> None: ...

class TransferRequest(_message.Message):
    __slots__ = ("to",)
    TO_FIELD_NUMBER: _ClassVar[int]
    to: int
    def __init__(self, to: _Optional[int] = ...) -> None: ...

class PeerMessage(_message.Message):
    __slots__ = ("raft", "forward", "dropped", "read", "read_response", "info", "transfer")
    RAFT_FIELD_NUMBER: _ClassVar[int]
    FORWARD_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    READ_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    raft: RaftMessage
    forward: Forward
    dropped: ForwardDropped
    read: ReadRequest
    read_response: ReadResponse
    info: NodeInfo
    transfer: TransferRequest
    def __init__(self, raft: _Optional[_Union[RaftMessage, _Mapping]] = ..., forward: _Optional[_Union[Forward, _Mapping]] = ..., dropped: _Optional[_Union[ForwardDropped, _Mapping]] = ..., read: _Optional[_Union[ReadRequest, _Mapping]] = ..., read_response: _Optional[_Union[ReadResponse, _Mapping]] = ..., info: _Optional[_Union[NodeInfo, _Mapping]] = ..., transfer: _Optional[_Union[TransferRequest, _Mapping]] = ...) -> None: ...

class PeerBatch(_message.Message):
    __slots__ = ("hello", "messages")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    messages: _containers.RepeatedCompositeFieldContainer[PeerMessage]
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., messages: _Optional[_Iterable[_Union[PeerMessage, _Mapping]]] = ...) -> None: ...

class PeerGoodbye(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("hello", "term", "index", "index_term", "config", "total_bytes", "digest", "offset", "data")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    INDEX_TERM_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    term: int
    index: int
    index_term: int
    config: ConfigFrame
    total_bytes: int
    digest: bytes
    offset: int
    data: bytes
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., term: _Optional[int] = ..., index: _Optional[int] = ..., index_term: _Optional[int] = ..., config: _Optional[_Union[ConfigFrame, _Mapping]] = ..., total_bytes: _Optional[int] = ..., digest: _Optional[bytes] = ..., offset: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class SnapshotInstalled(_message.Message):
    __slots__ = ("accepted", "reason")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ...) -> None: ...
