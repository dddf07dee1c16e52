"""Tests that a write whose response is lost is retried and applied exactly once. A key's version counts how often it
was written."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from rocinante.client import Client, RestClient
from rocinante.client.txn import put, version
from rocinante.errors import OutcomeUnknown, RocinanteError
from rocinante.flows import FlowRecord, FlowTuple
from tests.integration.client.chaos_proxy import ChaosProxy, DropPoint
from tests.integration.client.servers import SHORT_TIMEOUT_S, WAIT_TIMEOUT_S, InProcessCluster, in_process_cluster


@pytest.fixture
def proxies(three_nodes: InProcessCluster) -> Iterator[list[ChaosProxy]]:
    with ExitStack() as stack:
        yield [stack.enter_context(closing(ChaosProxy(port))) for port in three_nodes.grpc_ports]


@pytest.fixture
def proxy(single_node: InProcessCluster) -> Iterator[ChaosProxy]:
    with closing(ChaosProxy(single_node.grpc_ports[0])) as proxy:
        yield proxy


@pytest.fixture
def client(proxy: ChaosProxy) -> Iterator[Client]:
    with Client(proxy.endpoint, discover=False, timeout_s=WAIT_TIMEOUT_S) as client:
        yield client


def drop_on_all(proxies: list[ChaosProxy], key: bytes, drop_point: DropPoint, cluster: InProcessCluster) -> None:
    """Makes each proxy drop its connection, once, when it sees the request for `key`."""

    def applied() -> bool:
        return cluster.key_version(key) > 0

    for proxy in proxies:
        proxy.drop_on(key, drop_point, applied)


@pytest.mark.parametrize("drop_point", list(DropPoint))
def test_grpc_put_applies_once(drop_point: DropPoint, three_nodes: InProcessCluster, proxies: list[ChaosProxy]) -> None:
    with Client([proxy.endpoint for proxy in proxies], discover=False, timeout_s=WAIT_TIMEOUT_S) as client:
        drop_on_all(proxies, b"key-of-the-test", drop_point, three_nodes)
        result = client.kv.put("key-of-the-test", "once")
    assert three_nodes.key_version(b"key-of-the-test") == 1
    assert result.revision == 2, "the retry must return the original response"
    assert drop_point in [cut for proxy in proxies for cut in proxy.injected]


def test_retried_delete_and_txn_return_original_response(
    single_node: InProcessCluster, proxy: ChaosProxy, client: Client
) -> None:
    client.kv.put("doomed-key", "v")
    proxy.drop_on(b"doomed-key", DropPoint.AFTER, lambda: single_node.key_version(b"doomed-key") == 0)
    assert client.kv.delete("doomed-key").deleted == 1, "a second execution would have deleted nothing"
    proxy.drop_on(b"lock-key", DropPoint.AFTER, lambda: single_node.key_version(b"lock-key") > 0)
    won = client.kv.txn().when(version("lock-key") == 0).then(put("lock-key", "me")).commit()
    assert won.succeeded, "a second execution would have found the lock taken"
    assert proxy.injected == [DropPoint.AFTER] * 2


def test_retried_flow_batch_applies_once(single_node: InProcessCluster, proxy: ChaosProxy, client: Client) -> None:
    record = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.77:41234", "198.51.100.7:443"), updated_ms=1)
    proxy.drop_on(record.key, DropPoint.AFTER, lambda: single_node.node.state_machine.count_flow_records() == 1)
    result = client.flows.put([record])
    assert result.records == 1
    client.kv.put("end", "of the test")
    watch, batches = single_node.node.watch(1), 0
    while (events := watch.get(WAIT_TIMEOUT_S)) is not None and not events.kv:
        batches += len(events.flows)
    watch.close()
    assert batches == 1, "a second execution would have sent watchers a duplicate"


def test_concurrent_writes_apply_once_despite_random_drops(
    three_nodes: InProcessCluster, proxies: list[ChaosProxy]
) -> None:
    writes, threads = 25, 6
    # Each of these seeds drops one of the first 25 transfers, so at least one fault is injected regardless of which
    # node the client prefers and how many calls share a transfer.
    for seed, proxy in zip((1, 6, 9), proxies, strict=True):
        proxy.drop_randomly(seed, 0.01)
    failures: list[RocinanteError] = []

    with Client([proxy.endpoint for proxy in proxies], discover=False, timeout_s=WAIT_TIMEOUT_S) as client:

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
    assert [three_nodes.key_version(f"writer-{number}".encode()) for number in range(threads)] == [writes] * threads
    assert sum(len(proxy.injected) for proxy in proxies) > 0, "no fault was injected, so the test proves nothing"


@pytest.mark.slow
def test_timeout_after_lost_response_raises_outcome_unknown(
    single_node: InProcessCluster, proxy: ChaosProxy, client: Client
) -> None:
    client.kv.put("first", "opens the session")
    proxy.drop_on(
        b"unlucky-key",
        DropPoint.AFTER,
        lambda: single_node.key_version(b"unlucky-key") > 0 and (single_node.stop_server(0) or True),
    )
    with pytest.raises(OutcomeUnknown, match="may or may not have been applied"):
        client.kv.put("unlucky-key", "v", timeout_s=SHORT_TIMEOUT_S)
    assert single_node.key_version(b"unlucky-key") == 1


@pytest.mark.parametrize("drop_point", list(DropPoint))
def test_rest_put_applies_once(drop_point: DropPoint) -> None:
    with (
        in_process_cluster(rest=True) as cluster,
        closing(ChaosProxy(cluster.rest_ports[0])) as proxy,
        RestClient(f"http://{proxy.endpoint}", discover=False, timeout_s=WAIT_TIMEOUT_S) as client,
    ):
        proxy.drop_on(b"the-body", drop_point, lambda: cluster.key_version(b"rest-key") > 0)
        assert client.kv.put("rest-key", "the-body").revision == 2
        assert cluster.key_version(b"rest-key") == 1
        assert proxy.injected == [drop_point]
