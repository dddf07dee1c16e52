"""Tests of the default request timeout (`timers.requestTimeoutMs`) over gRPC and REST."""

import http.client
from collections.abc import Callable
from typing import Any

import grpc
import pytest

from rocinante.pb.etcd import rpc_pb2
from tests.integration.client.servers import HOST, InProcessCluster, in_process_cluster
from tests.support.local_node import LocalNode


def make_grpc_sender(method: str, request: bytes) -> Callable[[InProcessCluster], str]:
    def send(cluster: InProcessCluster) -> str:
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            error = channel.unary_unary(f"/etcdserverpb.KV/{method}").future(request).exception()
        return str(error.code().name)

    return send


def send_rest_put(cluster: InProcessCluster) -> str:
    connection = http.client.HTTPConnection(HOST, cluster.rest_ports[0], timeout=30)
    try:
        connection.request("PUT", "/v1/kv/k", b"v")
        return str(connection.getresponse().status)
    finally:
        connection.close()


@pytest.mark.parametrize(
    ("send", "expected_status"),
    [
        pytest.param(
            make_grpc_sender("Put", rpc_pb2.PutRequest(key=b"k").SerializeToString()),
            "UNAVAILABLE",
            id="method without a task",
        ),
        pytest.param(
            make_grpc_sender("Range", rpc_pb2.RangeRequest(key=b"a", range_end=b"b").SerializeToString()),
            "UNAVAILABLE",
            id="method in a task",
        ),
        pytest.param(
            make_grpc_sender("Range", rpc_pb2.RangeRequest(key=b"a").SerializeToString()),
            "UNAVAILABLE",
            id="batched get",
        ),
        pytest.param(send_rest_put, "503", id="REST"),
    ],
)
def test_request_without_deadline_uses_configured_timeout(
    send: Callable[[InProcessCluster], str], expected_status: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts_s = []

    def record_timeouts(original: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            timeouts_s.append(kwargs["timeout_s"])
            return original(*args, **kwargs)

        return wrapper

    for name in ("propose", "read"):
        monkeypatch.setattr(LocalNode, name, record_timeouts(getattr(LocalNode, name)))
    with in_process_cluster(rest=True) as cluster:
        cluster.node.request_timeout_s = 0.2
        cluster.node.be_slow()
        assert send(cluster) == expected_status
        assert [timeout_s for timeout_s in timeouts_s if not 0.2 <= timeout_s <= 0.3 + 1e-9] == []
        assert timeouts_s
        cluster.node.be_normal()


@pytest.mark.parametrize("request_", [rpc_pb2.RangeRequest(key=b"a"), rpc_pb2.RangeRequest(key=b"a", range_end=b"b")])
def test_long_deadline_read_fails_at_configured_timeout(request_: rpc_pb2.RangeRequest) -> None:
    """An etcd client fails over when this node returns UNAVAILABLE. Otherwise it would wait here until its own
    deadline."""
    with in_process_cluster() as cluster:
        cluster.node.request_timeout_s = 0.2
        cluster.node.be_slow()
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            send = channel.unary_unary("/etcdserverpb.KV/Range", rpc_pb2.RangeRequest.SerializeToString)
            error = send.future(request_, timeout=60).exception()
        assert (error.code().name, error.details()) == ("UNAVAILABLE", "etcdserver: request timed out")
        cluster.node.be_normal()
