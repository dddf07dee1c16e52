"""Reads definitions from the package's source with griffe, which preserves annotations and attribute docstrings as they
are written. Modules are parsed on demand, because parsing the whole package takes several times as long."""

import ast
import inspect
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import griffe

_LINE_CHARACTERS_MAX: Final = 88


@cache
def load_module(name: str) -> griffe.Module:
    path = Path(inspect.getfile(import_module(name)))
    path = path.with_name(f"{path.name.partition('.')[0]}.py")  # a compiled module has its source beside it
    return griffe.visit(name, path, path.read_text())


def _is_own_module(name: str) -> bool:
    return name.startswith("rocinante.") and not name.startswith("rocinante.pb")


def find_definition(module: str, name: str) -> griffe.Object | None:
    """Follows the imports of a module's name to its definition. Returns None if that is not in the package's source."""
    if not _is_own_module(module):
        return None
    member = load_module(module).members.get(name)
    if member is None:  # a builtin, or imported with a wildcard
        origin = getattr(getattr(import_module(module), name, None), "__module__", module)
        return None if origin == module else find_definition(origin, name)
    if member.is_alias:
        origin, _, original_name = member.target_path.rpartition(".")
        return find_definition(origin, original_name)
    return member


def load_value(definition: griffe.Object) -> Any:
    """Returns the runtime value of a module's member, or None if it exists only for type checkers."""
    return getattr(import_module(definition.module.path), definition.name, None)


def list_members(cls: type) -> dict[str, griffe.Object]:
    """Returns the members of a class, including inherited ones. An override inherits a missing docstring."""
    members: dict[str, griffe.Object] = {}
    if not _is_own_module(cls.__module__):
        return members
    definition = load_module(cls.__module__).members[cls.__name__]
    # A TypedDict has no base classes at runtime.
    named_bases = [find_definition(cls.__module__, str(base)) for base in definition.bases]
    bases = [load_value(base) for base in named_bases if base is not None] if issubclass(cls, dict) else cls.__bases__
    for base in reversed(bases):
        members |= list_members(base)
    for name, member in definition.members.items():
        if not member.is_alias:
            if member.docstring is None and name in members:
                member.docstring = members[name].docstring
            members[name] = member
    return members


def read_docstring(definition: griffe.Object) -> str:
    return definition.docstring.value if definition.docstring else ""


def find_attribute_type(attribute: griffe.Object) -> griffe.Expr | str | None:
    """Returns an attribute's annotation or, without one, the type of its initial value if that is evident."""
    if attribute.annotation is not None and str(attribute.annotation) != "Final":
        return attribute.annotation
    value = attribute.value
    constructor = attribute.parent.members.get("__init__")
    if constructor is None:
        return None
    if isinstance(value, griffe.ExprCall) and str(value.function)[0].isupper():
        return value.function
    if str(value) in constructor.parameters:
        return constructor.parameters[str(value)].annotation
    return type(ast.literal_eval(value)).__name__ if isinstance(value, str) else None


def list_referenced_names(definition: griffe.Object) -> Iterator[str]:
    """Yields the names in a function's annotations, in an attribute's annotation, or in a type alias."""
    if definition.is_function:
        variants = definition.overloads or [definition]
        expressions = [parameter.annotation for variant in variants for parameter in variant.parameters]
        expressions += [variant.returns for variant in variants]
    else:
        is_type_alias = definition.parent.is_module and not definition.name.isupper()
        expressions = [definition.value if is_type_alias else find_attribute_type(definition)]
    for expression in expressions:
        if isinstance(expression, griffe.Expr):
            yield from (part.name for part in expression.iterate(flat=True) if isinstance(part, griffe.ExprName))


def format_default(expression: object, module: str) -> str:
    """Formats a default value. The name of a numeric or string constant is replaced by its value."""
    value: Any = import_module(module)
    for name in str(expression).split("."):
        value = getattr(value, name, None)
    return repr(value) if type(value) in (int, float, str) else str(expression)


def format_signature(function: griffe.Function, name: str) -> str:
    kinds = griffe.ParameterKind
    parts: list[str] = []
    for parameter in function.parameters:
        if parameter.name in ("self", "cls"):
            continue
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(parameter.kind, "")
        if parameter.kind is kinds.keyword_only and not any(part.startswith("*") for part in parts):
            parts.append("*")
        text = f"{stars}{parameter.name}: {parameter.annotation}"
        if parameter.default is not None and not stars:
            text += f" = {format_default(parameter.default, function.module.path)}"
        if parameter.kind is kinds.positional_only:
            parts = [*parts[:-1], text, "/"]  # the marker moves behind the last positional-only parameter
        else:
            parts.append(text)
    start = f"async {name}(" if "async" in function.labels else f"{name}("
    end = ")" if function.name in ("__init__", "__new__") else f") -> {function.returns}"
    line = start + ", ".join(parts) + end
    if len(line) <= _LINE_CHARACTERS_MAX:
        return line
    return "\n".join([start, *(f"    {part}," for part in parts), end])
