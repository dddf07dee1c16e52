"""Decides when to take a snapshot, and takes it without stopping the node.

A snapshot is due when enough entries or bytes were applied since the last one. If the state is large, they must also be
many in proportion to it. The apply thread then freezes the state, which is instant, and the thread `snapshot` writes
it. Once the file is durable, the disk thread and the core drop the log before it, except for the last entries, which a
slow follower may need.

If there is no room or no file descriptor for a snapshot, the log stays as it is, and the node serves on with an alarm.
It tries again after SNAPSHOT_AGAIN_S.
"""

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
    """A snapshot that somebody has asked for, or that is due."""

    def __init__(self) -> None:
        self.written: Future[SnapshotFile] = Promise()
        self.recorded: Future[SnapshotFile] = Promise()
        """Done when the log behind the snapshot is dropped, so that a start begins from it."""

    def fail(self, error: RocinanteError) -> None:
        for future in (self.written, self.recorded):
            fail(future, error)


class _Job(NamedTuple):
    frozen: FrozenState
    meta: SnapshotMeta
    head: bytes
    digested: bool


class Snapshotter:
    """See the module. It takes one snapshot at a time. A caller that asks while one is being written gets the next one,
    because writes that were acknowledged to that caller may have come after the state was frozen."""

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
        """`head_start`, from 0 to 1, is the share of the way to the first snapshot that counts as gone. With one of its
        own, each member of a cluster writes its snapshots while the others have time for requests."""
        self._apply = apply
        self._store = store
        self._admission = admission
        self._log_share = log_share
        """How large the log may become in proportion to a state of this many bytes (`Quotas.log_share`)."""
        self._on_snapshot = on_snapshot
        """Drops the log behind a snapshot, and then says whether a start begins from that snapshot now."""
        self._settle_keys = settle_keys
        """Writes the keys up to a revision to the disk, so that a snapshot can refer to them instead of containing
        them."""
        self._around = around
        self._lock = threading.Lock()
        self._asked: _Asked | None = None
        """The next snapshot, whose state is not frozen yet."""
        self._digested = False
        """Whether a caller has asked for a snapshot since the last one began. Such a caller needs its digest."""
        self._under_way: _Asked | None = None
        self._written: list[tuple[SnapshotFile, _Asked]] = []
        """Snapshots whose log is not dropped yet."""
        self._named = ""
        """The store of keys that the last written snapshot refers to."""
        self._stopping = False
        self._stopped = threading.Event()
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread = threading.Thread(target=or_die(self._run, "a snapshot"), name="snapshot", daemon=True)
        self._entries = int(head_start * self._options.compact_entries)
        self._bytes = int(head_start * self._options.compact_bytes)
        self._keys_bytes = self._keys_revision = 0
        """The size of all keys that were ever written to the disk, and their revision, at the last snapshot."""
        self._note_keys()
        self._ahead_bytes = int(head_start * bounds.COMPACT_KEYS_BYTES)
        """These count as written before the first snapshot."""
        self._last_bytes = max((file.size_bytes for file in store.list()[-1:]), default=0)
        """The size of the last snapshot, which this node or the leader made."""
        self.alarm = ""
        """Why no snapshot can be written now; "" if the last one was."""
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
        for asked in filter(None, waiting):  # they would keep the process from ending
            asked.fail(Unavailable("the node stops"))

    def take(self) -> Future[SnapshotInfo]:
        """Takes a snapshot of the present state or a later one. The future is done when the log behind it is
        dropped."""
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
        """Does the same as `take`, but the future is done as soon as the file is written. If the snapshot only refers
        to its keys, it has no digest (`FullSnapshots`)."""
        return self._ask().written

    def take_last(self, timeout_s: float) -> None:
        """Called before the node stops. Takes a snapshot if the next start would take longer without it: because it has
        to apply many entries again, or to look for many keys on the disk. Returns when a start begins from it."""
        try:
            if self._is_last_due():
                self._ask().recorded.result(timeout_s)
        except (RocinanteError, StorageError, TimeoutError) as error:
            logger.info("there is no last snapshot, so the next start takes longer: %s", str(error) or "time is up")

    def _is_last_due(self) -> bool:
        """Raises StorageError."""
        keys = self._apply.state.stored_keys
        if keys is None:
            return False
        size, last = self._least_bytes(), self._store.list()[-1:]
        entries = self._apply.applied - sum(file.meta.index for file in last)
        has_many = entries >= bounds.COMPACT_LAST_ENTRIES and entries * bounds.COMPACT_ENTRY_BYTES >= size
        has_far = not keys.is_whole and self._written_bytes(keys) >= bounds.COMPACT_LAST_KEYS_BYTES
        return has_many or (has_far and size <= bounds.COMPACT_CHEAP_BYTES)

    def _digest(self, snapshot: SnapshotFile, result: Future[SnapshotInfo]) -> None:
        """The digest has to include the keys on the disk, which may take minutes."""

        def digest() -> None:
            whole = FullSnapshots(self._store, self._apply.state)
            try:
                result.set_result(info_of(whole.digested(snapshot)))
            except RocinanteError as error:
                result.set_exception(error)
            except StorageError as error:
                result.set_exception(Unavailable(f"there is a snapshot, but it cannot be read now: {error}"))
            finally:
                whole.close()

        try:
            threading.Thread(target=or_die(digest, "a digest"), name="digest", daemon=True).start()
        except RuntimeError:
            result.set_exception(Unavailable("there is a snapshot, but no digest: the process is at its thread limit"))

    def take_soon(self) -> None:
        """Takes a snapshot although it is not due, because something else waits for one. Nobody waits for an answer."""
        if self._may_begin():
            self._apply.put(Act(self._freeze))

    def _may_begin(self) -> bool:
        """Returns False if a snapshot is asked for or being written already."""
        with self._lock:
            if self._stopping or self._asked is not None or self._under_way is not None:
                return False
            self._asked = _Asked()
            return True

    def _ask(self) -> _Asked:
        with self._lock:
            if self._stopping:
                raise Unavailable("the node stops")
            begins = self._asked is None and self._under_way is None
            asked = self._asked = self._asked or _Asked()
            self._digested = True
        if begins:
            self._apply.put(Act(self._freeze))
        return asked

    def _count(self, entries: int, size_bytes: int) -> None:
        """Counts applied entries. Called on the apply thread after each batch."""
        self._entries += entries
        self._bytes += size_bytes
        if self._is_due() and self._may_begin():
            self._freeze()

    def _is_due(self) -> bool:
        if self.alarm:  # `_next_job` decides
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
        """The size of the keys that were written since the last snapshot. Each change counts more if a start has to
        look up its key on the disk."""
        changes = 0 if keys.is_whole else self._apply.state.revision - self._keys_revision
        return keys.backlog.added_bytes - self._keys_bytes + changes * bounds.COMPACT_KEY_BYTES

    def _least_bytes(self) -> int:
        """The next snapshot will have this size at least: it is larger than the last one if the table grows."""
        return max(self._last_bytes, self._apply.state.flows_bytes())

    def _freeze(self) -> None:
        """Freezes the state for all callers that have asked so far. Called on the apply thread, between two entries.

        A large deletion must be complete before that. Entries go on in the meantime, unless very many have come since
        the last snapshot."""
        state = self._apply.state
        if self._asked is not None and state.is_deleting and self._entries < 2 * self._options.compact_entries:
            state.delete_some()
            self._apply.put(Act(self._freeze))
            return
        with self._lock:
            if self._asked is None or self._under_way is not None or self._stopping:
                return  # a snapshot that was due anyway has served them, or theirs follows the present one
            self._under_way, self._asked = self._asked, None
            digested, self._digested = self._digested, False
        apply = self._apply
        try:
            frozen = apply.state.freeze()
        except ResourceExhausted as error:
            self._answer(error)  # backups and digests hold all frozen states; the next entry tries again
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
                del job  # it would keep a replaced store of keys until the next snapshot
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
        """Leaves the log as it is until a later snapshot."""
        alarm = f"{Alarm.NO_SNAPSHOT}, so the log grows: {error}"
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
        # There may be a newer file, which came from the leader and is not yet part of the log. The applied state is
        # older than that.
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
        is_named = keys_name == self._named  # not by a snapshot of the leader
        if digested:
            file = self._store.digested(file)
        self._last_bytes = file.size_bytes
        self._store.prune(bounds.SNAPSHOTS_KEPT)
        self.taken += 1
        self.last_seconds = self._around.monotonic() - began
        logger.info("snapshot at %d: %d bytes in %.2f s", meta.index, file.size_bytes, self.last_seconds)
        if self.alarm:
            logger.warning("alarm over: snapshots can be written again")
            self.alarm = ""
        self._answer(file._replace(digest=b"") if keys_name else file)

        def dropped(is_recorded: bool) -> None:
            if is_recorded:  # otherwise a start may still need what a compaction has removed since an older one
                self._apply.state.keys_saved(keys_name, compacted, is_named=is_named)
            self._dropped(file.meta.index)

        self._on_snapshot(file, dropped)

    def _rest(self, since: float) -> float:
        """Pauses after some work, so that writes get the processor and the disk. Returns the time at which the work
        goes on."""
        worked_s = self._around.monotonic() - since
        if worked_s < bounds.SNAPSHOT_WORK_S:
            return since
        self._stopped.wait(min(worked_s, bounds.SNAPSHOT_REST_MAX_S))
        return self._around.monotonic()

    def _dropped(self, index: int) -> None:
        """Called on the disk thread when the log up to a snapshot is dropped."""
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
