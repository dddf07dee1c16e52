"""Checks writes with `until="applied:dc2"`: when the wait completes, the remote datacenter must have the written
flows."""

from concurrent.futures import Future
from typing import TYPE_CHECKING, Final

from rocinante.flows import iter_pairs, validate_batch
from rocinante.server.interfaces import ReadPoint
from rocinante.tables.flow_commands import decode_origin
from tests.sim.cluster.link_invariants import BATCH_MAX, LinkInvariants
from tests.sim.scheduler import SimulationFailure

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

BARRIER_PROBABILITY: Final = 0.3
"""Fraction of writes that are followed by a barrier."""
BARRIER_TIMEOUT_S: Final = 5.0


class BarrierChecker:
    """Waits for a sample of one cluster's writes to reach another datacenter, and checks that they are present
    there."""

    def __init__(self, invariants: LinkInvariants, hosts: list[Host]) -> None:
        self._local, self._hosts = invariants, hosts

    def on_write(self, body: bytes, index: int) -> None:
        scheduler, clusters = self._local.registry.scheduler, self._local.registry.current
        hosts = [host for host in self._hosts if host.up]
        if not hosts or scheduler.random.random() >= BARRIER_PROBABILITY:
            return
        host, name = (
            scheduler.random.choice(hosts),
            scheduler.random.choice(sorted(clusters.keys() - {self._local.datacenter})),
        )
        remote = clusters[name]
        _, offset = decode_origin(memoryview(body), 0)
        batch = body[offset:]
        puts = dict(iter_pairs(batch, validate_batch(batch, records_max=BATCH_MAX, bytes_max=BATCH_MAX)))

        def on_reached(future: Future[ReadPoint]) -> None:
            if future.cancelled() or future.exception() is not None or clusters.get(name) is not remote:
                return
            scheduler.count("write barriers completed")
            unchanged = self._local.unchanged_records(index, puts)
            if not remote.has_records(self._local.datacenter, future.result().index, unchanged):
                message = (
                    f"{name} confirmed the write of {self._local.datacenter} at index {index}, "
                    "but does not have its flows"
                )
                scheduler.fail(SimulationFailure(message))

        # The request is rejected if the link is down.
        host.submit_request(
            "until",
            lambda: host.node.links.wait_remote_applied(name, index, timeout_s=BARRIER_TIMEOUT_S).add_done_callback(
                on_reached
            ),
        )
