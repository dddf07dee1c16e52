"""The interface through which an affinity keeps its state across a restart of its process."""

from collections.abc import Callable, Iterable
from typing import Protocol

from rocinante.client.affinity.stored import StoredAssignment


class AffinityStateStore(Protocol):
    """Stores the unconfirmed writes of one affinity, and a copy of its mirror or else of the records that it has used.

    All methods are thread-safe and never raise. All except `replace_records` and `iter_records` may be called with the
    affinity's lock held, so they must return quickly."""

    def load_writes(self) -> Iterable[tuple[bytes, bytes]]:
        """Returns the key and the data of each saved write."""

    def save_write(self, key: bytes, data: bytes | None) -> None:
        """Replaces a flow's saved write, or removes it if `data` is None. The change must survive SIGKILL."""

    def save_records(self, changes: Iterable[tuple[bytes, StoredAssignment | None]]) -> None:
        """Replaces the saved record of each key, or removes it for None."""

    def replace_records(self, records: Iterable[StoredAssignment], is_canceled: Callable[[], bool]) -> bool:
        """Replaces all saved records, in the given order, and returns whether it has finished. Changes that
        `save_records` receives during the call take precedence. It changes nothing once `is_canceled` returns true."""

    def find_record(self, key: bytes) -> StoredAssignment | None:
        """Returns a flow's saved record, even if its deadline has passed."""

    def iter_records(self) -> Iterable[StoredAssignment]:
        """Returns all saved records."""

    def load_history(self) -> bytes:
        """Returns the data of the last `save_history`, or empty bytes."""

    def save_history(self, tokens: bytes) -> None:
        """Saves the history tokens of the log from which the records came."""
