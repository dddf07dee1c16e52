"""Background synchronization of rate limit counts (`client.limits`) between processes, through two stick tables in the
cluster.

The `limits` thread publishes changed counts one batch at a time, and each batch includes all changes since the previous
one. As a result, an older count never overtakes a newer one, and the load on the cluster does not grow with the request
rate. Urgent counts (see `LimitCounts`) are published immediately, and the others a few times per second.

`CountFollower` watches the counts of all processes, like a mirror. If one of this process's own entries differs from
the expected value, it is published again, regardless of the outcome of the earlier write."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, Final

import numpy as np

from rocinante.client.connection import Connection
from rocinante.client.key_types import EventKind
from rocinante.client.mirror.base import Follower
from rocinante.client.sticks import STICK_LIST, STICK_PUT, StickChange, Sticks, StickWatch
from rocinante.client.sync import aside
from rocinante.errors import ResourceExhausted, RocinanteError, Unavailable
from rocinante.pb.v1 import stick_pb2
from rocinante.ratelimit import (
    COUNTS,
    REFUSALS,
    LimitCounts,
    OtherCounts,
    Refusals,
    WindowClock,
    bounds,
    clear_entry,
    ends_ms,
)
from rocinante.ratelimit.counters import Changed as Changes
from rocinante.ratelimit.counters import Echo, EncodedCounts
from rocinante.ratelimit.entries import split_key
from rocinante.sticks import table_bytes
from rocinante.sticks.batch import AS_TABLE, encode_pairs

logger = logging.getLogger(__name__)

PACE_S: Final = 0.005
"""Minimum interval between two batches. A shorter interval would add load to the cluster and barely speed up
propagation."""
CALM_PACE_S: Final = 0.25
"""Minimum interval between two batches of non-urgent counts."""
_BATCH_ENTRIES: Final = 8_192
_DEFINITION: Final = table_bytes(COUNTS)
_CHECKED_ENTRIES: Final = 256
_PUT_S: Final = 5.0
"""Timeout of one batch, including retries. It is longer than a leader change takes."""
_PAUSE_S: Final = 0.25
"""Delay after a failed batch or watch."""
_FULL_S: Final = 10.0
"""Delay before new entries are retried while the cluster is out of capacity."""
_ASIDE_S: Final = 0.1
"""Maximum time for which rejection reports and other housekeeping requests yield to urgent counts."""
_TICK_S: Final = 1.0
_CLOSE_S: Final = 1.0
"""Time that an exiting process waits for its final counts to be published."""
_DAY_S: Final = 86_400.0
_LONG: Final = (bounds.LIFE_MS_MAX // 1000 + 1).to_bytes(4)
"""Keys that compare greater than this belong to windows that exceed the maximum lifetime of an entry."""
_NOTHING: Final = stick_pb2.ListSticksRequest(table="rocinante/none", limit=1)
"""A list request that matches no entry. It is used because its response carries the cluster time and the log index."""


class Due(IntEnum):
    """How soon counts must be published: not at all, after `NON_URGENT_PUBLISH_INTERVAL_S`, or immediately for urgent
    counts."""

    NOTHING = 0
    SOON = 1
    NOW = 2


class Reader(Follower):
    """Watches the rate limit counts that all processes publish, including this process's own entries."""

    def __init__(
        self,
        connection: Connection,
        counts: LimitCounts,
        clock: WindowClock,
        lock: threading.Lock,
        publish: Callable[[], None],
    ) -> None:
        """Creates the follower. `publish` is called when the cluster is missing one of this process's counts."""
        self._counts, self._clock, self._lock, self._publish = counts, clock, lock, publish
        self.watch: StickWatch | None = None
        self.seen = 0
        """The highest stamp of any cleared entry seen so far."""
        self._renew: list[tuple[bytes, bytes]] = []
        """Entries that must be renewed because their window outlasts them, including those of exited processes."""
        self._is_well = True
        super().__init__(connection)

    @property
    def is_loaded(self) -> bool:
        """Whether the initial counts of all other processes have been loaded."""
        return self._is_loaded

    def close(self) -> None:
        """Stops the threads without waiting for them to exit."""
        self._ended.set()
        if self._stream is not None:
            self._stream.close()

    def take_renewals(self) -> list[EncodedCounts]:
        """Removes and returns the entries that are due for renewal, grouped into batches."""
        entries, self._renew = self._renew, []
        batches = [entries[at : at + _BATCH_ENTRIES] for at in range(0, len(entries), _BATCH_ENTRIES)]
        return [
            EncodedCounts([key for key, _ in batch], [data for _, data in batch], [bounds.LIFE_MS_MAX] * len(batch))
            for batch in batches
        ]

    def _told(self) -> None:
        if self._problem is not None and self._is_well and not self.closed:
            logger.warning("cannot read the rate limit counts of other processes: %s", self._problem.message)
        self._is_well = self._problem is None

    def _ask(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        """Returns the cluster's current log index and synchronizes the window clock. Also moves the watch to the leader
        if possible, because the leader learns of commits first."""
        asked_ms = self._clock.passed_ms()
        answer = self._connection.read(STICK_LIST, _NOTHING, timeout_s or _TICK_S, is_once=is_once)
        self._clock.answered(answer.now_ms, asked_ms, self._clock.passed_ms())
        if self.watch is not None:
            self.watch.go_to_leader()
        return answer.index

    def _follow(self) -> None:
        """Applies changes until the watch ends or a day has passed. The snapshot of the next watch shows which entries
        need renewal."""
        began_s, timeout_s = time.monotonic(), self._connection.caller.timeout_s
        with suppress(RocinanteError):
            self._ask()  # the response identifies the leader
        self.watch = watch = Sticks(self._connection).watch(
            COUNTS.name, snapshot=True, batches=True, cleared=True, early=True, timeout_s=timeout_s
        )
        anew: OtherCounts | None = None
        known: dict[tuple[int, bytes], int] = {}
        for changes in self._messages(watch.stream, watch.answers()):
            for change in changes:
                if change.kind is EventKind.RESET:
                    anew, known = self._counts.others_anew(), {}
                elif change.kind is EventKind.SYNCED and anew is not None:
                    self._counts.use(anew)
                    anew = None
                    self._check(self._counts.missing(known))
                    self._loaded(watch.index, began_s)
                elif change.table == COUNTS:  # a later version may define a different table with the same name
                    self._take(change, anew, known)
            self._reached(watch.index)
            if time.monotonic() - began_s > _DAY_S and anew is None:
                return

    def _take(self, change: StickChange, anew: OtherCounts | None, known: dict[tuple[int, bytes], int]) -> None:
        """Applies one stick table change. While a snapshot is loading, other processes' counts go to `snapshot_counts`,
        and this process's own go to `own_counts`."""
        if change.kind is EventKind.DELETE:
            self._clear(change, anew or self._counts.others)
            return
        keys, data = _pairs(change)
        if change.is_early:
            if anew is None:
                self._counts.others.heard_early(keys, data, self._clock.now_ms())
        elif anew is None:
            if echoes := self._heard(self._counts.others, keys, data, change):
                self._check(echoes)
        else:
            self._note_renewals(keys, data, change)
            known |= {(window, digest): count for window, digest, count in self._heard(anew, keys, data, change)}

    def _heard(self, others: OtherCounts, keys: list[bytes], data: list[bytes], change: StickChange) -> list[Echo]:
        if change.datacenter:
            self._clock.heard(change.stamp)
        return others.heard(keys, data, self._clock.now_ms())

    def _check(self, echoes: Sequence[Echo]) -> None:
        for at in range(0, max(1, len(echoes)), _CHECKED_ENTRIES):
            with self._lock:  # hold the lock only briefly, because decisions wait for it
                differs = self._counts.check(echoes[at : at + _CHECKED_ENTRIES])
            if differs:
                self._publish()

    def _clear(self, change: StickChange, others: OtherCounts) -> None:
        """Removes the counts of cleared entries. Some clears are not new: a snapshot includes old ones, and the cluster
        repeats a clear when it ignores a write that predates it."""
        is_live = others is self._counts.others
        with self._lock:
            is_news = change.stamp > self.seen and (is_live or (self._is_loaded and not change.keys))
            self.seen = max(self.seen, change.stamp)
            if is_news:
                self._counts.clear(change.keys or None)
        if not is_news:
            if is_live and change.keys:
                others.clear(change.keys)  # they may have arrived before the cluster ignored them
            own = [split_key(key) for key in change.keys if is_live and key.endswith(self._counts.identity)]
            self._check([Echo(window, digest, 0) for window, digest, _ in own])
            return
        if change.keys:
            others.clear(change.keys)
        elif others is self._counts.others:
            self._counts.use(self._counts.others_anew())  # this frees the old counts incrementally
        else:
            others.windows.clear()

    def _note_renewals(self, keys: list[bytes], data: list[bytes], change: StickChange) -> None:
        """Queues the entries that would expire before their window ends for renewal.

        A window of a year exceeds the maximum lifetime of an entry. Running processes therefore rewrite such entries
        before they expire, including those of exited processes. If the owner is still running, it corrects the
        entry."""
        if not any(key > _LONG for key in keys):
            return
        now_ms, lives = self._clock.now_ms(), _lives_ms(change)
        for number, key in enumerate(keys):
            is_ending = key > _LONG and lives[number] < bounds.RENEWED_MS
            if is_ending and ends_ms(split_key(key)[0]) - now_ms > bounds.RENEWED_MS:
                self._renew.append((key, data[number]))


class Exchange:
    """Publishes this process's rate limit counts and receives those of all other processes. The background threads
    start on the first call to `schedule_publish` or `wait`."""

    def __init__(
        self, connection: Connection, counts: LimitCounts, refusals: Refusals, clock: WindowClock, lock: threading.Lock
    ) -> None:
        self._connection, self.sticks = connection, Sticks(connection)
        self.counts, self.clock, self._refusals, self._lock = counts, clock, refusals, lock
        self.reader = Reader(connection, counts, clock, lock, self._publish_soon)
        self.due = Due.NOTHING
        """How soon the `limits` thread must publish counts."""
        self._due, self._hurry = threading.Event(), threading.Event()
        self._starting = threading.Lock()
        self._thread: threading.Thread | None = None
        self._is_closing = self.is_closed = False
        self._put_problem: RocinanteError | None = None
        self._no_room: RocinanteError | None = None
        self._full_until_s = 0.0
        self.lag_s = 0.0
        """Commit latency of the last batch."""
        self._tidied_s = self._told_s = self._published_s = self._all_published_s = self._aside_s = 0.0

    @property
    def is_started(self) -> bool:
        return self._thread is not None

    @property
    def problem(self) -> RocinanteError | None:
        return self._put_problem or self._no_room or self.reader.problem

    def call(self, due: Due = Due.NOW) -> None:
        """Wakes the publisher thread because counts may have changed. Never blocks."""
        if self._thread is None:
            self._start()
        self.due = due
        self._due.set()
        if due is Due.NOW:
            self._hurry.set()

    def _publish_soon(self) -> None:
        if self.due is Due.NOTHING:
            self.call(Due.SOON)

    def _start(self) -> None:
        with self._starting:
            if self._thread is None and not self._is_closing:
                self._thread = threading.Thread(target=self._publish_all, name="limits", daemon=True)
                self._thread.start()
                self.reader._run_threads()

    def wait(self, timeout_s: float | None) -> None:
        """Waits until the counts of all other processes have been loaded. Raises Unavailable."""
        self._start()
        try:
            self.reader._wait(0, timeout_s)
        except RocinanteError as error:
            raise Unavailable(f"the counts of other processes have not been loaded: {error.message}") from None

    def clear(self, window: int, digest: bytes, timeout_s: float | None) -> int:
        """Resets the count of a key in all processes and returns the number of units freed. Raises Unavailable."""
        with self._lock:
            used = self.counts.take(window, digest, bounds.LIMIT_MAX, 0)[1]
        clears = self.counts.others.clears_of(window, digest)
        key, data, left_ms = clear_entry(window, digest, clears, self.clock.now_ms())
        self.sticks.put(COUNTS, encode_pairs([key], [data], [left_ms]), timeout_s=timeout_s)
        return used

    def close(self) -> None:
        """Publishes the final counts, waiting at most one second, and stops the threads. Idempotent."""
        with self._starting:
            self._is_closing = True
        self._due.set()
        self._hurry.set()
        if (thread := self._thread) is not None:
            aside(lambda: thread.join(_CLOSE_S))
        self.is_closed = True
        self.reader.close()

    # --- the publisher thread (`limits`)

    def _publish_all(self) -> None:
        self._aside_s = time.monotonic()
        self._tidied_s = self._aside_s - _TICK_S
        while not self.is_closed:
            self._due.wait(_TICK_S)
            if not self._is_closing and (pause_s := self._published_s + PACE_S - time.monotonic()) > 0:
                time.sleep(pause_s)
            calm_s = self._all_published_s + CALM_PACE_S
            if self.due is Due.SOON and (pause_s := calm_s - time.monotonic()) > 0:
                self._hurry.wait(pause_s)
            self._due.clear()
            self._hurry.clear()
            due, self.due = self.due, Due.NOTHING
            is_last, is_written = self._is_closing, False  # `close` sets `_is_closing` before `_wakeup`
            self._published_s = time.monotonic()
            only_urgent = due is Due.NOW and self._published_s < calm_s and not is_last
            if not only_urgent:
                self._all_published_s = self._published_s
            try:
                is_written = self._publish(only_urgent=only_urgent, early=due is Due.NOW)
                self._do_aside(time.monotonic())
                while self.counts.free() and self.due is Due.NOTHING:
                    time.sleep(0)  # yield to other threads
            except Exception:
                logger.exception("failed to publish rate limit counts, will retry")
            if is_last:
                return
            if not is_written:
                time.sleep(_PAUSE_S)
            if (only_urgent or not is_written) and self.due is Due.NOTHING:
                self.call(Due.SOON)

    def _publish(self, *, only_urgent: bool, early: bool) -> bool:
        """Publishes the changed counts and returns whether they were written.

        New entries that exceed the cluster's capacity do not count as a failure: they are postponed while the others
        are published. With `early`, other processes receive the counts before they are committed."""
        has_room = time.monotonic() >= self._full_until_s
        with self._lock:
            seen = self.reader.seen
            known, new = self.counts.changed(with_new=has_room, only_urgent=only_urgent)
        is_written = are_new_written = False
        try:
            is_written = self._put_all(known, seen, early=early)
            are_new_written = is_written and self._put_all(new, seen, early=early)
        finally:
            with self._lock:
                self.counts.published(is_written=is_written, are_new_written=are_new_written)
        if is_written and isinstance(self._put_problem, ResourceExhausted):
            self._no_room, self._put_problem = self._put_problem, None
            self._full_until_s = time.monotonic() + _FULL_S
            return True
        if new and are_new_written:
            self._no_room = None
        return are_new_written

    def _put_all(self, changed: Changes, seen: int, *, early: bool) -> bool:
        batches = self.counts.encoded(changed, self.clock.now_ms(), _BATCH_ENTRIES)
        return all(self._put(each, seen, early=early) for each in batches)

    def _put(self, entries: EncodedCounts, seen: int, *, early: bool = False) -> bool:
        """Writes one batch of counts and returns whether it succeeded. The cluster ignores entries that were cleared
        after the stamp `seen`."""
        began_s = time.monotonic()
        batch = encode_pairs(entries.keys, entries.data, entries.left_ms)
        request = stick_pb2.PutSticksRequest(batch=batch, definition=_DEFINITION, seen=max(1, seen), early=early)
        request.reader = self._connection.reader if early else ""
        try:
            self._connection.write(STICK_PUT, request, _CLOSE_S if self._is_closing else _PUT_S)
        except RocinanteError as error:
            if self._put_problem is None and not self._is_closing:
                logger.warning("cannot publish rate limit counts, continuing with local decisions: %s", error.message)
            self._put_problem = error
            return False
        self.lag_s = time.monotonic() - began_s
        self._put_problem = None
        return True

    def _do_aside(self, now_s: float) -> None:
        """Reports rejections and runs maintenance if they are due.

        Both block on the cluster, so they yield to urgent counts: rejections start when a limit is reached, which is
        exactly when other processes most need the latest counts."""
        if self.due is Due.NOW and now_s - self._aside_s < _ASIDE_S:
            return
        self._aside_s = now_s
        if len(self._refusals) and now_s - self._told_s >= _TICK_S:
            self._tell_refusals(now_s)
        if now_s - self._tidied_s >= _TICK_S:
            self._look_after(now_s)

    def _look_after(self, now_s: float) -> None:
        """Prunes old counts and renews long-lived entries. Runs about once per second."""
        self._tidied_s = now_s
        self.counts.tidy(self.clock.now_ms())
        if self._is_closing:
            return
        for entries in self.reader.take_renewals():
            if not self._put(entries, self.reader.seen):
                return  # another process renews them, or this one does a day later

    def _tell_refusals(self, now_s: float) -> None:
        """Publishes the keys that were rejected since the last report, for operators to see. The first rejections are
        reported immediately, and later ones within a second."""
        passed_s, self._told_s = now_s - self._told_s, now_s
        keys, data = self._refusals.entries(self.clock.now_ms(), passed_s if passed_s < 2 * _TICK_S else _TICK_S)
        if not keys:
            return
        try:
            self.sticks.put(REFUSALS, encode_pairs(keys, data), timeout_s=_TICK_S)
        except RocinanteError as error:
            self._refusals.lost()
            logger.debug("failed to publish rate limit rejections: %s", error.message)


def _pairs(change: StickChange) -> tuple[list[bytes], list[bytes]]:
    if change.batch is not None:
        return change.batch.pairs()
    return [entry.key for entry in change.entries], [entry.data for entry in change.entries]


def _lives_ms(change: StickChange) -> Any:
    """Returns the remaining lifetime of each entry in a change, in ms."""
    if change.batch is not None:
        return change.batch.left_ms
    return np.array([AS_TABLE if entry.left_ms is None else entry.left_ms for entry in change.entries], np.int64)
