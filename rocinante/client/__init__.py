"""The Python client library, over gRPC (`Client`) and over REST (`RestClient`). It discovers the nodes, retries calls
without applying a write twice, and resumes watches on another node after a failure."""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from rocinante.client.client import Client

if TYPE_CHECKING:
    from rocinante.client.affinity.affinity import FlowAffinity
    from rocinante.client.affinity.assignment import AffinityConflict, AffinityStats, ConflictReason
    from rocinante.client.backends.tracker import BackendTracker
    from rocinante.client.flow_lookup import FlowLookupResult
    from rocinante.client.flow_messages import FlowSelection
    from rocinante.client.flow_updates import FlowOutcome, FlowOutcomes
    from rocinante.client.key_types import DeleteResult, EventKind, KeyValue, KvEvent, PutResult, RangeResult, TxnResult
    from rocinante.client.kv import SortTarget
    from rocinante.client.kv_watch import KvWatch
    from rocinante.client.log_watch import FlowWatch
    from rocinante.client.mirror.flow_mirror import FlowMirror
    from rocinante.client.mirror.key_mirror import KeyMirror
    from rocinante.client.mirror.table import MirroredFlow
    from rocinante.client.rate_limits import Decision
    from rocinante.client.rest import RestClient
    from rocinante.client.stick_tables import FoundStick, StickChange, StickPage, StickTableInfo, StickWatch
    from rocinante.client.txn import Txn
    from rocinante.client.types import *  # noqa: F403
    from rocinante.client.writer.pending import BatchReport, WriterCounters
    from rocinante.client.writer.writer import FlowWriter
    from rocinante.formats.agents import AgentState, AgentView
    from rocinante.formats.backends import (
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
    from rocinante.formats.datacenter_links import (
        KeyConflict,
        KeyConflicts,
        KeyWrite,
        LinkAction,
        LinkActionResult,
        LinkState,
        LinkView,
    )
    from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, TrafficMove
    from rocinante.formats.failover import (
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

_LAZY_EXPORTS: Final = {
    "formats.agents": "AgentState AgentView",
    "formats.backends": (
        "BackendChange BackendChanges BackendFailure BackendHealth BackendPlan BackendState BackendStatus BackendUsage "
        "ServiceStatus"
    ),
    "formats.evacuation": "MoveAction MoveOutcome MovePhase TrafficMove",
    "formats.failover": (
        "BalancerState BalancerStatus FailoverOutcome FailoverScenario FailoverStatus ServiceFailover StopConfirmation"
    ),
    "client.backends.tracker": "BackendTracker",
    "client.affinity.affinity": "FlowAffinity",
    "client.affinity.assignment": "AffinityConflict AffinityStats ConflictReason",
    "client.flow_lookup": "FlowLookupResult",
    "client.flow_messages": "FlowSelection",
    "client.flow_updates": "FlowOutcome FlowOutcomes",
    "client.key_types": "DeleteResult EventKind KeyValue KvEvent PutResult RangeResult TxnResult",
    "client.kv": "SortTarget",
    "client.kv_watch": "KvWatch",
    "client.rate_limits": "Decision",
    "client.log_watch": "FlowWatch",
    "client.mirror.flow_mirror": "FlowMirror",
    "client.mirror.table": "MirroredFlow",
    "client.mirror.key_mirror": "KeyMirror",
    "client.rest": "RestClient",
    "client.stick_tables": "FoundStick StickChange StickPage StickTableInfo StickWatch",
    "client.txn": "Txn",
    "client.types": (
        "CutFlowsResult DeleteFlowsResult DeleteProgress FlowChange FlowCount FlowCounts FlowEntry FlowPage LogEntry "
        "Member Members PeerStatus PutFlowsResult SnapshotResult StateDigest Status TimeChange"
    ),
    "client.writer.pending": "BatchReport WriterCounters",
    "client.writer.writer": "FlowWriter",
    "formats.datacenter_links": "KeyConflict KeyConflicts KeyWrite LinkAction LinkActionResult LinkState LinkView",
}
"""The lazily imported names, by module. Flows need numpy and REST needs an HTTP library, and a program that only reads
a key should not pay for either import."""


def __getattr__(name: str) -> Any:
    for module, names in _LAZY_EXPORTS.items():
        if name in names.split():
            value = globals()[name] = getattr(import_module(f"rocinante.{module}"), name)
            return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
