"""Tests of replicated flows during a full sync, after an interrupted sync, and when the source has lost its data."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator

import pytest

from rocinante.client import Client
from tests.integration.links.traffic import APPLIED, Beside
from tests.integration.node.helpers import rest
from tests.support.datacenters import Datacenters, table_of
from tests.support.link_data import flow

FLOWS = 24_000
"""Enough flows that a full sync needs several messages."""
BYTES_PER_SECOND = 700_000
"""A rate limit at which a full sync takes several seconds."""
WHILE_S = 3.0
"""How long a test waits to verify that something does not happen."""


@pytest.fixture(scope="module")
def datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    """Two linked datacenters, where dc2 has replicated the flows of dc1."""
    slow = {"dc2": {"links": {"bytesPerSecond": BYTES_PER_SECOND}}}
    with Datacenters(tmp_path_factory.mktemp("table"), nodes=1, own=slow) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        datacenters.clients("dc1").flows.put([flow(number) for number in range(FLOWS)], until=APPLIED)
        yield datacenters


class Finder(Beside):
    """Continuously looks up flows in dc2 and asserts on exit that all lookups succeeded."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client
        self._keys = b"".join(flow(number).key for number in range(0, FLOWS, 40))
        self.asked = 0
        self.missed = 0

    def run(self) -> None:
        while not self._stop.is_set():
            found = self._client.flows.get_many(self._keys, stale=True).found
            self.asked += len(found)
            self.missed += int((~found).sum())

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        assert self.asked
        assert self.missed == 0, f"{self.missed} of {self.asked} lookups of live flows found nothing"


def wait_syncing(datacenters: Datacenters) -> None:
    datacenters["dc2"].wait_until(lambda: datacenters.links("dc2")["dc1"]["state"] == "syncing", "the full sync has started")


def test_live_flows_are_found_while_the_whole_table_comes_and_when_that_breaks_off(datacenters: Datacenters) -> None:
    home, there = datacenters.clients("dc1"), datacenters.clients("dc2")
    with Finder(there):
        assert rest(datacenters["dc2"], 1, "POST", "/v1/links/dc1/resync", {}).status == 200
        wait_syncing(datacenters)
        home.flows.put(flow(0, 7))
        home.flows.delete([flow(1).original])
        datacenters.cut("dc1", "dc2")
        home.flows.delete([flow(2).original])
        home.flows.put(flow(FLOWS))
        datacenters["dc2"].wait_until(lambda: datacenters.links("dc2")["dc1"]["state"] == "down", "the sync is interrupted")
        assert there.flows.count().flows in (FLOWS, FLOWS - 1)
        datacenters.mend()
        datacenters.wait_links()
        home.flows.put(flow(3, 7), until=APPLIED)
    # Flows that the full sync did not include are deleted afterward, in small batches.
    datacenters["dc2"].wait_until(lambda: there.flows.count().flows == FLOWS - 1, "the deleted flows are removed from dc2")
    assert table_of(there, "dc1") == table_of(home, "dc1")


def test_who_was_away_for_longer_than_anybody_remembers_gets_what_changed_once(datacenters: Datacenters) -> None:
    """The source restarts during the partition and loses its in-memory history. It still sends only the changed flows,
    once each."""
    home, there = datacenters.clients("dc1"), datacenters.clients("dc2")
    before = datacenters.links("dc2")["dc1"]
    datacenters.cut("dc1", "dc2")
    home.flows.put([flow(12, 8, life_s=0.5), flow(FLOWS + 3)])
    home.flows.delete([flow(13).original, flow(11).original])
    for packets in range(100):
        home.flows.put(flow(10, packets))
    datacenters["dc1"].wait_until(lambda: home.flows.get(flow(12)) is None, "the flow with the shortened TTL expires")
    assert rest(datacenters["dc1"], 1, "POST", "/v1/admin/snapshot", {}).status == 200
    datacenters["dc1"].kill(1)
    datacenters["dc1"].start(1)
    with Finder(there):
        datacenters.mend()
        datacenters.wait_links()
        home.flows.put(flow(4, 9), until=APPLIED)
    assert "starting incremental sync of dc1 after index" in datacenters["dc2"].nodes[1].log.read_text()
    datacenters["dc2"].wait_until(lambda: there.flows.get(flow(12)) is None, "the flow also expires in dc2")
    assert table_of(there, "dc1") == table_of(home, "dc1")
    after = datacenters.links("dc2")["dc1"]
    assert after["fullSyncsTotal"] == before["fullSyncsTotal"]
    assert int(after["bytesTotal"]) - int(before["bytesTotal"]) < 10_000


def set_flows_max(datacenters: Datacenters, most: int) -> None:
    there = datacenters["dc2"]
    there.options["flows"] = {"max": most}
    there.write_config(there.config)
    os.kill(there.pid(1), signal.SIGHUP)


def test_a_slow_and_a_full_importer_delay_nobody_at_the_source(datacenters: Datacenters) -> None:
    home, there = datacenters.clients("dc1"), datacenters["dc2"]
    assert rest(there, 1, "POST", "/v1/links/dc1/resync", {}).status == 200
    wait_syncing(datacenters)
    home.flows.put(flow(5, 1))
    assert datacenters.links("dc2")["dc1"]["state"] == "syncing", "a write must not wait for the full sync of dc2"
    datacenters.wait_links()
    set_flows_max(datacenters, FLOWS // 2)
    there.wait_until(lambda: "flows.max" in str(there.status(1)["alarms"]), "dc2 has applied its new limit")
    home.flows.put(flow(FLOWS + 7))
    there.wait_until(lambda: "out of capacity" in datacenters.links("dc2")["dc1"]["problem"], "dc2 skips new flows")
    for packets in range(100):
        home.flows.put(flow(5, packets))
    assert "out of capacity" in datacenters.links("dc2")["dc1"]["problem"]
    set_flows_max(datacenters, 10 * FLOWS)
    datacenters.wait_links()
    home.flows.delete([flow(FLOWS + 7)])
    home.flows.put(flow(5), until=APPLIED)


def test_a_source_that_begins_empty_deletes_nothing(datacenters: Datacenters) -> None:
    """The source accepts writes while it cannot fetch its lost flows from dc2, which must not treat them as deleted.
    The source recovers them when the partition heals."""
    home, there = datacenters["dc1"], datacenters.clients("dc2")
    count = there.flows.count().flows
    home.kill(1)
    home.wipe(1)
    datacenters.cut_way("dc1", "dc2")
    with Finder(there):
        home.start(1)
        datacenters.clients("dc1").flows.put([flow(0, 9), flow(FLOWS + 1)])
        time.sleep(WHILE_S)
        assert there.flows.count().flows >= count
        datacenters.mend()
        datacenters.wait_links()
        datacenters.clients("dc1").flows.put(flow(FLOWS + 2), until=APPLIED)
    table = table_of(there, "dc1")
    assert len(table) == count + 2
    assert table[flow(0).key.hex()].packets_original == 9
    assert table == table_of(datacenters.clients("dc1"), "dc1")
