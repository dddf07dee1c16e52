"""Flows while their datacenter sends its whole table, stops in the middle of it, or has none."""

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
"""Their table comes in several parts, …"""
BYTES_PER_SECOND = 700_000
"""… and takes some seconds."""
WHILE_S = 3.0
"""For what does not happen."""


@pytest.fixture(scope="module")
def datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    """dc1 has flows, and dc2 has them too."""
    slow = {"dc2": {"links": {"bytesPerSecond": BYTES_PER_SECOND}}}
    with Datacenters(tmp_path_factory.mktemp("table"), nodes=1, own=slow) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        datacenters.clients("dc1").flows.put([flow(number) for number in range(FLOWS)], until=APPLIED)
        yield datacenters


class Finder(Beside):
    """Looks flows up in dc2, all the time, each of which must be there."""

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
        assert self.missed == 0, f"{self.missed} of {self.asked} look-ups of live flows found nothing"


def wait_syncing(datacenters: Datacenters) -> None:
    datacenters["dc2"].wait_until(lambda: datacenters.links("dc2")["dc1"]["state"] == "syncing", "the table is coming")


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
        datacenters["dc2"].wait_until(lambda: datacenters.links("dc2")["dc1"]["state"] == "down", "it breaks off")
        assert there.flows.count().flows in (FLOWS, FLOWS - 1)
        datacenters.mend()
        datacenters.wait_links()
        home.flows.put(flow(3, 7), until=APPLIED)
    # Flows that are not in the table are deleted after it, a few at a time.
    datacenters["dc2"].wait_until(lambda: there.flows.count().flows == FLOWS - 1, "the deleted flows go")
    assert table_of(there, "dc1") == table_of(home, "dc1")


def test_who_was_away_for_longer_than_anybody_remembers_gets_what_changed_once(datacenters: Datacenters) -> None:
    """The source has restarted meanwhile, and its history begins anew."""
    home, there = datacenters.clients("dc1"), datacenters.clients("dc2")
    before = datacenters.links("dc2")["dc1"]
    datacenters.cut("dc1", "dc2")
    home.flows.put([flow(12, 8, life_s=0.5), flow(FLOWS + 3)])
    home.flows.delete([flow(13).original, flow(11).original])
    for packets in range(100):
        home.flows.put(flow(10, packets))
    datacenters["dc1"].wait_until(lambda: home.flows.get(flow(12)) is None, "a flow ends earlier than it would have")
    assert rest(datacenters["dc1"], 1, "POST", "/v1/admin/snapshot", {}).status == 200
    datacenters["dc1"].kill(1)
    datacenters["dc1"].start(1)
    with Finder(there):
        datacenters.mend()
        datacenters.wait_links()
        home.flows.put(flow(4, 9), until=APPLIED)
    assert "receiving the changes of dc1 since" in datacenters["dc2"].nodes[1].log.read_text()
    datacenters["dc2"].wait_until(lambda: there.flows.get(flow(12)) is None, "it ends there, too")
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
    assert datacenters.links("dc2")["dc1"]["state"] == "syncing", "a write does not wait until dc2 has the table"
    datacenters.wait_links()
    set_flows_max(datacenters, FLOWS // 2)
    there.wait_until(lambda: "flows.max" in str(there.status(1)["alarms"]), "dc2 knows its new bound")
    home.flows.put(flow(FLOWS + 7))
    there.wait_until(lambda: "no room" in datacenters.links("dc2")["dc1"]["problem"], "dc2 takes nothing more")
    for packets in range(100):
        home.flows.put(flow(5, packets))
    assert "no room" in datacenters.links("dc2")["dc1"]["problem"]
    set_flows_max(datacenters, 10 * FLOWS)
    datacenters.wait_links()
    home.flows.delete([flow(FLOWS + 7)])
    home.flows.put(flow(5), until=APPLIED)


def test_a_source_that_begins_empty_deletes_nothing(datacenters: Datacenters) -> None:
    """It cannot ask the other side what it had, and takes writes: nothing that it lost is taken for deleted. Once it
    can ask it has everything again."""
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
