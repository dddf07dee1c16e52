"""Tests replication in both directions between datacenters of the previous release and of this version."""

import itertools
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from typing import Final

import pytest

from rocinante import __version__
from rocinante.flows import FlowRecord
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.integration.links.sites import (
    TIMERS,
    flow_versions,
    make_records,
    make_tuples,
    start_cluster,
    visible_flows,
    wait_converged,
    wait_equal,
    wait_link,
)
from tests.support.datacenters import Datacenters
from tests.support.link_data import WEB_TABLE, make_flow, make_stick_entry, read_shared_keys, read_stick_table
from tests.support.node_versions import finalize_upgrade, select_version

pytestmark = pytest.mark.slow

OLD, NEW = "dc1", "dc2"
DIRECTIONS: Final = tuple(itertools.permutations((OLD, NEW)))


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Datacenters]:
    """Starts one old and one new site, each of which verifies its replica."""
    with Datacenters(tmp_path, nodes=1, timers=TIMERS, links={"keys": ["shared/"], "verifySeconds": 1}) as sites:
        select_version(sites[OLD], 1, extract_release(PREVIOUS_RELEASE))
        sites.start()
        sites[NEW].wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        sites.wait_links()
        wait_equal(lambda: sites.links(NEW)[OLD]["version"].startswith(PREVIOUS_RELEASE), True, "the old version")
        wait_link(sites, OLD, NEW, version=__version__)
        yield sites


def populate(sites: Datacenters) -> dict[int, int]:
    """Writes flows and a key at each site, deletes some of the flows, and returns the remaining flows."""
    for first, (source, subscriber) in zip((0, 1_000), DIRECTIONS, strict=True):
        client = sites.clients(source)
        client.kv.put(f"shared/{source}", source)
        client.flows.put(make_records(flow_versions(range(first, first + 200))))
        client.flows.delete(make_tuples(range(first + 150, first + 200)))
        client.flows.put(make_flow(first), until=f"applied:{subscriber}")
    return flow_versions([*range(150), *range(1_000, 1_150)])


def assert_replicating(sites: Datacenters, flows: dict[int, int]) -> None:
    """Asserts that both sites have the data from `populate`, and that new writes replicate in both directions."""
    wait_converged(sites, flows)
    values = {f"shared/{name}".encode(): name.encode() for name in sites}
    wait_equal(lambda: [read_shared_keys(sites.clients(name)) for name in sites], [values] * 2, "keys")
    for name, other in DIRECTIONS:
        wait_link(sites, name, other, state="live", outState="live")
    for number, (source, subscriber) in enumerate(DIRECTIONS, 5_000):
        sites.clients(source).flows.put(make_flow(number), until=f"applied:{subscriber}")
        flows = flows | {number: 1}
        assert visible_flows(sites.clients(subscriber)) == flows
    assert sites.links(NEW)[OLD]["mismatchesTotal"] == 0
    assert sites.links(OLD)[NEW]["mismatchesTotal"] == 0


@pytest.mark.parametrize(("source", "subscriber"), DIRECTIONS, ids=["old-to-new", "new-to-old"])
def test_cross_version_link_replicates_flows_keys_and_stick_tables(
    sites: Datacenters, source: str, subscriber: str
) -> None:
    source_client, subscriber_client = sites.clients(source), sites.clients(subscriber)
    source_client.flows.put(make_records(flow_versions(range(100))), until=f"applied:{subscriber}")
    assert visible_flows(subscriber_client) == flow_versions(range(100))

    source_client.flows.delete(make_tuples(range(10)))
    source_client.flows.put(make_records(flow_versions(range(10, 20), 2)), until=f"applied:{subscriber}")
    assert visible_flows(subscriber_client) == flow_versions(range(10, 20), 2) | flow_versions(range(20, 100))

    # The subscriber takes over some flows, deletes some of them, and the source takes others back.
    subscriber_client.flows.put(make_records(flow_versions(range(20, 50), 3)), until=f"applied:{source}")
    subscriber_client.flows.delete(make_tuples(range(20, 30)))
    source_client.flows.put(make_records(flow_versions(range(40, 50), 4)), until=f"applied:{subscriber}")
    flows = flow_versions(range(10, 20), 2) | flow_versions(range(30, 40), 3) | flow_versions(range(40, 50), 4)
    flows |= flow_versions(range(50, 100))
    wait_converged(sites, flows)

    sites.partition(source, subscriber)
    source_client.flows.delete(make_tuples(range(90, 100)))
    source_client.flows.put(make_records(flow_versions(range(100, 200))))
    source_client.kv.put("shared/kept", "1")
    source_client.kv.put("shared/deleted", "1")
    source_client.sticks.put(WEB_TABLE, [make_stick_entry(1, "s1")])
    sites.heal()
    flows = {number: version for number, version in flows.items() if number < 90} | flow_versions(range(100, 200))
    wait_converged(sites, flows)
    wait_equal(lambda: read_shared_keys(subscriber_client), {b"shared/kept": b"1", b"shared/deleted": b"1"}, "keys")
    source_client.kv.delete("shared/deleted")
    subscriber_client.kv.put("shared/kept", "2")
    wait_equal(
        lambda: [read_shared_keys(source_client), read_shared_keys(subscriber_client)],
        [{b"shared/kept": b"2"}] * 2,
        "keys",
    )
    wait_equal(
        lambda: list(read_stick_table(subscriber_client).values()), [make_stick_entry(1, "s1").data], "stick entries"
    )

    # The new version can delete a flow regardless of which site wrote it.
    assert sites.clients(NEW).flows.delete(make_tuples(range(150, 200))).deleted == 50
    wait_converged(sites, {number: version for number, version in flows.items() if number < 150})
    assert sites.links(NEW)[OLD]["mismatchesTotal"] == 0


@pytest.mark.parametrize("lost", [OLD, NEW], ids=["old", "new"])
def test_wiped_datacenter_recovers_from_peer_on_other_version(sites: Datacenters, lost: str) -> None:
    flows = populate(sites)
    sites[lost].kill(1)
    sites[lost].wipe(1)
    start_cluster(sites[lost])
    assert_replicating(sites, flows)


def test_upgraded_site_keeps_flows_and_resumes_links(sites: Datacenters) -> None:
    flows = populate(sites)
    assert sites[OLD].stop(1) == 0
    sites.clients(NEW).flows.delete(make_tuples([1_000]))
    sites.clients(NEW).flows.put(make_flow(1, 2))
    del flows[1_000]
    select_version(sites[OLD], 1, None)
    start_cluster(sites[OLD])
    finalize_upgrade(sites[OLD])
    wait_link(sites, NEW, OLD, version=__version__)
    wait_equal(lambda: sites.links(NEW)[OLD]["verificationsTotal"] > 0, True, "the upgraded site is verified")
    assert_replicating(sites, flows | {1: 2})


def test_renewals_cross_versions_and_new_ones_lose_to_moves(sites: Datacenters) -> None:
    flows = {name: sites.clients(name).flows for name in sites}
    tuples = make_tuples(range(2))

    def read(field: str) -> list[list[object]]:
        entries = [flows[name].get_many(tuples).entries() for name in sites]
        return [[entry and attrgetter(field)(entry) for entry in found] for found in entries]

    for flow, (owner, other) in zip(tuples, DIRECTIONS, strict=True):
        flows[owner].put(FlowRecord(flow, backend="10.0.0.1:1"), ttl=5, until=f"applied:{other}")
        assert flows[other].renew(flow, 600).applied
    wait_equal(lambda: read("origin"), [[NEW, OLD]] * 2, "the renewed records")

    sites.partition(OLD, NEW)
    for flow in tuples:
        assert flows[OLD].put(FlowRecord(flow, backend="10.0.0.2:2"), if_backend="10.0.0.1:1").applied
        assert flows[NEW].renew(flow, 900).applied
    sites.heal()
    flows[NEW].put(make_flow(9))
    wait_equal(lambda: flows[OLD].get(make_flow(9).original) is not None, True, "the renewals have arrived")
    wait_equal(lambda: read("record.backend.port"), [[2, 2]] * 2, "the moves")
    assert [sites.links(name)[other]["mismatchesTotal"] for name, other in DIRECTIONS] == [0, 0]


def test_leased_keys_and_stick_clears_cross_versions(sites: Datacenters) -> None:
    clients = {name: sites.clients(name) for name in sites}

    def count_stick_entries() -> list[int]:
        return [len(read_stick_table(client)) for client in clients.values()]

    for source, subscriber in DIRECTIONS:
        clients[source].kv.put(f"shared/{source}", "1", ttl=600)
        clients[source].sticks.put(WEB_TABLE, [make_stick_entry(1, "s1")])
        wait_equal(count_stick_entries, [1, 1], "the stick entry")
        assert clients[subscriber].kv.get(f"shared/{source}") is not None
        clients[subscriber].sticks.clear(WEB_TABLE.name, everything=True)
        wait_equal(count_stick_entries, [0, 0], "the clear")
    for name, client in clients.items():
        client.kv.put(f"shared/{name}", "2", ttl=2)
    wait_equal(lambda: [read_shared_keys(client) for client in clients.values()], [{}, {}], "the expiries")
    assert [sites.links(name)[other]["refusedTotal"] for name, other in DIRECTIONS] == [0, 0]
