"""Starts a simulated datacenter from a backup, preparing its hosts as `rocinante snapshot restore` does."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rocinante.server.node.restore import initialize_directory
from rocinante.state.machine import StateMachine

if TYPE_CHECKING:
    from tests.sim.cluster.datacenters import LinkedCluster
    from tests.sim.cluster.host import Host

RESTORE_SKIP: Final = 1_000_000_000
"""Distance by which the restored cluster's log starts ahead of the backup, as with the real command."""


def create_backup(state: StateMachine) -> bytes:
    with state.freeze() as frozen:
        return b"".join(frozen.chunks())


def restore_cluster(cluster: LinkedCluster, backup: bytes, lineage: str) -> None:
    """Initializes the disks of the cluster's hosts from a backup and starts the hosts."""
    state = StateMachine()
    state.restore([backup])
    state.advance_index_and_revision(RESTORE_SKIP, RESTORE_SKIP)
    cluster.bootstrap_index = state.position.index
    cluster.oracle.states.revision = state.revision
    cluster.invariants.on_restore(state)
    cluster.start()
    for host in cluster.hosts:
        host.lineage, host.join = lineage, True
        cluster.scheduler.run_now(host, "restore", _make_restore_callback(host, state, lineage))


def _make_restore_callback(host: Host, state: StateMachine, lineage: str) -> Callable[[], None]:
    return lambda: initialize_directory(
        Path("/simulated"), host.config, host.node_config, state, lineage, "backup", host.deps
    )
