"""Exchanges a gateway's flows with the cluster: writes the dirty ones, applies the changes of other gateways, and knows
whether both work."""

from collections.abc import Callable

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.sync_delay import SyncDelay
from rocinante.agents.conntrack.write_queue import WrittenFlow
from rocinante.agents.constants import WATCH_QUEUE_MAX
from rocinante.agents.flow_watcher import FlowChangeSource
from rocinante.agents.probe import ClusterProbe
from rocinante.agents.writer import ClusterWriter
from rocinante.client import EventKind, FlowChange


class ClusterSync:
    def __init__(
        self,
        writer: ClusterWriter[WrittenFlow],
        watcher: FlowChangeSource,
        probe: ClusterProbe,
        local_flows: LocalFlows,
        installer: FlowInstaller,
        monotonic: Callable[[], float],
    ) -> None:
        self.writer = writer
        self.watcher = watcher
        self.probe = probe
        self._local_flows = local_flows
        self._remote_flows, self._queue = local_flows.table.remote_flows, local_flows.queue
        self._installer = installer
        self.delay = SyncDelay(local_flows)
        self._monotonic = monotonic
        self.is_in_sync = False
        """Whether this gateway has received all of the cluster's flows, with no gap since the last outage."""
        self.flush_due_s = 0.0
        self._cluster_full_until_s = 0.0

    @property
    def is_unavailable(self) -> bool:
        """Whether writes to the cluster are failing or the watch is down."""
        return self.writer.is_failing or not self.watcher.is_live

    @property
    def is_receiving(self) -> bool:
        """Whether the changes of other gateways arrive."""
        return self.watcher.is_live and not (self.watcher.problem or self.probe.is_unresponsive(self._monotonic()))

    @property
    def is_write_blocked(self) -> bool:
        return self.writer.is_failing or self._monotonic() < self._cluster_full_until_s

    @property
    def waiting_count(self) -> int:
        """The number of flows whose latest state the cluster has not acknowledged."""
        return self._queue.pending_count + self.writer.unacked_flow_count

    def find_problem(self) -> str | None:
        """Returns why this gateway does not exchange flows with the cluster."""
        if not self._remote_flows.is_synced:
            return f"the initial sync of remote flows is incomplete: {self.watcher.problem or 'still receiving'}"
        if not self.watcher.is_live:
            return f"the cluster is unavailable: {self.watcher.problem}"
        if self.probe.is_unresponsive(self._monotonic()):
            return "the cluster is not responding"
        return self.watcher.problem or self.writer.denial or None

    def get_flush_wait_s(self) -> float:
        """Returns the time after which pending flows should be flushed."""
        if self.writer.is_failing or self.watcher.problem:
            return constants.FLUSH_INTERVAL_S_MAX
        can_flush = self.writer.can_write and self.probe.has_responded and self._remote_flows.is_synced
        return max(self.flush_due_s - self._monotonic(), 0.0) if can_flush else constants.WRITER_POLL_S

    def flush(self, now_s: float, pause_s_min: float = 0.0) -> None:
        """Writes pending flows to the cluster if the writer can accept a batch, and sets the time of the next one.

        While remote records may be missing locally, only new connections are written, because rewriting an older one
        could overwrite the record that cut it."""
        writer = self.writer
        self._queue.requeue(writer.take_failed_flows())
        if not self._queue.pending_count or not writer.can_write or not self.probe.has_responded:
            return
        self.is_in_sync = self.is_in_sync and self.watcher.is_live
        if not self._remote_flows.is_synced or (writer.is_failing and not self.is_in_sync):
            return
        if writer.is_cluster_full:
            writer.is_cluster_full = False
            self._cluster_full_until_s = now_s + constants.CLUSTER_FULL_BACKOFF_S
        self.delay.set_aside_new_flows()
        if not self._queue.pending_count:
            self.flush_due_s = now_s + pause_s_min
            return
        flow_count = 0
        for flows, batch in self._queue.take_batches(
            constants.BATCH_RECORDS_MAX, only_stored=now_s < self._cluster_full_until_s, only_new=not self.is_in_sync
        ):
            writer.write_encoded(flows, batch)
            flow_count += len(flows)
        pause_s = constants.FLUSH_INTERVAL_S_MIN + flow_count * constants.FLUSH_DELAY_PER_RECORD_S
        pause_s = min(pause_s, constants.FLUSH_INTERVAL_S_MAX) if flow_count else constants.FLUSH_INTERVAL_S_MAX
        self.flush_due_s = now_s + max(pause_s, pause_s_min)

    def read_changes(self, *, has_scanned: bool) -> None:
        """Applies the changes that the watch has delivered.

        New flows are installed last, so a gateway that is behind skips those that have already closed."""
        table = self._local_flows.table
        create = self._local_flows.traffic.role.installs_flows and has_scanned
        new_keys: dict[bytes, None] = {}
        for change in self.watcher.read_changes(WATCH_QUEUE_MAX):
            self.probe.watch_backlog.note_change(change, self._monotonic())
            known_keys = []
            for key in self._apply_change(change, has_scanned=has_scanned):
                if key in table:
                    known_keys.append(key)
                elif create:  # otherwise a takeover installs it, or the first scan compares its entry
                    new_keys[key] = None
            if known_keys:
                self._installer.apply_remote_changes(known_keys, create=create)
        if new_keys:
            self._installer.apply_remote_changes(new_keys, create=True)

    def _apply_change(self, change: FlowChange, *, has_scanned: bool) -> list[bytes]:
        """Applies a watch event to the remote flows, and returns the keys of the flows that other gateways changed."""
        if change.kind is EventKind.PUT:
            now_ms = self._local_flows.table.now_ms if self.probe.has_responded else 0
            if not change.is_uncommitted:
                return self._remote_flows.apply_batch(change.origin, change.batch, now_ms)
            if self._local_flows.traffic.role.is_sole_forwarder:  # no other gateway has new flows
                return []
            commit_deadline_s = self._monotonic() + constants.WATCH_LAG_S_MAX
            return self._remote_flows.apply_uncommitted_batch(change.batch, now_ms, commit_deadline_s)
        if change.kind is EventKind.RESET:
            self.is_in_sync = False
            self._remote_flows.start_full_sync()
            self._queue.start_full_sync()
        elif change.kind is EventKind.SYNCED:
            self.is_in_sync = True
            self._local_flows.orphans.handle_expired_records(self._remote_flows.finish_full_sync())
            self._queue.finish_full_sync()
            if has_scanned:
                self._installer.apply_remote_changes(self._remote_flows.get_cut_keys(), create=False)
                if self._local_flows.traffic.role.installs_flows:
                    self._installer.start_bulk_install()
        else:
            self._remote_flows.apply_deletes(change.origin, change.keys)
            if change.kind is EventKind.DELETE:
                self._local_flows.orphans.handle_deleted_records(change.keys)
            else:
                self._local_flows.orphans.handle_expired_records(change.keys)
        return []
