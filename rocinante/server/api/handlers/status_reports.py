"""A fast path for the reports and votes of balancers, which are most of an idle fleet's writes.

They are written with a TTL and without a condition, and their writer ignores the live records in the response. A
FLOW_PUT stores the same records for less than half of the CPU time that every node needs to apply a FLOW_UPDATE."""

from __future__ import annotations

import struct
from typing import Final

from rocinante.flows import iter_pairs
from rocinante.flows.batch import BatchInfo, BatchKind, Buffer, build_variable_length_batch, peek_header
from rocinante.flows.session import StatusKind, is_status_key

_TIMES: Final = struct.Struct(">QQ")
_NO_TIMES: Final = bytes(_TIMES.size)
_KINDS: Final = frozenset(kind.to_bytes(2) for kind in (StatusKind.REPORT, StatusKind.VOTES))


def date_reports(valid_batch: Buffer, deadline_ms: int, updated_ms: int) -> bytes | None:
    """Returns the batch with these times, or None unless it consists of reports and votes that have no times yet."""
    kind, count = peek_header(valid_batch)
    if kind != BatchKind.VARIABLE or not count:
        return None
    times = _TIMES.pack(deadline_ms, updated_ms)
    dated = []
    for key, value in iter_pairs(valid_batch, BatchInfo(BatchKind.VARIABLE, count)):
        if not (key[-2:] in _KINDS and is_status_key(key) and value.startswith(_NO_TIMES)):
            return None
        dated.append((key, times + value[_TIMES.size :]))
    return build_variable_length_batch(dated)
