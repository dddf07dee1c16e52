"""The cluster YAML file: its options (`model`), parsing and validation (`load`), and the selection of the node that
this process runs as (`node_lock`)."""

from rocinante.config.external_checks import check_referenced_file, check_token_file
from rocinante.config.load import load_config
from rocinante.config.model import (
    NO_FILE,
    AuditTarget,
    AuthOptions,
    ClusterConfig,
    DatacenterConfig,
    DatacenterLinkOptions,
    FlowOptions,
    GrpcTransport,
    IngressLimits,
    LeaderRotationMode,
    NodeConfig,
    StorageEngine,
    StorageOptions,
    TimerOptions,
    TlsOptions,
)
from rocinante.config.node_lock import NodeLock, NodeLockError, claim_node

__all__ = [
    "NO_FILE",
    "AuditTarget",
    "AuthOptions",
    "ClusterConfig",
    "DatacenterConfig",
    "DatacenterLinkOptions",
    "FlowOptions",
    "GrpcTransport",
    "IngressLimits",
    "LeaderRotationMode",
    "NodeConfig",
    "NodeLock",
    "NodeLockError",
    "StorageEngine",
    "StorageOptions",
    "TimerOptions",
    "TlsOptions",
    "check_referenced_file",
    "check_token_file",
    "claim_node",
    "load_config",
]
