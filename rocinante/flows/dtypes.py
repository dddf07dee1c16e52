"""numpy dtypes and constants for the binary format of flow batches, keys and values (docs/internals/flow-format.md).

An IPv6 address is represented as two 64-bit fields, its upper and lower half."""

from typing import Any, Final

import numpy as np

from rocinante.flows.layout import KIND_V4, KIND_V6

_KEY_PREFIX_FIELDS: Final = [("zone", ">u2"), ("family", "u1"), ("protocol", "u1")]
_PORT_FIELDS: Final = [("a_port", ">u2"), ("b_port", ">u2")]
_KEY_V4: Final = np.dtype([*_KEY_PREFIX_FIELDS, ("a", ">u4"), ("b", ">u4"), *_PORT_FIELDS])
_KEY_V6: Final = np.dtype(
    [*_KEY_PREFIX_FIELDS, ("a", ">u8"), ("a_low", ">u8"), ("b", ">u8"), ("b_low", ">u8"), *_PORT_FIELDS]
)
_COMMON_VALUE_FIELDS: Final = [
    ("deadline_ms", ">u8"),
    ("updated_ms", ">u8"),
    ("mark", ">u4"),
    ("flags", ">u2"),
    ("tcp_state", "u1"),
    ("zero", "u1"),
    ("packets_original", ">u8"),
    ("bytes_original", ">u8"),
    ("packets_reply", ">u8"),
    ("bytes_reply", ">u8"),
]
_REPLY_PORT_FIELDS: Final = [("reply_source_port", ">u2"), ("reply_destination_port", ">u2")]
_NARROW_VALUE: Final = np.dtype(
    [
        *_COMMON_VALUE_FIELDS,
        ("backend", ">u4"),
        ("backend_port", ">u2"),
        ("reply_source", ">u4"),
        ("reply_destination", ">u4"),
        *_REPLY_PORT_FIELDS,
    ]
)
_WIDE_VALUE: Final = np.dtype(
    [
        *_COMMON_VALUE_FIELDS,
        ("backend", ">u8"),
        ("backend_low", ">u8"),
        ("backend_port", ">u2"),
        ("reply_source", ">u8"),
        ("reply_source_low", ">u8"),
        ("reply_destination", ">u8"),
        ("reply_destination_low", ">u8"),
        *_REPLY_PORT_FIELDS,
    ]
)
KEY_DTYPES: Final[dict[int, np.dtype[Any]]] = {fields.itemsize: fields for fields in (_KEY_V4, _KEY_V6)}
"""Maps the width of a packed key to its structured dtype."""
VALUE_DTYPES: Final[dict[int, np.dtype[Any]]] = {fields.itemsize: fields for fields in (_NARROW_VALUE, _WIDE_VALUE)}
"""Maps the width of a packed value to its structured dtype."""
SLOT_BYTES: Final = dict(zip(KEY_DTYPES, VALUE_DTYPES, strict=True))
"""Maps key width to value width in fixed-kind batches."""
FIXED_KINDS: Final = dict(zip((KIND_V4, KIND_V6), KEY_DTYPES, strict=True))
"""Maps each batch kind with fixed-width records to its key width."""
PACKED_KIND_OFFSET: Final = 3
"""The number to add to a fixed batch kind to get the corresponding packed kind."""
PACKED_KINDS: Final = {kind + PACKED_KIND_OFFSET: key_bytes for kind, key_bytes in FIXED_KINDS.items()}
"""Maps each packed batch kind to its key width."""
