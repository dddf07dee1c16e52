"""A reference model of the stick tables at each log index, independent of the product's tables."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.state.command import Kind
from rocinante.state.sticks.commands import read_clear, read_expire, read_put, table_of
from rocinante.sticks.batch import read_columns

_NEVER: Final = 1 << 62
Place = tuple[str, str, bytes]
"""(table, source, key)."""


class _Change(NamedTuple):
    index: int  # type: ignore[assignment]  # intentionally shadows tuple.index
    data: bytes | None
    """None if the entry was cleared."""
    end_ms: int


class StickModel:
    """Tracks the expected data and expiry time of every stick table entry at every log index."""

    def __init__(self) -> None:
        self._history: dict[Place, list[_Change]] = {}
        self._expiries: list[tuple[int, int]] = []
        """(index of an expire command, time up to which it may have removed entries)."""

    def apply(self, index: int, commands: Iterable[tuple[int, bytes]]) -> None:
        """Applies the executed commands of the entry at `index` in order."""
        for kind, body in commands:
            if kind == Kind.STICK_PUT:
                asked = read_put(memoryview(body))
                table = table_of(asked.definition)
                for entry in read_columns(asked.batch).entries():
                    left = table.expire_ms or _NEVER if entry.left_ms is None else entry.left_ms
                    left = min(left, table.expire_ms or _NEVER)
                    change = _Change(index, entry.data, min(asked.now_ms + left, _NEVER))
                    self._history.setdefault((table.name, asked.source, entry.key), []).append(change)
            elif kind == Kind.STICK_CLEAR:
                self._clear(index, body)
            elif kind == Kind.STICK_EXPIRE:
                now_ms = read_expire(memoryview(body)).now_ms
                self._expiries.append((index, max(now_ms, self._expiries[-1][1] if self._expiries else 0)))

    def _clear(self, index: int, body: bytes) -> None:
        asked = read_clear(memoryview(body))
        keys = [key for _, key in asked.keys]
        for (name, source, key), history in self._history.items():
            if name == asked.name and asked.source in (None, source) and (not keys or key in keys):
                history.append(_Change(index, None, 0))

    def differs(self, index: int, name: str, key: bytes, now_ms: int, found: dict[str, bytes]) -> str:
        """Compares the data by source that a node at `index` returned for a key with the model. Returns the difference,
        or an empty string."""
        place = bisect_right(self._expiries, index, key=lambda expiry: expiry[0])
        dropped_ms = self._expiries[place - 1][1] if place else 0
        sources = {source for known, source, other in self._history if (known, other) == (name, key)}
        for source in sorted(sources | found.keys()):
            history = self._history.get((name, source, key), [])
            at = bisect_right(history, index, key=lambda change: change.index)
            change = history[at - 1] if at else _Change(0, None, 0)
            expected = change.data if change.end_ms > now_ms else None
            if found.get(source) == expected:
                continue
            if source not in found and change.end_ms <= dropped_ms:
                continue  # expired by the leader's clock, but not yet by this node's clock
            return f"{source!r} has {found.get(source)!r}, expected {change} at {now_ms}"
        return ""
