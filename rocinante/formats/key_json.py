"""The JSON representation of keys and values, used by the REST API and the CLI."""

import base64
from typing import Any

from rocinante.identity import json_safe_int


def bytes_to_json(name: str, content: bytes) -> dict[str, str]:
    """Encodes bytes as a JSON field: as text if they are valid UTF-8, otherwise as base64. The field `<name>_encoding`
    says which."""
    try:
        return {name: content.decode(), f"{name}_encoding": "utf-8"}
    except UnicodeDecodeError:
        return {name: base64.b64encode(content).decode(), f"{name}_encoding": "base64"}


def kv_to_json(kv: Any, *, with_value: bool = True) -> dict[str, Any]:
    """Converts a key-value pair to JSON. `kv` is either etcd's protobuf message or the client's `KeyValue`, which have
    the same field names."""
    value = bytes_to_json("value", kv.value) if with_value else {}
    numbers = {name: getattr(kv, name) for name in ("create_revision", "mod_revision", "version")}
    return {**bytes_to_json("key", kv.key), **value, **numbers, "lease": json_safe_int(kv.lease)}
