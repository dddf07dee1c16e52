"""Conversions for dataclasses whose fields have the names of a message's fields, or of the REST API's JSON."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import is_dataclass
from functools import cache
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

from google.protobuf.message import Message

M = TypeVar("M", bound=Message)
V = TypeVar("V")


def values_of(view: Any) -> dict[str, Any]:
    """The fields of a dataclass with slots, as `dataclasses.asdict`, which takes ten times as long."""
    return {name: _plain(getattr(view, name)) for name in view.__slots__}


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_plain(each) for each in value]
    return values_of(value) if is_dataclass(value) else value


def message_of(kind: type[M], view: Any) -> M:
    return kind(**values_of(view))


def view_of(kind: type[V], message: Message) -> V:
    """Converts a message. An enumeration decides itself what it makes of a word that only newer software knows."""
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
