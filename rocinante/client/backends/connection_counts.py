"""Counts a Python balancer's open connections."""

import threading
from collections import Counter
from collections.abc import Collection, Container, Iterator
from contextlib import contextmanager


class ConnectionCounts:
    """The open connections of one process to each backend. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector can end a connection while the lock is held
        self._open = Counter[str]()
        self._watched: Container[str] = ()
        self.changed = threading.Event()
        """Set when a watched backend gets its first connection, or loses its last."""

    @contextmanager
    def count(self, address: str) -> Iterator[None]:
        """Counts one connection for the duration of the context."""
        self._add(address, 1)
        try:
            yield
        finally:
            self._add(address, -1)

    def _add(self, address: str, change: int) -> None:
        with self._lock:
            self._open[address] += change
            if self._open[address] in (0, change) and address in self._watched:
                self.changed.set()
            if not self._open[address]:
                del self._open[address]

    def watch(self, addresses: Collection[str]) -> dict[str, int]:
        """Sets the watched backends, and returns their connections."""
        with self._lock:
            self._watched = addresses
            return {address: self._open[address] for address in addresses}
