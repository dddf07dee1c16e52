"""The JSON representation of stick tables and their entries, used by the REST API and the CLI."""

from collections.abc import Mapping
from typing import Any

from rocinante.stick_tables import Column, Rate, Shape, StickError, StickTable, Value, decode_data


def table_to_json(table: StickTable) -> dict[str, Any]:
    """Converts a stick table definition to JSON. For string keys, `key_bytes` is the maximum key length."""
    return {
        "table": table.name,
        "key_type": table.key_type.name.lower(),
        "key_bytes": table.longest_key,
        "expire_ms": table.expire_ms,
        "columns": [_column_to_json(column) for column in table.columns],
    }


def _column_to_json(column: Column) -> dict[str, Any]:
    result: dict[str, Any] = {"name": column.type.name}
    if column.type.is_array:
        result["items"] = column.items
    if column.type.shape is Shape.RATE:
        result["period_ms"] = column.period_ms
    return result


def entry_data_to_json(table: StickTable, data: bytes, age_ms: int) -> dict[str, Any]:
    """Converts the data of an entry that was written `age_ms` ago to JSON. Data that cannot be decoded is returned in
    hex, together with the error."""
    try:
        return {"values": values_to_json(table, decode_data(table, data), age_ms)}
    except StickError as error:
        return {"values": {}, "data": data.hex(), "problem": str(error)}


def values_to_json(table: StickTable, values: Mapping[str, Value], age_ms: int) -> dict[str, Any]:
    result: dict[str, Any] = {}
    for column in table.columns:
        value = values[column.type.name]
        if isinstance(value, tuple) and not isinstance(value, Rate):
            result[column.type.name] = [_value_to_json(column, item, age_ms) for item in value]
        else:
            result[column.type.name] = _value_to_json(column, value, age_ms)
    return result


def _value_to_json(column: Column, item: Value, age_ms: int) -> Any:
    if isinstance(item, Rate):
        current_rate = item.per_period(column.period_ms, age_ms)
        return {"per_period": current_rate, "period_ms": column.period_ms, **item._asdict()}
    if isinstance(item, str):  # a server name, which may contain arbitrary bytes
        return item.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return item
