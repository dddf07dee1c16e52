"""Tests clients and mirrors against real nodes whose leaders are killed (SIGKILL) and paused (SIGSTOP) under load. No
write may be lost, duplicated or reordered, and all replicas must converge.

Each record carries its put's sequence number in the packet counter, so each flow's counter must increase in log
order."""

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
from tests.integration.client.flow_helpers import sorted_rows, tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.support.cluster import Cluster
from tests.support.polling import wait_until

FLOWS = 300


def make_columns(base: int, count: int) -> FlowColumns:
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
            stored = decode_columns(change.batch)
            flows = zip(stored.source.tolist(), stored.source_port.tolist(), strict=True)
            for flow, count in zip(flows, stored.packets_original.tolist(), strict=True):
                assert count > last.get(flow, 0), f"{flow} at {index}"
                last[flow] = count


@pytest.mark.slow
def test_clients_survive_leader_faults_under_load(
    cluster: Cluster, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    stop, progress = threading.Event(), Counter[str]()
    mirror_changes: list[FlowChange] = []
    watch_changes: list[FlowChange] = []
    events: list[KvEvent] = []

    def put_many(base: int) -> int:
        """Writes batches until the test stops it, and returns the number of retried batches."""
        with client.flows.writer(batch_records=100, linger_s=0.001) as writer:
            puts = []
            while not stop.wait(0.05):
                puts.append(writer.submit(make_columns(base, len(puts) + 1)))
                puts[-1].add_done_callback(lambda _: progress.update([f"many-{base}"]))
            for put in puts:
                put.result()
            stored = client.flows.get_many(make_columns(base, 0)).columns()
            assert stored is not None
            assert stored.packets_original.tolist() == [len(puts)] * FLOWS
            return writer.counters.retries

    def put_and_delete() -> None:
        with client.flows.writer() as writer:
            while not stop.is_set():
                progress["flows"] += 1
                number = progress["flows"]
                record = tcp_record(number % 500, packets_original=number, tcp_state=TcpState(number % 9))
                if number % 7:
                    writer.put(record)
                else:
                    writer.flush()
                    client.flows.delete(record)

    def read_from_member(member: int) -> None:
        """Checks that a stale read from a member finds each entry as soon as that member has applied it."""
        name, endpoint = cluster.nodes[member].name, cluster.endpoint(member)
        with client.flows.writer() as writer:
            for number in range(1, 1 << 32):
                record = tcp_record(600 + member, packets_original=number)
                with suppress(RocinanteError):  # the member may be down
                    writer.put(record, until=f"applied:{name}", timeout_s=10)
                    (entry,) = client.flows.get_many([record], stale=True, endpoint=endpoint, timeout_s=10).entries()
                    assert entry is not None
                    assert entry.record.packets_original == number
                    progress[name] += 1
                if stop.is_set():
                    return

    def put_key(kv_client: Client | RestClient, name: str) -> None:
        while not stop.is_set():
            kv_client.kv.put(f"a/{name}", "x")
            progress[f"a/{name}"] += 1

    def wait_for_progress() -> None:
        targets = {name: count + 10 for name, count in progress.items() if not name.startswith("node")}
        wait_until(
            lambda: (
                any(worker.done() for worker in workers)
                or all(progress[name] >= count for name, count in targets.items())
            )
        )
        assert not any(worker.done() for worker in workers), "a worker failed; its error is raised below"

    with (
        Client(cluster.endpoints(), timeout_s=2 * WAIT_TIMEOUT_S, try_timeout_s=1) as client,
        Client(cluster.endpoints(), timeout_s=WAIT_TIMEOUT_S) as other,
        RestClient([cluster.url(number) for number in cluster.nodes], timeout_s=2 * WAIT_TIMEOUT_S) as rest,
        other.flows.mirror(on_change=mirror_changes.append) as flows,
        other.kv.mirror("a/", on_change=events.append) as keys,
        other.flows.watch(from_index=flows.index, batches=True) as watch,
        ThreadPoolExecutor(16) as threads,
    ):
        threads.submit(lambda: watch_changes.extend(watch))
        bulk_writers = [threads.submit(put_many, base) for base in (0, 1 << 16)]
        workers = [
            *bulk_writers,
            threads.submit(put_and_delete),
            *(threads.submit(read_from_member, member) for member in cluster.nodes),
            *(threads.submit(put_key, *writer) for writer in ((client, "1"), (client, "2"), (rest, "rest"))),
        ]
        try:
            wait_until(lambda: len(progress) == len(workers))
            for fault in ("kill", "stop", "kill"):
                wait_for_progress()
                leader = cluster.wait_leader()
                cluster.pause(leader) if fault == "stop" else cluster.kill(leader)
                wait_for_progress()
                cluster.resume(leader) if fault == "stop" else cluster.start(leader)
            baseline = Counter(progress)
            wait_until(lambda: all(progress[node.name] > baseline[node.name] + 3 for node in cluster.nodes.values()))
        finally:
            stop.set()
            for worker in workers:
                worker.result()
        assert sum(worker.result() for worker in bulk_writers) > 0, "no batch was retried, so the test proves nothing"
        index, revision = client.flows.put(tcp_record(501), until="all").index, client.kv.put("a/last", "x").revision
        flows.wait(index)
        keys.wait(revision)
        assert sorted_rows(flows) == sorted_rows(client)
        assert list(keys) == list(client.kv.prefix("a/"))
        versions = {item.key.decode(): item.version for item in keys}
        put_counts = {name: progress[name] for name in progress if "/" in name} | {"a/last": 1}
        assert versions == put_counts, "each put must be applied once"
        wait_until(
            lambda: mirror_changes[-1].index == index <= watch.index and events[-1].item.mod_revision == revision
        )
        watch.close()
    resets = sum(change.kind is EventKind.RESET for change in mirror_changes)
    assert resets == 1, "the mirror must resume without reloading"
    check_order(mirror_changes[:-1])
    check_order(watch_changes[:-1])
    revisions = [event.item.mod_revision for event in events]
    assert revisions == list(range(revisions[0], revisions[0] + len(revisions)))
    cluster.wait_equal_digests()
    assert run(["status", "-o", "json", "-c", cluster.endpoint(1)]) == 0
    assert [node["answered"] for node in json.loads(capfdbinary.readouterr().out)["nodes"]] == [True] * 3
    assert run(["snapshot", "save", str(tmp_path / "backup.snap"), "-c", cluster.endpoint(2)]) == 0
