"""Checks writes with `until="applied:dc2"`: when the wait completes, the remote datacenter must have the written
flows."""

from __future__ import annotations

from concurrent.futures import Future
from typing import TYPE_CHECKING, Final

from rocinante.flows import iter_pairs, validate_batch
from rocinante.server.interfaces import ReadPoint
from rocinante.tables.flow_commands import read_origin
from tests.sim.cluster.link_invariants import BATCH_MAX, LinkRules
from tests.sim.scheduler import SimulationFailure

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

OFTEN: Final = 0.3
"""Fraction of writes that are followed by a barrier."""
WAIT_S: Final = 5.0


class Until:
    """Waits for a sample of one cluster's writes to reach another datacenter, and checks that they are present
    there."""

    def __init__(self, rules: LinkRules, hosts: list[Host]) -> None:
        self._here, self._hosts = rules, hosts

    def wrote(self, body: bytes, index: int) -> None:
        world, clusters = self._here.datacenters.world, self._here.datacenters.now
        hosts = [host for host in self._hosts if host.up]
        if not hosts or world.random.random() >= OFTEN:
            return
        host, name = world.random.choice(hosts), world.random.choice(sorted(clusters.keys() - {self._here.datacenter}))
        there = clusters[name]
        _, at = read_origin(memoryview(body), 0)
        batch = body[at:]
        puts = dict(iter_pairs(batch, validate_batch(batch, records_max=BATCH_MAX, bytes_max=BATCH_MAX)))

        def done(future: Future[ReadPoint]) -> None:
            if future.cancelled() or future.exception() is not None or clusters.get(name) is not there:
                return
            world.count("write barriers completed")
            kept = self._here.kept(index, puts)
            if not there.has(self._here.datacenter, future.result().index, kept):
                what = f"{name} confirmed the write of {self._here.datacenter} at index {index}, but does not have its flows"
                world.fail(SimulationFailure(what))

        # The request is rejected if the link is down.
        host.ask("until", lambda: host.node.links.wait_reached(name, index, timeout_s=WAIT_S).add_done_callback(done))
