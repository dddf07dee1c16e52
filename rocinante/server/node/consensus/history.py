"""Keeps apart the nodes of two clusters that have the same cluster ID.

Raft takes two logs for equal if they have the same indexes and terms, which those of any two young clusters have. A
cluster that is started again from empty disks also has the same ID, which is derived from its name. Each cluster
therefore has a *history ID*, and a node exchanges Raft messages only with peers that have the same one.

A node gets the ID before it first stores a term or an entry, and keeps it as long as its data:

- One voter of a new cluster draws it, and the others take it from that voter's report (recovery.py).
- A restore derives it from the backup, so that nodes that were restored from different files reject each other.
- Any other node without data takes it from the first leader that it follows.

A cluster that was started by release 0.10 or earlier has `UNNAMED_HISTORY`."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.files import write_file_atomically
from rocinante.identity import format_id, parse_id
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.storage.directory import CORRUPTION_ADVICE

HISTORY_FILE_NAME: Final = "HISTORY"
NO_HISTORY: Final = 0
UNNAMED_HISTORY: Final = 1


class HistoryFile:
    """The file in a data directory that stores the history ID. `path` is None for an in-memory node."""

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def read(self) -> int:
        """Returns the stored ID, or `NO_HISTORY`. Raises `DataDirectoryError` if the file is corrupt."""
        if self._path is None or not self._path.exists():
            return NO_HISTORY
        try:
            return parse_id(self._path.read_text().strip())
        except ValueError:
            raise DataDirectoryError(
                f"damaged data directory: cannot parse {self._path}; {CORRUPTION_ADVICE}"
            ) from None

    def write(self, history: int) -> None:
        """Durably stores an ID. Raises `StorageError`."""
        if self._path is not None:
            try:
                write_file_atomically(self._path, f"{format_id(history)}\n".encode())
            except OSError as error:
                raise StorageError(f"cannot write {self._path}: {error.strerror}") from error


class HistoryGuard:
    """Tracks the history IDs of this node and its peers. Used only on the driver's thread."""

    def __init__(self, file: HistoryFile, history: int) -> None:
        self._file = file
        self.id = history
        self._peers: dict[int, int] = {}
        self.on_adopted: Callable[[int], None] = lambda _history: None

    def record_peer(self, peer: int, report: pb.Hello | pb.NodeInfo) -> None:
        self._peers[peer] = report.history

    def get_peer_history(self, peer: int) -> int:
        return self._peers.get(peer, NO_HISTORY)

    def has_diverged(self, peer: int) -> bool:
        """Returns whether a peer and this node both have a history, but not the same one."""
        history = self._peers.get(peer, self.id)
        return history != self.id and NO_HISTORY not in (history, self.id)

    def admits(self, peer: int) -> bool:
        """Returns whether a peer's messages may reach Raft. Those of a peer without an ID must wait, because it may
        have joined another history since its last report."""
        history = self._peers.get(peer, self.id)
        return history == self.id or self.id == NO_HISTORY

    def adopt(self, history: int) -> None:
        """Durably gives this node a history, unless it has one."""
        if self.id == NO_HISTORY != history:
            self._file.write(history)
            self.id = history
            self.on_adopted(history)
