"""Tests of key replication between two real clusters, which all tests in this file share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rocinante.client import Client, EventKind
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from tests.support.datacenters import Datacenters, table_of
from tests.support.link_data import flow
from tests.support.polling import wait_until


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    own = {"dc1": {"links": {"keys": ["shared/", "only1/"]}}, "dc2": {"links": {"keys": "shared/*"}}}
    with Datacenters(tmp_path_factory.mktemp("keys"), nodes=1, own=own) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        wait_until(lambda: datacenters.links("dc1")["dc2"]["keysApart"])
        yield datacenters


def value(client: Client, key: str) -> bytes | None:
    found = client.kv.get(key)
    return None if found is None else found.value


def test_keys_travel_both_ways_and_those_that_one_side_names_stay(pair: Datacenters) -> None:
    one, two = pair.clients("dc1"), pair.clients("dc2")
    one.kv.put("only1/a", "1")
    one.kv.put("elsewhere", "1")
    revision = two.kv.put("elsewhere", "2").revision
    with two.kv.watch("shared/", prefix=True, from_revision=revision) as watch:
        one.kv.put("shared/a", "1")
        event = next(watch)
        assert (event.kind, event.item.key, event.item.value) == (EventKind.PUT, b"shared/a", b"1")
        two.kv.put("shared/a", "2")
        wait_until(lambda: value(one, "shared/a") == b"2")
        one.kv.delete("shared/a")
        assert next(watch).item.value == b"2"
        assert next(watch).kind is EventKind.DELETE
    assert value(two, "only1/a") is None
    assert (value(one, "elsewhere"), value(two, "elsewhere")) == (b"1", b"2")
    assert "'only1/' only here" in pair.links("dc1")["dc2"]["keysApart"]


def test_writes_that_did_not_know_of_each_other_are_listed_on_both_sides(pair: Datacenters) -> None:
    one, two = pair.clients("dc1"), pair.clients("dc2")
    one.kv.put("shared/c", "0")
    one.kv.put("shared/gone", "0")
    wait_until(lambda: value(two, "shared/gone") == b"0")
    pair.cut("dc1", "dc2")
    try:
        one.kv.put("shared/c", "one")
        two.kv.delete("shared/gone")
        two.kv.put("shared/c", "two")
    finally:
        pair.mend()
    wait_until(lambda: one.link_conflicts().total == two.link_conflicts().total == 1)
    wait_until(lambda: value(one, "shared/gone") is None)
    assert value(one, "shared/c") == value(two, "shared/c")
    for client in (one, two):
        (conflict,) = client.link_conflicts().conflicts
        sides = {(side.datacenter, side.value) for side in (conflict.won, conflict.lost)}
        assert (conflict.key, sides) == (b"shared/c", {("dc1", b"one"), ("dc2", b"two")})
        assert conflict.won.value == value(client, "shared/c")
    wait_until(lambda: pair.links("dc1")["dc2"]["conflictsTotal"] == 1)


def many(client: Client) -> int:
    return client.kv.range("shared/many/", prefix=True, count_only=True).count


def test_a_large_deletion_arrives_though_its_node_is_killed_in_the_middle(pair: Datacenters) -> None:
    one, two = pair.clients("dc1"), pair.clients("dc2")
    keys = bounds.LINK_BULK_KEYS + 1000
    for first in range(0, keys, 100):
        txn = rpc_pb2.TxnRequest()
        for number in range(first, min(first + 100, keys)):
            txn.success.add().request_put.key = b"shared/many/%d" % number
        pair["dc1"].call(1, "/etcdserverpb.KV/Txn", txn, rpc_pb2.TxnResponse)
    wait_until(lambda: many(two) == keys)
    one.kv.put("shared/beside", "1")
    assert one.kv.delete("shared/many/", prefix=True).deleted == keys
    pair["dc1"].kill(1)
    pair["dc1"].start()
    pair["dc1"].wait_leader()
    wait_until(lambda: many(two) == 0)
    assert many(one) == 0
    assert value(two, "shared/beside") == b"1"


def test_a_datacenter_that_lost_its_disk_gets_its_keys_and_flows_back(pair: Datacenters) -> None:
    """The other datacenter keeps them, because data that was lost must not be treated as deleted."""
    one, two = pair.clients("dc1"), pair.clients("dc2")
    one.kv.put("shared/kept", "1")
    one.flows.put([flow(number) for number in range(3000)])
    two.flows.put(flow(5000))
    wait_until(lambda: value(two, "shared/kept") == b"1")
    wait_until(lambda: len(table_of(two, "dc1")) == 3000)
    pair["dc1"].kill(1)
    pair["dc1"].wipe(1)
    pair["dc1"].start()
    pair["dc1"].wait_leader()
    wait_until(lambda: value(one, "shared/kept") == b"1")
    wait_until(lambda: [len(table_of(one, origin)) for origin in ("dc1", "dc2")] == [3000, 1])
    assert value(two, "shared/kept") == b"1"
    assert len(table_of(two, "dc1")) == 3000
    assert value(one, "only1/a") is None
