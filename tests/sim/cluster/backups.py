"""Backups that an operator takes at any moment, from any node: also one that is cut off, deposed, paused or wiped.

A backup may fail. One that succeeds has every entry that any node had applied before the request, and therefore every
acknowledged write. Its state equals that of the nodes at its index."""

from concurrent.futures import Future
from typing import TYPE_CHECKING, Final

from rocinante import limits
from rocinante.errors import RocinanteError, StorageError
from rocinante.server.node.persistence.snapshot_stream import FullSnapshotReader, split_snapshot
from rocinante.state.machine import StateMachine
from rocinante.storage.types import SnapshotFile
from tests.sim.cluster.base_client import linearizable_read

if TYPE_CHECKING:
    from tests.sim.cluster.cluster import Cluster
    from tests.sim.cluster.host import Host

MEAN_INTERVAL_S: Final = 0.3


class BackupOperator:
    """Requests backups at random times, as the API handlers do: a linearizable read, and then a snapshot."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._is_stopped = False

    def start(self) -> None:
        self._scheduler.schedule(self._scheduler.random.expovariate(1 / MEAN_INTERVAL_S), None, "backup", self._request)

    def stop(self) -> None:
        self._is_stopped = True

    def _request(self) -> None:
        if self._is_stopped:
            return
        host = self._scheduler.random.choice(self._cluster.client_targets())
        if host.up:
            acknowledged = self._cluster.oracle.states.index
            self._scheduler.count("backups requested")
            if host.observed.position < acknowledged:
                self._scheduler.count("backups requested from a stale node")
            host.submit_request(
                "backup", lambda: linearizable_read(host, lambda: self._take_snapshot(host, acknowledged))
            )
        self.start()

    def _take_snapshot(self, host: Host, acknowledged: int) -> None:
        def on_written(file: Future[SnapshotFile]) -> None:
            if not file.exception():
                self._scheduler.schedule(0.0, host, "download", lambda: self._check(host, file.result(), acknowledged))

        host.submit_request(
            "backup", lambda: host.node.replica.snapshotter.take_snapshot_file().add_done_callback(on_written)
        )

    def _check(self, host: Host, file: SnapshotFile, acknowledged: int) -> None:
        reader, backup = FullSnapshotReader(host.storage.snapshots, host.node.state), StateMachine()
        try:
            content = list(reader.read(reader.ensure_digest(file), limits.SNAPSHOT_CHUNK_BYTES))
        except (RocinanteError, StorageError) as error:
            self._scheduler.record_trace(f"the backup fails: {error}")
            return
        finally:
            reader.close()
        backup.restore(split_snapshot(content)[1])
        self._scheduler.count("backups verified")
        oracle, index = self._cluster.oracle, backup.position.index
        if index < acknowledged:
            oracle.fail(f"the backup from {host.name} ends at entry {index}, but entry {acknowledged} was acknowledged")
        oracle.states.check_state(backup, f"the backup from {host.name}", index)
