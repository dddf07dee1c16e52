"""Schedules snapshots and writes them without pausing the node.

A snapshot is due when enough entries or bytes have been applied since the previous one. For a large state, the log must
also be large relative to the state. The apply thread then freezes the state, which is instantaneous, and the `snapshot`
thread writes it. Once the file is durable, the WAL writer and the Raft core discard the log that it covers, except for
the most recent entries, which a slow follower may need.

If a snapshot fails for lack of disk space or file descriptors, the log is kept, the node raises an alarm and continues
to serve. It retries after `SNAPSHOT_RETRY_S`."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import Empty, SimpleQueue
from typing import NamedTuple

from rocinante.config import StorageOptions
from rocinante.errors import ResourceExhausted, RocinanteError, StorageError, Unavailable
from rocinante.protocol_texts import Alarm
from rocinante.raft.types import SnapshotMeta
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import SnapshotInfo
from rocinante.server.node import bounds
from rocinante.server.node.fatal import or_die
from rocinante.server.node.persistence.apply import Act, Apply
from rocinante.server.node.persistence.snapshot_stream import FullSnapshots, file_at, info_of, snapshot_head
from rocinante.server.node.requests.admission import Admission, Promise, fail
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.snapshot.encode import FrozenState
from rocinante.storage import is_passing
from rocinante.storage.engine import SnapshotStore
from rocinante.storage.types import SnapshotFile

logger = logging.getLogger(__name__)


class _Asked:
    """A pending snapshot that was requested by a caller or has become due."""

    def __init__(self) -> None:
        self.written: Future[SnapshotFile] = Promise()
        self.recorded: Future[SnapshotFile] = Promise()
        """Resolved when the log covered by the snapshot has been discarded, so that a restart loads this snapshot."""

    def fail(self, error: RocinanteError) -> None:
        for future in (self.written, self.recorded):
            fail(future, error)


class _Job(NamedTuple):
    frozen: FrozenState
    meta: SnapshotMeta
    head: bytes
    digested: bool


class Snapshotter:
    """Takes snapshots of the state machine in the background, one at a time.

    A caller that requests a snapshot while one is being written gets the next one, because writes acknowledged to that
    caller may have been applied after the state was frozen."""

    def __init__(
        self,
        apply: Apply,
        store: SnapshotStore,
        admission: Admission,
        *,
        log_share: Callable[[int], float],
        on_snapshot: Callable[[SnapshotFile, Callable[[bool], None]], None],
        settle_keys: Callable[[int], None] = lambda _revision: None,
        head_start: float = 0.0,
        around: Surroundings = REAL,
    ) -> None:
        """Creates the snapshotter. `head_start`, from 0 to 1, is the initial progress toward the first snapshot. A
        different value on each member staggers their snapshots, so that the others are free to serve requests."""
        self._apply = apply
        self._store = store
        self._admission = admission
        self._log_share = log_share
        """Returns the maximum ratio of log size to state size, given the state size in bytes
        (`QuotaManager.max_log_ratio`)."""
        self._on_snapshot = on_snapshot
        """Discards the log covered by a snapshot, then reports whether a restart would load that snapshot."""
        self._settle_keys = settle_keys
        """Syncs the keys up to a revision to disk, so that a snapshot can reference them instead of containing them."""
        self._around = around
        self._lock = threading.Lock()
        self._asked: _Asked | None = None
        """The next snapshot, whose state has not been frozen yet."""
        self._digested = False
        """Whether a caller has requested a snapshot since the last one started. Such a caller needs the digest."""
        self._under_way: _Asked | None = None
        self._written: list[tuple[SnapshotFile, _Asked]] = []
        """Written snapshots whose log has not been discarded yet."""
        self._named = ""
        """Name of the key store that the last written snapshot references."""
        self._stopping = False
        self._stopped = threading.Event()
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread = threading.Thread(target=or_die(self._run, "snapshot thread"), name="snapshot", daemon=True)
        self._entries = int(head_start * self._options.compact_entries)
        self._bytes = int(head_start * self._options.compact_bytes)
        self._keys_bytes = self._keys_revision = 0
        """Cumulative bytes of key writes, and the key revision, at the time of the last snapshot."""
        self._note_keys()
        self._ahead_bytes = int(head_start * bounds.COMPACT_KEYS_BYTES)
        """Key bytes that count as already written toward the first snapshot."""
        self._last_bytes = max((file.size_bytes for file in store.list()[-1:]), default=0)
        """Size of the last snapshot, whether taken by this node or by the leader."""
        self.alarm = ""
        """Reason why snapshots cannot be written, or "" if the last one succeeded."""
        self.taken = 0
        self.last_seconds = 0.0
        apply.on_entries = self._count

    @property
    def _options(self) -> StorageOptions:
        return self._admission.config.storage

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        with self._lock:
            self._stopping = True
        self._stopped.set()
        self._jobs.put(None)
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        with self._lock:
            waiting = [self._under_way, self._asked, *[asked for _, asked in self._written]]
            self._under_way, self._asked, self._written = None, None, []
        for asked in filter(None, waiting):  # unresolved requests would block process exit
            asked.fail(Unavailable("the node is stopping"))

    def take(self) -> Future[SnapshotInfo]:
        """Takes a snapshot of the current or a later state. The returned future resolves when the log that it covers
        has been discarded."""
        result: Future[SnapshotInfo] = Promise()

        def recorded(file: Future[SnapshotFile]) -> None:
            if error := file.exception():
                result.set_exception(error)
            elif file.result().digest:
                result.set_result(info_of(file.result()))
            else:
                self._digest(file.result(), result)

        self._ask().recorded.add_done_callback(recorded)
        return result

    def take_file(self) -> Future[SnapshotFile]:
        """Takes a snapshot like `take`, but resolves the future as soon as the file is written. A snapshot that only
        references its keys has no digest (see `FullSnapshotReader`)."""
        return self._ask().written

    def take_last(self, timeout_s: float) -> None:
        """Takes a snapshot before shutdown if that speeds up the next startup, which would otherwise replay many
        entries or look up many keys on disk. Blocks until a restart would load the snapshot."""
        try:
            if self._is_last_due():
                self._ask().recorded.result(timeout_s)
        except (RocinanteError, StorageError, TimeoutError) as error:
            logger.info("final snapshot failed, so the next startup will take longer: %s", str(error) or "timed out")

    def _is_last_due(self) -> bool:
        """Returns whether a snapshot at shutdown would speed up the next startup. Raises `StorageError`."""
        keys = self._apply.state.stored_keys
        if keys is None:
            return False
        size, last = self._least_bytes(), self._store.list()[-1:]
        entries = self._apply.applied - sum(file.meta.index for file in last)
        has_many = entries >= bounds.COMPACT_LAST_ENTRIES and entries * bounds.COMPACT_ENTRY_BYTES >= size
        has_far = not keys.is_whole and self._written_bytes(keys) >= bounds.COMPACT_LAST_KEYS_BYTES
        return has_many or (has_far and size <= bounds.COMPACT_CHEAP_BYTES)

    def _digest(self, snapshot: SnapshotFile, result: Future[SnapshotInfo]) -> None:
        """Computes the snapshot's digest on a separate thread, because it includes the on-disk keys and may take
        minutes."""

        def digest() -> None:
            whole = FullSnapshots(self._store, self._apply.state)
            try:
                result.set_result(info_of(whole.digested(snapshot)))
            except RocinanteError as error:
                result.set_exception(error)
            except StorageError as error:
                result.set_exception(Unavailable(f"the snapshot was written but cannot be read at the moment: {error}"))
            finally:
                whole.close()

        try:
            threading.Thread(target=or_die(digest, "digest computation"), name="digest", daemon=True).start()
        except RuntimeError:
            result.set_exception(Unavailable("the snapshot was written, but its digest cannot be computed: the process is at its thread limit"))

    def take_soon(self) -> None:
        """Schedules a snapshot that is not due yet because other work depends on one. Does not wait for the result."""
        if self._may_begin():
            self._apply.put(Act(self._freeze))

    def _may_begin(self) -> bool:
        """Registers a new snapshot request. Returns False if one is already pending or being written, or the node is
        stopping."""
        with self._lock:
            if self._stopping or self._asked is not None or self._under_way is not None:
                return False
            self._asked = _Asked()
            return True

    def _ask(self) -> _Asked:
        with self._lock:
            if self._stopping:
                raise Unavailable("the node is stopping")
            begins = self._asked is None and self._under_way is None
            asked = self._asked = self._asked or _Asked()
            self._digested = True
        if begins:
            self._apply.put(Act(self._freeze))
        return asked

    def _count(self, entries: int, size_bytes: int) -> None:
        """Counts applied entries and starts a snapshot if one is due. Runs on the apply thread after each batch."""
        self._entries += entries
        self._bytes += size_bytes
        if self._is_due() and self._may_begin():
            self._freeze()

    def _is_due(self) -> bool:
        if self.alarm:  # `_next_job` schedules the retry
            return False
        keys = self._apply.state.stored_keys
        if keys is not None and not keys.is_saved and keys.name != self._named:
            return True
        is_much = self._entries >= self._options.compact_entries or self._bytes >= self._options.compact_bytes
        if not is_much and (keys is None or self._written_bytes(keys) + self._ahead_bytes < bounds.COMPACT_KEYS_BYTES):
            return False
        grown = self._bytes + self._entries * bounds.COMPACT_ENTRY_BYTES
        size = self._least_bytes()
        return (is_much and size <= bounds.COMPACT_CHEAP_BYTES) or grown >= self._log_share(size) * size

    def _note_keys(self) -> None:
        if (keys := self._apply.state.stored_keys) is not None:
            self._keys_bytes, self._keys_revision = keys.backlog.added_bytes, self._apply.state.revision

    def _written_bytes(self, keys: DiskKeys) -> int:
        """Returns the bytes of key writes since the last snapshot, plus a cost for each change whose key a restart
        would have to look up on disk."""
        changes = 0 if keys.is_whole else self._apply.state.revision - self._keys_revision
        return keys.backlog.added_bytes - self._keys_bytes + changes * bounds.COMPACT_KEY_BYTES

    def _least_bytes(self) -> int:
        """Returns a lower bound for the size of the next snapshot. It exceeds the size of the last one if the flow
        table has grown."""
        return max(self._last_bytes, self._apply.state.flows_bytes())

    def _freeze(self) -> None:
        """Freezes the state for all pending snapshot requests. Runs on the apply thread, between two entries.

        A large deletion must complete first. Entries continue to be applied during that time, unless too many have
        accumulated since the last snapshot."""
        state = self._apply.state
        if self._asked is not None and state.is_deleting and self._entries < 2 * self._options.compact_entries:
            state.delete_some()
            self._apply.put(Act(self._freeze))
            return
        with self._lock:
            if self._asked is None or self._under_way is not None or self._stopping:
                return  # a scheduled snapshot already served the request, or it will follow the current one
            self._under_way, self._asked = self._asked, None
            digested, self._digested = self._digested, False
        apply = self._apply
        try:
            frozen = apply.state.freeze()
        except ResourceExhausted as error:
            self._answer(error)  # backups and digests hold all available frozen states; the next entry retries
            return
        self._entries = self._bytes = self._ahead_bytes = 0
        self._note_keys()
        meta = SnapshotMeta(apply.applied, apply.applied_term, apply.config)
        self._jobs.put(_Job(frozen, meta, snapshot_head(apply.members, apply.config), digested))

    def _run(self) -> None:
        while (job := self._next_job()) is not None:
            try:
                with job.frozen:
                    self._write(job)
                del job  # the reference would keep a replaced key store alive until the next snapshot
            except StorageError as error:
                if not is_passing(error):
                    raise
                self._put_off(error)

    def _next_job(self) -> _Job | None:
        while self.alarm:
            try:
                return self._jobs.get(timeout=bounds.SNAPSHOT_AGAIN_S)
            except Empty:
                self.take_soon()
        return self._jobs.get()

    def _put_off(self, error: Exception) -> None:
        """Raises the snapshot alarm and fails the current request. The log is kept until a later snapshot succeeds."""
        alarm = f"{Alarm.NO_SNAPSHOT}, so the log keeps growing: {error}"
        if not self.alarm:
            logger.error("ALARM: %s", alarm)
        self.alarm = alarm
        self._answer(ResourceExhausted(alarm))

    def _write(self, job: _Job) -> None:
        began, meta = self._around.monotonic(), job.meta
        keys_name, compacted = job.frozen.keys_name, job.frozen.compacted
        digested = job.digested and not keys_name
        if keys_name:
            self._settle_keys(job.frozen.revision)
        # The store may hold a newer file from the leader that is not part of the log yet and is ahead of the applied
        # state.
        file = file_at(self._store, meta.index)
        if file is None:
            sink = self._store.create(meta, digested=digested)
            sink.write(job.head)
            since = self._around.monotonic()
            for part in job.frozen.drain():
                sink.write(part)
                since = self._rest(since)
            file = sink.finish()
            self._named = keys_name
        is_named = keys_name == self._named  # False if the file is a snapshot from the leader
        if digested:
            file = self._store.digested(file)
        self._last_bytes = file.size_bytes
        self._store.prune(bounds.SNAPSHOTS_KEPT)
        self.taken += 1
        self.last_seconds = self._around.monotonic() - began
        logger.info("saved snapshot at index %d: %d bytes in %.2f s", meta.index, file.size_bytes, self.last_seconds)
        if self.alarm:
            logger.warning("alarm cleared: snapshots can be written again")
            self.alarm = ""
        self._answer(file._replace(digest=b"") if keys_name else file)

        def dropped(is_recorded: bool) -> None:
            if is_recorded:  # otherwise a restart may still need keys that were compacted since an older snapshot
                self._apply.state.keys_saved(keys_name, compacted, is_named=is_named)
            self._dropped(file.meta.index)

        self._on_snapshot(file, dropped)

    def _rest(self, since: float) -> float:
        """Pauses after a time slice of work to leave CPU and disk bandwidth for writes. Returns the start time of the
        current slice."""
        worked_s = self._around.monotonic() - since
        if worked_s < bounds.SNAPSHOT_WORK_S:
            return since
        self._stopped.wait(min(worked_s, bounds.SNAPSHOT_REST_MAX_S))
        return self._around.monotonic()

    def _dropped(self, index: int) -> None:
        """Resolves the requests for all snapshots up to `index`, whose log has been discarded. Runs on the WAL writer
        thread."""
        with self._lock:
            done = [(file, asked) for file, asked in self._written if file.meta.index <= index]
            self._written = [(file, asked) for file, asked in self._written if file.meta.index > index]
        for file, asked in done:
            asked.recorded.set_result(file)

    def _answer(self, outcome: SnapshotFile | RocinanteError) -> None:
        with self._lock:
            asked, self._under_way = self._under_way, None
            goes_on = self._asked is not None and not self._stopping
            if asked is not None and isinstance(outcome, SnapshotFile):
                self._written.append((outcome, asked))
        if goes_on:
            self._apply.put(Act(self._freeze))
        if asked is None:
            return
        if isinstance(outcome, SnapshotFile):
            asked.written.set_result(outcome)
        else:
            asked.fail(outcome)
