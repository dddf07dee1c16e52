"""Discards the log entries that a snapshot covers: first from memory in small steps, then from disk in one step.

Freeing half a gigabyte of memory in one step would block the driver for 20 to 50 ms."""

from collections.abc import Callable

from rocinante.errors import Unavailable
from rocinante.raft.core import Raft
from rocinante.raft.types import SnapshotMeta
from rocinante.server.node import constants
from rocinante.server.node.persistence.wal_writer import WalWriter
from rocinante.server.node.requests.admission import AdmissionControl, IngressQueue
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.state.machine import StateMachine
from rocinante.storage.types import SnapshotFile


class LogCompactor:
    """Truncates the Raft log after a snapshot, first in memory and then on disk."""

    def __init__(
        self,
        core: Raft,
        wal_writer: WalWriter,
        ingress: IngressQueue,
        admission: AdmissionControl,
        quotas: QuotaManager,
        state: StateMachine,
    ) -> None:
        self._core = core
        self._wal_writer = wal_writer
        self._ingress = ingress
        self._admission = admission
        self._quotas = quotas
        self._state = state

    def compact(self, file: SnapshotFile, on_done: Callable[[bool], None]) -> None:
        """Discards the log entries covered by a durable snapshot. Runs on the snapshot thread.

        `on_done` is called once the entries are removed from disk. Its argument indicates whether a restart would now
        load this snapshot."""
        keys = self._state.disk_keys
        size = file.size_bytes + (0 if keys is None else keys.size_bytes)
        catch_up_bytes = max(
            constants.COMPACT_CATCH_UP_BYTES_MIN, int(min(1.0, self._quotas.max_log_to_state_ratio(size)) * size)
        )
        self._ingress.put_callback(lambda: self._start_compaction(file.meta, catch_up_bytes, on_done))

    def _start_compaction(self, snapshot: SnapshotMeta, catch_up_bytes: int, on_done: Callable[[bool], None]) -> None:
        """Chooses the first entry to retain and starts discarding the earlier ones. Runs on the driver thread.

        The most recent entries are retained for slow followers. Entries that a follower still needs are also retained,
        up to `catch_up_bytes`. Otherwise a follower whose snapshot transfer takes longer than the snapshot interval
        would never catch up."""
        core, wal_writer = self._core, self._wal_writer
        keep_from = max(1, snapshot.index + 1 - self._admission.config.storage.keep_entries)
        if snapshot.index <= core.log.last_index:
            keep_from = max(
                keep_from, core.log.find_first_index_within(snapshot.index, constants.COMPACT_RETAIN_BYTES_MAX)
            )
            first_needed_index = max(
                core.role_state.compactable_index + 1, core.log.find_first_index_within(snapshot.index, catch_up_bytes)
            )
            keep_from = min(keep_from, first_needed_index)

        def compact_wal(is_latest: bool) -> None:
            # If a newer snapshot has since arrived from the leader, the log no longer reaches back to this one.
            if is_latest:
                wal_writer.compact(snapshot, keep_from)
            wal_writer.enqueue_callback(lambda: on_done(is_latest))

        self._compact_next_batch(snapshot, min(keep_from - 1, snapshot.index), compact_wal)

    def _compact_next_batch(self, snapshot: SnapshotMeta, last_index: int, on_done: Callable[[bool], None]) -> None:
        """Discards one batch of the entries up to `last_index` from memory and schedules the rest for later driver
        iterations.

        The disk is compacted afterward, so that no reader looks there for deleted entries. At the end, calls `on_done`
        with whether this snapshot is the newest known one."""
        core = self._core
        step_index = min(last_index, core.log.find_last_index_within(constants.COMPACT_STEP_BYTES))
        if step_index >= last_index or not core.compact(step_index, snapshot):
            on_done(core.compact(last_index, snapshot))
            return
        try:
            self._ingress.put_callback(lambda: self._compact_next_batch(snapshot, last_index, on_done))
        except Unavailable:  # the driver's queue is full, so discard everything in one step
            on_done(core.compact(last_index, snapshot))
