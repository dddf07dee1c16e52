"""Tests of `RestClient` against a real REST server."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest

from rocinante.client import Client, FlowSelection, KeyValue, RestClient, aio
from rocinante.client.rest_transport import classify_error_response
from rocinante.client.retry import RetryAction
from rocinante.errors import (
    Closed,
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    OutOfRange,
    ResourceExhausted,
    Unavailable,
)
from rocinante.flows import Backend, TcpState, encode_batch
from rocinante.limits import VALUE_BYTES_MAX
from tests.integration.client.flow_helpers import FULL_RECORD, records_equal, tcp_record
from tests.integration.client.sample_keys import EDGE_CASE_KEYS
from tests.integration.client.servers import HOST, SHORT_TIMEOUT_S, InProcessCluster
from tests.support.ports import free_port


@pytest.mark.parametrize("key", [*EDGE_CASE_KEYS, b".", b"..", b"a/../b", b"?x=1&y", b"#", b"%41"])
def test_rest_keys_and_values_are_binary_safe(rest: RestClient, rest_cluster: InProcessCluster, key: bytes) -> None:
    content = bytes(range(256))
    revision = rest.kv.put(key, content).revision
    assert rest.kv.get(key) == KeyValue(key, content, revision, revision, 1)
    with Client(rest_cluster.endpoints[0]) as grpc:
        assert grpc.kv.get(key) == rest.kv.get(key), "both clients must return the same item"
    assert rest.kv.delete(key).deleted == 1
    assert rest.kv.get(key) is None


def test_rest_prefix_paginates_at_fixed_revision(rest: RestClient) -> None:
    for number in range(7):
        rest.kv.put(f"p/{number}", str(number))
    items = rest.kv.prefix("p/", page=2)
    first = next(items)
    rest.kv.put("p/3", "changed meanwhile")
    assert [first.value, *(item.value for item in items)] == [b"%d" % number for number in range(7)]
    assert len(list(rest.kv.prefix(keys_only=True))) == 7


def test_rest_puts_lists_and_deletes_flows(rest: RestClient) -> None:
    records = [*(tcp_record(number) for number in range(25)), FULL_RECORD]
    assert rest.flows.put(records).records == 26
    (batch,) = encode_batch([tcp_record(99)])
    assert rest.flows.put(batch).records == 1
    assert records_equal(rest.flows.get([FULL_RECORD])[0].record, FULL_RECORD)
    assert rest.flows.get([tcp_record(1), tcp_record(77)], stale=True)[1] is None
    assert len(list(rest.flows.list(page=10))) == 27
    for selection, count in [
        (FlowSelection(port=[40003, 40004]), 2),
        (FlowSelection(address=["2001:db8::/32"], protocol=["udp"]), 1),
        (FlowSelection(tcp_state=["ESTABLISHED"], zone=0, origin="dc1"), 26),
        (FlowSelection(backend="web-1"), 1),
    ]:
        assert len(list(rest.flows.list(selection))) == count, selection
    assert rest.flows.delete([tcp_record(1), tcp_record(77)]).deleted == 1


def test_rest_count_and_ranking_match_grpc(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    backends = (None, Backend(b"\x0a\0\0\1", 80), Backend(b"\x0a\0\0\2", 80))
    states = (TcpState.ESTABLISHED, TcpState.TIME_WAIT)
    rest.flows.put(
        replace(tcp_record(number), backend=backends[number % 3], tcp_state=states[number > 7], bytes_original=number)
        for number in range(10)
    )
    rest.flows.put(replace(tcp_record(10), backend=None, backend_name="web-1"))
    with Client(rest_cluster.endpoints[0]) as grpc:
        for grouped in ({}, {"by_backend": True}, {"by_tcp_state": True}, {"by_backend": True, "by_tcp_state": True}):
            rest_counts, grpc_counts = rest.flows.count(**grouped), grpc.flows.count(**grouped)
            assert (rest_counts.flows, Counter(rest_counts.counts)) == (11, Counter(grpc_counts.counts)), grouped
            assert [item.flows for item in rest_counts.counts] == [item.flows for item in grpc_counts.counts], grouped
        assert rest.flows.count(backend="10.0.0.1", stale=True).flows == 3
        for order in ("bytes", "packets", "updated", "expires"):
            assert rest.flows.first(order, limit=3) == grpc.flows.first(order, limit=3), order
        assert [item.record.bytes_original for item in rest.flows.first("bytes", limit=2, backend="10.0.0.2")] == [8, 5]
        for client in (rest, grpc):
            for invalid in ({"order": "came"}, {"order": ""}, {"order": "bytes", "limit": 0}):
                with pytest.raises(InvalidArgument, match="limit" if "limit" in invalid else "order"):
                    client.flows.first(**invalid)


def test_rest_reports_status_and_members(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    assert rest.status()["cluster"] == "test"
    members = rest.members()
    assert [member.rest for member in members.members] == rest_cluster.rest_ports
    assert sorted(rest.endpoints) == sorted(rest_cluster.urls)
    rest_cluster.transfer_leadership(1)
    rest.kv.put("a", "1")
    rest.kv.put("a", "2")
    assert rest.leader == rest_cluster.urls[1]


def test_rest_fails_over_to_other_node(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    rest.kv.put("a", "1")
    rest_cluster.rest.pop(0).stop()
    assert rest.kv.put("a", "2").revision == 3
    assert rest.kv.get("a").version == 2


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda rest: rest.kv.put("", "v"), InvalidArgument, "key"),
        (lambda rest: rest.kv.put("k" * 2000, "v"), InvalidArgument, "key"),
        (lambda rest: rest.kv.put("k", b"v" * (VALUE_BYTES_MAX + 1)), InvalidArgument, "body: is larger"),
        (lambda rest: rest.kv.get("k", revision=99), OutOfRange, "future"),
        (lambda rest: rest.flows.get(["zz"]), InvalidArgument, "flow ID"),
        (lambda rest: RestClient("127.0.0.1:8001"), InvalidArgument, "base_urls"),
        (lambda rest: RestClient(""), InvalidArgument, "base_urls"),
    ],
)
def test_rest_rejects_invalid_arguments(rest: RestClient, call, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        call(rest)


@pytest.mark.parametrize("path", ["/v1", "/cluster"])
def test_base_url_with_path_raises_precondition_error(rest_cluster: InProcessCluster, path: str) -> None:
    with RestClient(f"{rest_cluster.urls[0]}{path}") as rest:
        for call in (lambda: rest.kv.get("a"), lambda: rest.flows.get(tcp_record(1))):
            with pytest.raises(FailedPrecondition, match=rf"there is nothing at {path}/v1/.*without a path"):
                call()


def test_unknown_path_error_suggests_node_is_older_than_client() -> None:
    body = b'{"error":{"code":"NOT_FOUND","message":"there is nothing at /v1/links/conflicts"}}'
    error = classify_error_response(404, body).error
    assert isinstance(error, FailedPrecondition)
    assert "older than this client" in error.message


@pytest.mark.slow
def test_rest_degraded_cluster_raises_specific_error(rest: RestClient, rest_cluster: InProcessCluster) -> None:
    rest.kv.put("a", "1")
    rest_cluster.node.be_without_leader()
    with pytest.raises(Unavailable, match="no leader"):
        rest.kv.put("a", "2", timeout_s=SHORT_TIMEOUT_S)
    rest_cluster.node.be_normal()
    rest_cluster.node.be_refusing(ResourceExhausted("the ingress buffer is full"))
    with pytest.raises(ResourceExhausted, match="buffer"):
        rest.kv.put("a", "2", timeout_s=SHORT_TIMEOUT_S)
    rest_cluster.node.be_normal()
    rest_cluster.node.be_slow()
    with pytest.raises(OutcomeUnknown, match="may or may not"):
        rest.kv.put("b", "1", timeout_s=SHORT_TIMEOUT_S)
    rest_cluster.node.be_normal()
    assert rest.kv.get("a").version == 1


@pytest.mark.parametrize("client_class", [Client, RestClient, aio.Client])
def test_misspelled_client_argument_is_rejected(client_class: Callable[..., object]) -> None:
    with pytest.raises(TypeError, match="'timeout'"):
        client_class("http://127.0.0.1:1", timeout=5)


@pytest.mark.slow
def test_rest_reports_connection_refused() -> None:
    with RestClient(f"http://{HOST}:{free_port()}", timeout_s=1.5) as client:
        with pytest.raises(Unavailable, match="connection refused"):
            client.kv.put("a", "1")
        with pytest.raises(Unavailable, match="connection refused"):
            client.status()


def test_rest_close_ends_session(rest_cluster: InProcessCluster) -> None:
    before = rest_cluster.node.state_machine.sessions_count()
    with RestClient(rest_cluster.urls) as client:
        client.kv.put("a", "1")
        assert rest_cluster.node.state_machine.sessions_count() == before + 1
    assert rest_cluster.node.state_machine.sessions_count() == before
    with pytest.raises(Closed, match="create a new client"):
        client.kv.put("a", "1")


@pytest.mark.parametrize(
    ("status", "body", "error", "action", "unknown"),
    [
        (400, b'{"error":{"code":"INVALID_ARGUMENT","message":"m"}}', "InvalidArgument", RetryAction.STOP, False),
        (400, b'{"error":{"code":"OUT_OF_RANGE","message":"m"}}', "OutOfRange", RetryAction.STOP, False),
        (409, b'{"error":{"code":"ABORTED","message":"m"}}', "SessionExpired", RetryAction.REOPEN_SESSION, False),
        (
            429,
            b'{"error":{"code":"RESOURCE_EXHAUSTED","message":"m"}}',
            "ResourceExhausted",
            RetryAction.BACK_OFF,
            False,
        ),
        (
            429,
            b'{"error":{"code":"RESOURCE_EXHAUSTED","message":"page through"}}',
            "ResourceExhausted",
            RetryAction.STOP,
            False,
        ),
        (
            503,
            b'{"error":{"code":"UNAVAILABLE","message":"page through"}}',
            "Unavailable",
            RetryAction.TRY_OTHER_NODE,
            False,
        ),
        (
            503,
            b'{"error":{"code":"DEADLINE_EXCEEDED","message":"m"}}',
            "OutcomeUnknown",
            RetryAction.TRY_OTHER_NODE,
            True,
        ),
        (500, b'{"error":{"code":"INTERNAL","message":"m"}}', "Internal", RetryAction.STOP, True),
        (503, b"<h1>Service Unavailable</h1>", "Unavailable", RetryAction.TRY_OTHER_NODE, True),
        (404, b"<h1>nginx</h1>", "FailedPrecondition", RetryAction.STOP, False),
        (500, b'{"error":"?"}', "Unavailable", RetryAction.TRY_OTHER_NODE, True),
    ],
)
def test_http_error_maps_to_exception_and_retry_action(
    status: int, body: bytes, error: str, action: RetryAction, unknown: bool
) -> None:
    failed = classify_error_response(status, body)
    assert (type(failed.error).__name__, failed.action, failed.outcome_unknown) == (error, action, unknown)
