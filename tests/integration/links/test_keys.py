"""Tests of key replication between two real clusters, which all tests in this file share."""

from collections.abc import Iterator

import pytest

from rocinante.client import Client, EventKind
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import make_flow
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def linked_pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    overrides = {"dc1": {"links": {"keys": ["shared/", "only1/"]}}, "dc2": {"links": {"keys": "shared/*"}}}
    with Datacenters(tmp_path_factory.mktemp("keys"), nodes=1, own=overrides) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        wait_until(lambda: datacenters.links("dc1")["dc2"]["keysApart"])
        yield datacenters


def get_value(client: Client, key: str) -> bytes | None:
    item = client.kv.get(key)
    return None if item is None else item.value


def test_only_shared_prefixes_replicate_in_both_directions(linked_pair: Datacenters) -> None:
    dc1, dc2 = linked_pair.clients("dc1"), linked_pair.clients("dc2")
    dc1.kv.put("only1/a", "1")
    dc1.kv.put("elsewhere", "1")
    revision = dc2.kv.put("elsewhere", "2").revision
    with dc2.kv.watch("shared/", prefix=True, from_revision=revision) as watch:
        dc1.kv.put("shared/a", "1")
        event = next(watch)
        assert (event.kind, event.item.key, event.item.value) == (EventKind.PUT, b"shared/a", b"1")
        dc2.kv.put("shared/a", "2")
        wait_until(lambda: get_value(dc1, "shared/a") == b"2")
        dc1.kv.delete("shared/a")
        assert next(watch).item.value == b"2"
        assert next(watch).kind is EventKind.DELETE
    assert get_value(dc2, "only1/a") is None
    assert (get_value(dc1, "elsewhere"), get_value(dc2, "elsewhere")) == (b"1", b"2")
    assert "'only1/' only here" in linked_pair.links("dc1")["dc2"]["keysApart"]


def test_concurrent_writes_are_listed_as_conflicts(linked_pair: Datacenters) -> None:
    dc1, dc2 = linked_pair.clients("dc1"), linked_pair.clients("dc2")
    dc1.kv.put("shared/c", "0")
    dc1.kv.put("shared/gone", "0")
    wait_until(lambda: get_value(dc2, "shared/gone") == b"0")
    linked_pair.partition("dc1", "dc2")
    try:
        dc1.kv.put("shared/c", "one")
        dc2.kv.delete("shared/gone")
        dc2.kv.put("shared/c", "two")
    finally:
        linked_pair.heal()
    wait_until(lambda: dc1.link_conflicts().total == dc2.link_conflicts().total == 1)
    wait_until(lambda: get_value(dc1, "shared/gone") is None)
    assert get_value(dc1, "shared/c") == get_value(dc2, "shared/c")
    for client in (dc1, dc2):
        (conflict,) = client.link_conflicts().conflicts
        sides = {(side.datacenter, side.value) for side in (conflict.won, conflict.lost)}
        assert (conflict.key, sides) == (b"shared/c", {("dc1", b"one"), ("dc2", b"two")})
        assert conflict.won.value == get_value(client, "shared/c")
    wait_until(lambda: linked_pair.links("dc1")["dc2"]["conflictsTotal"] == 1)


def count_bulk_keys(client: Client) -> int:
    return client.kv.range("shared/many/", prefix=True, count_only=True).count


def test_bulk_deletion_replicates_despite_node_crash(linked_pair: Datacenters) -> None:
    dc1, dc2 = linked_pair.clients("dc1"), linked_pair.clients("dc2")
    key_count = constants.LINK_BULK_KEYS + 1000
    for first in range(0, key_count, 100):
        txn = rpc_pb2.TxnRequest()
        for number in range(first, min(first + 100, key_count)):
            txn.success.add().request_put.key = b"shared/many/%d" % number
        linked_pair["dc1"].call(1, "/etcdserverpb.KV/Txn", txn, rpc_pb2.TxnResponse)
    wait_until(lambda: count_bulk_keys(dc2) == key_count)
    dc1.kv.put("shared/beside", "1")
    assert dc1.kv.delete("shared/many/", prefix=True).deleted == key_count
    linked_pair["dc1"].kill(1)
    linked_pair["dc1"].start()
    linked_pair["dc1"].wait_leader()
    wait_until(lambda: count_bulk_keys(dc2) == 0)
    assert count_bulk_keys(dc1) == 0
    assert get_value(dc2, "shared/beside") == b"1"


def test_wiped_datacenter_recovers_keys_and_flows(linked_pair: Datacenters) -> None:
    """The other datacenter keeps them, because data that was lost must not be treated as deleted."""
    dc1, dc2 = linked_pair.clients("dc1"), linked_pair.clients("dc2")
    dc1.kv.put("shared/kept", "1")
    dc1.flows.put([make_flow(number) for number in range(3000)])
    dc2.flows.put(make_flow(5000))
    wait_until(lambda: get_value(dc2, "shared/kept") == b"1")
    wait_until(lambda: len(list_origin_flows(dc2, "dc1")) == 3000)
    linked_pair["dc1"].kill(1)
    linked_pair["dc1"].wipe(1)
    linked_pair["dc1"].start()
    linked_pair["dc1"].wait_leader()
    wait_until(lambda: get_value(dc1, "shared/kept") == b"1")
    wait_until(lambda: [len(list_origin_flows(dc1, origin)) for origin in ("dc1", "dc2")] == [3000, 1])
    assert get_value(dc2, "shared/kept") == b"1"
    assert len(list_origin_flows(dc2, "dc1")) == 3000
    assert get_value(dc1, "only1/a") is None
