"""Converts messages to values that can be compared and printed. Cluster-specific fields are removed, and revisions are
made relative to the start of the scenario."""

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

REVISION_FIELDS: Final = frozenset(
    {
        "revision", "start_revision", "mod_revision", "create_revision", "compact_revision", "rev",
        "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision",
    }
)  # fmt: skip
DISPLAY_BYTES_MAX: Final = 1_000
_CLUSTER_SPECIFIC_FIELDS: Final = frozenset({"cluster_id", "member_id", "raft_term", "authRevision", "token"})


def normalize_message(message: Message, base: int = 0) -> dict[str, Any]:
    return {
        field.name: _normalize_value(field, value, base)
        for field, value in message.ListFields()
        if field.name not in _CLUSTER_SPECIFIC_FIELDS
    }


def _normalize_value(field: FieldDescriptor, value: Any, base: int) -> Any:
    if field.message_type is not None:
        return [normalize_message(item, base) for item in value] if _is_list(value) else normalize_message(value, base)
    if field.name in REVISION_FIELDS:
        return value - base if value > 0 else value
    if field.enum_type is not None and not _is_list(value):
        enum_value = field.enum_type.values_by_number.get(value)
        return enum_value.name if enum_value else value
    if isinstance(value, bytes) and len(value) > DISPLAY_BYTES_MAX:
        return f"{len(value)} bytes, {hash(value):x}"
    return list(value) if _is_list(value) else value


def _is_list(value: Any) -> bool:
    return not isinstance(value, Message | bytes | str | int)


def normalize_json(value: Any, base: int) -> Any:
    """Normalizes a decoded JSON response like `normalize_message`."""
    if isinstance(value, list):
        return [normalize_json(item, base) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        name: int(item) - base if name in REVISION_FIELDS and int(item) > 0 else normalize_json(item, base)
        for name, item in value.items()
        if name not in _CLUSTER_SPECIFIC_FIELDS
    }


def rebase_request(message: Any, base: int) -> Any:
    """Returns a copy of a request with its relative revisions converted to the target's absolute ones."""
    rebased = type(message)()
    rebased.CopyFrom(message)
    _shift_revisions(rebased, lambda revision: revision + base)
    return rebased


def _shift_revisions(message: Any, shift: Callable[[int], int]) -> None:
    for field, value in message.ListFields():
        if field.message_type is not None:
            for item in value if _is_list(value) else (value,):
                _shift_revisions(item, shift)
        elif field.name in REVISION_FIELDS and value > 0:
            setattr(message, field.name, shift(value))
