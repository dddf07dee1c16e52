"""The Python and numpy implementation of `_compiled.pyi`, for hosts without the C extension.

It produces the same bytes and row numbers as the extension. Callers are responsible for validating arguments. A
function that is only a fast path may do nothing, in which case the caller uses its general implementation."""

from __future__ import annotations

from rocinante.native.fallback.batches import (
    find_invalid_record,
    has_invalid_records,
    is_canonical_packed,
    is_valid_fixed,
    pack,
    unpack,
    unpack_keys,
    unpack_values,
)
from rocinante.native.fallback.checksums_and_stubs import (
    NativeWalWriter,
    crc32,
    crc32c,
    decode_batch,
    encode_flow_objects,
    encode_frame,
    encode_message,
    evaluate_flow_writes,
    expand_flow_results,
    fill_times,
    flow_key,
    parse_flow_objects,
    supports_crc32,
)
from rocinante.native.fallback.data_frames import DataFrameCodec
from rocinante.native.fallback.direct_frames import decode_direct_frames
from rocinante.native.fallback.flow_requests import parse_flow_request, wrap_flow_response
from rocinante.native.fallback.flow_rounds import append_flow_responses, take_flow_requests
from rocinante.native.fallback.index import Index
from rocinante.native.fallback.log_commands import (
    cache_new_outcomes,
    evaluate_flow_deletions,
    frame_commands,
    unframe_commands,
)
from rocinante.native.fallback.netlink_events import drop_obsolete_events, receive_datagrams
from rocinante.native.fallback.rows import restore_rows, save_rows, search, write_packed, write_values

__all__ = [
    "DataFrameCodec",
    "Index",
    "NativeWalWriter",
    "append_flow_responses",
    "cache_new_outcomes",
    "crc32",
    "crc32c",
    "decode_batch",
    "decode_direct_frames",
    "drop_obsolete_events",
    "encode_flow_objects",
    "encode_frame",
    "encode_message",
    "evaluate_flow_deletions",
    "evaluate_flow_writes",
    "expand_flow_results",
    "fill_times",
    "find_invalid_record",
    "flow_key",
    "frame_commands",
    "has_invalid_records",
    "is_canonical_packed",
    "is_valid_fixed",
    "pack",
    "parse_flow_objects",
    "parse_flow_request",
    "receive_datagrams",
    "restore_rows",
    "save_rows",
    "search",
    "supports_crc32",
    "take_flow_requests",
    "unframe_commands",
    "unpack",
    "unpack_keys",
    "unpack_values",
    "wrap_flow_response",
    "write_packed",
    "write_values",
]
