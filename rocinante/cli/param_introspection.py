"""Reads the declared types of command parameters and converts simple values without Typer.

Typer's own conversion imports Pydantic, which accounts for half the run time of a short command. Typer has no public
accessor for a parameter's type, so the type is read from the annotations of the command function."""

import os
import re
from collections.abc import Callable, Iterable
from enum import Enum
from functools import lru_cache, partial
from inspect import unwrap
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Final, NamedTuple, Union, get_args, get_origin, get_type_hints

_NUMBER_PATTERNS: Final = {int: r"[0-9]{1,18}", float: r"[0-9]{1,18}(\.[0-9]+)?"}


class ParameterDeclaration(NamedTuple):
    """The type, parser and range declared for a command parameter."""

    kind: Any = None
    """The annotated type without `| None`. It is None for a parameter that Typer added."""
    parser: Callable[[Any], Any] | None = None
    minimum: float | None = None
    maximum: float | None = None

    @property
    def choices(self) -> tuple[Enum, ...]:
        return tuple(self.kind) if isinstance(self.kind, type) and issubclass(self.kind, Enum) else ()


def get_declaration(parameter: Any) -> ParameterDeclaration:
    """Returns the type, parser and range declared for a Typer parameter."""
    function = getattr(parameter, "declared_by", None)
    return (
        ParameterDeclaration()
        if function is None
        else _read_parameter_declarations(function).get(parameter.name, ParameterDeclaration())
    )


def install_fast_conversion(parameters: Iterable[Any], function: Callable[..., Any] | None) -> None:
    """Replaces Typer's value conversion on `parameters` with a faster one for simple values, and records `function` as
    the function that declares them. Skips parameters that were already patched."""
    for parameter in parameters:
        if not hasattr(parameter, "declared_by"):
            parameter.declared_by = function and unwrap(function)
            parameter.process_value = partial(_convert_parameter_value, parameter)


@lru_cache(maxsize=256)
def _read_parameter_declarations(function: Callable[..., Any]) -> dict[str, ParameterDeclaration]:
    declarations = {}
    for name, hint in get_type_hints(function, include_extras=True).items():
        if get_origin(hint) is Annotated:
            kind, *_, info = get_args(hint)
            if get_origin(kind) in (Union, UnionType):
                kind = next(member_type for member_type in get_args(kind) if member_type is not NoneType)
            declarations[name] = ParameterDeclaration(kind, info.parser, info.min, info.max)
    return declarations


def _convert_parameter_value(parameter: Any, ctx: Any, value: Any) -> Any:
    """Converts a value in place of Typer's `process_value`. Unusual and invalid values are delegated to Typer, which
    also reports the errors."""
    declared = get_declaration(parameter)
    is_list = parameter.multiple or parameter.nargs == -1
    if value is None and not parameter.required:
        converted: Any = None
    elif value is not None and not is_list and declared.parser is not None:
        converted = declared.parser(value)
    elif declared.parser is not None or (converted := _convert_plain_value(declared, value)) is None:
        return type(parameter).process_value(parameter, ctx, value)
    return converted if parameter.callback is None else parameter.callback(ctx, parameter, converted)


def _convert_plain_value(declared: ParameterDeclaration, value: Any) -> Any:
    """Returns the converted value if it is certainly valid, and otherwise None."""
    kind = declared.kind
    if get_origin(kind) is list and isinstance(value, list | tuple):
        items = [_convert_plain_value(declared._replace(kind=get_args(kind)[0]), item) for item in value]
        return items if items and None not in items else None
    if kind is Path and isinstance(value, str | Path):
        return Path(value) if os.access(value, os.R_OK) or not os.access(value, os.F_OK) else None
    if kind in _NUMBER_PATTERNS and re.fullmatch(_NUMBER_PATTERNS[kind], str(value)):
        number = kind(value)
        is_too_small = declared.minimum is not None and number < declared.minimum
        return None if is_too_small or (declared.maximum is not None and number > declared.maximum) else number
    if type(value) is kind and (declared.minimum, declared.maximum) == (None, None):
        return value
    return next((choice for choice in declared.choices if choice.value == value), None)
