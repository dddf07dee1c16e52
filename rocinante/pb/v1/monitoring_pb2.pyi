from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Concern(_message.Message):
    __slots__ = ("kind", "level", "subject", "text", "advice", "runbook", "since_ms", "effect", "command", "cause")
    KIND_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    RUNBOOK_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    kind: str
    level: str
    subject: str
    text: str
    advice: str
    runbook: str
    since_ms: int
    effect: str
    command: str
    cause: str
    def __init__(self, kind: _Optional[str] = ..., level: _Optional[str] = ..., subject: _Optional[str] = ..., text: _Optional[str] = ..., advice: _Optional[str] = ..., runbook: _Optional[str] = ..., since_ms: _Optional[int] = ..., effect: _Optional[str] = ..., command: _Optional[str] = ..., cause: _Optional[str] = ...) -> None: ...

class Headline(_message.Message):
    __slots__ = ("level", "text", "concerns", "state")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    CONCERNS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    level: str
    text: str
    concerns: _containers.RepeatedCompositeFieldContainer[Concern]
    state: str
    def __init__(self, level: _Optional[str] = ..., text: _Optional[str] = ..., concerns: _Optional[_Iterable[_Union[Concern, _Mapping]]] = ..., state: _Optional[str] = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("node", "at_ms", "node_name", "kind", "level", "subject", "text", "log_index")
    NODE_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    NODE_NAME_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    node: int
    at_ms: int
    node_name: str
    kind: str
    level: str
    subject: str
    text: str
    log_index: int
    def __init__(self, node: _Optional[int] = ..., at_ms: _Optional[int] = ..., node_name: _Optional[str] = ..., kind: _Optional[str] = ..., level: _Optional[str] = ..., subject: _Optional[str] = ..., text: _Optional[str] = ..., log_index: _Optional[int] = ...) -> None: ...

class Incident(_message.Message):
    __slots__ = ("kind", "level", "subject", "text", "from_ms", "to_ms", "times", "episodes")
    KIND_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    TIMES_FIELD_NUMBER: _ClassVar[int]
    EPISODES_FIELD_NUMBER: _ClassVar[int]
    kind: str
    level: str
    subject: str
    text: str
    from_ms: int
    to_ms: int
    times: int
    episodes: _containers.RepeatedCompositeFieldContainer[Episode]
    def __init__(self, kind: _Optional[str] = ..., level: _Optional[str] = ..., subject: _Optional[str] = ..., text: _Optional[str] = ..., from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., times: _Optional[int] = ..., episodes: _Optional[_Iterable[_Union[Episode, _Mapping]]] = ...) -> None: ...

class Episode(_message.Message):
    __slots__ = ("from_ms", "to_ms")
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    from_ms: int
    to_ms: int
    def __init__(self, from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ...) -> None: ...

class NodeReport(_message.Message):
    __slots__ = ("concerns", "figures", "events", "known", "before", "silent_agents", "now_ms", "watched")
    CONCERNS_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    SILENT_AGENTS_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    WATCHED_FIELD_NUMBER: _ClassVar[int]
    concerns: _containers.RepeatedCompositeFieldContainer[Concern]
    figures: _containers.RepeatedScalarFieldContainer[float]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    known: _containers.RepeatedCompositeFieldContainer[EventsKnown]
    before: _containers.RepeatedCompositeFieldContainer[EventsKnown]
    silent_agents: _containers.RepeatedScalarFieldContainer[int]
    now_ms: int
    watched: bool
    def __init__(self, concerns: _Optional[_Iterable[_Union[Concern, _Mapping]]] = ..., figures: _Optional[_Iterable[float]] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., known: _Optional[_Iterable[_Union[EventsKnown, _Mapping]]] = ..., before: _Optional[_Iterable[_Union[EventsKnown, _Mapping]]] = ..., silent_agents: _Optional[_Iterable[int]] = ..., now_ms: _Optional[int] = ..., watched: _Optional[bool] = ...) -> None: ...

class EventsKnown(_message.Message):
    __slots__ = ("node", "at_ms")
    NODE_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    node: int
    at_ms: int
    def __init__(self, node: _Optional[int] = ..., at_ms: _Optional[int] = ...) -> None: ...

class NodeFigures(_message.Message):
    __slots__ = ("node", "figures")
    NODE_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    node: int
    figures: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, node: _Optional[int] = ..., figures: _Optional[_Iterable[float]] = ...) -> None: ...

class ListEventsRequest(_message.Message):
    __slots__ = ("since_ms", "limit", "within_ms")
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    WITHIN_MS_FIELD_NUMBER: _ClassVar[int]
    since_ms: int
    limit: int
    within_ms: int
    def __init__(self, since_ms: _Optional[int] = ..., limit: _Optional[int] = ..., within_ms: _Optional[int] = ...) -> None: ...

class ListEventsResponse(_message.Message):
    __slots__ = ("events", "now_ms", "incidents")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    INCIDENTS_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    now_ms: int
    incidents: _containers.RepeatedCompositeFieldContainer[Incident]
    def __init__(self, events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., now_ms: _Optional[int] = ..., incidents: _Optional[_Iterable[_Union[Incident, _Mapping]]] = ...) -> None: ...
