"""Converts dataclasses to and from protobuf messages and REST API JSON objects that have the same field names."""

from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import cache
from typing import Any, Final, get_args, get_origin, get_type_hints

from google.protobuf.message import Message


def dataclass_to_dict(instance: Any) -> dict[str, Any]:
    """Converts a dataclass with slots to a dict. Equivalent to `dataclasses.asdict`, but ten times faster."""
    return {name: _to_json_value(getattr(instance, name)) for name in instance.__slots__}


def _to_json_value(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_to_json_value(item) for item in value]
    return dataclass_to_dict(value) if is_dataclass(value) else value


def rename_keys[V](values: Mapping[str, V], names: Mapping[str, str]) -> dict[str, V]:
    """Returns `values` in their order, with the keys in `names` replaced. It serves the few fields whose names in JSON
    and protobuf differ from those in Python."""
    return {names.get(key, key): value for key, value in values.items()}


def dataclass_to_message[M: Message](message_type: type[M], instance: Any) -> M:
    """Converts a dataclass to a protobuf message with the same field names."""
    return message_type(**dataclass_to_dict(instance))


def message_to_dataclass[V](dataclass_type: type[V], message: Message) -> V:
    """Converts a protobuf message to a dataclass with the same field names. Each enum decides how to handle a value
    that only newer releases know."""
    return dataclass_type(
        **{
            name: _convert_field(field_type, message, name)
            for name, field_type in _get_field_types(dataclass_type).items()
        }
    )


_get_field_types: Final[Callable[[Any], dict[str, Any]]] = cache(get_type_hints)


def _convert_field(field_type: Any, message: Message, name: str) -> Any:
    value = getattr(message, name)
    if type(None) in get_args(field_type):
        return value if message.HasField(name) else None
    if get_origin(field_type) is tuple:
        item_type = get_args(field_type)[0]
        return tuple(message_to_dataclass(item_type, item) if isinstance(item, Message) else item for item in value)
    is_nested = is_dataclass(field_type)
    return message_to_dataclass(field_type, value) if is_nested else field_type(value)
