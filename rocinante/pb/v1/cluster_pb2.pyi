from rocinante.pb.v1 import monitoring_pb2 as _monitoring_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PeerStatus(_message.Message):
    __slots__ = ("id", "name", "endpoint", "state", "match", "lag", "connected", "heard_ms", "role", "term", "commit", "applied", "version", "rest", "learner")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    MATCH_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    HEARD_MS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    endpoint: str
    state: str
    match: int
    lag: int
    connected: bool
    heard_ms: int
    role: str
    term: int
    commit: int
    applied: int
    version: str
    rest: int
    learner: bool
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., endpoint: _Optional[str] = ..., state: _Optional[str] = ..., match: _Optional[int] = ..., lag: _Optional[int] = ..., connected: _Optional[bool] = ..., heard_ms: _Optional[int] = ..., role: _Optional[str] = ..., term: _Optional[int] = ..., commit: _Optional[int] = ..., applied: _Optional[int] = ..., version: _Optional[str] = ..., rest: _Optional[int] = ..., learner: _Optional[bool] = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("id", "name", "endpoint", "role", "term", "leader", "leader_endpoint", "commit", "applied", "last_index", "first_index", "revision", "keys", "flows", "storage", "version", "protocol_version", "cluster", "datacenter", "cluster_id", "peers", "grpc_enabled", "not_ready_reason", "uptime_ms", "alarms", "lineage", "rules", "headline", "figures", "now_ms", "upgrade_held", "upgrade_pending", "upgrade_holders", "backends_denied", "open_access", "not_ready_code", "alarm_codes", "history")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    FLOWS_FIELD_NUMBER: _ClassVar[int]
    STORAGE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    GRPC_ENABLED_FIELD_NUMBER: _ClassVar[int]
    NOT_READY_REASON_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    RULES_FIELD_NUMBER: _ClassVar[int]
    HEADLINE_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    UPGRADE_HELD_FIELD_NUMBER: _ClassVar[int]
    UPGRADE_PENDING_FIELD_NUMBER: _ClassVar[int]
    UPGRADE_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    BACKENDS_DENIED_FIELD_NUMBER: _ClassVar[int]
    OPEN_ACCESS_FIELD_NUMBER: _ClassVar[int]
    NOT_READY_CODE_FIELD_NUMBER: _ClassVar[int]
    ALARM_CODES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    endpoint: str
    role: str
    term: int
    leader: int
    leader_endpoint: str
    commit: int
    applied: int
    last_index: int
    first_index: int
    revision: int
    keys: int
    flows: int
    storage: str
    version: str
    protocol_version: int
    cluster: str
    datacenter: str
    cluster_id: int
    peers: _containers.RepeatedCompositeFieldContainer[PeerStatus]
    grpc_enabled: bool
    not_ready_reason: str
    uptime_ms: int
    alarms: _containers.RepeatedScalarFieldContainer[str]
    lineage: str
    rules: int
    headline: _monitoring_pb2.Headline
    figures: _containers.RepeatedCompositeFieldContainer[_monitoring_pb2.NodeFigures]
    now_ms: int
    upgrade_held: bool
    upgrade_pending: bool
    upgrade_holders: _containers.RepeatedScalarFieldContainer[str]
    backends_denied: bool
    open_access: bool
    not_ready_code: str
    alarm_codes: _containers.RepeatedScalarFieldContainer[str]
    history: int
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., endpoint: _Optional[str] = ..., role: _Optional[str] = ..., term: _Optional[int] = ..., leader: _Optional[int] = ..., leader_endpoint: _Optional[str] = ..., commit: _Optional[int] = ..., applied: _Optional[int] = ..., last_index: _Optional[int] = ..., first_index: _Optional[int] = ..., revision: _Optional[int] = ..., keys: _Optional[int] = ..., flows: _Optional[int] = ..., storage: _Optional[str] = ..., version: _Optional[str] = ..., protocol_version: _Optional[int] = ..., cluster: _Optional[str] = ..., datacenter: _Optional[str] = ..., cluster_id: _Optional[int] = ..., peers: _Optional[_Iterable[_Union[PeerStatus, _Mapping]]] = ..., grpc_enabled: _Optional[bool] = ..., not_ready_reason: _Optional[str] = ..., uptime_ms: _Optional[int] = ..., alarms: _Optional[_Iterable[str]] = ..., lineage: _Optional[str] = ..., rules: _Optional[int] = ..., headline: _Optional[_Union[_monitoring_pb2.Headline, _Mapping]] = ..., figures: _Optional[_Iterable[_Union[_monitoring_pb2.NodeFigures, _Mapping]]] = ..., now_ms: _Optional[int] = ..., upgrade_held: _Optional[bool] = ..., upgrade_pending: _Optional[bool] = ..., upgrade_holders: _Optional[_Iterable[str]] = ..., backends_denied: _Optional[bool] = ..., open_access: _Optional[bool] = ..., not_ready_code: _Optional[str] = ..., alarm_codes: _Optional[_Iterable[str]] = ..., history: _Optional[int] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("id", "name", "address", "port", "rest", "learner", "leader")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    address: str
    port: int
    rest: int
    learner: bool
    leader: bool
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., port: _Optional[int] = ..., rest: _Optional[int] = ..., learner: _Optional[bool] = ..., leader: _Optional[bool] = ...) -> None: ...

class MembersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MembersResponse(_message.Message):
    __slots__ = ("members", "joint", "index")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    JOINT_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[Member]
    joint: bool
    index: int
    def __init__(self, members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., joint: _Optional[bool] = ..., index: _Optional[int] = ...) -> None: ...

class AddMemberRequest(_message.Message):
    __slots__ = ("name", "address", "port", "rest", "voter")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    port: int
    rest: int
    voter: bool
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., port: _Optional[int] = ..., rest: _Optional[int] = ..., voter: _Optional[bool] = ...) -> None: ...

class PromoteMemberRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class RemoveMemberRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class TransferLeaderRequest(_message.Message):
    __slots__ = ("to",)
    TO_FIELD_NUMBER: _ClassVar[int]
    to: int
    def __init__(self, to: _Optional[int] = ...) -> None: ...

class TransferLeaderResponse(_message.Message):
    __slots__ = ("leader",)
    LEADER_FIELD_NUMBER: _ClassVar[int]
    leader: int
    def __init__(self, leader: _Optional[int] = ...) -> None: ...

class SetTimeRequest(_message.Message):
    __slots__ = ("expected_ms",)
    EXPECTED_MS_FIELD_NUMBER: _ClassVar[int]
    expected_ms: int
    def __init__(self, expected_ms: _Optional[int] = ...) -> None: ...

class SetTimeResponse(_message.Message):
    __slots__ = ("previous_ms", "now_ms")
    PREVIOUS_MS_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    previous_ms: int
    now_ms: int
    def __init__(self, previous_ms: _Optional[int] = ..., now_ms: _Optional[int] = ...) -> None: ...

class FinalizeUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinalizeUpgradeResponse(_message.Message):
    __slots__ = ("cluster_version",)
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    cluster_version: int
    def __init__(self, cluster_version: _Optional[int] = ...) -> None: ...

class OpenSessionRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class OpenSessionResponse(_message.Message):
    __slots__ = ("session", "idle_ms_max")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    IDLE_MS_MAX_FIELD_NUMBER: _ClassVar[int]
    session: int
    idle_ms_max: int
    def __init__(self, session: _Optional[int] = ..., idle_ms_max: _Optional[int] = ...) -> None: ...

class CloseSessionRequest(_message.Message):
    __slots__ = ("session",)
    SESSION_FIELD_NUMBER: _ClassVar[int]
    session: int
    def __init__(self, session: _Optional[int] = ...) -> None: ...

class CloseSessionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Agent(_message.Message):
    __slots__ = ("instance", "kind", "host", "place", "version", "ready", "problem", "about", "coverage", "waiting", "lag_ms", "up_ms", "heard_ms", "name", "claims", "fallbacks", "conflicts", "recent_conflicts", "pid", "status_instance")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ABOUT_FIELD_NUMBER: _ClassVar[int]
    COVERAGE_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    UP_MS_FIELD_NUMBER: _ClassVar[int]
    HEARD_MS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    RECENT_CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    STATUS_INSTANCE_FIELD_NUMBER: _ClassVar[int]
    instance: int
    kind: str
    host: str
    place: str
    version: str
    ready: bool
    problem: str
    about: str
    coverage: float
    waiting: int
    lag_ms: int
    up_ms: int
    heard_ms: int
    name: str
    claims: int
    fallbacks: int
    conflicts: int
    recent_conflicts: int
    pid: int
    status_instance: str
    def __init__(self, instance: _Optional[int] = ..., kind: _Optional[str] = ..., host: _Optional[str] = ..., place: _Optional[str] = ..., version: _Optional[str] = ..., ready: _Optional[bool] = ..., problem: _Optional[str] = ..., about: _Optional[str] = ..., coverage: _Optional[float] = ..., waiting: _Optional[int] = ..., lag_ms: _Optional[int] = ..., up_ms: _Optional[int] = ..., heard_ms: _Optional[int] = ..., name: _Optional[str] = ..., claims: _Optional[int] = ..., fallbacks: _Optional[int] = ..., conflicts: _Optional[int] = ..., recent_conflicts: _Optional[int] = ..., pid: _Optional[int] = ..., status_instance: _Optional[str] = ...) -> None: ...

class TellAgentRequest(_message.Message):
    __slots__ = ("agent", "ends", "balancer", "ends_with_connection", "held")
    AGENT_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    BALANCER_FIELD_NUMBER: _ClassVar[int]
    ENDS_WITH_CONNECTION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    agent: Agent
    ends: bool
    balancer: Agent
    ends_with_connection: bool
    held: HeldAddresses
    def __init__(self, agent: _Optional[_Union[Agent, _Mapping]] = ..., ends: _Optional[bool] = ..., balancer: _Optional[_Union[Agent, _Mapping]] = ..., ends_with_connection: _Optional[bool] = ..., held: _Optional[_Union[HeldAddresses, _Mapping]] = ...) -> None: ...

class HeldAddresses(_message.Message):
    __slots__ = ("held_ms", "group", "has_vrrp_daemon")
    class HeldMsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    HELD_MS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    HAS_VRRP_DAEMON_FIELD_NUMBER: _ClassVar[int]
    held_ms: _containers.ScalarMap[str, int]
    group: int
    has_vrrp_daemon: bool
    def __init__(self, held_ms: _Optional[_Mapping[str, int]] = ..., group: _Optional[int] = ..., has_vrrp_daemon: _Optional[bool] = ...) -> None: ...

class BalancerRelay(_message.Message):
    __slots__ = ("sequence", "reports", "ages_ms")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    AGES_MS_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    reports: _containers.RepeatedCompositeFieldContainer[TellAgentRequest]
    ages_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, sequence: _Optional[int] = ..., reports: _Optional[_Iterable[_Union[TellAgentRequest, _Mapping]]] = ..., ages_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class TellAgentResponse(_message.Message):
    __slots__ = ("address_conflict",)
    ADDRESS_CONFLICT_FIELD_NUMBER: _ClassVar[int]
    address_conflict: str
    def __init__(self, address_conflict: _Optional[str] = ...) -> None: ...

class ListAgentsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListAgentsResponse(_message.Message):
    __slots__ = ("agents",)
    AGENTS_FIELD_NUMBER: _ClassVar[int]
    agents: _containers.RepeatedCompositeFieldContainer[Agent]
    def __init__(self, agents: _Optional[_Iterable[_Union[Agent, _Mapping]]] = ...) -> None: ...
