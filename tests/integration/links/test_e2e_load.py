"""Tests that no flow update is lost or duplicated when the leaders on both sides of a link crash or stall under
load."""

from pathlib import Path
from typing import Final

import pytest

from rocinante.client import Client, EventKind
from tests.integration.links.traffic import APPLIED_IN_DC2, BackgroundWorker
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow

FLOW_COUNT: Final = 500
BATCH_SIZE: Final = 50


class FlowUpdateLoad(BackgroundWorker):
    """Repeatedly writes the same flows with an increasing packet counter, as applications do."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client
        self.iterations = 0

    def run(self) -> None:
        with self._client.flows.writer(timeout_s=60) as writer:
            while not self._stop.wait(0.005):
                self.iterations += 1
                for first in range(0, FLOW_COUNT, BATCH_SIZE):
                    writer.put([make_flow(number, self.iterations) for number in range(first, first + BATCH_SIZE)])


class UpdateOrderChecker(BackgroundWorker):
    """Watches all changes in the remote datacenter and records any that is not newer than the previous change of its
    flow."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._changes = client.flows.watch(from_index=client.cluster.status().applied)
        self._last_counters: dict[str, int] = {}
        self.violations: list[str] = []
        self.finished = False

    def run(self) -> None:
        for change in self._changes:
            if change.kind is not EventKind.PUT:
                self.violations.append(f"{change.kind.name} of {len(change.keys)} flows")
            for entry in change.flows:
                packets = entry.record.packets_original
                if packets <= self._last_counters.get(entry.id, 0):
                    self.violations.append(f"{entry.id}: {packets} after {self._last_counters[entry.id]}")
                self._last_counters[entry.id] = packets
                if entry.id == make_flow(FLOW_COUNT).key.hex():
                    self.finished = True
                    return

    def __exit__(self, *_: object) -> None:
        self._changes.close()
        super().__exit__()

    def wait(self, timeout_s: float = 60) -> None:
        """Waits until the last flow has been read."""
        self._thread.join(timeout_s)
        assert self.finished


def test_updates_stay_ordered_across_leader_failures(tmp_path: Path) -> None:
    with Datacenters(tmp_path) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        dc1, dc2 = datacenters["dc1"], datacenters["dc2"]
        client = datacenters.clients("dc1")
        with UpdateOrderChecker(datacenters.clients("dc2")) as checker:
            with FlowUpdateLoad(client) as load:
                for cluster in (dc1, dc2):
                    killed = cluster.wait_leader()
                    cluster.kill(killed)
                    paused = cluster.wait_leader(other_than=killed)
                    cluster.start(killed)
                    before = load.iterations
                    cluster.wait_until(lambda before=before: load.iterations > before + 10, "the writer makes progress")  # type: ignore[misc]
                    cluster.pause(paused)
                    cluster.wait_leader(other_than=paused)
                    cluster.resume(paused)
                    datacenters.wait_links()
            client.flows.put(make_flow(FLOW_COUNT), until=APPLIED_IN_DC2, timeout_s=60)
            checker.wait()
        assert checker.violations == []
        table = list_origin_flows(datacenters.clients("dc2"), "dc1")
        assert {record.packets_original for record in table.values()} == {load.iterations, 1}
        assert table == list_origin_flows(client, "dc1")
        dc1.wait_equal_digests()
        dc2.wait_equal_digests()
