"""Tests of replicated flows during an interrupted full sync, and when the source has lost its history."""

import os
import signal
from collections.abc import Iterator

import pytest

from rocinante.client import Client
from tests.integration.links.traffic import APPLIED_IN_DC2, BackgroundWorker
from tests.integration.node.helpers import send_rest
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow

FLOW_COUNT = 24_000
"""Enough flows that a full sync needs several messages."""
BYTES_PER_SECOND = 700_000
"""A rate limit at which a full sync takes several seconds."""


@pytest.fixture(scope="module")
def datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    """Two linked datacenters, where dc2 has replicated the flows of dc1."""
    rate_limited = {"dc2": {"links": {"bytesPerSecond": BYTES_PER_SECOND}}}
    with Datacenters(tmp_path_factory.mktemp("table"), nodes=1, own=rate_limited) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        datacenters.clients("dc1").flows.put([make_flow(number) for number in range(FLOW_COUNT)], until=APPLIED_IN_DC2)
        yield datacenters


class LookupChecker(BackgroundWorker):
    """Continuously looks up flows in dc2 and asserts on exit that all lookups succeeded."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client
        self._keys = b"".join(make_flow(number).key for number in range(0, FLOW_COUNT, 40))
        self.lookups = 0
        self.misses = 0

    def run(self) -> None:
        while not self._stop.is_set():
            found = self._client.flows.get_many(self._keys, stale=True).found
            self.lookups += len(found)
            self.misses += int((~found).sum())

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        assert self.lookups
        assert self.misses == 0, f"{self.misses} of {self.lookups} lookups of live flows found nothing"


def wait_syncing(datacenters: Datacenters) -> None:
    datacenters["dc2"].wait_until(
        lambda: datacenters.links("dc2")["dc1"]["state"] == "syncing", "the full sync has started"
    )


def test_flows_stay_visible_during_interrupted_full_sync(datacenters: Datacenters) -> None:
    dc1, dc2 = datacenters.clients("dc1"), datacenters.clients("dc2")
    with LookupChecker(dc2):
        assert send_rest(datacenters["dc2"], 1, "POST", "/v1/links/dc1/resync", {}).status == 200
        wait_syncing(datacenters)
        dc1.flows.put(make_flow(0, 7))
        dc1.flows.delete([make_flow(1).original])
        datacenters.partition("dc1", "dc2")
        dc1.flows.delete([make_flow(2).original])
        dc1.flows.put(make_flow(FLOW_COUNT))
        datacenters["dc2"].wait_until(
            lambda: datacenters.links("dc2")["dc1"]["state"] == "down", "the sync is interrupted"
        )
        assert dc2.flows.count().flows in (FLOW_COUNT, FLOW_COUNT - 1)
        datacenters.heal()
        datacenters.wait_links()
        dc1.flows.put(make_flow(3, 7), until=APPLIED_IN_DC2)
    # Flows that the full sync did not include are deleted afterward, in small batches.
    datacenters["dc2"].wait_until(
        lambda: dc2.flows.count().flows == FLOW_COUNT - 1, "the deleted flows are removed from dc2"
    )
    assert list_origin_flows(dc2, "dc1") == list_origin_flows(dc1, "dc1")


def test_incremental_sync_after_source_history_loss(datacenters: Datacenters) -> None:
    """The source restarts during the partition and loses its in-memory history. It still sends only the changed flows,
    once each."""
    dc1, dc2 = datacenters.clients("dc1"), datacenters.clients("dc2")
    before = datacenters.links("dc2")["dc1"]
    datacenters.partition("dc1", "dc2")
    dc1.flows.put([make_flow(12, 8, ttl_s=0.5), make_flow(FLOW_COUNT + 3)])
    dc1.flows.delete([make_flow(13).original, make_flow(11).original])
    for packets in range(100):
        dc1.flows.put(make_flow(10, packets))
    datacenters["dc1"].wait_until(
        lambda: dc1.flows.get(make_flow(12)) is None, "the flow with the shortened TTL expires"
    )
    assert send_rest(datacenters["dc1"], 1, "POST", "/v1/admin/snapshot", {}).status == 200
    datacenters["dc1"].kill(1)
    datacenters["dc1"].start(1)
    with LookupChecker(dc2):
        datacenters.heal()
        datacenters.wait_links()
        dc1.flows.put(make_flow(4, 9), until=APPLIED_IN_DC2)
    assert "starting incremental sync of dc1 after index" in datacenters["dc2"].nodes[1].log.read_text()
    datacenters["dc2"].wait_until(lambda: dc2.flows.get(make_flow(12)) is None, "the flow also expires in dc2")
    assert list_origin_flows(dc2, "dc1") == list_origin_flows(dc1, "dc1")
    after = datacenters.links("dc2")["dc1"]
    assert after["fullSyncsTotal"] == before["fullSyncsTotal"]
    assert int(after["bytesTotal"]) - int(before["bytesTotal"]) < 10_000


def set_flows_max(datacenters: Datacenters, flows_max: int) -> None:
    dc2 = datacenters["dc2"]
    dc2.options["flows"] = {"max": flows_max}
    dc2.write_config(dc2.config)
    os.kill(dc2.pid(1), signal.SIGHUP)


def test_slow_or_full_subscriber_never_blocks_source(datacenters: Datacenters) -> None:
    dc1, dc2 = datacenters.clients("dc1"), datacenters["dc2"]
    assert send_rest(dc2, 1, "POST", "/v1/links/dc1/resync", {}).status == 200
    wait_syncing(datacenters)
    dc1.flows.put(make_flow(5, 1))
    assert datacenters.links("dc2")["dc1"]["state"] == "syncing", "a write must not wait for the full sync of dc2"
    datacenters.wait_links()
    set_flows_max(datacenters, FLOW_COUNT // 2)
    dc2.wait_until(lambda: "flows.max" in str(dc2.status(1)["alarms"]), "dc2 has applied its new limit")
    dc1.flows.put(make_flow(FLOW_COUNT + 7))
    dc2.wait_until(lambda: "out of capacity" in datacenters.links("dc2")["dc1"]["problem"], "dc2 skips new flows")
    for packets in range(100):
        dc1.flows.put(make_flow(5, packets))
    assert "out of capacity" in datacenters.links("dc2")["dc1"]["problem"]
    set_flows_max(datacenters, 10 * FLOW_COUNT)
    datacenters.wait_links()
    dc1.flows.delete([make_flow(FLOW_COUNT + 7)])
    dc1.flows.put(make_flow(5), until=APPLIED_IN_DC2)
