"""Tests of flow replication while the link between two datacenters is partitioned or stalled, and after it heals."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from rocinante.client import Client, EventKind
from rocinante.errors import NotApplied
from rocinante.flows import FlowRecord
from rocinante.flows.columnar import is_packed
from rocinante.tools.bench.flows import FlowPlan, fresh
from tests.integration.links.traffic import APPLIED, id_of, read
from tests.support.datacenters import Datacenters, table_of
from tests.support.link_data import flow

UPDATES = 100
LIFE_S = 3.0


def mend(datacenters: Datacenters) -> None:
    """Heals the partition and waits until dc1 reports that replication to dc2 is live."""
    datacenters.mend()
    datacenters.wait_links()
    datacenters["dc1"].wait_until(lambda: datacenters.links("dc1")["dc2"]["outState"] == "live", "dc2 replicates from dc1")


@pytest.fixture(scope="module")
def datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    with Datacenters(tmp_path_factory.mktemp("cut"), nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        yield datacenters


@pytest.fixture(autouse=True)
def mended(datacenters: Datacenters) -> None:
    mend(datacenters)


@pytest.fixture
def home(datacenters: Datacenters) -> Client:
    return datacenters.clients("dc1")


@pytest.fixture
def there(datacenters: Datacenters) -> Client:
    return datacenters.clients("dc2")


def test_what_changed_while_the_link_was_cut_is_there_once_it_is_mended(
    datacenters: Datacenters, home: Client, there: Client
) -> None:
    """Deleted flows stay deleted, new flows arrive, a frequently updated flow is sent once, and no other flow
    changes."""
    home.flows.put([flow(number) for number in range(100)], until=APPLIED)
    before = there.cluster.status().applied
    datacenters.cut("dc1", "dc2")
    home.flows.delete([flow(1).original, flow(2).original])
    for packets in range(2, UPDATES + 2):
        home.flows.put(flow(3, packets))
    home.flows.put(flow(100))
    mend(datacenters)
    home.flows.put(flow(101), until=APPLIED)
    with there.flows.watch(from_index=before) as changes:
        seen = read(changes, 101)
    assert table_of(there, "dc1") == table_of(home, "dc1")
    assert set(seen) == {id_of(number) for number in (1, 2, 3, 100, 101)}
    assert [seen[id_of(number)][-1][0] for number in (1, 2)] == [EventKind.DELETE] * 2
    assert seen[id_of(3)] == [(EventKind.PUT, UPDATES + 1)]


def test_the_last_write_of_a_flow_counts_in_both_datacenters(home: Client, there: Client) -> None:
    """The application sets no timestamps."""
    name = "tcp 192.0.2.1:41234 > 198.51.100.7:443"
    for number, client in enumerate((home, there, home, there), start=1):
        until = APPLIED if client is home else "applied:dc1"
        client.flows.put(FlowRecord(name, backend=f"10.0.0.{number}:80"), until=until)
        found = [each.flows.get(name) for each in (home, there)]
        assert [str(entry and entry.backend) for entry in found] == [f"10.0.0.{number}:80"] * 2


def test_large_batches_that_were_written_while_the_link_was_cut_arrive(
    datacenters: Datacenters, home: Client, there: Client
) -> None:
    """The batches are packed, as the flow writer sends them. If a flow is in several batches, its last record wins."""
    pattern = fresh(FlowPlan(batch=3_000)).pattern()
    datacenters.cut("dc1", "dc2")
    for turn in range(3):
        batch = pattern.made(turn * 2_000, request=False).stamped(turn)
        assert is_packed(batch)
        home.flows.put(batch)
    mend(datacenters)
    home.flows.put(flow(600), until=APPLIED)
    table = table_of(there, "dc1")
    assert len(table) >= 7_000
    assert table == table_of(home, "dc1")


def test_who_waits_for_the_other_side_of_a_cut_link_is_told_at_once(
    datacenters: Datacenters, home: Client, there: Client
) -> None:
    datacenters.cut("dc1", "dc2")
    datacenters["dc1"].wait_until(lambda: datacenters.links("dc1")["dc2"]["outState"] != "live", "dc1 detects the partition")
    with pytest.raises(NotApplied, match=r"^committed at log index .*dc2.*the link to dc2 is down"):
        home.flows.put(flow(200), until=APPLIED, timeout_s=3600)  # a client that waited would block for an hour
    assert home.flows.get(flow(200)) is not None
    assert there.flows.get(flow(200)) is None
    mend(datacenters)
    home.flows.put(flow(201), until=APPLIED)
    assert there.flows.get(flow(200)) is not None


def test_a_link_that_is_behind_ends_no_flow_that_lives(datacenters: Datacenters, home: Client, there: Client) -> None:
    """The replica has an outdated deadline for a flow that is still active. The flow expires there when it expires at
    its origin."""
    home.flows.put(flow(300, 1, LIFE_S), until=APPLIED)
    datacenters.silence("dc1", "dc2")
    packets, until_s = 1, time.monotonic() + 2 * LIFE_S
    while time.monotonic() < until_s:
        packets += 1
        home.flows.put(flow(300, packets, LIFE_S))
        found = there.flows.get(flow(300))
        assert found is not None
        assert found.record.packets_original == 1
        time.sleep(0.1)
    mend(datacenters)
    home.flows.put([flow(300, packets + 1, LIFE_S), flow(301)], until=APPLIED)
    found = there.flows.get(flow(300))
    assert found is not None
    assert found.record.packets_original == packets + 1
    datacenters["dc2"].wait_until(lambda: there.flows.get(flow(300)) is None, "the flow also expires in dc2")
    assert home.flows.get(flow(300)) is None


def test_a_flow_that_moved_and_went_does_not_come_back_from_where_it_was(
    datacenters: Datacenters, home: Client, there: Client
) -> None:
    """Covers both deletion and expiry in the datacenter that the flow moved to."""
    home.flows.put([flow(500), flow(501)], until=APPLIED)
    there.flows.put([flow(500, 2), flow(501, 2, LIFE_S)], until="applied:dc1")
    there.flows.delete([flow(500).original])
    for client in (home, there):
        for number in (500, 501):
            found = client.flows.get(flow(number))
            while found is not None:
                assert (found.origin, found.record.packets_original) == ("dc2", 2)
                time.sleep(0.05)
                found = client.flows.get(flow(number))
    assert [home.flows.get(flow(number)) for number in (500, 501)] == [None, None]
