from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LinkPlace(_message.Message):
    __slots__ = ("incarnation", "index", "partly", "epoch")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    PARTLY_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    index: int
    partly: bool
    epoch: int
    def __init__(self, incarnation: _Optional[int] = ..., index: _Optional[int] = ..., partly: _Optional[bool] = ..., epoch: _Optional[int] = ...) -> None: ...

class LinkEpoch(_message.Message):
    __slots__ = ("id", "index")
    ID_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    id: int
    index: int
    def __init__(self, id: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class LinkCopy(_message.Message):
    __slots__ = ("history", "incomplete", "sync_position")
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    SYNC_POSITION_FIELD_NUMBER: _ClassVar[int]
    history: _containers.RepeatedCompositeFieldContainer[LinkEpoch]
    incomplete: bool
    sync_position: LinkEpoch
    def __init__(self, history: _Optional[_Iterable[_Union[LinkEpoch, _Mapping]]] = ..., incomplete: _Optional[bool] = ..., sync_position: _Optional[_Union[LinkEpoch, _Mapping]] = ...) -> None: ...

class LinkDigest(_message.Message):
    __slots__ = ("buckets", "shared")
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    buckets: _containers.RepeatedScalarFieldContainer[int]
    shared: LinkSharedDigest
    def __init__(self, buckets: _Optional[_Iterable[int]] = ..., shared: _Optional[_Union[LinkSharedDigest, _Mapping]] = ...) -> None: ...

class LinkSlice(_message.Message):
    __slots__ = ("first_key", "stop_key", "stick_parts", "number")
    FIRST_KEY_FIELD_NUMBER: _ClassVar[int]
    STOP_KEY_FIELD_NUMBER: _ClassVar[int]
    STICK_PARTS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    first_key: bytes
    stop_key: bytes
    stick_parts: int
    number: int
    def __init__(self, first_key: _Optional[bytes] = ..., stop_key: _Optional[bytes] = ..., stick_parts: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class LinkSharedDigest(_message.Message):
    __slots__ = ("slice", "contents", "versions", "expiring", "scope")
    SLICE_FIELD_NUMBER: _ClassVar[int]
    CONTENTS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    EXPIRING_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    slice: LinkSlice
    contents: _containers.RepeatedScalarFieldContainer[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    expiring: _containers.RepeatedScalarFieldContainer[int]
    scope: int
    def __init__(self, slice: _Optional[_Union[LinkSlice, _Mapping]] = ..., contents: _Optional[_Iterable[int]] = ..., versions: _Optional[_Iterable[int]] = ..., expiring: _Optional[_Iterable[int]] = ..., scope: _Optional[int] = ...) -> None: ...

class LinkStep(_message.Message):
    __slots__ = ("incarnation", "base", "since", "index", "behind", "stage", "definition", "source", "row", "cursor", "epoch")
    class Stage(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STICKS: _ClassVar[LinkStep.Stage]
        FLOWS: _ClassVar[LinkStep.Stage]
        KEYS: _ClassVar[LinkStep.Stage]
    STICKS: LinkStep.Stage
    FLOWS: LinkStep.Stage
    KEYS: LinkStep.Stage
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ROW_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    base: int
    since: int
    index: int
    behind: bool
    stage: LinkStep.Stage
    definition: bytes
    source: str
    row: int
    cursor: bytes
    epoch: int
    def __init__(self, incarnation: _Optional[int] = ..., base: _Optional[int] = ..., since: _Optional[int] = ..., index: _Optional[int] = ..., behind: _Optional[bool] = ..., stage: _Optional[_Union[LinkStep.Stage, str]] = ..., definition: _Optional[bytes] = ..., source: _Optional[str] = ..., row: _Optional[int] = ..., cursor: _Optional[bytes] = ..., epoch: _Optional[int] = ...) -> None: ...

class PullRequest(_message.Message):
    __slots__ = ("cluster", "datacenter", "origin", "link_version", "place", "prefixes", "incarnation", "step", "copy", "origin_ms", "sent_ms", "verify", "verify_slice", "key_leases", "expiries", "source")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    LINK_VERSION_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_MS_FIELD_NUMBER: _ClassVar[int]
    SENT_MS_FIELD_NUMBER: _ClassVar[int]
    VERIFY_FIELD_NUMBER: _ClassVar[int]
    VERIFY_SLICE_FIELD_NUMBER: _ClassVar[int]
    KEY_LEASES_FIELD_NUMBER: _ClassVar[int]
    EXPIRIES_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    datacenter: str
    origin: str
    link_version: int
    place: LinkPlace
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    incarnation: int
    step: LinkStep
    copy: LinkCopy
    origin_ms: int
    sent_ms: int
    verify: bool
    verify_slice: LinkSlice
    key_leases: bool
    expiries: bool
    source: str
    def __init__(self, cluster: _Optional[str] = ..., datacenter: _Optional[str] = ..., origin: _Optional[str] = ..., link_version: _Optional[int] = ..., place: _Optional[_Union[LinkPlace, _Mapping]] = ..., prefixes: _Optional[_Iterable[bytes]] = ..., incarnation: _Optional[int] = ..., step: _Optional[_Union[LinkStep, _Mapping]] = ..., copy: _Optional[_Union[LinkCopy, _Mapping]] = ..., origin_ms: _Optional[int] = ..., sent_ms: _Optional[int] = ..., verify: _Optional[bool] = ..., verify_slice: _Optional[_Union[LinkSlice, _Mapping]] = ..., key_leases: _Optional[bool] = ..., expiries: _Optional[bool] = ..., source: _Optional[str] = ...) -> None: ...

class PullResponse(_message.Message):
    __slots__ = ("mode", "place", "now_ms", "changes", "records", "head", "since_ms", "version", "prefixes", "leads", "step", "copy", "history", "echo_ms", "clock_ms", "relay_lag_ms", "reverse_state", "checkpoint_ms", "digest", "relay_incomplete", "source", "unlisted", "recovered", "sync_position", "lead_ms")
    class Mode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LIVE: _ClassVar[PullResponse.Mode]
        TABLE: _ClassVar[PullResponse.Mode]
        WHOLE: _ClassVar[PullResponse.Mode]
        CHANGED: _ClassVar[PullResponse.Mode]
    LIVE: PullResponse.Mode
    TABLE: PullResponse.Mode
    WHOLE: PullResponse.Mode
    CHANGED: PullResponse.Mode
    MODE_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    LEADS_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    ECHO_MS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    RELAY_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    REVERSE_STATE_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_MS_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    RELAY_INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    UNLISTED_FIELD_NUMBER: _ClassVar[int]
    RECOVERED_FIELD_NUMBER: _ClassVar[int]
    SYNC_POSITION_FIELD_NUMBER: _ClassVar[int]
    LEAD_MS_FIELD_NUMBER: _ClassVar[int]
    mode: PullResponse.Mode
    place: LinkPlace
    now_ms: int
    changes: bytes
    records: int
    head: int
    since_ms: int
    version: str
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    leads: bool
    step: LinkStep
    copy: LinkCopy
    history: _containers.RepeatedCompositeFieldContainer[LinkEpoch]
    echo_ms: int
    clock_ms: int
    relay_lag_ms: int
    reverse_state: str
    checkpoint_ms: int
    digest: LinkDigest
    relay_incomplete: bool
    source: str
    unlisted: bool
    recovered: bool
    sync_position: LinkEpoch
    lead_ms: int
    def __init__(self, mode: _Optional[_Union[PullResponse.Mode, str]] = ..., place: _Optional[_Union[LinkPlace, _Mapping]] = ..., now_ms: _Optional[int] = ..., changes: _Optional[bytes] = ..., records: _Optional[int] = ..., head: _Optional[int] = ..., since_ms: _Optional[int] = ..., version: _Optional[str] = ..., prefixes: _Optional[_Iterable[bytes]] = ..., leads: _Optional[bool] = ..., step: _Optional[_Union[LinkStep, _Mapping]] = ..., copy: _Optional[_Union[LinkCopy, _Mapping]] = ..., history: _Optional[_Iterable[_Union[LinkEpoch, _Mapping]]] = ..., echo_ms: _Optional[int] = ..., clock_ms: _Optional[int] = ..., relay_lag_ms: _Optional[int] = ..., reverse_state: _Optional[str] = ..., checkpoint_ms: _Optional[int] = ..., digest: _Optional[_Union[LinkDigest, _Mapping]] = ..., relay_incomplete: _Optional[bool] = ..., source: _Optional[str] = ..., unlisted: _Optional[bool] = ..., recovered: _Optional[bool] = ..., sync_position: _Optional[_Union[LinkEpoch, _Mapping]] = ..., lead_ms: _Optional[int] = ...) -> None: ...

class ReachedRequest(_message.Message):
    __slots__ = ("cluster", "datacenter", "place", "timeout_ms", "target")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    datacenter: str
    place: LinkPlace
    timeout_ms: int
    target: str
    def __init__(self, cluster: _Optional[str] = ..., datacenter: _Optional[str] = ..., place: _Optional[_Union[LinkPlace, _Mapping]] = ..., timeout_ms: _Optional[int] = ..., target: _Optional[str] = ...) -> None: ...

class ReachedResponse(_message.Message):
    __slots__ = ("index", "incarnation", "epoch", "own_index")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OWN_INDEX_FIELD_NUMBER: _ClassVar[int]
    index: int
    incarnation: int
    epoch: int
    own_index: int
    def __init__(self, index: _Optional[int] = ..., incarnation: _Optional[int] = ..., epoch: _Optional[int] = ..., own_index: _Optional[int] = ...) -> None: ...

class ListLinksRequest(_message.Message):
    __slots__ = ("include_removed",)
    INCLUDE_REMOVED_FIELD_NUMBER: _ClassVar[int]
    include_removed: bool
    def __init__(self, include_removed: _Optional[bool] = ...) -> None: ...

class ListLinksResponse(_message.Message):
    __slots__ = ("links",)
    LINKS_FIELD_NUMBER: _ClassVar[int]
    links: _containers.RepeatedCompositeFieldContainer[LinkStatus]
    def __init__(self, links: _Optional[_Iterable[_Union[LinkStatus, _Mapping]]] = ...) -> None: ...

class LinkStatus(_message.Message):
    __slots__ = ("datacenter", "via", "state", "problem", "endpoint", "lag_ms", "lag_records", "flows", "records_total", "bytes_total", "full_syncs_total", "refused_total", "records_per_second", "bytes_per_second", "since_ms", "out_state", "out_lag_ms", "out_lag_records", "version", "arrived", "keys_apart", "conflicts_total", "clock_skew_ms", "verifications_total", "mismatches_total", "diverged", "out_ahead", "duplicated", "out_of_capacity", "partly_live", "skipped_services")
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    VIA_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    BYTES_TOTAL_FIELD_NUMBER: _ClassVar[int]
    FULL_SYNCS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    REFUSED_TOTAL_FIELD_NUMBER: _ClassVar[int]
    RECORDS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    OUT_STATE_FIELD_NUMBER: _ClassVar[int]
    OUT_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    OUT_LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ARRIVED_FIELD_NUMBER: _ClassVar[int]
    KEYS_APART_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    CLOCK_SKEW_MS_FIELD_NUMBER: _ClassVar[int]
    VERIFICATIONS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    MISMATCHES_TOTAL_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_FIELD_NUMBER: _ClassVar[int]
    OUT_AHEAD_FIELD_NUMBER: _ClassVar[int]
    DUPLICATED_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_CAPACITY_FIELD_NUMBER: _ClassVar[int]
    PARTLY_LIVE_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_SERVICES_FIELD_NUMBER: _ClassVar[int]
    datacenter: str
    via: str
    state: str
    problem: str
    endpoint: str
    lag_ms: int
    lag_records: int
    flows: int
    records_total: int
    bytes_total: int
    full_syncs_total: int
    refused_total: int
    records_per_second: float
    bytes_per_second: float
    since_ms: int
    out_state: str
    out_lag_ms: int
    out_lag_records: int
    version: str
    arrived: bool
    keys_apart: str
    conflicts_total: int
    clock_skew_ms: int
    verifications_total: int
    mismatches_total: int
    diverged: bool
    out_ahead: bool
    duplicated: bool
    out_of_capacity: bool
    partly_live: bool
    skipped_services: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, datacenter: _Optional[str] = ..., via: _Optional[str] = ..., state: _Optional[str] = ..., problem: _Optional[str] = ..., endpoint: _Optional[str] = ..., lag_ms: _Optional[int] = ..., lag_records: _Optional[int] = ..., flows: _Optional[int] = ..., records_total: _Optional[int] = ..., bytes_total: _Optional[int] = ..., full_syncs_total: _Optional[int] = ..., refused_total: _Optional[int] = ..., records_per_second: _Optional[float] = ..., bytes_per_second: _Optional[float] = ..., since_ms: _Optional[int] = ..., out_state: _Optional[str] = ..., out_lag_ms: _Optional[int] = ..., out_lag_records: _Optional[int] = ..., version: _Optional[str] = ..., arrived: _Optional[bool] = ..., keys_apart: _Optional[str] = ..., conflicts_total: _Optional[int] = ..., clock_skew_ms: _Optional[int] = ..., verifications_total: _Optional[int] = ..., mismatches_total: _Optional[int] = ..., diverged: _Optional[bool] = ..., out_ahead: _Optional[bool] = ..., duplicated: _Optional[bool] = ..., out_of_capacity: _Optional[bool] = ..., partly_live: _Optional[bool] = ..., skipped_services: _Optional[_Iterable[str]] = ...) -> None: ...

class KeyConflictsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class KeyConflictsResponse(_message.Message):
    __slots__ = ("conflicts", "total")
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    conflicts: _containers.RepeatedCompositeFieldContainer[KeyConflict]
    total: int
    def __init__(self, conflicts: _Optional[_Iterable[_Union[KeyConflict, _Mapping]]] = ..., total: _Optional[int] = ...) -> None: ...

class KeyConflict(_message.Message):
    __slots__ = ("key", "seen_ms", "won", "lost")
    class Write(_message.Message):
        __slots__ = ("datacenter", "written_ms", "value", "size", "deleted")
        DATACENTER_FIELD_NUMBER: _ClassVar[int]
        WRITTEN_MS_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        SIZE_FIELD_NUMBER: _ClassVar[int]
        DELETED_FIELD_NUMBER: _ClassVar[int]
        datacenter: str
        written_ms: int
        value: bytes
        size: int
        deleted: bool
        def __init__(self, datacenter: _Optional[str] = ..., written_ms: _Optional[int] = ..., value: _Optional[bytes] = ..., size: _Optional[int] = ..., deleted: _Optional[bool] = ...) -> None: ...
    KEY_FIELD_NUMBER: _ClassVar[int]
    SEEN_MS_FIELD_NUMBER: _ClassVar[int]
    WON_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    seen_ms: int
    won: KeyConflict.Write
    lost: KeyConflict.Write
    def __init__(self, key: _Optional[bytes] = ..., seen_ms: _Optional[int] = ..., won: _Optional[_Union[KeyConflict.Write, _Mapping]] = ..., lost: _Optional[_Union[KeyConflict.Write, _Mapping]] = ...) -> None: ...

class ControlLinkRequest(_message.Message):
    __slots__ = ("datacenter", "action")
    class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[ControlLinkRequest.Action]
        PAUSE: _ClassVar[ControlLinkRequest.Action]
        RESUME: _ClassVar[ControlLinkRequest.Action]
        RESYNC: _ClassVar[ControlLinkRequest.Action]
        TAKEOVER: _ClassVar[ControlLinkRequest.Action]
        FORGET: _ClassVar[ControlLinkRequest.Action]
    NONE: ControlLinkRequest.Action
    PAUSE: ControlLinkRequest.Action
    RESUME: ControlLinkRequest.Action
    RESYNC: ControlLinkRequest.Action
    TAKEOVER: ControlLinkRequest.Action
    FORGET: ControlLinkRequest.Action
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    datacenter: str
    action: ControlLinkRequest.Action
    def __init__(self, datacenter: _Optional[str] = ..., action: _Optional[_Union[ControlLinkRequest.Action, str]] = ...) -> None: ...

class ControlLinkResponse(_message.Message):
    __slots__ = ("index", "flows", "left")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    index: int
    flows: int
    left: int
    def __init__(self, index: _Optional[int] = ..., flows: _Optional[int] = ..., left: _Optional[int] = ...) -> None: ...
