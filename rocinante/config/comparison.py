"""Lists the options of a configuration by their keys in the YAML, so that nodes can compare them."""

from dataclasses import fields, is_dataclass
from typing import Final

from rocinante.config.model import ClusterConfig
from rocinante.config.parsers import OPTION_METADATA_KEY

_HOST_OPTIONS: Final = frozenset(
    {
        "auth.accessFile",
        "auth.auditFile",
        "auth.secretFile",
        "auth.tokenFile",
        "grpc.transport",
        "log.level",
        "rest.threads",
        "storage.cacheBytes",
        "storage.dataDir",
        "storage.diskReserveBytes",
        "tls.authority",
        "tls.certificate",
        "tls.key",
    }
)
"""The options that depend on a host's files or size, or that an operator changes on one node to diagnose it."""


def list_shared_options(config: ClusterConfig) -> dict[str, object]:
    """Returns the values of the options that all nodes of a cluster should have in common, except `controllers`."""
    options: dict[str, object] = {
        "datacenters": sorted((datacenter.name, sorted(datacenter.endpoints)) for datacenter in config.datacenters)
    }
    for section in fields(config):
        values = getattr(config, section.name)
        for field in fields(values) if is_dataclass(values) else ():
            options[f"{section.name}.{field.metadata[OPTION_METADATA_KEY].key}"] = getattr(values, field.name)
    return {key: value for key, value in options.items() if key not in _HOST_OPTIONS}
