"""Drops the log that a snapshot replaces: first in memory, in small steps, and then on the disk at once.

Freeing half a gigabyte of memory at once would take 20 to 50 ms, in which the driver could do nothing else.
"""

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
    """See the module."""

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
        """Drops the log behind a snapshot that is durable. Called on the snapshot thread. `dropped` is called when the
        disk has dropped the entries. It is told whether a start begins from this snapshot now."""
        keys = self._state.stored_keys
        size = file.size_bytes + (0 if keys is None else keys.size_bytes)
        wait_bytes = max(bounds.COMPACT_WAIT_BYTES_MIN, int(min(1.0, self._quotas.log_share(size)) * size))
        self._ingress.put_act(lambda: self._drop_log(file.meta, wait_bytes, dropped))

    def _drop_log(self, snapshot: SnapshotMeta, wait_bytes: int, dropped: Callable[[bool], None]) -> None:
        """Called on the driver's thread. The last entries stay for slow followers. Entries that a follower still needs
        stay too, up to `wait_bytes`. Otherwise, a follower whose snapshot transfer takes longer than the snapshot
        interval would never catch up."""
        core, disk = self._core, self._disk
        keep_from = max(1, snapshot.index + 1 - self._admission.config.storage.keep_entries)
        if snapshot.index <= core.log.last_index:
            keep_from = max(keep_from, core.log.first_within(snapshot.index, bounds.COMPACT_KEEP_BYTES))
            followed = max(core.behaviour.followed + 1, core.log.first_within(snapshot.index, wait_bytes))
            keep_from = min(keep_from, followed)

        def go_on(known: bool) -> None:
            # If a newer snapshot came from the leader meanwhile, the log no longer reaches back to this one.
            if known:
                disk.compact(snapshot, keep_from)
            disk.after(lambda: dropped(known))

        self._drop_some(snapshot, min(keep_from - 1, snapshot.index), go_on)

    def _drop_some(self, snapshot: SnapshotMeta, last: int, then: Callable[[bool], None]) -> None:
        """Drops some of the entries up to `last`, and the others in the driver's next turns. The disk follows
        afterwards, so that nobody reads entries there that are gone. Calls `then` at the end, and says whether this
        snapshot is the newest known one."""
        core = self._core
        some = min(last, core.log.last_within(bounds.COMPACT_STEP_BYTES))
        if some >= last or not core.compact(some, snapshot):
            then(core.compact(last, snapshot))
            return
        try:
            self._ingress.put_act(lambda: self._drop_some(snapshot, last, then))
        except Unavailable:  # too much waits for the driver, so drop everything at once
            then(core.compact(last, snapshot))
