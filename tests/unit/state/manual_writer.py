"""Key writer without a thread, for tests that control when keys reach the disk."""

from __future__ import annotations

from rocinante.server.node.persistence.key_writer import KeyWriter
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.machine import StateMachine


class Writer(KeyWriter):
    """Key writer that works only when the test calls it, without a background thread."""

    def _aside(self, keys: DiskKeys) -> None:
        self._reclaim(keys)

    def _rest(self, began: float) -> float:
        return began

    def idle(self) -> None:
        while self.turn():
            pass


def saved(machine: StateMachine, writer: Writer) -> list[bytes]:
    """Takes a local snapshot as a node does, and returns its chunks."""
    with machine.freeze() as frozen:
        writer.settle(frozen.revision)
        base = [b"".join(frozen.drain())]
    machine.keys_saved(frozen.keys_name, frozen.compacted)
    return base
