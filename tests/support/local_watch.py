"""The watch hub of a `LocalNode`: the real `WatchDispatcher`, with a callback for when a watcher is added or
removed."""

from collections.abc import Callable

from rocinante.server.node.persistence.watch_dispatcher import WatchCursor, WatchDispatcher


class LocalWatchHub(WatchDispatcher):
    def __init__(self, on_change: Callable[[], None]) -> None:
        super().__init__()
        self._on_change = on_change

    def watch(self, from_index: int, applied: int) -> WatchCursor:
        watcher = super().watch(from_index, applied)
        self._on_change()
        return watcher

    def remove(self, watcher: WatchCursor) -> None:
        super().remove(watcher)
        self._on_change()
