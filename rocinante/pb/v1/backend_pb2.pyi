from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MoveTrafficRequest(_message.Message):
    __slots__ = ("action", "place", "reason", "owner", "force", "id")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    action: str
    place: str
    reason: str
    owner: str
    force: bool
    id: str
    def __init__(self, action: _Optional[str] = ..., place: _Optional[str] = ..., reason: _Optional[str] = ..., owner: _Optional[str] = ..., force: _Optional[bool] = ..., id: _Optional[str] = ...) -> None: ...

class TrafficMove(_message.Message):
    __slots__ = ("id", "action", "place", "phase", "outcome", "has_succeeded", "has_interrupted", "message", "owner", "requested_by", "started_ms", "updated_ms", "broken_connections")
    ID_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    HAS_SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    HAS_INTERRUPTED_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_BY_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    UPDATED_MS_FIELD_NUMBER: _ClassVar[int]
    BROKEN_CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    id: str
    action: str
    place: str
    phase: str
    outcome: str
    has_succeeded: bool
    has_interrupted: bool
    message: str
    owner: str
    requested_by: str
    started_ms: int
    updated_ms: int
    broken_connections: int
    def __init__(self, id: _Optional[str] = ..., action: _Optional[str] = ..., place: _Optional[str] = ..., phase: _Optional[str] = ..., outcome: _Optional[str] = ..., has_succeeded: _Optional[bool] = ..., has_interrupted: _Optional[bool] = ..., message: _Optional[str] = ..., owner: _Optional[str] = ..., requested_by: _Optional[str] = ..., started_ms: _Optional[int] = ..., updated_ms: _Optional[int] = ..., broken_connections: _Optional[int] = ...) -> None: ...

class CheckFailoverRequest(_message.Message):
    __slots__ = ("service", "without", "skip_sessions", "stale")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_FIELD_NUMBER: _ClassVar[int]
    SKIP_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    service: str
    without: _containers.RepeatedScalarFieldContainer[str]
    skip_sessions: bool
    stale: bool
    def __init__(self, service: _Optional[str] = ..., without: _Optional[_Iterable[str]] = ..., skip_sessions: _Optional[bool] = ..., stale: _Optional[bool] = ...) -> None: ...

class FailoverStatus(_message.Message):
    __slots__ = ("outcome", "summary", "services", "now_ms", "reported_ms", "moves")
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    REPORTED_MS_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    outcome: str
    summary: str
    services: _containers.RepeatedCompositeFieldContainer[ServiceFailover]
    now_ms: int
    reported_ms: int
    moves: _containers.RepeatedCompositeFieldContainer[TrafficMove]
    def __init__(self, outcome: _Optional[str] = ..., summary: _Optional[str] = ..., services: _Optional[_Iterable[_Union[ServiceFailover, _Mapping]]] = ..., now_ms: _Optional[int] = ..., reported_ms: _Optional[int] = ..., moves: _Optional[_Iterable[_Union[TrafficMove, _Mapping]]] = ...) -> None: ...

class ServiceFailover(_message.Message):
    __slots__ = ("name", "outcome", "balancers", "scenarios", "link_problems", "verifications")
    NAME_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    BALANCERS_FIELD_NUMBER: _ClassVar[int]
    SCENARIOS_FIELD_NUMBER: _ClassVar[int]
    LINK_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    VERIFICATIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    outcome: str
    balancers: _containers.RepeatedCompositeFieldContainer[BalancerStatus]
    scenarios: _containers.RepeatedCompositeFieldContainer[FailoverScenario]
    link_problems: _containers.RepeatedScalarFieldContainer[str]
    verifications: _containers.RepeatedCompositeFieldContainer[TrafficMove]
    def __init__(self, name: _Optional[str] = ..., outcome: _Optional[str] = ..., balancers: _Optional[_Iterable[_Union[BalancerStatus, _Mapping]]] = ..., scenarios: _Optional[_Iterable[_Union[FailoverScenario, _Mapping]]] = ..., link_problems: _Optional[_Iterable[str]] = ..., verifications: _Optional[_Iterable[_Union[TrafficMove, _Mapping]]] = ...) -> None: ...

class BalancerStatus(_message.Message):
    __slots__ = ("host", "datacenter", "kind", "state", "reason", "connections", "sessions", "evacuated_as")
    HOST_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    EVACUATED_AS_FIELD_NUMBER: _ClassVar[int]
    host: str
    datacenter: str
    kind: str
    state: str
    reason: str
    connections: int
    sessions: int
    evacuated_as: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, host: _Optional[str] = ..., datacenter: _Optional[str] = ..., kind: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., connections: _Optional[int] = ..., sessions: _Optional[int] = ..., evacuated_as: _Optional[_Iterable[str]] = ...) -> None: ...

class FailoverScenario(_message.Message):
    __slots__ = ("place", "datacenter", "is_datacenter", "outcome", "result", "taken_over_by", "successors", "kept", "lost", "lost_with_backends", "untested")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    IS_DATACENTER_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    TAKEN_OVER_BY_FIELD_NUMBER: _ClassVar[int]
    SUCCESSORS_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    LOST_WITH_BACKENDS_FIELD_NUMBER: _ClassVar[int]
    UNTESTED_FIELD_NUMBER: _ClassVar[int]
    place: str
    datacenter: str
    is_datacenter: bool
    outcome: str
    result: str
    taken_over_by: _containers.RepeatedScalarFieldContainer[str]
    successors: int
    kept: int
    lost: int
    lost_with_backends: int
    untested: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, place: _Optional[str] = ..., datacenter: _Optional[str] = ..., is_datacenter: _Optional[bool] = ..., outcome: _Optional[str] = ..., result: _Optional[str] = ..., taken_over_by: _Optional[_Iterable[str]] = ..., successors: _Optional[int] = ..., kept: _Optional[int] = ..., lost: _Optional[int] = ..., lost_with_backends: _Optional[int] = ..., untested: _Optional[_Iterable[str]] = ...) -> None: ...

class ListBackendsRequest(_message.Message):
    __slots__ = ("service", "address", "skip_sessions", "stale", "exclude")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SKIP_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    EXCLUDE_FIELD_NUMBER: _ClassVar[int]
    service: str
    address: str
    skip_sessions: bool
    stale: bool
    exclude: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, service: _Optional[str] = ..., address: _Optional[str] = ..., skip_sessions: _Optional[bool] = ..., stale: _Optional[bool] = ..., exclude: _Optional[_Iterable[str]] = ...) -> None: ...

class ListBackendsResponse(_message.Message):
    __slots__ = ("services",)
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    services: _containers.RepeatedCompositeFieldContainer[ServiceStatus]
    def __init__(self, services: _Optional[_Iterable[_Union[ServiceStatus, _Mapping]]] = ...) -> None: ...

class ServiceStatus(_message.Message):
    __slots__ = ("name", "balancers", "unconfirmed", "backends", "warnings", "excluded", "return_addresses", "absent", "shared_return_addresses", "retired_return_addresses", "allows_return_prefixes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BALANCERS_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_FIELD_NUMBER: _ClassVar[int]
    BACKENDS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_FIELD_NUMBER: _ClassVar[int]
    RETURN_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    SHARED_RETURN_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    RETIRED_RETURN_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ALLOWS_RETURN_PREFIXES_FIELD_NUMBER: _ClassVar[int]
    name: str
    balancers: int
    unconfirmed: _containers.RepeatedScalarFieldContainer[str]
    backends: _containers.RepeatedCompositeFieldContainer[BackendStatus]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    excluded: _containers.RepeatedScalarFieldContainer[str]
    return_addresses: _containers.RepeatedScalarFieldContainer[str]
    absent: _containers.RepeatedScalarFieldContainer[str]
    shared_return_addresses: _containers.RepeatedScalarFieldContainer[str]
    retired_return_addresses: _containers.RepeatedScalarFieldContainer[str]
    allows_return_prefixes: bool
    def __init__(self, name: _Optional[str] = ..., balancers: _Optional[int] = ..., unconfirmed: _Optional[_Iterable[str]] = ..., backends: _Optional[_Iterable[_Union[BackendStatus, _Mapping]]] = ..., warnings: _Optional[_Iterable[str]] = ..., excluded: _Optional[_Iterable[str]] = ..., return_addresses: _Optional[_Iterable[str]] = ..., absent: _Optional[_Iterable[str]] = ..., shared_return_addresses: _Optional[_Iterable[str]] = ..., retired_return_addresses: _Optional[_Iterable[str]] = ..., allows_return_prefixes: _Optional[bool] = ...) -> None: ...

class BackendStatus(_message.Message):
    __slots__ = ("address", "state", "reason", "changed_by", "changed_ms", "draining_in_file", "datacenters", "health", "observers", "failing", "failures", "sessions", "session_history", "waiting_for", "safe_to_stop", "is_flapping", "holds_sessions", "connections", "remaining", "earliest_end_ms", "gets_new_sessions", "drains_itself", "owner", "deadline_ms", "cut_sessions", "cut_connections", "deadline_ends_wait", "deadline_warning", "idle_ms", "idle_connections", "waiting_codes")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    CHANGED_MS_FIELD_NUMBER: _ClassVar[int]
    DRAINING_IN_FILE_FIELD_NUMBER: _ClassVar[int]
    DATACENTERS_FIELD_NUMBER: _ClassVar[int]
    HEALTH_FIELD_NUMBER: _ClassVar[int]
    OBSERVERS_FIELD_NUMBER: _ClassVar[int]
    FAILING_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    SESSION_HISTORY_FIELD_NUMBER: _ClassVar[int]
    WAITING_FOR_FIELD_NUMBER: _ClassVar[int]
    SAFE_TO_STOP_FIELD_NUMBER: _ClassVar[int]
    IS_FLAPPING_FIELD_NUMBER: _ClassVar[int]
    HOLDS_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    EARLIEST_END_MS_FIELD_NUMBER: _ClassVar[int]
    GETS_NEW_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    DRAINS_ITSELF_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    CUT_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    CUT_CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_ENDS_WAIT_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_WARNING_FIELD_NUMBER: _ClassVar[int]
    IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    IDLE_CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    WAITING_CODES_FIELD_NUMBER: _ClassVar[int]
    address: str
    state: str
    reason: str
    changed_by: str
    changed_ms: int
    draining_in_file: bool
    datacenters: _containers.RepeatedScalarFieldContainer[str]
    health: str
    observers: int
    failing: int
    failures: _containers.RepeatedCompositeFieldContainer[BackendFailure]
    sessions: int
    session_history: _containers.RepeatedScalarFieldContainer[int]
    waiting_for: _containers.RepeatedScalarFieldContainer[str]
    safe_to_stop: bool
    is_flapping: bool
    holds_sessions: bool
    connections: int
    remaining: _containers.RepeatedCompositeFieldContainer[BackendUsage]
    earliest_end_ms: int
    gets_new_sessions: bool
    drains_itself: bool
    owner: str
    deadline_ms: int
    cut_sessions: int
    cut_connections: int
    deadline_ends_wait: bool
    deadline_warning: str
    idle_ms: int
    idle_connections: int
    waiting_codes: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, address: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., changed_by: _Optional[str] = ..., changed_ms: _Optional[int] = ..., draining_in_file: _Optional[bool] = ..., datacenters: _Optional[_Iterable[str]] = ..., health: _Optional[str] = ..., observers: _Optional[int] = ..., failing: _Optional[int] = ..., failures: _Optional[_Iterable[_Union[BackendFailure, _Mapping]]] = ..., sessions: _Optional[int] = ..., session_history: _Optional[_Iterable[int]] = ..., waiting_for: _Optional[_Iterable[str]] = ..., safe_to_stop: _Optional[bool] = ..., is_flapping: _Optional[bool] = ..., holds_sessions: _Optional[bool] = ..., connections: _Optional[int] = ..., remaining: _Optional[_Iterable[_Union[BackendUsage, _Mapping]]] = ..., earliest_end_ms: _Optional[int] = ..., gets_new_sessions: _Optional[bool] = ..., drains_itself: _Optional[bool] = ..., owner: _Optional[str] = ..., deadline_ms: _Optional[int] = ..., cut_sessions: _Optional[int] = ..., cut_connections: _Optional[int] = ..., deadline_ends_wait: _Optional[bool] = ..., deadline_warning: _Optional[str] = ..., idle_ms: _Optional[int] = ..., idle_connections: _Optional[int] = ..., waiting_codes: _Optional[_Iterable[str]] = ...) -> None: ...

class BackendUsage(_message.Message):
    __slots__ = ("place", "sessions", "connections", "owners")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    place: str
    sessions: int
    connections: int
    owners: str
    def __init__(self, place: _Optional[str] = ..., sessions: _Optional[int] = ..., connections: _Optional[int] = ..., owners: _Optional[str] = ...) -> None: ...

class ForgetBalancersRequest(_message.Message):
    __slots__ = ("place",)
    PLACE_FIELD_NUMBER: _ClassVar[int]
    place: str
    def __init__(self, place: _Optional[str] = ...) -> None: ...

class ForgetBalancersResponse(_message.Message):
    __slots__ = ("forgotten",)
    FORGOTTEN_FIELD_NUMBER: _ClassVar[int]
    forgotten: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, forgotten: _Optional[_Iterable[str]] = ...) -> None: ...

class CountSessionsRequest(_message.Message):
    __slots__ = ("service",)
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    service: str
    def __init__(self, service: _Optional[str] = ...) -> None: ...

class CountSessionsResponse(_message.Message):
    __slots__ = ("is_known", "backends", "refresh_after_ms")
    IS_KNOWN_FIELD_NUMBER: _ClassVar[int]
    BACKENDS_FIELD_NUMBER: _ClassVar[int]
    REFRESH_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    is_known: bool
    backends: _containers.RepeatedCompositeFieldContainer[BackendSessions]
    refresh_after_ms: int
    def __init__(self, is_known: _Optional[bool] = ..., backends: _Optional[_Iterable[_Union[BackendSessions, _Mapping]]] = ..., refresh_after_ms: _Optional[int] = ...) -> None: ...

class BackendSessions(_message.Message):
    __slots__ = ("address", "port", "sessions")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    address: bytes
    port: int
    sessions: int
    def __init__(self, address: _Optional[bytes] = ..., port: _Optional[int] = ..., sessions: _Optional[int] = ...) -> None: ...

class BackendFailure(_message.Message):
    __slots__ = ("balancer", "since_ms", "cause")
    BALANCER_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    balancer: str
    since_ms: int
    cause: str
    def __init__(self, balancer: _Optional[str] = ..., since_ms: _Optional[int] = ..., cause: _Optional[str] = ...) -> None: ...

class SetBackendStateRequest(_message.Message):
    __slots__ = ("address", "state", "service", "reason", "force")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    address: str
    state: str
    service: str
    reason: str
    force: bool
    def __init__(self, address: _Optional[str] = ..., state: _Optional[str] = ..., service: _Optional[str] = ..., reason: _Optional[str] = ..., force: _Optional[bool] = ...) -> None: ...

class SetBackendStateResponse(_message.Message):
    __slots__ = ("services", "changed")
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    services: _containers.RepeatedScalarFieldContainer[str]
    changed: bool
    def __init__(self, services: _Optional[_Iterable[str]] = ..., changed: _Optional[bool] = ...) -> None: ...

class ChangeBackendsRequest(_message.Message):
    __slots__ = ("backends", "state", "service", "reason", "force", "owner", "deadline_after_ms")
    BACKENDS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    backends: _containers.RepeatedScalarFieldContainer[str]
    state: str
    service: str
    reason: str
    force: bool
    owner: str
    deadline_after_ms: int
    def __init__(self, backends: _Optional[_Iterable[str]] = ..., state: _Optional[str] = ..., service: _Optional[str] = ..., reason: _Optional[str] = ..., force: _Optional[bool] = ..., owner: _Optional[str] = ..., deadline_after_ms: _Optional[int] = ...) -> None: ...

class ChangeBackendsResponse(_message.Message):
    __slots__ = ("changed", "services", "backends")
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    BACKENDS_FIELD_NUMBER: _ClassVar[int]
    changed: bool
    services: _containers.RepeatedScalarFieldContainer[str]
    backends: _containers.RepeatedCompositeFieldContainer[BackendChange]
    def __init__(self, changed: _Optional[bool] = ..., services: _Optional[_Iterable[str]] = ..., backends: _Optional[_Iterable[_Union[BackendChange, _Mapping]]] = ...) -> None: ...

class BackendChange(_message.Message):
    __slots__ = ("service", "address", "state", "previous_state", "changed", "deadline_ms")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_STATE_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    service: str
    address: str
    state: str
    previous_state: str
    changed: bool
    deadline_ms: int
    def __init__(self, service: _Optional[str] = ..., address: _Optional[str] = ..., state: _Optional[str] = ..., previous_state: _Optional[str] = ..., changed: _Optional[bool] = ..., deadline_ms: _Optional[int] = ...) -> None: ...

class BackendIntent(_message.Message):
    __slots__ = ("service", "address", "state", "reason", "changed_by", "changed_ms", "owner", "deadline_ms", "cut_sessions", "cut_connections", "move_record")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CHANGED_BY_FIELD_NUMBER: _ClassVar[int]
    CHANGED_MS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    CUT_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    CUT_CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    MOVE_RECORD_FIELD_NUMBER: _ClassVar[int]
    service: str
    address: str
    state: str
    reason: str
    changed_by: str
    changed_ms: int
    owner: str
    deadline_ms: int
    cut_sessions: int
    cut_connections: int
    move_record: MoveRecord
    def __init__(self, service: _Optional[str] = ..., address: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., changed_by: _Optional[str] = ..., changed_ms: _Optional[int] = ..., owner: _Optional[str] = ..., deadline_ms: _Optional[int] = ..., cut_sessions: _Optional[int] = ..., cut_connections: _Optional[int] = ..., move_record: _Optional[_Union[MoveRecord, _Mapping]] = ...) -> None: ...

class MoveRecord(_message.Message):
    __slots__ = ("role", "move", "sampling", "held_phase")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    SAMPLING_FIELD_NUMBER: _ClassVar[int]
    HELD_PHASE_FIELD_NUMBER: _ClassVar[int]
    role: str
    move: TrafficMove
    sampling: int
    held_phase: str
    def __init__(self, role: _Optional[str] = ..., move: _Optional[_Union[TrafficMove, _Mapping]] = ..., sampling: _Optional[int] = ..., held_phase: _Optional[str] = ...) -> None: ...

class BalancerReport(_message.Message):
    __slots__ = ("instance", "check_timeout_ms", "entries", "service", "kind", "host", "pid", "intents_digest", "has_failover", "check_group", "skipped_repetitions", "counts_connections", "problem", "started_ms", "stopped_ms", "cookie_scopes", "return_addresses", "next_report_ms", "forget_after_ms", "host_marks", "listeners", "service_count", "used_return_addresses", "readiness", "ttl_ms", "knows_return_prefixes")
    class Entry(_message.Message):
        __slots__ = ("address", "vote", "is_guest", "is_draining", "awaits_sessions", "since_ms", "cause", "stick_servers", "holds_sessions", "is_flapping", "is_occasional", "is_late", "connections", "drains_itself", "loss", "idle_sessions", "owners", "flows", "carried_flows", "idle_s")
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        VOTE_FIELD_NUMBER: _ClassVar[int]
        IS_GUEST_FIELD_NUMBER: _ClassVar[int]
        IS_DRAINING_FIELD_NUMBER: _ClassVar[int]
        AWAITS_SESSIONS_FIELD_NUMBER: _ClassVar[int]
        SINCE_MS_FIELD_NUMBER: _ClassVar[int]
        CAUSE_FIELD_NUMBER: _ClassVar[int]
        STICK_SERVERS_FIELD_NUMBER: _ClassVar[int]
        HOLDS_SESSIONS_FIELD_NUMBER: _ClassVar[int]
        IS_FLAPPING_FIELD_NUMBER: _ClassVar[int]
        IS_OCCASIONAL_FIELD_NUMBER: _ClassVar[int]
        IS_LATE_FIELD_NUMBER: _ClassVar[int]
        CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
        DRAINS_ITSELF_FIELD_NUMBER: _ClassVar[int]
        LOSS_FIELD_NUMBER: _ClassVar[int]
        IDLE_SESSIONS_FIELD_NUMBER: _ClassVar[int]
        OWNERS_FIELD_NUMBER: _ClassVar[int]
        FLOWS_FIELD_NUMBER: _ClassVar[int]
        CARRIED_FLOWS_FIELD_NUMBER: _ClassVar[int]
        IDLE_S_FIELD_NUMBER: _ClassVar[int]
        address: str
        vote: int
        is_guest: bool
        is_draining: bool
        awaits_sessions: bool
        since_ms: int
        cause: str
        stick_servers: _containers.RepeatedScalarFieldContainer[str]
        holds_sessions: bool
        is_flapping: bool
        is_occasional: bool
        is_late: bool
        connections: int
        drains_itself: bool
        loss: int
        idle_sessions: int
        owners: str
        flows: int
        carried_flows: int
        idle_s: int
        def __init__(self, address: _Optional[str] = ..., vote: _Optional[int] = ..., is_guest: _Optional[bool] = ..., is_draining: _Optional[bool] = ..., awaits_sessions: _Optional[bool] = ..., since_ms: _Optional[int] = ..., cause: _Optional[str] = ..., stick_servers: _Optional[_Iterable[str]] = ..., holds_sessions: _Optional[bool] = ..., is_flapping: _Optional[bool] = ..., is_occasional: _Optional[bool] = ..., is_late: _Optional[bool] = ..., connections: _Optional[int] = ..., drains_itself: _Optional[bool] = ..., loss: _Optional[int] = ..., idle_sessions: _Optional[int] = ..., owners: _Optional[str] = ..., flows: _Optional[int] = ..., carried_flows: _Optional[int] = ..., idle_s: _Optional[int] = ...) -> None: ...
    class LeftOut(_message.Message):
        __slots__ = ("masqueraded", "local", "filtered", "uninstalled")
        MASQUERADED_FIELD_NUMBER: _ClassVar[int]
        LOCAL_FIELD_NUMBER: _ClassVar[int]
        FILTERED_FIELD_NUMBER: _ClassVar[int]
        UNINSTALLED_FIELD_NUMBER: _ClassVar[int]
        masqueraded: int
        local: int
        filtered: int
        uninstalled: int
        def __init__(self, masqueraded: _Optional[int] = ..., local: _Optional[int] = ..., filtered: _Optional[int] = ..., uninstalled: _Optional[int] = ...) -> None: ...
    class Window(_message.Message):
        __slots__ = ("time_ms", "sampling", "requests", "responses", "routed", "sightings", "connections", "is_offloaded")
        TIME_MS_FIELD_NUMBER: _ClassVar[int]
        SAMPLING_FIELD_NUMBER: _ClassVar[int]
        REQUESTS_FIELD_NUMBER: _ClassVar[int]
        RESPONSES_FIELD_NUMBER: _ClassVar[int]
        ROUTED_FIELD_NUMBER: _ClassVar[int]
        SIGHTINGS_FIELD_NUMBER: _ClassVar[int]
        CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
        IS_OFFLOADED_FIELD_NUMBER: _ClassVar[int]
        time_ms: int
        sampling: int
        requests: int
        responses: int
        routed: int
        sightings: bytes
        connections: int
        is_offloaded: bool
        def __init__(self, time_ms: _Optional[int] = ..., sampling: _Optional[int] = ..., requests: _Optional[int] = ..., responses: _Optional[int] = ..., routed: _Optional[int] = ..., sightings: _Optional[bytes] = ..., connections: _Optional[int] = ..., is_offloaded: _Optional[bool] = ...) -> None: ...
    class Readiness(_message.Message):
        __slots__ = ("state", "reason", "is_replicated", "takeover_group", "has_bgp_session", "lagging_links", "sessions", "listen_hosts", "has_vrrp_daemon", "is_local", "sync_delay_ms", "left_out", "blocked_successors", "path_fault", "passed_successors", "has_passed_forward_probe", "is_evacuated", "move_id", "move_phase", "window_number", "sampling", "traffic", "has_stale_probes", "window")
        STATE_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        IS_REPLICATED_FIELD_NUMBER: _ClassVar[int]
        TAKEOVER_GROUP_FIELD_NUMBER: _ClassVar[int]
        HAS_BGP_SESSION_FIELD_NUMBER: _ClassVar[int]
        LAGGING_LINKS_FIELD_NUMBER: _ClassVar[int]
        SESSIONS_FIELD_NUMBER: _ClassVar[int]
        LISTEN_HOSTS_FIELD_NUMBER: _ClassVar[int]
        HAS_VRRP_DAEMON_FIELD_NUMBER: _ClassVar[int]
        IS_LOCAL_FIELD_NUMBER: _ClassVar[int]
        SYNC_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
        LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
        BLOCKED_SUCCESSORS_FIELD_NUMBER: _ClassVar[int]
        PATH_FAULT_FIELD_NUMBER: _ClassVar[int]
        PASSED_SUCCESSORS_FIELD_NUMBER: _ClassVar[int]
        HAS_PASSED_FORWARD_PROBE_FIELD_NUMBER: _ClassVar[int]
        IS_EVACUATED_FIELD_NUMBER: _ClassVar[int]
        MOVE_ID_FIELD_NUMBER: _ClassVar[int]
        MOVE_PHASE_FIELD_NUMBER: _ClassVar[int]
        WINDOW_NUMBER_FIELD_NUMBER: _ClassVar[int]
        SAMPLING_FIELD_NUMBER: _ClassVar[int]
        TRAFFIC_FIELD_NUMBER: _ClassVar[int]
        HAS_STALE_PROBES_FIELD_NUMBER: _ClassVar[int]
        WINDOW_FIELD_NUMBER: _ClassVar[int]
        state: str
        reason: str
        is_replicated: bool
        takeover_group: int
        has_bgp_session: bool
        lagging_links: _containers.RepeatedScalarFieldContainer[str]
        sessions: int
        listen_hosts: int
        has_vrrp_daemon: bool
        is_local: bool
        sync_delay_ms: int
        left_out: BalancerReport.LeftOut
        blocked_successors: _containers.RepeatedScalarFieldContainer[int]
        path_fault: str
        passed_successors: _containers.RepeatedScalarFieldContainer[int]
        has_passed_forward_probe: bool
        is_evacuated: bool
        move_id: str
        move_phase: str
        window_number: int
        sampling: int
        traffic: _containers.RepeatedScalarFieldContainer[int]
        has_stale_probes: bool
        window: BalancerReport.Window
        def __init__(self, state: _Optional[str] = ..., reason: _Optional[str] = ..., is_replicated: _Optional[bool] = ..., takeover_group: _Optional[int] = ..., has_bgp_session: _Optional[bool] = ..., lagging_links: _Optional[_Iterable[str]] = ..., sessions: _Optional[int] = ..., listen_hosts: _Optional[int] = ..., has_vrrp_daemon: _Optional[bool] = ..., is_local: _Optional[bool] = ..., sync_delay_ms: _Optional[int] = ..., left_out: _Optional[_Union[BalancerReport.LeftOut, _Mapping]] = ..., blocked_successors: _Optional[_Iterable[int]] = ..., path_fault: _Optional[str] = ..., passed_successors: _Optional[_Iterable[int]] = ..., has_passed_forward_probe: _Optional[bool] = ..., is_evacuated: _Optional[bool] = ..., move_id: _Optional[str] = ..., move_phase: _Optional[str] = ..., window_number: _Optional[int] = ..., sampling: _Optional[int] = ..., traffic: _Optional[_Iterable[int]] = ..., has_stale_probes: _Optional[bool] = ..., window: _Optional[_Union[BalancerReport.Window, _Mapping]] = ...) -> None: ...
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    CHECK_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    INTENTS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    HAS_FAILOVER_FIELD_NUMBER: _ClassVar[int]
    CHECK_GROUP_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_REPETITIONS_FIELD_NUMBER: _ClassVar[int]
    COUNTS_CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    STOPPED_MS_FIELD_NUMBER: _ClassVar[int]
    COOKIE_SCOPES_FIELD_NUMBER: _ClassVar[int]
    RETURN_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    NEXT_REPORT_MS_FIELD_NUMBER: _ClassVar[int]
    FORGET_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    HOST_MARKS_FIELD_NUMBER: _ClassVar[int]
    LISTENERS_FIELD_NUMBER: _ClassVar[int]
    SERVICE_COUNT_FIELD_NUMBER: _ClassVar[int]
    USED_RETURN_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    READINESS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_RETURN_PREFIXES_FIELD_NUMBER: _ClassVar[int]
    instance: int
    check_timeout_ms: int
    entries: _containers.RepeatedCompositeFieldContainer[BalancerReport.Entry]
    service: str
    kind: str
    host: str
    pid: int
    intents_digest: int
    has_failover: bool
    check_group: int
    skipped_repetitions: int
    counts_connections: bool
    problem: str
    started_ms: int
    stopped_ms: int
    cookie_scopes: _containers.RepeatedScalarFieldContainer[int]
    return_addresses: _containers.RepeatedScalarFieldContainer[str]
    next_report_ms: int
    forget_after_ms: int
    host_marks: _containers.RepeatedScalarFieldContainer[int]
    listeners: int
    service_count: int
    used_return_addresses: _containers.RepeatedScalarFieldContainer[str]
    readiness: BalancerReport.Readiness
    ttl_ms: int
    knows_return_prefixes: bool
    def __init__(self, instance: _Optional[int] = ..., check_timeout_ms: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[BalancerReport.Entry, _Mapping]]] = ..., service: _Optional[str] = ..., kind: _Optional[str] = ..., host: _Optional[str] = ..., pid: _Optional[int] = ..., intents_digest: _Optional[int] = ..., has_failover: _Optional[bool] = ..., check_group: _Optional[int] = ..., skipped_repetitions: _Optional[int] = ..., counts_connections: _Optional[bool] = ..., problem: _Optional[str] = ..., started_ms: _Optional[int] = ..., stopped_ms: _Optional[int] = ..., cookie_scopes: _Optional[_Iterable[int]] = ..., return_addresses: _Optional[_Iterable[str]] = ..., next_report_ms: _Optional[int] = ..., forget_after_ms: _Optional[int] = ..., host_marks: _Optional[_Iterable[int]] = ..., listeners: _Optional[int] = ..., service_count: _Optional[int] = ..., used_return_addresses: _Optional[_Iterable[str]] = ..., readiness: _Optional[_Union[BalancerReport.Readiness, _Mapping]] = ..., ttl_ms: _Optional[int] = ..., knows_return_prefixes: _Optional[bool] = ...) -> None: ...

class ServiceVerdict(_message.Message):
    __slots__ = ("parts", "backends", "groups", "response_wait_ms", "sole_observer", "self_drained", "cookie_scopes", "flapping", "idle_sessions", "is_partitioned", "backends_digest")
    class Backend(_message.Message):
        __slots__ = ("address", "is_down", "holds_sessions", "revision", "is_watched")
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        IS_DOWN_FIELD_NUMBER: _ClassVar[int]
        HOLDS_SESSIONS_FIELD_NUMBER: _ClassVar[int]
        REVISION_FIELD_NUMBER: _ClassVar[int]
        IS_WATCHED_FIELD_NUMBER: _ClassVar[int]
        address: str
        is_down: bool
        holds_sessions: bool
        revision: int
        is_watched: bool
        def __init__(self, address: _Optional[str] = ..., is_down: _Optional[bool] = ..., holds_sessions: _Optional[bool] = ..., revision: _Optional[int] = ..., is_watched: _Optional[bool] = ...) -> None: ...
    class IdleSessions(_message.Message):
        __slots__ = ("address", "sessions")
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        SESSIONS_FIELD_NUMBER: _ClassVar[int]
        address: str
        sessions: int
        def __init__(self, address: _Optional[str] = ..., sessions: _Optional[int] = ...) -> None: ...
    class CheckGroup(_message.Message):
        __slots__ = ("id", "checkers", "spacing")
        ID_FIELD_NUMBER: _ClassVar[int]
        CHECKERS_FIELD_NUMBER: _ClassVar[int]
        SPACING_FIELD_NUMBER: _ClassVar[int]
        id: int
        checkers: _containers.RepeatedScalarFieldContainer[int]
        spacing: int
        def __init__(self, id: _Optional[int] = ..., checkers: _Optional[_Iterable[int]] = ..., spacing: _Optional[int] = ...) -> None: ...
    PARTS_FIELD_NUMBER: _ClassVar[int]
    BACKENDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    SOLE_OBSERVER_FIELD_NUMBER: _ClassVar[int]
    SELF_DRAINED_FIELD_NUMBER: _ClassVar[int]
    COOKIE_SCOPES_FIELD_NUMBER: _ClassVar[int]
    FLAPPING_FIELD_NUMBER: _ClassVar[int]
    IDLE_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    IS_PARTITIONED_FIELD_NUMBER: _ClassVar[int]
    BACKENDS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    parts: int
    backends: _containers.RepeatedCompositeFieldContainer[ServiceVerdict.Backend]
    groups: _containers.RepeatedCompositeFieldContainer[ServiceVerdict.CheckGroup]
    response_wait_ms: int
    sole_observer: int
    self_drained: _containers.RepeatedScalarFieldContainer[str]
    cookie_scopes: _containers.RepeatedScalarFieldContainer[int]
    flapping: _containers.RepeatedScalarFieldContainer[str]
    idle_sessions: _containers.RepeatedCompositeFieldContainer[ServiceVerdict.IdleSessions]
    is_partitioned: bool
    backends_digest: int
    def __init__(self, parts: _Optional[int] = ..., backends: _Optional[_Iterable[_Union[ServiceVerdict.Backend, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[ServiceVerdict.CheckGroup, _Mapping]]] = ..., response_wait_ms: _Optional[int] = ..., sole_observer: _Optional[int] = ..., self_drained: _Optional[_Iterable[str]] = ..., cookie_scopes: _Optional[_Iterable[int]] = ..., flapping: _Optional[_Iterable[str]] = ..., idle_sessions: _Optional[_Iterable[_Union[ServiceVerdict.IdleSessions, _Mapping]]] = ..., is_partitioned: _Optional[bool] = ..., backends_digest: _Optional[int] = ...) -> None: ...
