"""Keeps the cost of a log entry independent of the number of watch streams that do not want it.

A stream reads every log entry to find its events, which is too slow for hundreds of streams. So when many are open, an
idle stream is *parked*: its watch of the node is paused, and one shared watch looks up the changed keys among those of
all parked streams. A stream resumes just before the first entry that concerns it. Everything runs on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from rocinante import limits
from rocinante.errors import RocinanteError, StorageError
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.etcd.watcher import Places, Watcher, is_other_range
from rocinante.server.interfaces import NodePort, Watch
from rocinante.state.events import AppliedEvents

_ENTRY_BYTES_MAX: Final = 64 * limits.KIB
"""A larger entry is not decoded on the event loop: it resumes all streams."""


@dataclass(eq=False, slots=True)
class ParkedStream:
    source: Watch
    watchers: Sequence[Watcher]
    wake: Callable[[], None]
    revision: int = 0
    """Once it has resumed: the revision up to which it has skipped the changes."""


class Parking:
    def __init__(self, node: NodePort) -> None:
        self._node, self._loop = node, asyncio.get_running_loop()
        self._streams = 0
        self._parked: set[ParkedStream] = set()
        self._places = Places[ParkedStream]()
        self._source: Watch | None = None
        self._index = self._revision = 0
        """The last log entry and revision that were looked up."""
        self._is_scheduled = False

    def stream_opened(self) -> None:
        self._streams += 1

    def stream_closed(self) -> None:
        self._streams -= 1
        if self._streams < bounds.WATCH_PARKING_STREAMS_MIN:
            self._stop()

    def park(self, source: Watch, watchers: Sequence[Watcher], wake: Callable[[], None]) -> ParkedStream | None:
        """Parks a stream, if that is possible and worthwhile. The caller must `resume` it before it reads `source`."""
        if self._streams < bounds.WATCH_PARKING_STREAMS_MIN or any(map(is_other_range, watchers)):
            return None
        if self._source is None:
            try:
                self._source = self._node.watch(0)
            except RocinanteError:
                return None
            self._index, self._revision = self._source.index, 0
            self._source.on_events(self._schedule)
        if self._index > source.index:
            return None  # entries that the stream has not read were already looked up
        source.pause()
        stream = ParkedStream(source, watchers, wake)
        self._parked.add(stream)
        for key, is_prefix in _places_of(stream):
            self._places.add(stream, key, is_prefix=is_prefix)
        return stream

    def resume(self, stream: ParkedStream) -> None:
        """Continues a stream's watch after the entries that were looked up. Does nothing the second time."""
        if stream not in self._parked:
            return
        self._parked.remove(stream)
        for key, is_prefix in _places_of(stream):
            self._places.remove(stream, key, is_prefix=is_prefix)
        stream.source.resume(self._index)
        stream.revision = self._revision

    def _schedule(self) -> None:
        """Any thread may call this."""
        if not self._is_scheduled and not self._loop.is_closed():
            self._is_scheduled = True
            try:
                self._loop.call_soon_threadsafe(self._look_up)
            except RuntimeError:
                return  # the loop has just been closed

    def _look_up(self) -> None:
        self._is_scheduled = False
        try:
            for _ in range(bounds.WATCH_DRAIN_ENTRIES_MAX):
                if self._source is None or (events := self._source.get(0.0)) is None:
                    return
                self._dispatch(events)
        except (RocinanteError, StorageError):  # each stream gets the error from its own watch, and handles it
            self._stop()
        else:
            self._schedule()

    def _dispatch(self, events: AppliedEvents) -> None:
        if self._parked and events.kv_runs:
            if events.size_bytes > _ENTRY_BYTES_MAX or self._node.state.keys_may_wait():
                self._wake(self._parked)
            elif changes := events.kv:
                keys = (event.kv.key for change in changes for event in change.events)
                self._wake({stream for key in keys for stream in self._places.around(key)})
                self._revision = changes[-1].revision
        self._index = events.index

    def _wake(self, streams: set[ParkedStream]) -> None:
        for stream in list(streams):
            self.resume(stream)
            stream.wake()

    def _stop(self) -> None:
        self._wake(self._parked)
        if self._source is not None:
            self._source.close()
            self._source = None


def _places_of(stream: ParkedStream) -> set[tuple[bytes, bool]]:
    return {(watcher.key, bool(watcher.range_end)) for watcher in stream.watchers}
