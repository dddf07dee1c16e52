"""Discards the log entries that a snapshot covers: first from memory in small steps, then from disk in one step.

Freeing half a gigabyte of memory in one step would block the driver for 20 to 50 ms."""

from __future__ import annotations

from collections.abc import Callable

from rocinante.errors import Unavailable
from rocinante.raft.core import Raft
from rocinante.raft.types import SnapshotMeta
from rocinante.server.node import bounds
from rocinante.server.node.persistence.wal_writer import Disk
from rocinante.server.node.requests.admission import Admission, Ingress
from rocinante.server.node.requests.quotas import Quotas
from rocinante.state.machine import StateMachine
from rocinante.storage.types import SnapshotFile


class Compaction:
    """Truncates the Raft log after a snapshot, first in memory and then on disk."""

    def __init__(
        self, core: Raft, disk: Disk, ingress: Ingress, admission: Admission, quotas: Quotas, state: StateMachine
    ) -> None:
        self._core = core
        self._disk = disk
        self._ingress = ingress
        self._admission = admission
        self._quotas = quotas
        self._state = state

    def drop_behind(self, file: SnapshotFile, dropped: Callable[[bool], None]) -> None:
        """Discards the log entries covered by a durable snapshot. Runs on the snapshot thread.

        `on_done` is called once the entries are removed from disk. Its argument indicates whether a restart would now
        load this snapshot."""
        keys = self._state.stored_keys
        size = file.size_bytes + (0 if keys is None else keys.size_bytes)
        wait_bytes = max(bounds.COMPACT_WAIT_BYTES_MIN, int(min(1.0, self._quotas.log_share(size)) * size))
        self._ingress.put_act(lambda: self._drop_log(file.meta, wait_bytes, dropped))

    def _drop_log(self, snapshot: SnapshotMeta, wait_bytes: int, dropped: Callable[[bool], None]) -> None:
        """Chooses the first entry to retain and starts discarding the earlier ones. Runs on the driver thread.

        The most recent entries are retained for slow followers. Entries that a follower still needs are also retained,
        up to `catch_up_bytes`. Otherwise a follower whose snapshot transfer takes longer than the snapshot interval
        would never catch up."""
        core, disk = self._core, self._disk
        keep_from = max(1, snapshot.index + 1 - self._admission.config.storage.keep_entries)
        if snapshot.index <= core.log.last_index:
            keep_from = max(keep_from, core.log.first_within(snapshot.index, bounds.COMPACT_KEEP_BYTES))
            followed = max(core.behaviour.followed + 1, core.log.first_within(snapshot.index, wait_bytes))
            keep_from = min(keep_from, followed)

        def go_on(known: bool) -> None:
            # If a newer snapshot has since arrived from the leader, the log no longer reaches back to this one.
            if known:
                disk.compact(snapshot, keep_from)
            disk.after(lambda: dropped(known))

        self._drop_some(snapshot, min(keep_from - 1, snapshot.index), go_on)

    def _drop_some(self, snapshot: SnapshotMeta, last: int, then: Callable[[bool], None]) -> None:
        """Discards one batch of the entries up to `last_index` from memory and schedules the rest for later driver
        iterations.

        The disk is compacted afterward, so that no reader looks there for deleted entries. At the end, calls `on_done`
        with whether this snapshot is the newest known one."""
        core = self._core
        some = min(last, core.log.last_within(bounds.COMPACT_STEP_BYTES))
        if some >= last or not core.compact(some, snapshot):
            then(core.compact(last, snapshot))
            return
        try:
            self._ingress.put_act(lambda: self._drop_some(snapshot, last, then))
        except Unavailable:  # the driver's queue is full, so discard everything in one step
            then(core.compact(last, snapshot))
