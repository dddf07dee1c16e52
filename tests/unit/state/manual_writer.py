"""Key writer without a thread, for tests that control when keys reach the disk."""

from rocinante.server.node.persistence.key_writer import KeyStoreWriter
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.machine import StateMachine


class ManualKeyWriter(KeyStoreWriter):
    """Key writer that works only when the test calls it, without a background thread."""

    def _start_reclaim_thread(self, keys: DiskBackend) -> None:
        self._reclaim_disk_space(keys)

    def _pause_after_work(self, started_at: float) -> float:
        return started_at

    def run_until_idle(self) -> None:
        while self.run_once():
            pass


def save_local_snapshot(machine: StateMachine, writer: ManualKeyWriter) -> list[bytes]:
    """Takes a local snapshot as a node does, and returns its chunks."""
    with machine.freeze() as frozen:
        writer.sync(frozen.revision)
        base = [b"".join(frozen.drain())]
    machine.mark_keys_saved(frozen.key_store_name, frozen.compacted)
    return base
