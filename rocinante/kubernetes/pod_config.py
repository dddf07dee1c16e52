"""Describes a pod that the cluster YAML does not name.

The YAML has the controllers with which the cluster began. Further pods of the StatefulSet are like the first one, but
for their name and address. Such a pod runs with a copy of the file that has these pods, too.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.config.load import compose
from rocinante.config.parsers import Problems

_TEXT: Final = "tag:yaml.org,2002:str"


def further_pods(known: Container[str], of: str, ordinal: int, address: str) -> dict[str, str]:
    """Names and addresses of the pods of the StatefulSet `of` that the YAML does not know, up to this one, which has
    the `address`. There is one more where the cluster would have an even number of nodes: it never stays so."""
    own = f"{of}-{ordinal}"
    if own not in address:
        return {own: address}
    names = [f"{of}-{each}" for each in range(ordinal + 1 + ordinal % 2)]
    return {name: address.replace(own, name) for name in names if name not in known}


def with_controllers(file: Path, more: Mapping[str, str]) -> str:
    """A valid cluster YAML with more controllers, by name and address, which are otherwise like the first one. Raises
    ConfigError where the file cannot be read."""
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
