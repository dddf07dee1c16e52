"""A reference model of each flow's value at each log index, independent of the product's tables.

A lookup on a node must return the model's value at that node's applied index. The clients also check that no read is
older than an index observed earlier. Together these make each flow linearizable, with the log order as the witness, so
no search is needed."""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from math import inf
from typing import Any, Final

from rocinante.flows.value import widen_value
from rocinante.server.api.handlers.flow_updates import list_live_entries
from rocinante.state.command import CommandKind
from rocinante.state.flow_update import ExistenceCondition, decode_flow_update

_TIMESTAMPS: Final = struct.Struct(">QQ")
_IPV4_RECORD: Final = struct.Struct("16s74s")
_HEADER_BYTES: Final = 12
_NEVER: Final = -1

FlowVersion = tuple[int, bytes | None]
"""(index, value from that index on)."""
ExpiredKeys = tuple[str, tuple[bytes, ...]]
"""(origin, keys) that one command expired."""


class FlowModel:
    """Tracks the expected value of every flow at every log index. Supports only IPv4 batches, the only kind that the
    clients write."""

    def __init__(self) -> None:
        self._history: dict[tuple[str, bytes], list[FlowVersion]] = {}
        self._now_ms = 0
        self.expired = 0

    def apply(self, index: int, commands: Iterable[tuple[int, bytes, Any]], expired: Iterator[ExpiredKeys]) -> str:
        """Applies the executed commands of the entry at `index` in order. Returns a description of a violation, or an
        empty string.

        An expire command refers to rows of the product's tables, so `expired` supplies the keys that it removed. Their
        deadlines must have passed."""
        for kind, body, result in commands:
            if kind == CommandKind.CLOCK:
                self._now_ms = max(self._now_ms, int.from_bytes(body))
            elif kind == CommandKind.FLOW_UPDATE and (violation := self._apply_update(index, body, result)):
                return violation
            elif kind == CommandKind.FLOW_PUT:
                origin, rest = _split_origin(body)
                for key, value in _IPV4_RECORD.iter_unpack(rest[_HEADER_BYTES:]):
                    self._history.setdefault((origin, key), []).append((index, value))
            elif kind == CommandKind.FLOW_DELETE:
                origin, rest = _split_origin(body)
                self._apply_delete(index, origin, _iter_keys(rest))
            elif kind == CommandKind.FLOW_EXPIRE and (
                violation := self._apply_expire(index, int.from_bytes(body[:8]), next(expired))
            ):
                return violation
        return ""

    def _apply_update(self, index: int, body: bytes, response: Any) -> str:
        """Applies a claim, compare-and-set or renewal. Returns a description of an error in its response, or an empty
        string."""
        update, put = decode_flow_update(body)
        (origin, batch), now_ms = _split_origin(bytes(put)), max(self._now_ms, update.now_ms)
        records, applied = list(_IPV4_RECORD.iter_unpack(batch[_HEADER_BYTES:])), list[bool]()
        for key, requested in records:
            live = self.lookup(index, key, now_ms)
            deadline, updated = _TIMESTAMPS.unpack_from(requested)
            if live is None:
                applied.append(ExistenceCondition.ABSENT in update.existence)
            else:
                has_backend = update.if_backend is not None and update.if_backend.port == backend_port(live[1])
                applied.append(has_backend or ExistenceCondition.PRESENT in update.existence)
                _, live_updated = _TIMESTAMPS.unpack_from(live[1])
                is_renewal = bool(update.fields)
                updated = live_updated if is_renewal else max(updated, live_updated + 1)
            if applied[-1]:
                rest = live[1] if live is not None and update.fields else requested
                value = _TIMESTAMPS.pack(update.deadline_ms or deadline, updated) + rest[_TIMESTAMPS.size :]
                self._history.setdefault((origin, key), []).append((index, value))
        expected = [self.lookup(index, key, now_ms) for key, _ in records]
        outcome = bytes(applied), [live and (live[0], widen_value(live[1])) for live in expected]
        actual = (
            response.applied,
            [live and (live.origin, widen_value(live.value)) for live in list_live_entries(response)],
        )
        return (
            "" if actual == outcome else f"the conditional write in entry {index} returned {actual}, expected {outcome}"
        )

    def _apply_delete(self, index: int, origin: str, keys: Iterable[bytes]) -> None:
        for key in keys:
            for (name, stored_key), history in self._history.items():
                if stored_key == key and (not origin or origin == name) and history[-1][1] is not None:
                    history.append((index, None))

    def _apply_expire(self, index: int, now_ms: int, dropped: ExpiredKeys) -> str:
        origin, keys = dropped
        for key in keys:
            history = self._history.get((origin, key), [(0, None)])
            value = history[-1][1]
            if value is None or not 0 < _TIMESTAMPS.unpack_from(value)[0] <= now_ms:
                return (
                    f"entry {index} expired flow {key.hex()} of {origin!r} at {now_ms}, but it is missing or not due: "
                    f"{value!r}"
                )
            history.append((index, None))
            self.expired += 1
        return ""

    def lookup(self, index: int, key: bytes, now_ms: int) -> tuple[str, bytes] | None:
        """Returns (origin, value) of the newest record at `index` whose deadline has not passed at `now_ms`, or
        None."""
        result, newest_ms = None, _NEVER
        newest_deadline = 0.0
        for (origin, stored_key), history in sorted(self._history.items()):
            if stored_key != key:
                continue
            position = bisect_right(history, index, key=lambda change: change[0])
            value = history[position - 1][1] if position else None
            if value is None:
                continue
            deadline, updated = _TIMESTAMPS.unpack_from(value)
            is_copy = result is not None and value[8:] == result[1][8:]
            is_longer_copy = is_copy and (deadline or inf) > newest_deadline
            if not 0 < deadline <= now_ms and (updated > newest_ms or is_longer_copy):
                newest_deadline = deadline or inf
                result, newest_ms = (origin, value), updated
        return result


def backend_port(value: bytes) -> int:
    """Returns the backend port of an IPv4 record, which identifies the simulated backend."""
    return int.from_bytes(value[60:62])


def _split_origin(body: bytes) -> tuple[str, bytes]:
    end = 1 + body[0]
    return body[1:end].decode(), body[end:]


def _iter_keys(payload: bytes) -> Iterator[bytes]:
    offset = 4
    while offset < len(payload):
        end = offset + 1 + payload[offset]
        yield payload[offset + 1 : end]
        offset = end
