"""A reference model of each flow's value at each log index, independent of the product's tables.

A lookup on a node must return the model's value at that node's applied index. The clients also check that no read is
older than an index observed earlier. Together these make each flow linearizable, with the log order as the witness, so
no search is needed."""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Any, Final

from rocinante.flows.value import widened
from rocinante.server.api.handlers.flow_updates import live_entries
from rocinante.state.command import Kind
from rocinante.state.flow_update import Existence, read_update

_TIMES: Final = struct.Struct(">QQ")
_V4: Final = struct.Struct("16s74s")
_HEADER_BYTES: Final = 12
_NEVER: Final = -1

Change = tuple[int, bytes | None]
"""(index, value from that index on)."""
ExpiredKeys = tuple[str, tuple[bytes, ...]]
"""(origin, keys) that one command expired."""


class FlowModel:
    """Tracks the expected value of every flow at every log index. Supports only IPv4 batches, the only kind that the
    clients write."""

    def __init__(self) -> None:
        self._history: dict[tuple[str, bytes], list[Change]] = {}
        self._now_ms = 0
        self.expired = 0

    def apply(self, index: int, commands: Iterable[tuple[int, bytes, Any]], expired: Iterator[ExpiredKeys]) -> str:
        """Applies the executed commands of the entry at `index` in order. Returns a description of a violation, or an
        empty string.

        An expire command refers to rows of the product's tables, so `expired` supplies the keys that it removed. Their
        deadlines must have passed."""
        for kind, body, result in commands:
            if kind == Kind.CLOCK:
                self._now_ms = max(self._now_ms, int.from_bytes(body))
            elif kind == Kind.FLOW_UPDATE and (wrong := self._update(index, body, result)):
                return wrong
            elif kind == Kind.FLOW_PUT:
                origin, rest = _origin(body)
                for key, value in _V4.iter_unpack(rest[_HEADER_BYTES:]):
                    self._history.setdefault((origin, key), []).append((index, value))
            elif kind == Kind.FLOW_DELETE:
                origin, rest = _origin(body)
                self._delete(index, origin, _keys(rest))
            elif kind == Kind.FLOW_EXPIRE and (wrong := self._expire(index, int.from_bytes(body[:8]), next(expired))):
                return wrong
        return ""

    def _update(self, index: int, body: bytes, response: Any) -> str:
        """Applies a claim, compare-and-set or renewal. Returns a description of an error in its response, or an empty
        string."""
        update, put = read_update(body)
        (origin, batch), now_ms = _origin(bytes(put)), max(self._now_ms, update.now_ms)
        records, applied = list(_V4.iter_unpack(batch[_HEADER_BYTES:])), list[bool]()
        for key, given in records:
            live = self.at(index, key, now_ms)
            deadline, updated = _TIMES.unpack_from(given)
            if live is None:
                applied.append(Existence.ABSENT in update.existence)
            else:
                has_backend = update.if_backend is not None and update.if_backend.port == backend_port(live[1])
                applied.append(has_backend or Existence.PRESENT in update.existence)
                updated = max(updated, _TIMES.unpack_from(live[1])[1] + 1)
            if applied[-1]:
                rest = live[1] if live is not None and update.fields else given
                value = _TIMES.pack(update.deadline_ms or deadline, updated) + rest[_TIMES.size :]
                self._history.setdefault((origin, key), []).append((index, value))
        expected = [self.at(index, key, now_ms) for key, _ in records]
        outcome = bytes(applied), [live and (live[0], widened(live[1])) for live in expected]
        found = response.applied, [live and (live.origin, widened(live.value)) for live in live_entries(response)]
        return "" if found == outcome else f"the conditional write in entry {index} returned {found}, expected {outcome}"

    def _delete(self, index: int, origin: str, keys: Iterable[bytes]) -> None:
        for key in keys:
            for (name, known), history in self._history.items():
                if known == key and (not origin or origin == name) and history[-1][1] is not None:
                    history.append((index, None))

    def _expire(self, index: int, now_ms: int, dropped: ExpiredKeys) -> str:
        origin, keys = dropped
        for key in keys:
            history = self._history.get((origin, key), [(0, None)])
            value = history[-1][1]
            if value is None or not 0 < _TIMES.unpack_from(value)[0] <= now_ms:
                return f"entry {index} expired flow {key.hex()} of {origin!r} at {now_ms}, but it is missing or not due: {value!r}"
            history.append((index, None))
            self.expired += 1
        return ""

    def at(self, index: int, key: bytes, now_ms: int) -> tuple[str, bytes] | None:
        """Returns (origin, value) of the newest record at `index` whose deadline has not passed at `now_ms`, or
        None."""
        found, newest = None, _NEVER
        for (origin, known), history in sorted(self._history.items()):
            if known != key:
                continue
            place = bisect_right(history, index, key=lambda change: change[0])
            value = history[place - 1][1] if place else None
            if value is None:
                continue
            deadline, updated = _TIMES.unpack_from(value)
            if not 0 < deadline <= now_ms and updated > newest:
                found, newest = (origin, value), updated
        return found


def backend_port(value: bytes) -> int:
    """Returns the backend port of an IPv4 record, which identifies the simulated backend."""
    return int.from_bytes(value[60:62])


def _origin(body: bytes) -> tuple[str, bytes]:
    end = 1 + body[0]
    return body[1:end].decode(), body[end:]


def _keys(rest: bytes) -> Iterator[bytes]:
    at = 4
    while at < len(rest):
        end = at + 1 + rest[at]
        yield rest[at + 1 : end]
        at = end
