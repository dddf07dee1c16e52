"""The Python client library, over gRPC (`Client`) and over REST (`RestClient`). It discovers the nodes, retries calls
without applying a write twice, and resumes watches on another node after a failure.

Flows need NumPy and REST needs an HTTP library. The imports are lazy, so that a program that only reads a key loads
neither."""

from rocinante.client.client import Client
lazy from rocinante.client.affinity.affinity import FlowAffinity
lazy from rocinante.client.affinity.assignment import AffinityConflict, AffinityStats, ConflictReason
lazy from rocinante.client.backends.tracker import BackendTracker
lazy from rocinante.client.cluster_types import LogEntry, Member, Members, SnapshotResult, StateDigest, TimeChange
lazy from rocinante.client.flow_lookup import FlowLookupResult
lazy from rocinante.client.flow_messages import FlowSelection
lazy from rocinante.client.flow_updates import FlowOutcome, FlowOutcomes
lazy from rocinante.client.key_events import EventKind, KvEvent
lazy from rocinante.client.key_types import KeyValue, RangeResult
lazy from rocinante.client.key_write_results import DeleteResult, PutResult, TxnResult
lazy from rocinante.client.kv import SortTarget
lazy from rocinante.client.kv_watch import KvWatch
lazy from rocinante.client.log_watch import FlowWatch
lazy from rocinante.client.mirror.flow_mirror import FlowMirror
lazy from rocinante.client.mirror.key_mirror import KeyMirror
lazy from rocinante.client.mirror.table import MirroredFlow
lazy from rocinante.client.rate_limits import Decision
lazy from rocinante.client.rest import RestClient
lazy from rocinante.client.status_types import PeerStatus, Status
lazy from rocinante.client.stick_tables import FoundStick, StickChange, StickPage, StickTableInfo, StickWatch
lazy from rocinante.client.txn import Txn
lazy from rocinante.client.types import (
    CutFlowsResult,
    DeleteFlowsResult,
    DeleteProgress,
    FlowChange,
    FlowCount,
    FlowCounts,
    FlowEntry,
    FlowPage,
    PutFlowsResult,
)
lazy from rocinante.client.writer.pending import BatchReport, WriterCounters
lazy from rocinante.client.writer.writer import FlowWriter
lazy from rocinante.formats.agents import AgentState, AgentView
lazy from rocinante.formats.backends import (
    BackendChange,
    BackendChanges,
    BackendFailure,
    BackendHealth,
    BackendPlan,
    BackendState,
    BackendStatus,
    BackendUsage,
    ServiceStatus,
)
lazy from rocinante.formats.datacenter_links import (
    KeyConflict,
    KeyConflicts,
    KeyWrite,
    LinkAction,
    LinkActionResult,
    LinkState,
    LinkView,
)
lazy from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, TrafficMove
lazy from rocinante.formats.failover import (
    BalancerState,
    BalancerStatus,
    FailoverOutcome,
    FailoverScenario,
    FailoverStatus,
    ServiceFailover,
    StopConfirmation,
)

__all__ = [
    "AffinityConflict", "AffinityStats", "AgentState", "AgentView", "BackendChange", "BackendChanges", "BackendFailure",
    "BackendHealth", "BackendPlan", "BackendState", "BackendStatus", "BackendTracker", "BackendUsage", "BalancerState",
    "BalancerStatus", "BatchReport", "Client", "ConflictReason", "CutFlowsResult", "Decision", "DeleteFlowsResult",
    "DeleteProgress", "DeleteResult", "EventKind", "FailoverOutcome", "FailoverScenario", "FailoverStatus",
    "FlowAffinity", "FlowChange", "FlowCount", "FlowCounts", "FlowEntry", "FlowLookupResult", "FlowMirror",
    "FlowOutcome", "FlowOutcomes", "FlowPage", "FlowSelection", "FlowWatch", "FlowWriter", "FoundStick",
    "KeyConflict", "KeyConflicts", "KeyMirror", "KeyValue", "KeyWrite", "KvEvent", "KvWatch", "LinkAction",
    "LinkActionResult", "LinkState", "LinkView", "LogEntry", "Member", "Members", "MirroredFlow", "MoveAction",
    "MoveOutcome", "MovePhase",
    "PeerStatus", "PutFlowsResult", "PutResult", "RangeResult", "RestClient", "ServiceFailover", "ServiceStatus",
    "SnapshotResult", "SortTarget", "StateDigest", "Status", "StickChange", "StickPage", "StickTableInfo", "StickWatch",
    "StopConfirmation", "TimeChange", "TrafficMove", "Txn", "TxnResult", "WriterCounters",
]  # fmt: skip
