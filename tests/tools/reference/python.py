"""Generates the Python reference: the exports of the public modules, and every type that their signatures mention."""

import ast
import inspect
import re
from collections.abc import Iterable, Iterator
from enum import Enum
from importlib import import_module
from typing import Final, get_type_hints

import griffe

from rocinante.client import aio
from rocinante.client.aio import client as aio_client
from rocinante.client.aio.bridge import AsyncWrapper
from tests.tools.reference.markdown import code_block, code_list, escape, link, prose, table
from tests.tools.reference.python_source import (
    find_attribute_type,
    find_definition,
    format_default,
    format_signature,
    list_members,
    list_referenced_names,
    load_module,
    load_value,
    read_docstring,
)

_CLIENT: Final = "rocinante.client"
_MODULE_SECTIONS: Final = {
    "Transactions": "rocinante.client.txn",
    "Flow records": "rocinante.flows",
    "Stick tables": "rocinante.stick_tables",
    "REST client": "rocinante.client.rest",
    "Errors": "rocinante.errors",
    "Testing": "rocinante.testing",
}
_CONSTRUCTED_BY_USERS: Final = {"Client", "RestClient", "FlowColumns", "FlowFilter", "FlowTuple", "Backend"}
"""The classes whose explicit constructor is public. The client's methods create the others."""
_PROTOCOLS: Final = {
    "__enter__": "with",
    "__iter__": "for",
    "__len__": "len()",
    "__contains__": "in",
    "__getitem__": "[]",
}
_INTERNAL_NAMES: Final = re.compile(
    r"""\.(
        after_fork | finish | iter_responses | move_to_leader | stream
        | RateLimitClient\.(exchange|now_ms|decide|credit|refused) | WriterCounters\.count_batch
        | FlowLookupResult\.decoder | RestConnection | _CompareOperand\.\w+ | errors\.EXIT_\w+
    )$""",
    re.VERBOSE,
)
"""The paths of definitions that have no leading underscore only because other modules of the package use them."""


def render() -> Iterator[str]:
    return _PageRenderer().render()


def list_exports(module: str) -> list[str]:
    """Returns a module's public names."""
    source = load_module(module)
    for statement in ast.parse(source.filepath.read_text()).body:
        if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "__all__":
            return ast.literal_eval(statement.value)
    return [name for name, member in source.members.items() if not (member.is_alias or name.startswith("_"))]


def _list_public_members(definition: griffe.Object) -> dict[str, griffe.Object]:
    """Returns the members of a class, except internal ones and those that convert protobuf messages."""
    return {
        name: member
        for name, member in list_members(load_value(definition)).items()
        if not (
            name.startswith("_") or _INTERNAL_NAMES.search(member.path) or member.is_class or _uses_protobuf(member)
        )
    }


def _uses_protobuf(member: griffe.Object) -> bool:
    return any(name == "pb" or name.endswith("_pb2") for name in list_referenced_names(member))


def _list_referenced_types(definition: griffe.Object) -> Iterator[griffe.Object]:
    for name in dict.fromkeys(list_referenced_names(definition)):
        target = find_definition(definition.module.path, name)
        if target is not None and not target.is_function and not re.fullmatch(r"[A-Z_]+(_co)?", name):
            yield target


class _PageRenderer:
    def __init__(self) -> None:
        self._titles: dict[str, str] = {}
        """The heading of each definition that the page describes, by its path."""
        self._supporting: list[griffe.Object] = []
        """The types that signatures mention, but no public module exports."""

    def render(self) -> Iterator[str]:
        client = find_definition(_CLIENT, "Client")
        self._titles[client.path] = "Client"
        namespaces = []
        for name, member in client.members.items():
            if _is_namespace(member):
                (namespace,) = _list_referenced_types(member)
                self._titles[namespace.path] = f"client.{name}"
                namespaces.append(namespace)
        exports = {module: list(self._register_exports(module)) for module in (*_MODULE_SECTIONS.values(), _CLIENT)}
        sections = {"Client objects and results": _CLIENT, **_MODULE_SECTIONS}
        contents = [f"`{self._titles[definition.path]}`" for definition in (client, *namespaces)]
        contents += [*sections, "asyncio", "Supporting types"]

        yield "# Python API"
        yield prose(read_docstring(client.module))
        yield "\n".join(f"- {link(title)}" for title in contents)
        for definition in (client, *namespaces):
            yield from self._render_definition(definition, "##")
        for title, module in sections.items():
            yield f"## {title}"
            yield f"Module `{module}`."
            if module not in (_CLIENT, "rocinante.flows", "rocinante.stick_tables"):  # theirs are for maintainers
                yield prose(read_docstring(load_module(module)))
            for definition in exports[module]:
                yield from self._render_definition(definition, "###")
        yield from _render_asyncio()
        yield "## Supporting types"
        yield "The signatures above mention these types. Programs use their values, and need not import them."
        blocks = {}
        for definition in self._supporting:  # rendering a type can append more
            blocks[self._titles[definition.path]] = list(self._render_definition(definition, "###"))
        for title in sorted(blocks):
            yield from blocks[title]

    def _register_exports(self, module: str) -> Iterator[griffe.Object]:
        """Assigns headings to a module's exports, and yields those that had none."""
        for name in list_exports(module):
            definition = find_definition(module, name)
            assert definition is not None, f"{module}.{name} has no definition in the source"
            if definition.path not in self._titles and not _INTERNAL_NAMES.search(definition.path):
                self._register(definition, name)
                yield definition

    def _register(self, definition: griffe.Object, name: str) -> None:
        # Anchors ignore case.
        is_ambiguous = name.lower() in map(str.lower, self._titles.values())
        self._titles[definition.path] = definition.path if is_ambiguous else name

    def _link_types(self, definitions: Iterable[griffe.Object]) -> str:
        """Returns links to the types that the definitions mention, and adds missing types to the page."""
        links = {}
        for definition in definitions:
            for target in _list_referenced_types(definition):
                if target.path not in self._titles:
                    self._register(target, target.name)
                    self._supporting.append(target)
                if target is not definition.parent:
                    links[target.path] = link(f"`{target.name}`", self._titles[target.path])
        return f"Types: {', '.join(links.values())}." if links else ""

    def _render_definition(self, definition: griffe.Object, level: str) -> Iterator[str]:
        title = self._titles[definition.path]
        yield f"{level} `{title}`"
        if definition.is_class:
            yield from self._render_class(definition, title, level)
        elif definition.is_function:
            yield from self._render_function(definition, title)
        else:
            if not definition.name.isupper():
                yield code_block("python", f"{definition.name} = {definition.value}")
            yield prose(read_docstring(definition))
            yield self._link_types([definition])

    def _render_function(self, function: griffe.Function, name: str) -> Iterator[str]:
        if not any("fixture" in str(decorator.value) for decorator in function.decorators):
            signatures = (format_signature(variant, name) for variant in function.overloads or [function])
            yield code_block("python", "\n".join(signatures))
        yield prose(read_docstring(function))
        yield self._link_types([function])

    def _render_class(self, definition: griffe.Object, title: str, level: str) -> Iterator[str]:
        cls = load_value(definition)
        all_members = list_members(cls)
        yield prose(read_docstring(definition))
        constructor = all_members.get("__init__", all_members.get("__new__"))
        if title in _CONSTRUCTED_BY_USERS and constructor is not None:
            yield from self._render_function(constructor, title)
        if protocols := [syntax for method, syntax in _PROTOCOLS.items() if method in all_members]:
            yield f"Supports {code_list(protocols)}."
        members = _list_public_members(definition)
        if issubclass(cls, Exception):
            base = next(base for base in cls.__mro__[1:] if not base.__name__.startswith("_"))
            yield f"Subclass of `{base.__name__}`." + (f" Its `code` is `{cls.code}`." if hasattr(cls, "code") else "")
            members = {name: item for name, item in members.items() if item.parent is definition and name != "code"}
        attributes = [member for member in members.values() if member.is_attribute or _is_namespace(member)]
        header = ("Member", "Type", "Value") if issubclass(cls, Enum) else ("Attribute", "Type", "Default")
        yield table((*header, "Description"), map(_format_attribute, attributes))
        yield self._link_types(attributes)
        for name, member in members.items():
            if member not in attributes:
                yield f"{level}# `{title}.{name}`"
                is_static = member.labels & {"classmethod", "staticmethod"}
                yield from self._render_function(member, f"{title}.{name}" if is_static else name)


def _is_namespace(member: griffe.Object) -> bool:
    return member.is_function and any(str(decorator.value) == "_LazySubclient" for decorator in member.decorators)


def _has_fields(definition: griffe.Object) -> bool:
    cls = load_value(definition)
    return hasattr(cls, "_fields") or hasattr(cls, "__dataclass_fields__")


def _format_attribute(member: griffe.Object) -> tuple[str, str, str, str]:
    annotation, description = find_attribute_type(member), read_docstring(member)
    if isinstance(annotation, griffe.ExprSubscript) and str(annotation.left) == "Annotated":
        hint = get_type_hints(load_value(member.parent), include_extras=True)[member.name]
        annotation = annotation.slice.elements[0]
        description = description or hint.__metadata__[0].replace("null if", "None if") + "."
    default = "computed" if "property" in member.labels and _has_fields(member.parent) else ""
    if "class-attribute" in member.labels and member.value is not None and not str(member.value).startswith("field("):
        default = f"`{format_default(member.value, member.module.path)}`"
    return f"`{member.name}`", f"`{annotation}`" if annotation else "", default, escape(description)


def _render_asyncio() -> Iterator[str]:
    """Yields how each member is called. The signatures are those of the synchronous client, and are not repeated."""
    yield "## asyncio"
    yield f"Module `{aio.__name__}`."
    yield prose(read_docstring(load_module(aio.__name__)))
    yield prose(read_docstring(load_module(aio_client.__name__)).partition("\n\n")[2])
    names = ("kv", "flows", "client", "stick_tables", "rate_limits", "backends")
    modules = [import_module(f"{aio.__name__}.{name}") for name in names]
    wrappers = [
        value
        for module in modules
        for value in vars(module).values()
        if inspect.isclass(value) and issubclass(value, AsyncWrapper) and value.__module__ == module.__name__
    ]
    for cls in dict.fromkeys([*(getattr(aio, name) for name in aio.__all__), *wrappers]):
        members = list_members(cls)
        groups: dict[str, list[str]] = {"Coroutines": [], "Other methods": [], "Attributes": []}
        for name, member in members.items():
            if name.startswith("_") or _INTERNAL_NAMES.search(member.path):
                continue
            value = getattr(cls, name, None)
            if inspect.iscoroutinefunction(value):
                groups["Coroutines"].append(name)
            else:
                groups["Other methods" if callable(value) else "Attributes"].append(name)
        yield f"### `aio.{cls.__name__}`" if cls.__name__ in aio.__all__ else f"### `{cls.__name__}`"
        yield prose(inspect.cleandoc(cls.__doc__))
        yield "\n".join(f"- {title}: {code_list(names)}" for title, names in groups.items() if names)
