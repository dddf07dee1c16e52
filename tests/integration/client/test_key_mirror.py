"""Tests that a key mirror equals the cluster's keys at every revision, even when nodes fail."""

import random
import threading

import pytest

from rocinante.client import Client, EventKind, KvEvent
from rocinante.client.txn import delete, put
from rocinante.errors import Closed, InvalidArgument, ResourceExhausted, Unavailable
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import CommandKind
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


def test_key_mirror_equals_keys_at_each_revision(client: Client) -> None:
    rng = random.Random(7)
    client.kv.put("a/first", "1")
    client.kv.put("b/other", "1")
    events: list[KvEvent] = []
    with client.kv.mirror("a/", on_change=events.append) as mirror, client.kv.mirror() as full_mirror:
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
            assert full_mirror.wait(revision) >= revision.revision
            assert list(full_mirror) == list(client.kv.prefix())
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
        assert [item.key for item in full_mirror.prefix("b/")] == [item.key for item in client.kv.prefix("b/")]


def test_key_mirror_closes_promptly_during_outage(single_node: InProcessCluster) -> None:
    single_node.stop_server(0)
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        mirror = client.kv.mirror(timeout_s=0)
        wait_until(lambda: mirror.problem is not None)
        mirror.close()
        assert "mirror" not in [thread.name for thread in threading.enumerate()]


def test_key_mirror_survives_outage_and_compaction(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client, client.kv.mirror("a/") as mirror:
        mirror.wait(client.kv.put("a/1", "1"))
        three_nodes.stop_server(0)
        mirror.wait(client.kv.put("a/2", "2"))
        assert list(mirror) == list(client.kv.prefix("a/"))
        client.kv.put("b/1", "1")
        wait_until(lambda: mirror.age_s < 0.4)
        for node_index in (1, 2):
            three_nodes.stop_server(node_index)
        wait_until(lambda: mirror.age_s > 1)
        item = mirror.get("a/1")
        assert item is not None
        assert item.value == b"1"
        three_nodes.start_server(0)
        client.kv.delete("a/1")
        revision = client.kv.put("a/3", "3").revision
        client.kv.compact(revision)
        mirror.wait(revision)
        assert list(mirror) == list(client.kv.prefix("a/"))


def test_key_mirror_reloads_after_missed_compaction(single_node: InProcessCluster, client: Client) -> None:
    events: list[KvEvent] = []
    with client.kv.mirror("a/", on_change=events.append) as mirror:
        client.kv.put("a/1", "1")
        mirror.wait(client.kv.put("a/9", "1"))
        single_node.stop_server(0)
        delete_request = rpc_pb2.DeleteRangeRequest(key=b"a/9")
        single_node.node.propose(CommandKind.KV_DELETE, delete_request.SerializeToString()).result(WAIT_TIMEOUT_S)
        for number in range(3):
            request = rpc_pb2.PutRequest(key=b"a/%d" % number, value=b"2")
            single_node.node.propose(CommandKind.KV_PUT, request.SerializeToString()).result(WAIT_TIMEOUT_S)
        revision = single_node.node.state_machine.revision
        compaction = rpc_pb2.CompactionRequest(revision=revision)
        single_node.node.propose(CommandKind.KV_COMPACT, compaction.SerializeToString()).result(WAIT_TIMEOUT_S)
        assert len(mirror) == 2, "the mirror must keep serving stale data"
        single_node.start_server(0)
        mirror.wait(revision)
        assert [item.value for item in mirror] == [b"2"] * 3
        wait_until(lambda: len(events) == 6)
        reported = [(event.kind, event.item.key) for event in events[2:]]
        assert reported == [*[(EventKind.PUT, b"a/%d" % number) for number in range(3)], (EventKind.DELETE, b"a/9")]


def test_key_mirror_enforces_limits_and_validates_arguments(client: Client) -> None:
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
