"""The functions and types of `_compiled.pyi` in Python and numpy, for hosts without the compiled module. They make the
same bytes and give the same rows. The callers check the arguments.

A function that only saves time may leave all work to its caller, who has a general way for whatever the function does
not do.
"""

from __future__ import annotations

from rocinante.native.fallback.batches import (
    first_suspect,
    has_suspects,
    is_complete,
    is_packed_right,
    pack,
    unpack,
    unpack_keys,
    unpack_values,
)
from rocinante.native.fallback.index import Index
from rocinante.native.fallback.keys import Heads, encode_changes, encode_pairs, headers, hide_changes, newest_heads
from rocinante.native.fallback.nodes import (
    Handover,
    can_checksum,
    count_writes,
    crc32,
    crc32c,
    decode_batch,
    encode_frame,
    encode_message,
    flow_key,
    read_write,
    read_writes,
)
from rocinante.native.fallback.rows import recall, remember, search, write_packed, write_values

__all__ = [
    "Handover",
    "Heads",
    "Index",
    "can_checksum",
    "count_writes",
    "crc32",
    "crc32c",
    "decode_batch",
    "encode_changes",
    "encode_frame",
    "encode_message",
    "encode_pairs",
    "first_suspect",
    "flow_key",
    "has_suspects",
    "headers",
    "hide_changes",
    "is_complete",
    "is_packed_right",
    "newest_heads",
    "pack",
    "read_write",
    "read_writes",
    "recall",
    "remember",
    "search",
    "unpack",
    "unpack_keys",
    "unpack_values",
    "write_packed",
    "write_values",
]
