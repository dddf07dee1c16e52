"""Copies a newly loaded mirror to the state store in the background.

A million records take many seconds, during which the stream must keep applying changes. It saves those itself, and they
take precedence over the copy. Until the copy is complete, the store is a mix of old and new records, so it keeps the
history tokens of the old ones. A save that a close or another load cancels removes nothing that it has not reached.

Flows in use go first, because they are the most likely to be needed if the process restarts during the save."""

import heapq
import threading
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Final

from rocinante.client.affinity.response_history import ResponseHistory
from rocinante.client.affinity.state_store import AffinityStateStore
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.client.affinity.table import AssignmentTable, MirrorLookup, iter_batches
from rocinante.client.blocking_primitives import TaskAwareEvent

USE_CHECK_INTERVAL_RECORDS: Final = 20_000
"""Number of records after which a save looks for flows that have come into use."""


class MirrorSaver:
    """Saves one loaded mirror on the thread `affinity-save`.

    `find` reads the mirror's current record. `is_replaced` returns whether the mirror was reloaded or dropped."""

    def __init__(
        self, table: AssignmentTable, history: ResponseHistory, find: MirrorLookup, is_replaced: Callable[[], bool]
    ) -> None:
        self._table = table
        self._history = history
        self._find = find
        self._is_replaced = is_replaced
        self._ended = TaskAwareEvent()

    def start(self, store: AffinityStateStore, keys: Iterable[bytes]) -> None:
        """Starts to replace the saved records with those of `keys`."""
        self._history.defer_saves(self)
        threading.Thread(target=self._save, args=(store, keys), name="affinity-save", daemon=True).start()

    def wait(self, timeout_s: float) -> None:
        self._ended.wait(timeout_s)

    def _save(self, store: AffinityStateStore, keys: Iterable[bytes]) -> None:
        try:
            if store.replace_records(self._iter_records(keys), self._is_canceled):
                self._history.resume_saves(self)
        finally:
            self._ended.set()

    def _is_canceled(self) -> bool:
        return self._table.is_closed or self._is_replaced()

    def _iter_records(self, keys: Iterable[bytes]) -> Iterator[StoredAssignment]:
        saved_early: set[bytes] = set()
        for number, key in enumerate(_sort_keys(keys)):
            if number % USE_CHECK_INTERVAL_RECORDS == 0:
                used = [each.key for each in self._table.list_assignments() if each.key not in saved_early]
                saved_early.update(used)
                yield from filter(None, map(self._find, _sort_keys(used)))
            if key not in saved_early and (stored := self._find(key)) is not None:
                yield stored


def _sort_keys(keys: Iterable[bytes]) -> Iterator[bytes]:
    """Returns the distinct keys in order. Sorts in batches, because one large sort would hold the GIL for a second.

    In random order, LevelDB needs three times as long, and its compactions block all writes for over a second."""
    return (key for key, _ in groupby(heapq.merge(*map(sorted, iter_batches(keys)))))
