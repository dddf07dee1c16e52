"""Python fallback for the loops over the requests of a round of flow writes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

from rocinante.native.fallback.flow_requests import encode_varint, wrap_flow_response

_LANES: Final = 4
_RECORD_SIZES: Final = {2: (16, 74), 3: (40, 110)}
"""The sizes of a key and a value, for each lane of updates."""
_BATCH_HEADER_BYTES: Final = 12
_UPDATED_OFFSET: Final = 8
_COUNT_OUTCOME: Final = b"\x01"
_COUNT_OUTCOME_BYTES: Final = 9
_UPDATE_OUTCOME: Final = b"\x06"
_UPDATE_TAG: Final = 0x12
_DELETE_TAG: Final = 0x1A
_DELETED_TAG: Final = b"\x10"


def take_flow_requests(
    ready: deque[Any],
    passes: Sequence[list[Any]],
    templates: Mapping[tuple[int, bytes], Any],
    get_guard: Callable[[Any], Callable[[Any, Any], bool] | None] | None,
    size_limits: tuple[int, int, int],
    default_timeout_s: float,
    deadline_s_min: float,
) -> tuple[list[Any], list[Any], float, float]:
    bytes_max, source_bytes_max, overhead_bytes = size_limits
    taken: list[Any] = []
    skipped: list[Any] = []
    first_arrival_s = first_deadline_s = inf
    round_bytes = 0
    while ready and round_bytes < bytes_max:
        source = ready.popleft()
        guard = get_guard(source) if get_guard else None
        position = size_bytes = 0
        while source.queue and size_bytes < source_bytes_max and position + _LANES <= len(passes):
            parsed, message, arrival_s = request = source.queue[0]
            if parsed is None:
                break
            lane, session, seq, ack, timeout_ms, flows, options, _ = parsed
            deadline_s = arrival_s + (timeout_ms / 1000 or default_timeout_s)
            if deadline_s < deadline_s_min or (template := templates[lane, options]) is None:
                break
            if guard is not None and not guard(request, template):
                break
            kind, prefix, updated_ms, encode_body, _ = template
            body = encode_body(flows) if encode_body else prefix + _fill_update_times(lane, flows, updated_ms)
            position += (lane - position) % _LANES
            passes[position].append((source, source.queue.popleft(), (kind, session, seq, ack, body)))
            size_bytes += max(len(flows), len(message)) + overhead_bytes
            first_arrival_s = min(first_arrival_s, arrival_s)
            first_deadline_s = min(first_deadline_s, deadline_s)
        round_bytes += size_bytes
        (taken if size_bytes else skipped).append(source)
    return taken, skipped, first_arrival_s, first_deadline_s


def _fill_update_times(lane: int, flows: bytes, updated_ms: int) -> bytes:
    if lane not in _RECORD_SIZES:
        return flows
    key_bytes, value_bytes = _RECORD_SIZES[lane]
    batch = bytearray(flows)
    for offset in range(_BATCH_HEADER_BYTES + key_bytes + _UPDATED_OFFSET, len(batch), key_bytes + value_bytes):
        if not any(batch[offset : offset + 8]):
            batch[offset : offset + 8] = updated_ms.to_bytes(8)
    return bytes(batch)


def append_flow_responses(
    members: Sequence[Any],
    outcomes: Sequence[object],
    first: int,
    update_fields: bytes,
    deletion_fields: bytes,
    leader_field: bytes,
) -> int:
    for position in range(first, len(members)):
        source, ((lane, _, seq, _, _, _, _, has_objects), _, _), _ = members[position]
        outcome = outcomes[position]
        if source.responses is None or not isinstance(outcome, bytes):
            return position
        if lane in _RECORD_SIZES:
            if has_objects or not outcome.startswith(_UPDATE_OUTCOME):
                return position
            tag, response = _UPDATE_TAG, outcome[1:] + update_fields
        else:
            if len(outcome) != _COUNT_OUTCOME_BYTES or not outcome.startswith(_COUNT_OUTCOME):
                return position
            count = int.from_bytes(outcome[1:])
            tag, response = _DELETE_TAG, (_DELETED_TAG + encode_varint(count) if count else b"") + deletion_fields
        source.responses.append(wrap_flow_response(seq, tag, response, leader_field))
    return len(members)
