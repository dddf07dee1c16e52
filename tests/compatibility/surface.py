"""Describes the public API surface that programs and operators may rely on: function signatures, CLI flags, REST
routes, protobuf messages and settings.

    python tests/compatibility/surface.py        prints the surface of the first `rocinante` on the path as JSON

This module imports nothing from the tests, so that it can also describe older versions."""

from __future__ import annotations

import enum
import importlib
import inspect
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

MODULES: Final = (
    "rocinante.client",
    "rocinante.client.aio",
    "rocinante.client.rest",
    "rocinante.client.txn",
    "rocinante.errors",
    "rocinante.flows",
    "rocinante.sticks",
)
PARTS_OF_CLIENT: Final = ("kv", "flows", "sticks", "cluster", "admin", "limits")
MESSAGES: Final = (
    "v1.flow", "v1.stick", "v1.link", "v1.cluster", "v1.admin", "v1.monitoring",
    "etcd.rpc", "etcd.auth", "etcd.kv", "etcd.lease", "etcd.lock", "etcd.election",
)  # fmt: skip
EXAMPLE: Final = "packaging/rocinante.example.yaml"
"""The example configuration, which contains every setting."""
STANDARD_LIBRARY: Final = "standard library"
"""Placeholder for a signature that the standard library defines, since those differ between Python versions."""
_ANY: Final = ("VAR_POSITIONAL", "VAR_KEYWORD")
Surface = dict[str, Any]


def surface(root: Path) -> Surface:
    """Returns the public API surface. `root` is the repository that contains the example configuration."""
    return {
        "python": dict(_python()),
        "client": dict(_client()),
        "commands": dict(_commands()),
        "messages": dict(_messages()),
        "routes": _routes(),
        "settings": sorted(set(_settings(root))),
    }


def _parameters(function: Any) -> list[list[Any]] | str | None:
    """Returns [name, kind, is optional] for each parameter, or None if the object has no signature."""
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    if isinstance(function, enum.EnumType) or package in sys.stdlib_module_names:
        return STANDARD_LIBRARY
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[one.name, one.kind.name, one.default is not one.empty] for one in found if one.name != "self"]


def _python() -> Iterator[tuple[str, Any]]:
    for name in MODULES:
        module = importlib.import_module(name)
        for public in getattr(module, "__all__", [each for each in vars(module) if not each.startswith("_")]):
            thing = getattr(module, public)
            if inspect.ismodule(thing):
                continue
            yield f"{name}.{public}", _parameters(thing) if callable(thing) else None
            if inspect.isclass(thing):
                yield from ((f"{name}.{public}.{member}", found) for member, found in _members(thing))


def _members(of: type) -> Iterator[tuple[str, Any]]:
    names = {name for name in dir(of) if not name.startswith("_")}
    for name in sorted(names | set(getattr(of, "__dataclass_fields__", ()))):
        member = inspect.getattr_static(of, name, None)
        member = getattr(member, "__func__", member)  # unwrap class methods and static methods
        yield name, _parameters(member) if inspect.isfunction(member) else None


def _client() -> Iterator[tuple[str, Any]]:
    from rocinante.client import Client

    with Client("127.0.0.1:1") as client:  # the client connects lazily
        for part in PARTS_OF_CLIENT:
            for name, found in _members(type(getattr(client, part))):
                if found is not None:
                    yield f"Client.{part}.{name}", found


def _commands() -> Iterator[tuple[str, list[str]]]:
    import typer.main

    from rocinante.cli import main as cli

    app = next(value for value in vars(cli).values() if isinstance(value, typer.Typer))

    def below(command: Any, path: str) -> Iterator[tuple[str, list[str]]]:
        yield path, sorted({flag for one in command.params for flag in (*one.opts, *one.secondary_opts)})
        if hasattr(command, "list_commands"):
            context = command.context_class(command)
            for name in command.list_commands(context):
                yield from below(command.get_command(context, name), f"{path} {name}")

    return below(typer.main.get_command(app), "rocinante")


def _messages() -> Iterator[tuple[str, Any]]:
    def of(message: Any) -> Iterator[tuple[str, Any]]:
        yield message.full_name, {one.name: [one.number, one.type, one.is_repeated] for one in message.fields}
        for inner in message.nested_types:
            yield from of(inner)

    for name in MESSAGES:
        descriptor = importlib.import_module(f"rocinante.pb.{name}_pb2").DESCRIPTOR
        for message in descriptor.message_types_by_name.values():
            yield from of(message)
        for service in descriptor.services_by_name.values():
            for method in service.methods:
                types = {"in": [method.input_type.full_name], "out": [method.output_type.full_name]}
                yield f"{service.full_name}/{method.name}", types


def _routes() -> dict[str, dict[str, list[str]]]:
    from rocinante.server.api.rest.openapi import build_document

    return {
        path: {
            method: sorted(one.get("name", one.get("$ref", "")) for one in operation.get("parameters", []))
            for method, operation in item.items()
            if isinstance(operation, dict)
        }
        for path, item in build_document()["paths"].items()
    }


def _settings(root: Path) -> Iterator[str]:
    import yaml

    def below(value: Any, path: str) -> Iterator[str]:
        if isinstance(value, dict):
            for key, inner in value.items():
                yield f"{path}.{key}"
                yield from below(inner, f"{path}.{key}")
        for inner in value if isinstance(value, list) else ():
            yield from below(inner, f"{path}[]")

    return below(yaml.safe_load((root / EXAMPLE).read_text()), "")


def gone(before: Any, now: Any, path: str = "") -> Iterator[str]:
    """Yields the parts of the surface `before` that are missing or changed in `current`. Additions are allowed unless
    they are required parameters."""
    if STANDARD_LIBRARY in (before, now):
        return
    if isinstance(before, dict):
        for name, value in before.items():
            if isinstance(now, dict) and name in now:
                yield from gone(value, now[name], f"{path}/{name}")
            else:
                yield f"{path}/{name}"
    elif before and isinstance(before[0], list):
        yield from _gone_parameters(before, now or [], path)
    elif before and isinstance(before[0], int):  # a protobuf field
        if before != now:
            yield f"{path}: changed from {before} to {now}"
    elif before:
        yield from (f"{path}: {item}" for item in before if item not in (now or ()))


def _gone_parameters(before: list[list[Any]], now: list[list[Any]], path: str) -> Iterator[str]:
    there = {name: (at, kind, optional) for at, (name, kind, optional) in enumerate(now)}
    takes_any = any(kind == "VAR_KEYWORD" for _, kind, _ in now)
    for at, (name, kind, optional) in enumerate(before):
        if kind in _ANY:
            continue
        if name not in there:
            if not takes_any:
                yield f"{path}({name})"
        elif optional and not there[name][2]:
            yield f"{path}({name}) is now required"
        elif kind == "POSITIONAL_OR_KEYWORD" and there[name][:2] != (at, kind):
            yield f"{path}({name}) changed its position or kind"
    known = {name for name, _, _ in before}
    yield from (
        f"{path}({name}) is a new required parameter"
        for name, (_, kind, optional) in there.items()
        if not (optional or kind in _ANY or name in known)
    )


def written(found: Surface) -> str:
    """Formats a surface as JSON with one item per line, so that diffs are readable."""
    parts = []
    for section, content in found.items():
        if isinstance(content, dict):
            lines = [f"{json.dumps(name)}: {json.dumps(content[name], sort_keys=True)}" for name in sorted(content)]
            parts.append(f"{json.dumps(section)}: {{\n" + ",\n".join(lines) + "\n}")
        else:
            parts.append(f"{json.dumps(section)}: [\n" + ",\n".join(map(json.dumps, content)) + "\n]")
    return "{\n" + ",\n".join(parts) + "\n}\n"


if __name__ == "__main__":
    sys.stdout.write(written(surface(Path(sys.argv[1] if len(sys.argv) > 1 else "."))))
