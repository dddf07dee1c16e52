"""Data model of HAProxy stick tables, which hold per-client counters and server affinity: table definitions, keys and
values. Performs no I/O.

A *table* (`table.py`) is identified by its full definition, as HAProxy announces it. The name alone is not enough,
because two load balancers may use the same name for different tables. An entry has a key, a TTL, and *data*
(`values.py`): the table's columns, concatenated in the encoding of the peers protocol. Entries therefore pass from one
HAProxy to another without being decoded. The exception is `server_key`, which is stored as a string because the
protocol's dictionary IDs are valid for only one connection."""

from rocinante.stick_tables.batch import StickEntry
from rocinante.stick_tables.errors import StickError
from rocinante.stick_tables.keys import KeyType
from rocinante.stick_tables.table import TYPES, Column, DataType, Shape, StickTable, read_table, table_bytes
from rocinante.stick_tables.values import Rate, Value, decode_data, encode_data
from rocinante.stick_tables.varints import read_varint, varint

__all__ = [
    "TYPES",
    "Column",
    "DataType",
    "KeyType",
    "Rate",
    "Shape",
    "StickEntry",
    "StickError",
    "StickTable",
    "Value",
    "decode_data",
    "encode_data",
    "read_table",
    "read_varint",
    "table_bytes",
    "varint",
]
