"""Tests of flow replication while the link between two datacenters is partitioned or stalled, and after it heals."""

import time
from collections.abc import Iterator

import pytest

from rocinante.client import Client, EventKind
from rocinante.errors import NotApplied
from rocinante.flows.columnar import is_columnar
from rocinante.tools.bench.flows import FlowLoadPlan, with_current_times
from tests.integration.links.traffic import APPLIED_IN_DC2, flow_id, read_events
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow

UPDATE_COUNT = 100
TTL_S = 3.0


def heal_link(datacenters: Datacenters) -> None:
    """Heals the partition and waits until dc1 reports that replication to dc2 is live."""
    datacenters.heal()
    datacenters.wait_links()
    datacenters["dc1"].wait_until(
        lambda: datacenters.links("dc1")["dc2"]["outState"] == "live", "dc2 replicates from dc1"
    )


@pytest.fixture(scope="module")
def datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    with Datacenters(tmp_path_factory.mktemp("cut"), nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        yield datacenters


@pytest.fixture(autouse=True)
def healed_link(datacenters: Datacenters) -> None:
    heal_link(datacenters)


@pytest.fixture
def dc1_client(datacenters: Datacenters) -> Client:
    return datacenters.clients("dc1")


@pytest.fixture
def dc2_client(datacenters: Datacenters) -> Client:
    return datacenters.clients("dc2")


def test_changes_during_partition_arrive_after_heal(
    datacenters: Datacenters, dc1_client: Client, dc2_client: Client
) -> None:
    """Deleted flows stay deleted, new flows arrive, a frequently updated flow is sent once, and no other flow
    changes."""
    dc1_client.flows.put([make_flow(number) for number in range(100)], until=APPLIED_IN_DC2)
    before = dc2_client.cluster.status().applied
    datacenters.partition("dc1", "dc2")
    dc1_client.flows.delete([make_flow(1).original, make_flow(2).original])
    for packets in range(2, UPDATE_COUNT + 2):
        dc1_client.flows.put(make_flow(3, packets))
    dc1_client.flows.put(make_flow(100))
    heal_link(datacenters)
    dc1_client.flows.put(make_flow(101), until=APPLIED_IN_DC2)
    with dc2_client.flows.watch(from_index=before) as changes:
        events = read_events(changes, 101)
    assert list_origin_flows(dc2_client, "dc1") == list_origin_flows(dc1_client, "dc1")
    assert set(events) == {flow_id(number) for number in (1, 2, 3, 100, 101)}
    assert [events[flow_id(number)][-1][0] for number in (1, 2)] == [EventKind.DELETE] * 2
    assert events[flow_id(3)] == [(EventKind.PUT, UPDATE_COUNT + 1)]


def test_large_batches_arrive_after_partition(datacenters: Datacenters, dc1_client: Client, dc2_client: Client) -> None:
    """The batches are packed, as the flow writer sends them. If a flow is in several batches, its last record wins."""
    generator = with_current_times(FlowLoadPlan(batch=3_000)).create_batch_generator()
    datacenters.partition("dc1", "dc2")
    for iteration in range(3):
        batch = generator.build_template(iteration * 2_000, request=False).with_write_marker(iteration)
        assert is_columnar(batch)
        dc1_client.flows.put(batch)
    heal_link(datacenters)
    dc1_client.flows.put(make_flow(600), until=APPLIED_IN_DC2)
    table = list_origin_flows(dc2_client, "dc1")
    assert len(table) >= 7_000
    assert table == list_origin_flows(dc1_client, "dc1")


def test_remote_barrier_fails_fast_during_partition(
    datacenters: Datacenters, dc1_client: Client, dc2_client: Client
) -> None:
    datacenters.partition("dc1", "dc2")
    datacenters["dc1"].wait_until(
        lambda: datacenters.links("dc1")["dc2"]["outState"] != "live", "dc1 detects the partition"
    )
    with pytest.raises(NotApplied, match=r"^committed at log index .*dc2.*the link to dc2 is down"):
        # A client that waited would block for an hour.
        dc1_client.flows.put(make_flow(200), until=APPLIED_IN_DC2, timeout_s=3600)
    assert dc1_client.flows.get(make_flow(200)) is not None
    assert dc2_client.flows.get(make_flow(200)) is None
    heal_link(datacenters)
    dc1_client.flows.put(make_flow(201), until=APPLIED_IN_DC2)
    assert dc2_client.flows.get(make_flow(200)) is not None


def test_stalled_link_does_not_expire_live_flows(
    datacenters: Datacenters, dc1_client: Client, dc2_client: Client
) -> None:
    """The replica has an outdated deadline for a flow that is still active. The flow expires there when it expires at
    its origin."""
    dc1_client.flows.put(make_flow(300, 1, TTL_S), until=APPLIED_IN_DC2)
    datacenters.stall("dc1", "dc2")
    packets, until_s = 1, time.monotonic() + 2 * TTL_S
    while time.monotonic() < until_s:
        packets += 1
        dc1_client.flows.put(make_flow(300, packets, TTL_S))
        entry = dc2_client.flows.get(make_flow(300))
        assert entry is not None
        assert entry.record.packets_original == 1
        time.sleep(0.1)
    heal_link(datacenters)
    dc1_client.flows.put([make_flow(300, packets + 1, TTL_S), make_flow(301)], until=APPLIED_IN_DC2)
    entry = dc2_client.flows.get(make_flow(300))
    assert entry is not None
    assert entry.record.packets_original == packets + 1
    datacenters["dc2"].wait_until(lambda: dc2_client.flows.get(make_flow(300)) is None, "the flow also expires in dc2")
    assert dc1_client.flows.get(make_flow(300)) is None


def test_flow_moved_between_datacenters_stays_deleted_or_expired(
    datacenters: Datacenters, dc1_client: Client, dc2_client: Client
) -> None:
    """Covers both deletion and expiry in the datacenter that the flow moved to."""
    dc1_client.flows.put([make_flow(500), make_flow(501)], until=APPLIED_IN_DC2)
    dc2_client.flows.put([make_flow(500, 2), make_flow(501, 2, TTL_S)], until="applied:dc1")
    dc2_client.flows.delete([make_flow(500).original])
    for client in (dc1_client, dc2_client):
        for number in (500, 501):
            entry = client.flows.get(make_flow(number))
            while entry is not None:
                assert (entry.origin, entry.record.packets_original) == ("dc2", 2)
                time.sleep(0.05)
                entry = client.flows.get(make_flow(number))
    assert [dc1_client.flows.get(make_flow(number)) for number in (500, 501)] == [None, None]
