"""Describes the public API surface that programs and operators may rely on: function signatures, CLI flags, REST
routes with their operation IDs and JSON keys, protobuf messages, settings and metrics."""

import dataclasses
import enum
import importlib
import inspect
import json
import re
import sys
from annotationlib import Format
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

MODULES: Final = (
    "rocinante.client",
    "rocinante.client.aio",
    "rocinante.client.rest",
    "rocinante.client.txn",
    "rocinante.client.types",
    "rocinante.errors",
    "rocinante.flows",
    "rocinante.stick_tables",
)
CLIENT_NAMESPACES: Final = ("kv", "flows", "sticks", "cluster", "admin", "limits")
PROTO_MODULES: Final = (
    "v1.flow", "v1.stick", "v1.link", "v1.cluster", "v1.admin", "v1.monitoring",
    "etcd.rpc", "etcd.auth", "etcd.kv", "etcd.lease", "etcd.lock", "etcd.election",
)  # fmt: skip
EXAMPLE_CONFIG: Final = "packaging/rocinante.example.yaml"
"""The example configuration, which contains every setting."""
STANDARD_LIBRARY: Final = "standard library"
"""Placeholder for a signature that the standard library defines, since those differ between Python versions."""
_VARIADIC_KINDS: Final = ("VAR_POSITIONAL", "VAR_KEYWORD")
Surface = dict[str, Any]


def collect_surface(root: Path) -> Surface:
    """Returns the public API surface. `root` is the repository that contains the example configuration."""
    return {
        "python": dict(_collect_python_api()),
        "client": dict(_collect_client_methods()),
        "commands": dict(_collect_commands()),
        "messages": dict(_collect_proto_api()),
        "routes": _collect_routes(),
        "settings": sorted(set(_collect_settings(root))),
        "operations": dict(_collect_operation_ids()),
        "schemas": _collect_schema_keys(),
        "node metrics": _collect_node_metric_names(),
        "agent metrics": describe_metrics("".join(export_agent_metrics().values())),
    }


def select_documented(surface: Surface, root: Path) -> Surface:
    """Returns the surface without the Python names, commands and flags that the manual under `root` does not show."""
    pages = [root / "README.md", *(page for page in root.glob("docs/**/*.md") if "internals" not in page.parts)]
    words = set(re.findall(r"--?[\w-]+|\w+", " ".join(page.read_text() for page in pages)))
    headings = re.findall(r"(?m)^#+ `?(rocinante[\w -]*?)`?$", (root / "docs/reference/cli.md").read_text())
    python = {
        part: {name: value for name, value in surface[part].items() if words.issuperset(name.split("."))}
        for part in ("python", "client")
    }
    commands = {
        name: [flag for flag in flags if flag.startswith("-") and flag in words]
        for name, flags in surface["commands"].items()
        if name in ("rocinante", *headings)
    }
    return surface | python | {"commands": commands}


def _describe_parameters(function: Any) -> list[list[Any]] | str | None:
    """Returns [name, kind, is optional] for each parameter, or None if the object has no signature."""
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    if isinstance(function, enum.EnumType) or package in sys.stdlib_module_names:
        return STANDARD_LIBRARY
    try:
        parameters = inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values()
    except TypeError, ValueError:
        return None
    return [
        [parameter.name, parameter.kind.name, parameter.default is not parameter.empty]
        for parameter in parameters
        if parameter.name != "self"
    ]


def _collect_python_api() -> Iterator[tuple[str, Any]]:
    for name in MODULES:
        module = importlib.import_module(name)
        for public in getattr(
            module, "__all__", [attribute for attribute in vars(module) if not attribute.startswith("_")]
        ):
            value = getattr(module, public)
            is_imported = not hasattr(module, "__all__") and getattr(value, "__module__", name) != name
            if inspect.ismodule(value) or is_imported:
                continue
            yield f"{name}.{public}", _describe_parameters(value) if callable(value) else None
            if inspect.isclass(value):
                yield from ((f"{name}.{public}.{member}", signature) for member, signature in _collect_members(value))


def _collect_members(cls: type) -> Iterator[tuple[str, Any]]:
    names = {name for name in dir(cls) if not name.startswith("_")}
    for name in sorted(names | set(getattr(cls, "__dataclass_fields__", ()))):
        member = inspect.getattr_static(cls, name, None)
        member = getattr(member, "__func__", member)  # unwrap class methods and static methods
        yield name, _describe_parameters(member) if inspect.isfunction(member) else None


def _collect_client_methods() -> Iterator[tuple[str, Any]]:
    from rocinante.client import Client

    with Client("127.0.0.1:1") as client:  # the client connects lazily
        for namespace in CLIENT_NAMESPACES:
            for name, signature in _collect_members(type(getattr(client, namespace))):
                if signature is not None:
                    yield f"Client.{namespace}.{name}", signature


def _collect_commands() -> Iterator[tuple[str, list[str]]]:
    import typer.main

    from rocinante.cli import main as cli

    app = next(value for value in vars(cli).values() if isinstance(value, typer.Typer))

    def walk(command: Any, path: str) -> Iterator[tuple[str, list[str]]]:
        yield (
            path,
            sorted({flag for parameter in command.params for flag in (*parameter.opts, *parameter.secondary_opts)}),
        )
        if hasattr(command, "list_commands"):
            context = command.context_class(command)
            for name in command.list_commands(context):
                yield from walk(command.get_command(context, name), f"{path} {name}")

    return walk(typer.main.get_command(app), "rocinante")


def _collect_proto_api() -> Iterator[tuple[str, Any]]:
    def describe_message(message: Any) -> Iterator[tuple[str, Any]]:
        yield message.full_name, {field.name: [field.number, field.type, field.is_repeated] for field in message.fields}
        for inner in message.nested_types:
            yield from describe_message(inner)

    for name in PROTO_MODULES:
        descriptor = importlib.import_module(f"rocinante.pb.{name}_pb2").DESCRIPTOR
        for message in descriptor.message_types_by_name.values():
            yield from describe_message(message)
        for service in descriptor.services_by_name.values():
            for method in service.methods:
                types = {"in": [method.input_type.full_name], "out": [method.output_type.full_name]}
                yield f"{service.full_name}/{method.name}", types


def _collect_routes() -> dict[str, dict[str, list[str]]]:
    from rocinante.server.api.rest.openapi import build_document

    return {
        path: {
            method: sorted(
                parameter.get("name", parameter.get("$ref", "")) for parameter in operation.get("parameters", [])
            )
            for method, operation in item.items()
            if isinstance(operation, dict)
        }
        for path, item in build_document()["paths"].items()
    }


def _collect_operation_ids() -> Iterator[tuple[str, list[str]]]:
    """Yields each route's operation ID. It comes from the handler's name, and generated clients use it."""
    from rocinante.server.api.rest.openapi import build_document

    for path, item in build_document()["paths"].items():
        for method, operation in item.items():
            yield f"{method.upper()} {path}", [operation["operationId"]]


def _collect_schema_keys() -> dict[str, list[str]]:
    from rocinante.server.api.rest.openapi import build_document

    schemas = build_document()["components"]["schemas"]
    return {name: sorted(schema.get("properties", ())) for name, schema in schemas.items()}


def _collect_node_metric_names() -> list[str]:
    """Returns the declared names, which include metrics that a node exports only in some configurations."""
    from rocinante.server.api.rest.metrics import METRIC_HELP

    return sorted(METRIC_HELP)


def describe_metrics(text: str) -> dict[str, list[str]]:
    """Returns the type and the label names of each metric in a `/metrics` response, by name."""
    from prometheus_client.parser import text_string_to_metric_families

    metrics = {}
    for family in text_string_to_metric_families(text):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        metrics[name] = [family.type, *sorted({label for sample in family.samples for label in sample.labels} - {"le"})]
    return metrics


def export_agent_metrics() -> dict[str, str]:
    """Returns the `/metrics` response of each agent by its name, with all values 0 and one rate limit rule."""
    from rocinante import agents
    from rocinante.agents.metrics import AgentMetrics
    from rocinante.agents.ratelimit.metrics import RatelimitCounters

    responses = {}
    for path in sorted(Path(agents.__file__).parent.glob("*/metrics.py")):
        module = importlib.import_module(f"rocinante.agents.{path.parent.name}.metrics")
        (cls,) = (value for value in vars(module).values() if AgentMetrics in getattr(value, "__bases__", ()))
        values: dict[str, Any] = {field.name: 0 for field in dataclasses.fields(cls)}
        if "tally" in values:
            values["tally"] = RatelimitCounters()
            values["tally"].get_rule_counters("domain", "rule")
        responses[cls.agent] = cls(**values).format_prometheus()
    return responses


def _collect_settings(root: Path) -> Iterator[str]:
    import yaml

    def walk(value: Any, path: str) -> Iterator[str]:
        if isinstance(value, dict):
            for key, inner in value.items():
                yield f"{path}.{key}"
                yield from walk(inner, f"{path}.{key}")
        for inner in value if isinstance(value, list) else ():
            yield from walk(inner, f"{path}[]")

    return walk(yaml.safe_load((root / EXAMPLE_CONFIG).read_text()), "")


def find_breaking_changes(before: Any, current: Any, path: str = "") -> Iterator[str]:
    """Yields the parts of the surface `before` that are missing or changed in `current`. Additions are allowed unless
    they are required parameters."""
    if STANDARD_LIBRARY in (before, current):
        return
    if isinstance(before, dict):
        for name, value in before.items():
            if isinstance(current, dict) and name in current:
                yield from find_breaking_changes(value, current[name], f"{path}/{name}")
            else:
                yield f"{path}/{name}"
    elif before and isinstance(before[0], list):
        yield from _find_parameter_changes(before, current or [], path)
    elif before and isinstance(before[0], int):  # a protobuf field
        if before != current:
            yield f"{path}: changed from {before} to {current}"
    elif before:
        yield from (f"{path}: {item}" for item in before if item not in (current or ()))


def _find_parameter_changes(before: list[list[Any]], current: list[list[Any]], path: str) -> Iterator[str]:
    current_by_name = {name: (position, kind, optional) for position, (name, kind, optional) in enumerate(current)}
    accepts_kwargs = any(kind == "VAR_KEYWORD" for _, kind, _ in current)
    for position, (name, kind, optional) in enumerate(before):
        if kind in _VARIADIC_KINDS:
            continue
        if name not in current_by_name:
            if not accepts_kwargs:
                yield f"{path}({name})"
        elif optional and not current_by_name[name][2]:
            yield f"{path}({name}) is now required"
        elif kind == "POSITIONAL_OR_KEYWORD" and current_by_name[name][:2] != (position, kind):
            yield f"{path}({name}) changed its position or kind"
    known = {name for name, _, _ in before}
    yield from (
        f"{path}({name}) is a new required parameter"
        for name, (_, kind, optional) in current_by_name.items()
        if not (optional or kind in _VARIADIC_KINDS or name in known)
    )


def format_surface(surface: Surface) -> str:
    """Formats a surface as JSON with one item per line, so that diffs are readable."""
    parts = []
    for section, content in surface.items():
        if isinstance(content, dict):
            lines = [f"{json.dumps(name)}: {json.dumps(content[name], sort_keys=True)}" for name in sorted(content)]
            parts.append(f"{json.dumps(section)}: {{\n" + ",\n".join(lines) + "\n}")
        else:
            parts.append(f"{json.dumps(section)}: [\n" + ",\n".join(map(json.dumps, content)) + "\n]")
    return "{\n" + ",\n".join(parts) + "\n}\n"
