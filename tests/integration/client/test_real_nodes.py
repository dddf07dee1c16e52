"""Tests clients and mirrors against real nodes whose leaders are killed (SIGKILL) and paused (SIGSTOP) under load. No
write may be lost, duplicated or reordered, and all replicas must converge.

Each record carries its put's sequence number in the packet counter, so each flow's counter must increase in log
order."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from rocinante.cli.main import run
from rocinante.client import Client, EventKind, FlowChange, KvEvent, RestClient
from rocinante.errors import RocinanteError
from rocinante.flows import FlowColumns, TcpState, decode_columns
from tests.integration.client.flow_helpers import rows, tcp
from tests.integration.client.servers import PATIENCE_S
from tests.support.cluster import Cluster
from tests.support.polling import wait_until

FLOWS = 300


def columns(base: int, count: int) -> FlowColumns:
    sources = range(0x0A000000 + base, 0x0A000000 + base + FLOWS)
    return FlowColumns(
        source=sources, destination="192.0.2.1", protocol=6, source_port=7, packets_original=count, updated_ms=1
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # Disable flow timeouts: on a loaded host, flows would expire during the test, at a different moment in each mirror.
    with Cluster(tmp_path_factory.mktemp("cluster"), flows={"timeouts": "off"}) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def check_order(changes: Iterable[FlowChange]) -> None:
    last: dict[tuple[int, int], int] = {}
    index = 0
    for change in changes:
        assert change.index >= index
        index = change.index
        if change.kind is EventKind.PUT:
            found = decode_columns(change.batch)
            flows = zip(found.source.tolist(), found.source_port.tolist(), strict=True)
            for flow, count in zip(flows, found.packets_original.tolist(), strict=True):
                assert count > last.get(flow, 0), f"{flow} at {index}"
                last[flow] = count


def test_leaders_are_killed_and_stopped_under_load(
    cluster: Cluster, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    over, done = threading.Event(), Counter[str]()
    told: list[FlowChange] = []
    seen: list[FlowChange] = []
    events: list[KvEvent] = []

    def put_many(base: int) -> int:
        """Writes batches until the test stops it, and returns the number of retried batches."""
        with client.flows.writer(batch_records=100, linger_s=0.001) as writer:
            puts = []
            while not over.wait(0.05):
                puts.append(writer.submit(columns(base, len(puts) + 1)))
                puts[-1].add_done_callback(lambda _: done.update([f"many-{base}"]))
            for put in puts:
                put.result()
            found = client.flows.get_many(columns(base, 0)).columns()
            assert found is not None
            assert found.packets_original.tolist() == [len(puts)] * FLOWS
            return writer.counters.retries

    def put_and_delete() -> None:
        with client.flows.writer() as writer:
            while not over.is_set():
                done["flows"] += 1
                number = done["flows"]
                record = tcp(number % 500, packets_original=number, tcp_state=TcpState(number % 9))
                if number % 7:
                    writer.put(record)
                else:
                    writer.flush()
                    client.flows.delete(record)

    def read_there(member: int) -> None:
        """Checks that a stale read from a member finds each entry as soon as that member has applied it."""
        name, endpoint = cluster.nodes[member].name, cluster.endpoint(member)
        with client.flows.writer() as writer:
            for number in range(1, 1 << 32):
                record = tcp(600 + member, packets_original=number)
                with suppress(RocinanteError):  # the member may be down
                    writer.put(record, until=f"applied:{name}", timeout_s=10)
                    (entry,) = client.flows.get_many([record], stale=True, endpoint=endpoint, timeout_s=10).entries()
                    assert entry is not None
                    assert entry.record.packets_original == number
                    done[name] += 1
                if over.is_set():
                    return

    def put_key(by: Client | RestClient, name: str) -> None:
        while not over.is_set():
            by.kv.put(f"a/{name}", "x")
            done[f"a/{name}"] += 1

    def let_work() -> None:
        wanted = {name: count + 10 for name, count in done.items() if not name.startswith("node")}
        wait_until(
            lambda: any(work.done() for work in works) or all(done[name] >= count for name, count in wanted.items())
        )
        assert not any(work.done() for work in works), "a worker failed; its error is raised below"

    with (
        Client(cluster.endpoints(), timeout_s=2 * PATIENCE_S, try_timeout_s=1) as client,
        Client(cluster.endpoints(), timeout_s=PATIENCE_S) as other,
        RestClient([cluster.url(number) for number in cluster.nodes], timeout_s=2 * PATIENCE_S) as rest,
        other.flows.mirror(on_change=told.append) as flows,
        other.kv.mirror("a/", on_change=events.append) as keys,
        other.flows.watch(from_index=flows.index, batches=True) as watch,
        ThreadPoolExecutor(16) as threads,
    ):
        threads.submit(lambda: seen.extend(watch))
        many = [threads.submit(put_many, base) for base in (0, 1 << 16)]
        works = [
            *many,
            threads.submit(put_and_delete),
            *(threads.submit(read_there, member) for member in cluster.nodes),
            *(threads.submit(put_key, by, name) for by, name in ((client, "1"), (client, "2"), (rest, "rest"))),
        ]
        try:
            wait_until(lambda: len(done) == len(works))
            for fault in ("kill", "stop", "kill"):
                let_work()
                leader = cluster.wait_leader()
                cluster.pause(leader) if fault == "stop" else cluster.kill(leader)
                let_work()
                cluster.resume(leader) if fault == "stop" else cluster.start(leader)
            there = Counter(done)
            wait_until(lambda: all(done[node.name] > there[node.name] + 3 for node in cluster.nodes.values()))
        finally:
            over.set()
            for work in works:
                work.result()
        assert sum(work.result() for work in many) > 0, "no batch was retried, so the test proves nothing"
        index, revision = client.flows.put(tcp(501), until="all").index, client.kv.put("a/last", "x").revision
        flows.wait(index)
        keys.wait(revision)
        assert rows(flows) == rows(client)
        assert list(keys) == list(client.kv.prefix("a/"))
        versions = {item.key.decode(): item.version for item in keys}
        assert versions == {name: done[name] for name in done if "/" in name} | {"a/last": 1}, "each put must be applied once"
        wait_until(lambda: told[-1].index == index <= watch.index and events[-1].item.mod_revision == revision)
        watch.close()
    assert sum(change.kind is EventKind.RESET for change in told) == 1, "the mirror must resume without reloading"
    check_order(told[:-1])
    check_order(seen[:-1])
    revisions = [event.item.mod_revision for event in events]
    assert revisions == list(range(revisions[0], revisions[0] + len(revisions)))
    cluster.wait_equal_digests()
    assert run(["status", "-o", "json", "-c", cluster.endpoint(1)]) == 0
    assert [node["answered"] for node in json.loads(capfdbinary.readouterr().out)["nodes"]] == [True] * 3
    assert run(["snapshot", "save", str(tmp_path / "backup.snap"), "-c", cluster.endpoint(2)]) == 0


def test_what_was_acknowledged_just_before_the_leader_died_is_there(cluster: Cluster) -> None:
    """`committed` means stored on a majority of the nodes, so a write that the killed leader acknowledged exists on
    another node."""
    with Client(cluster.endpoints(), timeout_s=60, try_timeout_s=1) as client, client.flows.writer() as writer:
        for round_ in range(1, 3):
            leader = cluster.wait_leader()
            writer.put(columns(9 << 16, round_), until="committed", timeout_s=30)
            cluster.kill(leader)
            found = client.flows.get_many(columns(9 << 16, 0)).columns()
            assert found is not None
            assert found.packets_original.tolist() == [round_] * FLOWS
            cluster.start(leader)
            writer.put(columns(9 << 16, round_ + 10), until="all", timeout_s=30)
