"""Generates the configuration reference. The example file provides the order and the descriptions, and the dataclasses
provide the defaults, and the description of a setting that has no comment."""

import dataclasses
import json
import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.config.model import NO_FILE, ClusterConfig
from rocinante.config.parsers import OPTION_METADATA_KEY
from tests.tools.reference.markdown import ROOT, code_block, escape, link, table
from tests.tools.reference.python_source import list_members, read_docstring
from tests.tools.reference.services import render_services

EXAMPLE: Final = ROOT / "packaging" / "rocinante.example.yaml"
_CLUSTER: Final = "artifact.cluster"
_UNSET_OPTION: Final = re.compile(r"^( +)# (\w+: \S+)$", re.M)
"""An option without a default, which the example shows as a comment."""
_REQUIRED: Final = {"cluster.name", "controllers.address", "controllers.port", "controllers.rest"}
MINIMAL_FILE: Final = """\
artifact:
  cluster:
    name: example
    controllers:
      - {address: 10.0.0.1, port: 35001, rest: 8001}
      - {address: 10.0.0.2, port: 35001, rest: 8001}
      - {address: 10.0.0.3, port: 35001, rest: 8001}"""


@dataclasses.dataclass(frozen=True)
class Option:
    default: str
    docstring: str = ""


def render() -> Iterator[str]:
    text = _UNSET_OPTION.sub(r"\1\2", EXAMPLE.read_text())
    ((_, artifact),) = yaml.compose(text).value
    yield "# Configuration"
    yield "One YAML file configures a cluster, and is the same on every host. This one has only the required settings:"
    yield code_block("yaml", MINIMAL_FILE)
    yield (
        "`rocinante config check FILE` reports every error with its line number. The\n"
        "[example file](../../packaging/rocinante.example.yaml) has all settings with their defaults. Agents take\n"
        "[command line options](cli.md#rocinante-agent) and [`services.yaml`](#servicesyaml).\n"
        f"The sections from `controllers` to `links` are keys of `{_CLUSTER}`."
    )
    yield from _render_section("artifact", artifact, "", text.splitlines(), dict(collect_options(ClusterConfig)))
    yield from render_services()


def collect_options(cls: type, prefix: str = "") -> Iterator[tuple[str, Option]]:
    """Yields the options that a dataclass and its sections declare, by their path below `artifact.cluster`."""
    members = list_members(cls)
    for field in dataclasses.fields(cls):
        spec = field.metadata.get(OPTION_METADATA_KEY)
        path = prefix + (spec.key if spec else field.name)
        if dataclasses.is_dataclass(field.default):
            yield from collect_options(type(field.default), f"{path}.")
        elif spec:
            yield path, Option(_format_default(field.default), read_docstring(members[field.name]))


def _format_default(value: Any) -> str:
    if value in (NO_FILE, "", ()):
        return "empty"
    return f"`{value if isinstance(value, str | Path) else json.dumps(value)}`"


def _render_section(
    title: str, node: yaml.Node, description: str, lines: list[str], options: dict[str, Option]
) -> Iterator[str]:
    rows = []
    subsections: list[str] = []
    for key, value in node.value:
        path = f"{title}.{key.value}"
        comment = _read_comment(lines, key.start_mark.line)
        content = value.value[0] if isinstance(value, yaml.SequenceNode) and value.value else value
        if isinstance(content, yaml.MappingNode) and content.value:
            subtitle = key.value if title in ("artifact", "cluster") else path
            subsections += _render_section(subtitle, content, comment, lines, options)
            if subtitle == path:
                rows.append((f"`{key.value}`", "", f"See {link(f'`{path}`')}."))
            continue
        # The values in the example's list of nodes are not defaults.
        option = options.get(path) or Option("" if title == "controllers" else _format_default(value.value or ""))
        default = "required" if path in _REQUIRED else option.default
        rows.append((f"`{key.value}`", default, escape(comment or option.docstring)))
    yield f"## `{title}`"
    yield escape(description)
    yield table(("Setting", "Default", "Description"), rows)
    yield from subsections


def _read_comment(lines: list[str], line: int) -> str:
    """Returns the comment directly above a line."""
    above = (text.lstrip(" -") for text in reversed(lines[:line]))
    comment = list(takewhile(lambda text: text.startswith("#"), above))
    return " ".join(text.removeprefix("#").strip() for text in reversed(comment))
