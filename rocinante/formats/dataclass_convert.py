"""Converts dataclasses to and from protobuf messages and REST API JSON objects that have the same field names."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import is_dataclass
from functools import cache
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

from google.protobuf.message import Message

M = TypeVar("M", bound=Message)
V = TypeVar("V")


def values_of(view: Any) -> dict[str, Any]:
    """Converts a dataclass with slots to a dict. Equivalent to `dataclasses.asdict`, but ten times faster."""
    return {name: _plain(getattr(view, name)) for name in view.__slots__}


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_plain(each) for each in value]
    return values_of(value) if is_dataclass(value) else value


def message_of(kind: type[M], view: Any) -> M:
    """Converts a dataclass to a protobuf message with the same field names."""
    return kind(**values_of(view))


def view_of(kind: type[V], message: Message) -> V:
    """Converts a protobuf message to a dataclass with the same field names. Each enum decides how to handle a value
    that only newer releases know."""
    return kind(**{name: _read(hint, message, name) for name, hint in _hints(kind).items()})


_hints: Final[Callable[[Any], dict[str, Any]]] = cache(get_type_hints)


def _read(hint: Any, message: Message, name: str) -> Any:
    value = getattr(message, name)
    if type(None) in get_args(hint):
        return value if message.HasField(name) else None
    if get_origin(hint) is tuple:
        return tuple(view_of(get_args(hint)[0], each) for each in value)
    is_view = is_dataclass(hint)
    return view_of(hint, value) if is_view else hint(value)
