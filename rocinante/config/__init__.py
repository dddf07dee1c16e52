"""The cluster YAML file: its options (`model`), parsing and validation (`load`), and the selection of the node that
this process runs as (`node_lock`)."""

from rocinante.config.external_checks import check_named_file, check_token_file
from rocinante.config.load import load_config
from rocinante.config.model import (
    NO_FILE,
    AuditTarget,
    AuthOptions,
    ClusterConfig,
    Controller,
    Datacenter,
    FlowOptions,
    GrpcTransport,
    IngressLimits,
    LinkOptions,
    RotationMode,
    StorageEngine,
    StorageOptions,
    Timers,
    TlsOptions,
)
from rocinante.config.node_lock import Claim, ClaimError, claim

__all__ = [
    "NO_FILE",
    "AuditTarget",
    "AuthOptions",
    "Claim",
    "ClaimError",
    "ClusterConfig",
    "Controller",
    "Datacenter",
    "FlowOptions",
    "GrpcTransport",
    "IngressLimits",
    "LinkOptions",
    "RotationMode",
    "StorageEngine",
    "StorageOptions",
    "Timers",
    "TlsOptions",
    "check_named_file",
    "check_token_file",
    "claim",
    "load_config",
]
