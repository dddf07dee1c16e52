"""Converts messages to values that can be compared and printed. Cluster-specific fields are removed, and revisions are
made relative to the start of the scenario."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

REVISIONS: Final = frozenset(
    {
        "revision", "start_revision", "mod_revision", "create_revision", "compact_revision", "rev",
        "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision",
    }
)  # fmt: skip
SHOWN_BYTES_MAX: Final = 1_000
_OF_A_CLUSTER: Final = frozenset({"cluster_id", "member_id", "raft_term", "authRevision", "token"})


def plain(message: Message, base: int = 0) -> dict[str, Any]:
    return {
        field.name: _value(field, value, base)
        for field, value in message.ListFields()
        if field.name not in _OF_A_CLUSTER
    }


def _value(field: FieldDescriptor, value: Any, base: int) -> Any:
    if field.message_type is not None:
        return [plain(each, base) for each in value] if _is_list(value) else plain(value, base)
    if field.name in REVISIONS:
        return value - base if value > 0 else value
    if field.enum_type is not None and not _is_list(value):
        named = field.enum_type.values_by_number.get(value)
        return named.name if named else value
    if isinstance(value, bytes) and len(value) > SHOWN_BYTES_MAX:
        return f"{len(value)} bytes, {hash(value):x}"
    return list(value) if _is_list(value) else value


def _is_list(value: Any) -> bool:
    return not isinstance(value, Message | bytes | str | int)


def plain_json(value: Any, base: int) -> Any:
    """Normalizes a decoded JSON response like `normalize_message`."""
    if isinstance(value, list):
        return [plain_json(each, base) for each in value]
    if not isinstance(value, dict):
        return value
    return {
        name: int(each) - base if name in REVISIONS and int(each) > 0 else plain_json(each, base)
        for name, each in value.items()
        if name not in _OF_A_CLUSTER
    }


def moved(message: Any, base: int) -> Any:
    """Returns a copy of a request with its relative revisions converted to the target's absolute ones."""
    made = type(message)()
    made.CopyFrom(message)
    _move(made, lambda revision: revision + base)
    return made


def _move(message: Any, by: Callable[[int], int]) -> None:
    for field, value in message.ListFields():
        if field.message_type is not None:
            for each in value if _is_list(value) else (value,):
                _move(each, by)
        elif field.name in REVISIONS and value > 0:
            setattr(message, field.name, by(value))
