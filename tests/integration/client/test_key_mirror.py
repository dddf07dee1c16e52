"""Tests that a key mirror equals the cluster's keys at every revision, even when nodes fail."""

from __future__ import annotations

import random
import threading

import pytest

from rocinante.client import Client, EventKind, KvEvent
from rocinante.client.txn import delete, put
from rocinante.errors import Closed, InvalidArgument, ResourceExhausted, Unavailable
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import Kind
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.polling import wait_until


def test_it_is_equal_to_the_keys_at_each_revision(client: Client) -> None:
    rng = random.Random(7)
    client.kv.put("a/first", "1")
    client.kv.put("b/other", "1")
    events: list[KvEvent] = []
    with client.kv.mirror("a/", on_change=events.append) as mirror, client.kv.mirror() as everything:
        for step in range(30):
            key, other = (f"{rng.choice('ab')}/{rng.randint(0, 9)}" for _ in range(2))
            revision = rng.choice(
                [
                    lambda key=key, step=step: client.kv.put(key, str(step)),
                    lambda key=key: client.kv.delete(key),
                    lambda key=key, other=other: (
                        client.kv.txn().then(put(key, "x"), delete(other)).commit()
                        if key != other
                        else client.kv.put(key, "y")
                    ),
                ]
            )()
            assert everything.wait(revision) >= revision.revision
            assert list(everything) == list(client.kv.prefix())
            if not step % 10:
                mirror.wait(revision)
                assert list(mirror) == list(client.kv.prefix("a/"))
        last = client.kv.put("a/last", "z")
        mirror.wait(last)
        wait_until(lambda: bool(events) and events[-1].item.mod_revision == last.revision)
        table = {b"a/first": b"1"}
        for event in events:
            table.pop(event.item.key, None)
            if event.kind is EventKind.PUT:
                table[event.item.key] = event.item.value
        assert table == {item.key: item.value for item in mirror}
        assert ("a/last" in mirror, "a/none" in mirror, len(mirror)) == (True, False, len(table))
        assert [item.key for item in everything.prefix("b/")] == [item.key for item in client.kv.prefix("b/")]


def test_it_ends_at_once_while_the_cluster_is_away(one: Cluster) -> None:
    one.shut(0)
    with Client(one.endpoints, timeout_s=PATIENCE_S) as client:
        mirror = client.kv.mirror(timeout_s=0)
        wait_until(lambda: mirror.problem is not None)
        mirror.close()
        assert "mirror" not in [thread.name for thread in threading.enumerate()]


def test_it_goes_on_over_the_death_of_nodes_and_a_compaction(three: Cluster) -> None:
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client, client.kv.mirror("a/") as mirror:
        mirror.wait(client.kv.put("a/1", "1"))
        three.shut(0)
        mirror.wait(client.kv.put("a/2", "2"))
        assert list(mirror) == list(client.kv.prefix("a/"))
        client.kv.put("b/1", "1")
        wait_until(lambda: mirror.age_s < 0.4)
        for door in (1, 2):
            three.shut(door)
        wait_until(lambda: mirror.age_s > 1)
        found = mirror.get("a/1")
        assert found is not None
        assert found.value == b"1"
        three.open(0)
        client.kv.delete("a/1")
        revision = client.kv.put("a/3", "3").revision
        client.kv.compact(revision)
        mirror.wait(revision)
        assert list(mirror) == list(client.kv.prefix("a/"))


def test_a_compaction_while_it_is_away_makes_it_read_the_keys_anew(one: Cluster, client: Client) -> None:
    events: list[KvEvent] = []
    with client.kv.mirror("a/", on_change=events.append) as mirror:
        client.kv.put("a/1", "1")
        mirror.wait(client.kv.put("a/9", "1"))
        one.shut(0)
        gone = rpc_pb2.DeleteRangeRequest(key=b"a/9")
        one.node.propose(Kind.KV_DELETE, gone.SerializeToString()).result(PATIENCE_S)
        for number in range(3):
            request = rpc_pb2.PutRequest(key=b"a/%d" % number, value=b"2")
            one.node.propose(Kind.KV_PUT, request.SerializeToString()).result(PATIENCE_S)
        revision = one.node.state_machine.revision
        compaction = rpc_pb2.CompactionRequest(revision=revision)
        one.node.propose(Kind.KV_COMPACT, compaction.SerializeToString()).result(PATIENCE_S)
        assert len(mirror) == 2, "the mirror must keep serving stale data"
        one.open(0)
        mirror.wait(revision)
        assert [item.value for item in mirror] == [b"2"] * 3
        wait_until(lambda: len(events) == 6)
        told = [(event.kind, event.item.key) for event in events[2:]]
        assert told == [*[(EventKind.PUT, b"a/%d" % number) for number in range(3)], (EventKind.DELETE, b"a/9")]


def test_bounds_and_refusals(client: Client) -> None:
    client.kv.put("a", "x" * 10_000)
    with pytest.raises(ResourceExhausted, match="increase bytes_max or use a longer prefix"):
        client.kv.mirror(bytes_max=10_000)
    with pytest.raises(InvalidArgument, match="bytes_max: is 0"):
        client.kv.mirror(bytes_max=0)
    with client.kv.mirror("none/") as mirror:
        assert list(mirror) == []
        with pytest.raises(Unavailable, match=r"has not reached position 1000 \(currently at \d+\) after 0\.1 s"):
            mirror.wait(1000, timeout_s=0.1)
        with pytest.raises(InvalidArgument, match="key: must be bytes or str"):
            mirror.get(1)  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match="key: b'a' is outside the mirrored prefix b'none/'"):
            mirror.get("a")
        with pytest.raises(InvalidArgument, match="prefix: b'a' is outside the mirrored prefix b'none/'"):
            mirror.prefix("a")
        assert not list(mirror.prefix("no"))
    with pytest.raises(Closed, match="this mirror is closed"):
        mirror.get("a")
