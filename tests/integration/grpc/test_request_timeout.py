"""Tests of the default request timeout (`timers.requestTimeoutMs`) over gRPC and REST."""

from __future__ import annotations

import http.client
from collections.abc import Callable
from typing import Any

import grpc
import pytest

from rocinante.pb.etcd import rpc_pb2
from tests.integration.client.servers import HOST, Cluster, serving
from tests.support.local_node import LocalNode


def by_grpc(method: str, request: bytes) -> Callable[[Cluster], str]:
    def ask(cluster: Cluster) -> str:
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            error = channel.unary_unary(f"/etcdserverpb.KV/{method}").future(request).exception()
        return str(error.code().name)

    return ask


def by_rest(cluster: Cluster) -> str:
    connection = http.client.HTTPConnection(HOST, cluster.rest_ports[0], timeout=30)
    try:
        connection.request("PUT", "/v1/kv/k", b"v")
        return str(connection.getresponse().status)
    finally:
        connection.close()


@pytest.mark.parametrize(
    ("ask", "answer"),
    [
        pytest.param(
            by_grpc("Put", rpc_pb2.PutRequest(key=b"k").SerializeToString()), "UNAVAILABLE", id="method without a task"
        ),
        pytest.param(
            by_grpc("Range", rpc_pb2.RangeRequest(key=b"a", range_end=b"b").SerializeToString()),
            "UNAVAILABLE",
            id="method in a task",
        ),
        pytest.param(
            by_grpc("Range", rpc_pb2.RangeRequest(key=b"a").SerializeToString()),
            "UNAVAILABLE",
            id="batched get",
        ),
        pytest.param(by_rest, "503", id="REST"),
    ],
)
def test_who_sets_no_time_limit_has_that_of_the_configuration(
    ask: Callable[[Cluster], str], answer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits_s = []

    def noting(begin: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*asked: Any, **more: Any) -> Any:
            limits_s.append(more["timeout_s"])
            return begin(*asked, **more)

        return noted

    for name in ("propose", "read"):
        monkeypatch.setattr(LocalNode, name, noting(getattr(LocalNode, name)))
    with serving(rest=True) as cluster:
        cluster.node.request_timeout_s = 0.2
        cluster.node.be_slow()
        assert ask(cluster) == answer
        assert [limit_s for limit_s in limits_s if not 0.2 <= limit_s <= 0.3 + 1e-9] == []
        assert limits_s
        cluster.node.be_normal()


@pytest.mark.parametrize("request_", [rpc_pb2.RangeRequest(key=b"a"), rpc_pb2.RangeRequest(key=b"a", range_end=b"b")])
def test_a_patient_client_of_etcd_is_sent_to_another_node(request_: rpc_pb2.RangeRequest) -> None:
    """An etcd client fails over when this node returns UNAVAILABLE. Otherwise it would wait here until its own
    deadline."""
    with serving() as cluster:
        cluster.node.request_timeout_s = 0.2
        cluster.node.be_slow()
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            ask = channel.unary_unary("/etcdserverpb.KV/Range", rpc_pb2.RangeRequest.SerializeToString)
            error = ask.future(request_, timeout=60).exception()
        assert (error.code().name, error.details()) == ("UNAVAILABLE", "etcdserver: request timed out")
        cluster.node.be_normal()
