"""The saved state of an affinity agent, which outlives its simulated process."""

from collections.abc import Callable, Iterable

from rocinante.client.affinity.stored import StoredAssignment


class MemoryStateStore:
    """Implements `AffinityStateStore`."""

    def __init__(self) -> None:
        self._writes: dict[bytes, bytes | None] = {}
        self._records: dict[bytes, StoredAssignment | None] = {}
        self._history = b""

    def load_writes(self) -> Iterable[tuple[bytes, bytes]]:
        return [(key, data) for key, data in self._writes.items() if data is not None]

    def save_write(self, key: bytes, data: bytes | None) -> None:
        self._writes[key] = data

    def save_records(self, changes: Iterable[tuple[bytes, StoredAssignment | None]]) -> None:
        self._records.update(changes)

    def replace_records(self, records: Iterable[StoredAssignment], is_canceled: Callable[[], bool]) -> bool:
        if is_canceled():
            return False
        self._records = {record.key: record for record in records}
        return True

    def find_record(self, key: bytes) -> StoredAssignment | None:
        return self._records.get(key)

    def iter_records(self) -> Iterable[StoredAssignment]:
        return list(filter(None, self._records.values()))

    def load_history(self) -> bytes:
        return self._history

    def save_history(self, tokens: bytes) -> None:
        self._history = tokens
