"""Tests that no flow update is lost or duplicated when the leaders on both sides of a link crash or stall under
load."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from rocinante.client import Client, EventKind
from tests.integration.links.traffic import APPLIED, Beside
from tests.support.datacenters import Datacenters, table_of
from tests.support.link_data import flow

FLOWS: Final = 500
BATCH: Final = 50


class Load(Beside):
    """Repeatedly writes the same flows with an increasing packet counter, as applications do."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client
        self.turns = 0

    def run(self) -> None:
        with self._client.flows.writer(timeout_s=60) as writer:
            while not self._stop.wait(0.005):
                self.turns += 1
                for first in range(0, FLOWS, BATCH):
                    writer.put([flow(number, self.turns) for number in range(first, first + BATCH)])


class Checker(Beside):
    """Watches all changes in the remote datacenter and records any that is not newer than the previous change of its
    flow."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._changes = client.flows.watch(from_index=client.cluster.status().applied)
        self._last: dict[str, int] = {}
        self.backwards: list[str] = []
        self.ended = False

    def run(self) -> None:
        for change in self._changes:
            if change.kind is not EventKind.PUT:
                self.backwards.append(f"{change.kind.name} of {len(change.keys)} flows")
            for entry in change.flows:
                packets = entry.record.packets_original
                if packets <= self._last.get(entry.id, 0):
                    self.backwards.append(f"{entry.id}: {packets} after {self._last[entry.id]}")
                self._last[entry.id] = packets
                if entry.id == flow(FLOWS).key.hex():
                    self.ended = True
                    return

    def __exit__(self, *_: object) -> None:
        self._changes.close()
        super().__exit__()

    def wait(self, timeout_s: float = 60) -> None:
        """Waits until the last flow has been read."""
        self._thread.join(timeout_s)
        assert self.ended


def test_leaders_of_both_sides_die_and_fall_silent_under_load(tmp_path: Path) -> None:
    with Datacenters(tmp_path) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        home, there = datacenters["dc1"], datacenters["dc2"]
        client = datacenters.clients("dc1")
        with Checker(datacenters.clients("dc2")) as checker:
            with Load(client) as load:
                for cluster in (home, there):
                    dead = cluster.wait_leader()
                    cluster.kill(dead)
                    silent = cluster.wait_leader(other_than=dead)
                    cluster.start(dead)
                    before = load.turns
                    cluster.wait_until(lambda before=before: load.turns > before + 10, "the writer makes progress")  # type: ignore[misc]
                    cluster.pause(silent)
                    cluster.wait_leader(other_than=silent)
                    cluster.resume(silent)
                    datacenters.wait_links()
            client.flows.put(flow(FLOWS), until=APPLIED, timeout_s=60)
            checker.wait()
        assert checker.backwards == []
        table = table_of(datacenters.clients("dc2"), "dc1")
        assert {record.packets_original for record in table.values()} == {load.turns, 1}
        assert table == table_of(client, "dc1")
        home.wait_equal_digests()
        there.wait_equal_digests()
