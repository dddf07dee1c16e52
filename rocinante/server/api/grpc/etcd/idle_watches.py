"""Suspends idle etcd watch streams, so that the cost of a log entry does not depend on the number of streams that it
does not affect.

Normally a stream reads every log entry to find its events, which is too slow for hundreds of streams. When many are
open, an idle stream is therefore *parked*: its node watch is paused, and one shared watch looks up the changed keys in
an index of all parked streams. A stream resumes just before the first entry that affects it. Everything runs on the
event loop."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from rocinante import limits
from rocinante.errors import RocinanteError, StorageError
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.etcd.watcher import EtcdWatcher, KeyWaiterIndex, is_arbitrary_range
from rocinante.server.interfaces import NodeInterface, NodeWatch
from rocinante.state.events import AppliedEvents

_ENTRY_BYTES_MAX: Final = 64 * limits.KIB
"""Maximum size of a log entry that is decoded on the event loop. A larger entry resumes all parked streams instead."""


@dataclass(eq=False, slots=True)
class ParkedWatchStream:
    source: NodeWatch
    watchers: Sequence[EtcdWatcher]
    wake: Callable[[], None]
    revision: int = 0
    """The revision up to which the stream has skipped changes. Set when the stream resumes."""


class IdleWatchStreamParker:
    def __init__(self, node: NodeInterface) -> None:
        self._node, self._loop = node, asyncio.get_running_loop()
        self._stream_count = 0
        self._parked: set[ParkedWatchStream] = set()
        self._key_index = KeyWaiterIndex[ParkedWatchStream]()
        self._source: NodeWatch | None = None
        self._index = self._revision = 0
        """The last log index and revision that the shared watch has processed."""
        self._is_scheduled = False

    def stream_opened(self) -> None:
        self._stream_count += 1

    def stream_closed(self) -> None:
        self._stream_count -= 1
        if self._stream_count < constants.WATCH_PARKING_STREAMS_MIN:
            self._resume_all_streams()

    def park(
        self, source: NodeWatch, watchers: Sequence[EtcdWatcher], wake: Callable[[], None]
    ) -> ParkedWatchStream | None:
        """Suspends an idle watch stream until one of its keys changes. Returns None if that is not possible or
        worthwhile. The caller must `resume` the stream before it reads from `source` again."""
        if self._stream_count < constants.WATCH_PARKING_STREAMS_MIN or any(map(is_arbitrary_range, watchers)):
            return None
        if self._source is None:
            try:
                self._source = self._node.watch(0)
            except RocinanteError:
                return None
            self._index, self._revision = self._source.index, 0
            self._source.on_events(self._schedule_processing)
        if self._index > source.index:
            return None  # the shared watch is already past entries that this stream has not read
        source.pause()
        stream = ParkedWatchStream(source, watchers, wake)
        self._parked.add(stream)
        for key, is_prefix in _watched_keys(stream):
            self._key_index.add(stream, key, is_prefix=is_prefix)
        return stream

    def resume(self, stream: ParkedWatchStream) -> None:
        """Resumes a suspended watch stream, skipping the log entries that were already checked and do not affect it. A
        second call has no effect."""
        if stream not in self._parked:
            return
        self._parked.remove(stream)
        for key, is_prefix in _watched_keys(stream):
            self._key_index.remove(stream, key, is_prefix=is_prefix)
        stream.source.resume(self._index)
        stream.revision = self._revision

    def _schedule_processing(self) -> None:
        """Schedules `_process_log_entries` on the event loop. Safe to call from any thread."""
        if not self._is_scheduled and not self._loop.is_closed():
            self._is_scheduled = True
            try:
                self._loop.call_soon_threadsafe(self._process_log_entries)
            except RuntimeError:
                return  # the loop has just been closed

    def _process_log_entries(self) -> None:
        self._is_scheduled = False
        try:
            for _ in range(constants.WATCH_DRAIN_ENTRIES_MAX):
                if self._source is None or (events := self._source.get(0.0)) is None:
                    return
                self._wake_affected_streams(events)
        except RocinanteError, StorageError:  # each stream gets the error from its own watch and handles it
            self._resume_all_streams()
        else:
            self._schedule_processing()

    def _wake_affected_streams(self, events: AppliedEvents) -> None:
        if self._parked and events.kv_runs:
            if events.size_bytes > _ENTRY_BYTES_MAX or self._node.state.key_reads_may_block():
                self._wake_streams(self._parked)
            elif changes := events.kv:
                keys = (event.kv.key for change in changes for event in change.events)
                self._wake_streams({stream for key in keys for stream in self._key_index.find_matching(key)})
                self._revision = changes[-1].revision
        self._index = events.index

    def _wake_streams(self, streams: set[ParkedWatchStream]) -> None:
        for stream in list(streams):
            self.resume(stream)
            stream.wake()

    def _resume_all_streams(self) -> None:
        self._wake_streams(self._parked)
        if self._source is not None:
            self._source.close()
            self._source = None


def _watched_keys(stream: ParkedWatchStream) -> set[tuple[bytes, bool]]:
    return {(watcher.key, bool(watcher.range_end)) for watcher in stream.watchers}
