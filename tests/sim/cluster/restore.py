"""Starts a simulated datacenter from a backup, preparing its hosts as `rocinante snapshot restore` does."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rocinante.server.node.restore import fill
from rocinante.state.machine import StateMachine

if TYPE_CHECKING:
    from tests.sim.cluster.datacenters import LinkedCluster
    from tests.sim.cluster.host import Host

SKIP: Final = 1_000_000_000
"""Distance by which the restored cluster's log starts ahead of the backup, as with the real command."""


def save(state: StateMachine) -> bytes:
    with state.freeze() as frozen:
        return b"".join(frozen.chunks())


def restore(cluster: LinkedCluster, backup: bytes, lineage: str) -> None:
    """Initializes the disks of the cluster's hosts from a backup and starts the hosts."""
    state = StateMachine()
    state.restore([backup])
    state.skip(SKIP, SKIP)
    cluster.base = state.position.index
    cluster.oracle.states.revision = state.revision
    cluster.rules.restored(state)
    cluster.begin()
    for host in cluster.hosts:
        host.lineage, host.join = lineage, True
        cluster.world.run_now(host, "restore", _fill(host, state, lineage))


def _fill(host: Host, state: StateMachine, lineage: str) -> Callable[[], None]:
    return lambda: fill(Path("/simulated"), host.config, host.controller, state, lineage, host.parts)
