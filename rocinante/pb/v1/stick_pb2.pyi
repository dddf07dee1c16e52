from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StickBatch(_message.Message):
    __slots__ = ("definition", "source", "batch", "writer", "stamp", "datacenter", "index", "early")
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    definition: bytes
    source: str
    batch: bytes
    writer: str
    stamp: int
    datacenter: str
    index: int
    early: bool
    def __init__(self, definition: _Optional[bytes] = ..., source: _Optional[str] = ..., batch: _Optional[bytes] = ..., writer: _Optional[str] = ..., stamp: _Optional[int] = ..., datacenter: _Optional[str] = ..., index: _Optional[int] = ..., early: _Optional[bool] = ...) -> None: ...

class PutSticksRequest(_message.Message):
    __slots__ = ("batch", "definition", "source", "writer", "seen", "early", "reader")
    BATCH_FIELD_NUMBER: _ClassVar[int]
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    READER_FIELD_NUMBER: _ClassVar[int]
    batch: bytes
    definition: bytes
    source: str
    writer: str
    seen: int
    early: bool
    reader: str
    def __init__(self, batch: _Optional[bytes] = ..., definition: _Optional[bytes] = ..., source: _Optional[str] = ..., writer: _Optional[str] = ..., seen: _Optional[int] = ..., early: _Optional[bool] = ..., reader: _Optional[str] = ...) -> None: ...

class PutSticksResponse(_message.Message):
    __slots__ = ("index", "entries", "leader")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    index: int
    entries: int
    leader: int
    def __init__(self, index: _Optional[int] = ..., entries: _Optional[int] = ..., leader: _Optional[int] = ...) -> None: ...

class ListSticksRequest(_message.Message):
    __slots__ = ("table", "key", "one_key", "source", "one_source", "limit", "cursor", "stale", "server", "keys", "key_type", "await_links")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    ONE_KEY_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ONE_SOURCE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    SERVER_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    KEY_TYPE_FIELD_NUMBER: _ClassVar[int]
    AWAIT_LINKS_FIELD_NUMBER: _ClassVar[int]
    table: str
    key: str
    one_key: bool
    source: str
    one_source: bool
    limit: int
    cursor: bytes
    stale: bool
    server: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    key_type: int
    await_links: bool
    def __init__(self, table: _Optional[str] = ..., key: _Optional[str] = ..., one_key: _Optional[bool] = ..., source: _Optional[str] = ..., one_source: _Optional[bool] = ..., limit: _Optional[int] = ..., cursor: _Optional[bytes] = ..., stale: _Optional[bool] = ..., server: _Optional[str] = ..., keys: _Optional[_Iterable[bytes]] = ..., key_type: _Optional[int] = ..., await_links: _Optional[bool] = ...) -> None: ...

class ListSticksResponse(_message.Message):
    __slots__ = ("batches", "cursor", "index", "age_ms", "leader", "now_ms")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    batches: _containers.RepeatedCompositeFieldContainer[StickBatch]
    cursor: bytes
    index: int
    age_ms: int
    leader: int
    now_ms: int
    def __init__(self, batches: _Optional[_Iterable[_Union[StickBatch, _Mapping]]] = ..., cursor: _Optional[bytes] = ..., index: _Optional[int] = ..., age_ms: _Optional[int] = ..., leader: _Optional[int] = ..., now_ms: _Optional[int] = ...) -> None: ...

class StickTablesRequest(_message.Message):
    __slots__ = ("table", "stale")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    table: str
    stale: bool
    def __init__(self, table: _Optional[str] = ..., stale: _Optional[bool] = ...) -> None: ...

class StickTablesResponse(_message.Message):
    __slots__ = ("tables", "index", "leader")
    class Table(_message.Message):
        __slots__ = ("definition", "source", "entries", "size_bytes", "written_ms")
        DEFINITION_FIELD_NUMBER: _ClassVar[int]
        SOURCE_FIELD_NUMBER: _ClassVar[int]
        ENTRIES_FIELD_NUMBER: _ClassVar[int]
        SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
        WRITTEN_MS_FIELD_NUMBER: _ClassVar[int]
        definition: bytes
        source: str
        entries: int
        size_bytes: int
        written_ms: int
        def __init__(self, definition: _Optional[bytes] = ..., source: _Optional[str] = ..., entries: _Optional[int] = ..., size_bytes: _Optional[int] = ..., written_ms: _Optional[int] = ...) -> None: ...
    TABLES_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    tables: _containers.RepeatedCompositeFieldContainer[StickTablesResponse.Table]
    index: int
    leader: int
    def __init__(self, tables: _Optional[_Iterable[_Union[StickTablesResponse.Table, _Mapping]]] = ..., index: _Optional[int] = ..., leader: _Optional[int] = ...) -> None: ...

class ClearSticksRequest(_message.Message):
    __slots__ = ("table", "key", "one_key", "source", "one_source", "all")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    ONE_KEY_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ONE_SOURCE_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    table: str
    key: str
    one_key: bool
    source: str
    one_source: bool
    all: bool
    def __init__(self, table: _Optional[str] = ..., key: _Optional[str] = ..., one_key: _Optional[bool] = ..., source: _Optional[str] = ..., one_source: _Optional[bool] = ..., all: _Optional[bool] = ...) -> None: ...

class ClearSticksResponse(_message.Message):
    __slots__ = ("index", "cleared", "leader")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    CLEARED_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    index: int
    cleared: int
    leader: int
    def __init__(self, index: _Optional[int] = ..., cleared: _Optional[int] = ..., leader: _Optional[int] = ...) -> None: ...

class ClearServerRequest(_message.Message):
    __slots__ = ("table", "server", "source", "one_source", "cursor")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    SERVER_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ONE_SOURCE_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    table: str
    server: str
    source: str
    one_source: bool
    cursor: bytes
    def __init__(self, table: _Optional[str] = ..., server: _Optional[str] = ..., source: _Optional[str] = ..., one_source: _Optional[bool] = ..., cursor: _Optional[bytes] = ...) -> None: ...

class ClearServerResponse(_message.Message):
    __slots__ = ("index", "cleared", "leader", "cursor")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    CLEARED_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    index: int
    cleared: int
    leader: int
    cursor: bytes
    def __init__(self, index: _Optional[int] = ..., cleared: _Optional[int] = ..., leader: _Optional[int] = ..., cursor: _Optional[bytes] = ...) -> None: ...

class WatchSticksRequest(_message.Message):
    __slots__ = ("table", "from_index", "snapshot", "cleared", "early", "reader", "history")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    FROM_INDEX_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    CLEARED_FIELD_NUMBER: _ClassVar[int]
    EARLY_FIELD_NUMBER: _ClassVar[int]
    READER_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    table: str
    from_index: int
    snapshot: bool
    cleared: bool
    early: bool
    reader: str
    history: bytes
    def __init__(self, table: _Optional[str] = ..., from_index: _Optional[int] = ..., snapshot: _Optional[bool] = ..., cleared: _Optional[bool] = ..., early: _Optional[bool] = ..., reader: _Optional[str] = ..., history: _Optional[bytes] = ...) -> None: ...

class WatchSticksResponse(_message.Message):
    __slots__ = ("state", "index", "batches", "history", "history_changed")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        EVENTS: _ClassVar[WatchSticksResponse.State]
        SNAPSHOT: _ClassVar[WatchSticksResponse.State]
        SNAPSHOT_DONE: _ClassVar[WatchSticksResponse.State]
        FELL_BEHIND: _ClassVar[WatchSticksResponse.State]
    EVENTS: WatchSticksResponse.State
    SNAPSHOT: WatchSticksResponse.State
    SNAPSHOT_DONE: WatchSticksResponse.State
    FELL_BEHIND: WatchSticksResponse.State
    STATE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    HISTORY_CHANGED_FIELD_NUMBER: _ClassVar[int]
    state: WatchSticksResponse.State
    index: int
    batches: _containers.RepeatedCompositeFieldContainer[StickBatch]
    history: bytes
    history_changed: bool
    def __init__(self, state: _Optional[_Union[WatchSticksResponse.State, str]] = ..., index: _Optional[int] = ..., batches: _Optional[_Iterable[_Union[StickBatch, _Mapping]]] = ..., history: _Optional[bytes] = ..., history_changed: _Optional[bool] = ...) -> None: ...
