"""A reference model of the stick tables at each log index, independent of the product's tables."""

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.state.command import CommandKind
from rocinante.state.stick_tables.commands import (
    decode_stick_clear,
    decode_stick_expire,
    decode_stick_put,
    decode_table_definition,
)
from rocinante.stick_tables.batch import decode_stick_columns

_NEVER: Final = 1 << 62
EntryId = tuple[str, str, bytes]
"""(table, source, key)."""


class _EntryVersion(NamedTuple):
    index: int  # type: ignore[assignment]  # intentionally shadows tuple.index
    data: bytes | None
    """None if the entry was cleared."""
    expires_ms: int


class StickModel:
    """Tracks the expected data and expiry time of every stick table entry at every log index."""

    def __init__(self) -> None:
        self._history: dict[EntryId, list[_EntryVersion]] = {}
        self._expiries: list[tuple[int, int]] = []
        """(index of an expire command, time up to which it may have removed entries)."""

    def apply(self, index: int, commands: Iterable[tuple[int, bytes]]) -> None:
        """Applies the executed commands of the entry at `index` in order."""
        for kind, body in commands:
            if kind == CommandKind.STICK_PUT:
                command = decode_stick_put(memoryview(body))
                table = decode_table_definition(command.definition)
                for entry in decode_stick_columns(command.batch).entries():
                    ttl_ms = table.expire_ms or _NEVER if entry.ttl_ms is None else entry.ttl_ms
                    ttl_ms = min(ttl_ms, table.expire_ms or _NEVER)
                    change = _EntryVersion(index, entry.data, min(command.now_ms + ttl_ms, _NEVER))
                    self._history.setdefault((table.name, command.source, entry.key), []).append(change)
            elif kind == CommandKind.STICK_CLEAR:
                self._apply_clear(index, body)
            elif kind == CommandKind.STICK_EXPIRE:
                now_ms = decode_stick_expire(memoryview(body)).now_ms
                self._expiries.append((index, max(now_ms, self._expiries[-1][1] if self._expiries else 0)))

    def _apply_clear(self, index: int, body: bytes) -> None:
        command = decode_stick_clear(memoryview(body))
        keys = [key for _, key in command.keys]
        for (name, source, key), history in self._history.items():
            if name == command.name and command.source in (None, source) and (not keys or key in keys):
                history.append(_EntryVersion(index, None, 0))

    def find_difference(self, index: int, name: str, key: bytes, now_ms: int, actual: dict[str, bytes]) -> str:
        """Compares the data by source that a node at `index` returned for a key with the model. Returns the difference,
        or an empty string."""
        position = bisect_right(self._expiries, index, key=lambda expiry: expiry[0])
        dropped_ms = self._expiries[position - 1][1] if position else 0
        sources = {source for table_name, source, entry_key in self._history if (table_name, entry_key) == (name, key)}
        for source in sorted(sources | actual.keys()):
            history = self._history.get((name, source, key), [])
            version_count = bisect_right(history, index, key=lambda change: change.index)
            change = history[version_count - 1] if version_count else _EntryVersion(0, None, 0)
            expected = change.data if change.expires_ms > now_ms else None
            if actual.get(source) == expected:
                continue
            if source not in actual and change.expires_ms <= dropped_ms:
                continue  # expired by the leader's clock, but not yet by this node's clock
            return f"{source!r} has {actual.get(source)!r}, expected {change} at {now_ms}"
        return ""
