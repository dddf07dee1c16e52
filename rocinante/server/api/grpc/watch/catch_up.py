"""Shares encoded responses between the watches that catch up from the node's history.

An overload makes a whole fleet leave the broadcast at about the same index. If each watch then encoded its own copy of
the changes, the node would deliver them more slowly just when it has a backlog."""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.view import EntryRun, WatchView
from rocinante.server.interfaces import NodeInterface


class EncodedRun(NamedTuple):
    responses: list[tuple[int, bytes]]
    """The log index and the bytes of each response."""
    size_bytes: int


class CatchUpCache:
    """The most recently used responses. It is empty unless several watches catch up."""

    def __init__(self, node: NodeInterface) -> None:
        self._node = node
        self._runs: OrderedDict[tuple[WatchView[Any], int, int], EncodedRun] = OrderedDict()
        self._watch_count = 0
        self.size_bytes = 0

    @contextmanager
    def subscribe(self) -> Iterator[None]:
        """Counts a watch for as long as it catches up."""
        self._watch_count += 1
        try:
            yield
        finally:
            self._watch_count -= 1
            if self._watch_count <= 1:
                self._shrink_to(0)

    def encode(self, view: WatchView[Any], run: EntryRun, after_index: int) -> EncodedRun | None:
        """Returns the shared responses for a run, or None if the watch should encode them itself, one at a time."""
        is_large = run.size_bytes > constants.WATCH_BACKLOG_BYTES_MAX
        if self._watch_count <= 1 or not run.is_full or is_large or view.is_slow_to_encode(run):
            return None
        key = (view, after_index, run.last_index)
        if (encoded := self._runs.get(key)) is not None:
            self._runs.move_to_end(key)
            return encoded
        responses = [(body.last_index, body.serialize(self._node)) for body in view.encode_changes(run, after_index)]
        size_bytes = max(run.size_bytes, sum(len(response) for _, response in responses))
        encoded = self._runs[key] = EncodedRun(responses, size_bytes)
        self.size_bytes += size_bytes
        self._shrink_to(constants.WATCH_CATCH_UP_CACHE_BYTES)
        return encoded

    def _shrink_to(self, size_bytes: int) -> None:
        while self.size_bytes > size_bytes:
            self.size_bytes -= self._runs.popitem(last=False)[1].size_bytes
