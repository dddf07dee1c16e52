"""Generates the configuration for a pod that the cluster YAML does not list.

The YAML lists the nodes with which the cluster was bootstrapped. Additional pods of the StatefulSet have the same
settings as the first node, except for their name and address. Such a pod runs with a copy of the file that also lists
the additional pods."""

from __future__ import annotations

from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.config.load import compose
from rocinante.config.parsers import Problems

_TEXT: Final = "tag:yaml.org,2002:str"


def further_pods(known: Container[str], of: str, ordinal: int, address: str) -> dict[str, str]:
    """Returns the names and addresses of the StatefulSet's pods that the YAML does not list, up to and including this
    pod, whose address is `address`.

    If that would give the cluster an even number of nodes, the next pod is included too, because a cluster never stays
    at an even size."""
    own = f"{of}-{ordinal}"
    if own not in address:
        return {own: address}
    names = [f"{of}-{each}" for each in range(ordinal + 1 + ordinal % 2)]
    return {name: address.replace(own, name) for name in names if name not in known}


def with_controllers(file: Path, more: Mapping[str, str]) -> str:
    """Returns the text of a valid cluster YAML file with `extra_nodes` (name to address) appended to `controllers`. The
    new nodes copy their other settings from the first one. Raises ConfigError if the file cannot be read."""
    problems = Problems(str(file))
    document: Any = compose(file, problems)
    problems.stop_if_any()
    controllers = document
    for key in ("artifact", "cluster", "controllers"):
        controllers = next(value for name, value in controllers.value if name.value == key)
    first = controllers.value[0]
    for name, address in more.items():
        own = {"name": name, "address": address}
        named = [tuple(yaml.ScalarNode(_TEXT, text, style='"') for text in each) for each in own.items()]
        alike = [(key, value) for key, value in first.value if key.value not in own]
        controllers.value.append(yaml.MappingNode(first.tag, named + alike))
    text: str = yaml.serialize(document, Dumper=yaml.SafeDumper)
    return text
