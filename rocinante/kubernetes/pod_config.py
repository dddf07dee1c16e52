"""Generates the configuration for a pod that the cluster YAML does not list.

The YAML lists the nodes with which the cluster was bootstrapped. Additional pods of the StatefulSet have the same
settings as the first node, except for their name and address. Such a pod runs with a copy of the file that also lists
the additional pods."""

from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.config import NO_FILE
from rocinante.config.load import compose_yaml_file
from rocinante.config.parsers import ConfigDiagnostics

_YAML_STRING_TAG: Final = "tag:yaml.org,2002:str"


def find_unlisted_pods(
    listed_names: Container[str], stateful_set_name: str, ordinal: int, address: str
) -> dict[str, str]:
    """Returns the names and addresses of the StatefulSet's pods that the YAML does not list, up to and including this
    pod, whose address is `address`.

    If that would give the cluster an even number of nodes, the next pod is included too, because a cluster never stays
    at an even size."""
    pod_name = f"{stateful_set_name}-{ordinal}"
    if pod_name not in address:
        return {pod_name: address}
    names = [f"{stateful_set_name}-{index}" for index in range(ordinal + 1 + ordinal % 2)]
    return {name: address.replace(pod_name, name) for name in names if name not in listed_names}


def add_nodes_to_yaml(file: Path, extra_nodes: Mapping[str, str], secret_file: Path = NO_FILE) -> str:
    """Returns the text of a valid cluster YAML file with `extra_nodes` (name to address) appended to `controllers`. The
    new nodes copy their other settings from the first one. The text names `secret_file`, whose default path depends on
    that of the YAML. Raises ConfigError if the file cannot be read."""
    diagnostics = ConfigDiagnostics(str(file))
    document: Any = compose_yaml_file(file, diagnostics)
    diagnostics.raise_if_errors()
    cluster = _get_value(_get_value(document, "artifact"), "cluster")
    controllers = _get_value(cluster, "controllers")
    template = controllers.value[0]
    for name, address in extra_nodes.items():
        identity = {"name": name, "address": address}
        inherited_pairs = [(key, value) for key, value in template.value if key.value not in identity]
        controllers.value.append(yaml.MappingNode(template.tag, _to_pairs(identity) + inherited_pairs))
    if secret_file != NO_FILE:
        auth = _get_value(cluster, "auth")
        pairs = (
            [pair for pair in auth.value if pair[0].value != "secretFile"] if isinstance(auth, yaml.MappingNode) else []
        )
        auth = yaml.MappingNode(cluster.tag, pairs + _to_pairs({"secretFile": str(secret_file)}))
        cluster.value = [pair for pair in cluster.value if pair[0].value != "auth"] + [(_to_scalar("auth"), auth)]
    text: str = yaml.serialize(document, Dumper=yaml.SafeDumper)
    return text


def _get_value(mapping: Any, key: str) -> Any:
    return next((value for name, value in mapping.value if name.value == key), None)


def _to_scalar(text: str) -> yaml.ScalarNode:
    return yaml.ScalarNode(_YAML_STRING_TAG, text, style='"')


def _to_pairs(mapping: Mapping[str, str]) -> list[tuple[yaml.Node, yaml.Node]]:
    return [(_to_scalar(key), _to_scalar(value)) for key, value in mapping.items()]
