"""Generates the configuration for a pod that the cluster YAML does not list.

The YAML lists the nodes with which the cluster was bootstrapped. Additional pods of the StatefulSet have the same
settings as the first node, except for their name and address. Such a pod runs with a copy of the file that also lists
the additional pods."""

from __future__ import annotations

from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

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


def add_nodes_to_yaml(file: Path, extra_nodes: Mapping[str, str]) -> str:
    """Returns the text of a valid cluster YAML file with `extra_nodes` (name to address) appended to `controllers`. The
    new nodes copy their other settings from the first one. Raises ConfigError if the file cannot be read."""
    diagnostics = ConfigDiagnostics(str(file))
    document: Any = compose_yaml_file(file, diagnostics)
    diagnostics.raise_if_errors()
    controllers = document
    for key in ("artifact", "cluster", "controllers"):
        controllers = next(value for name, value in controllers.value if name.value == key)
    template = controllers.value[0]
    for name, address in extra_nodes.items():
        identity = {"name": name, "address": address}
        identity_pairs = [
            tuple(yaml.ScalarNode(_YAML_STRING_TAG, text, style='"') for text in pair) for pair in identity.items()
        ]
        inherited_pairs = [(key, value) for key, value in template.value if key.value not in identity]
        controllers.value.append(yaml.MappingNode(template.tag, identity_pairs + inherited_pairs))
    text: str = yaml.serialize(document, Dumper=yaml.SafeDumper)
    return text
