"""Tests that a write whose response is lost is retried and applied exactly once. A key's version counts how often it
was written."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from rocinante.client import Client, RestClient
from rocinante.client.txn import put, version
from rocinante.errors import OutcomeUnknown, RocinanteError
from rocinante.flows import FlowRecord, FlowTuple
from tests.integration.client.chaos_proxy import ChaosProxy, Cut
from tests.integration.client.servers import PATIENCE_S, WHILE_S, Cluster, serving


@pytest.fixture
def proxies(three: Cluster) -> Iterator[list[ChaosProxy]]:
    with ExitStack() as stack:
        yield [stack.enter_context(closing(ChaosProxy(port))) for port in three.grpc_ports]


@pytest.fixture
def proxy(one: Cluster) -> Iterator[ChaosProxy]:
    with closing(ChaosProxy(one.grpc_ports[0])) as proxy:
        yield proxy


@pytest.fixture
def client(proxy: ChaosProxy) -> Iterator[Client]:
    with Client(proxy.endpoint, discover=False, timeout_s=PATIENCE_S) as client:
        yield client


def cut_all(proxies: list[ChaosProxy], key: bytes, how: Cut, cluster: Cluster) -> None:
    """Makes each proxy drop its connection, once, when it sees the request for `key`."""

    def applied() -> bool:
        return cluster.version(key) > 0

    for proxy in proxies:
        proxy.cut(key, how, applied)


@pytest.mark.parametrize("how", list(Cut))
def test_a_put_over_grpc_applies_once(how: Cut, three: Cluster, proxies: list[ChaosProxy]) -> None:
    with Client([proxy.endpoint for proxy in proxies], discover=False, timeout_s=PATIENCE_S) as client:
        cut_all(proxies, b"key-of-the-test", how, three)
        result = client.kv.put("key-of-the-test", "once")
    assert three.version(b"key-of-the-test") == 1
    assert result.revision == 2, "the retry must return the original response"
    assert how in [cut for proxy in proxies for cut in proxy.made]


def test_with_one_node_only_the_write_waits_and_applies_once(one: Cluster, proxy: ChaosProxy, client: Client) -> None:
    for round_ in range(5):
        key = f"lost-answer-{round_}"
        proxy.cut(key.encode(), Cut.AFTER, lambda key=key: one.version(key.encode()) > 0)
        client.kv.put(key, "v")
        assert one.version(key.encode()) == 1
    assert proxy.made == [Cut.AFTER] * 5


def test_deletes_and_transactions_give_the_first_answer_again(one: Cluster, proxy: ChaosProxy, client: Client) -> None:
    client.kv.put("doomed-key", "v")
    proxy.cut(b"doomed-key", Cut.AFTER, lambda: one.version(b"doomed-key") == 0)
    assert client.kv.delete("doomed-key").deleted == 1, "a second execution would have deleted nothing"
    proxy.cut(b"lock-key", Cut.AFTER, lambda: one.version(b"lock-key") > 0)
    won = client.kv.txn().when(version("lock-key") == 0).then(put("lock-key", "me")).commit()
    assert won.succeeded, "a second execution would have found the lock taken"
    assert proxy.made == [Cut.AFTER] * 2


def test_a_batch_of_flows_is_one_entry(one: Cluster, proxy: ChaosProxy, client: Client) -> None:
    record = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.77:41234", "198.51.100.7:443"), updated_ms=1)
    proxy.cut(record.key, Cut.AFTER, lambda: one.node.state_machine.flows_count() == 1)
    done = client.flows.put([record])
    assert done.records == 1
    client.kv.put("end", "of the test")
    watch, batches = one.node.watch(1), 0
    while (events := watch.get(PATIENCE_S)) is not None and not events.kv:
        batches += len(events.flows)
    watch.close()
    assert batches == 1, "a second execution would have sent watchers a duplicate"


def test_many_threads_through_connections_that_break_at_random(three: Cluster, proxies: list[ChaosProxy]) -> None:
    writes, threads = 25, 6
    # Each of these seeds drops one of the first 25 transfers, so at least one fault is injected regardless of which
    # node the client prefers and how many calls share a transfer.
    for seed, proxy in zip((1, 6, 9), proxies, strict=True):
        proxy.be_random(seed, 0.01)
    failures: list[RocinanteError] = []

    with Client([proxy.endpoint for proxy in proxies], discover=False, timeout_s=PATIENCE_S) as client:

        def work(name: str) -> None:
            try:
                for number in range(writes):
                    client.kv.put(name, str(number))
            except RocinanteError as error:
                failures.append(error)

        workers = [threading.Thread(target=work, args=(f"writer-{number}",)) for number in range(threads)]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    assert not failures
    assert [three.version(f"writer-{number}".encode()) for number in range(threads)] == [writes] * threads
    assert sum(len(proxy.made) for proxy in proxies) > 0, "no fault was injected, so the test proves nothing"


def test_out_of_time_after_a_lost_answer_is_said_to_be_unknown(one: Cluster, proxy: ChaosProxy, client: Client) -> None:
    client.kv.put("first", "opens the session")
    proxy.cut(b"unlucky-key", Cut.AFTER, lambda: one.version(b"unlucky-key") > 0 and (one.shut(0) or True))
    with pytest.raises(OutcomeUnknown, match="may or may not have been applied"):
        client.kv.put("unlucky-key", "v", timeout_s=WHILE_S)
    assert one.version(b"unlucky-key") == 1


@pytest.mark.parametrize("how", list(Cut))
def test_a_put_over_rest_applies_once(how: Cut) -> None:
    with (
        serving(rest=True) as cluster,
        closing(ChaosProxy(cluster.rest_ports[0])) as proxy,
        RestClient(f"http://{proxy.endpoint}", discover=False, timeout_s=PATIENCE_S) as client,
    ):
        proxy.cut(b"the-body", how, lambda: cluster.version(b"rest-key") > 0)
        assert client.kv.put("rest-key", "the-body").revision == 2
        assert cluster.version(b"rest-key") == 1
        assert proxy.made == [how]
