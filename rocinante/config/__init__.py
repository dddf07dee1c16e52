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
    FlowOptions,
    GrpcTransport,
    IngressLimits,
    LeaderRotationMode,
    LinkOptions,
    NodeConfig,
    StorageEngine,
    StorageOptions,
    TimerOptions,
    TlsOptions,
)
from rocinante.config.node_lock import ClaimError, NodeClaim, claim_node

__all__ = [
    "NO_FILE",
    "AuditTarget",
    "AuthOptions",
    "ClaimError",
    "ClusterConfig",
    "DatacenterConfig",
    "FlowOptions",
    "GrpcTransport",
    "IngressLimits",
    "LeaderRotationMode",
    "LinkOptions",
    "NodeClaim",
    "NodeConfig",
    "StorageEngine",
    "StorageOptions",
    "TimerOptions",
    "TlsOptions",
    "check_referenced_file",
    "check_token_file",
    "claim_node",
    "load_config",
]
