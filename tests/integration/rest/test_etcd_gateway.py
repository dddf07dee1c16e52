"""Tests the JSON gateway for the etcd API. tests/differential/etcd compares its responses with those of a real etcd."""

import base64
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

import httpx
import pytest

from rocinante import limits
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import constants
from tests.integration.rest.harness import NO_TLS, serve_rest
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class GatewayClient:
    def __init__(self, url: str) -> None:
        self._http = httpx.Client(base_url=url, timeout=30, verify=NO_TLS, trust_env=False)

    def __call__(self, path: str, **body: Any) -> Any:
        """Calls a method and returns (success, response without its cluster-specific header, revision)."""
        # Like `curl -d`, without a JSON content type.
        response = self._http.post(f"/v3/{path}", content=json.dumps(body))
        value = response.json()
        header = value.pop("header", None) or value.get("result", {}).pop("header", None)
        return response.status_code == 200, value, header and header.get("revision")

    def close(self) -> None:
        self._http.close()


@pytest.fixture
def local_node() -> Iterator[LocalNode]:
    with LocalNode() as node:
        yield node


@pytest.fixture
def gateway_url(local_node: LocalNode) -> Iterator[str]:
    grpc = GrpcServer(local_node, host="127.0.0.1", port=0)
    grpc.start()
    grpc.set_serving(True)
    with serve_rest(local_node, threads=4) as rest:
        rest.server.set_grpc_methods(grpc.local_client)
        yield str(rest.http.base_url).rstrip("/")
    grpc.stop(0.5)


def test_lock_waiter_leaves_queue_on_timeout(gateway_url: str) -> None:
    api = GatewayClient(gateway_url)
    first = api("lock/lock", name=b64("l"))[1]["key"]
    body = json.dumps({"name": b64("l")})
    late = httpx.post(f"{gateway_url}/v3/lock/lock", content=body, headers={"Rocinante-Timeout-Ms": "300"})
    assert (late.status_code, late.json()["code"]) == (504, 4)
    keys = api("kv/range", key=b64("l/"), range_end=b64("l0"))[1]["kvs"]
    assert [kv["key"] for kv in keys] == [first]
    api.close()


def test_lock_waiter_leaves_queue_on_disconnect(gateway_url: str) -> None:
    api = GatewayClient(gateway_url)
    first = api("lock/lock", name=b64("l"))[1]["key"]
    with pytest.raises(httpx.ReadTimeout):
        httpx.post(f"{gateway_url}/v3/lock/lock", content=json.dumps({"name": b64("l")}), timeout=0.3)
    deadline_s = time.monotonic() + 4  # Shorter than the request timeout.
    queued_keys: list[Any] = []
    while queued_keys != [first] and time.monotonic() < deadline_s:
        time.sleep(0.05)
        queued_keys = [kv["key"] for kv in api("kv/range", key=b64("l/"), range_end=b64("l0"))[1]["kvs"]]
    assert queued_keys == [first]
    api.close()


def post(url: str, path: str, headers: dict[str, str] | None = None, **body: Any) -> httpx.Response:
    return httpx.post(f"{url}/v3/{path}", content=json.dumps(body), headers=headers, timeout=60, verify=NO_TLS)


LOCK_RANGE = {"key": b64("l/"), "range_end": b64("l0")}


def test_lock_waiters_do_not_block_other_requests(gateway_url: str) -> None:
    """The node has only 4 request threads."""
    api = GatewayClient(gateway_url)
    with ThreadPoolExecutor(12) as pool:
        locks = [pool.submit(post, gateway_url, "lock/lock", name=b64("l")) for _ in range(12)]
        wait_until(lambda: api("kv/range", **LOCK_RANGE, count_only=True)[1].get("count") == "12")
        assert api("kv/put", key=b64("k"), value=b64("v"))[0]
        for number in range(1, 13):
            wait_until(lambda number=number: sum(lock.done() for lock in locks) == number)  # type: ignore[misc]
            oldest = api("kv/range", **LOCK_RANGE, limit=1, sort_order="ASCEND", sort_target="CREATE")[1]["kvs"][0][
                "key"
            ]
            assert api("lock/unlock", key=oldest)[0]
        assert {lock.result().status_code for lock in locks} == {200}
    api.close()


def test_disconnect_before_first_response_releases_stream_slot(gateway_url: str) -> None:
    def read_stream_metric() -> str:
        text = httpx.get(f"{gateway_url}/metrics", verify=NO_TLS).text
        return next(line for line in text.splitlines() if line.startswith("rocinante_rest_event_streams "))

    with pytest.raises(httpx.ReadTimeout):  # The election has no leader, so no response is sent.
        httpx.post(f"{gateway_url}/v3/election/observe", content=json.dumps({"name": b64("e")}), timeout=0.3)
    deadline_s = time.monotonic() + 30
    while read_stream_metric() != "rocinante_rest_event_streams 0.0":
        assert time.monotonic() < deadline_s, read_stream_metric()
        time.sleep(0.05)


def test_watches_do_not_count_against_connection_limit(gateway_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "REST_CONNECTIONS_MAX", 5)
    monkeypatch.setattr(constants, "REST_LONG_LIVED_CONNECTIONS_MAX", 10)
    # A connection can be evicted as soon as its request completes.
    monkeypatch.setattr(constants, "REST_IDLE_BEFORE_EVICTION_S", 0)
    assert post(gateway_url, "lease/grant", ID=7, TTL=60).status_code == 200
    with ExitStack() as open_streams:
        http = open_streams.enter_context(httpx.Client(timeout=30, verify=NO_TLS, limits=httpx.Limits()))

        def open_watch() -> int:
            stream = http.stream("POST", f"{gateway_url}/v3/watch", content='{"create_request": {}}')
            return open_streams.enter_context(stream).status_code

        assert [open_watch() for _ in range(10)] == 10 * [200]
        assert post(gateway_url, "kv/put", key=b64("k")).status_code == 200
        monkeypatch.setattr(constants, "REST_CONNECTIONS_MAX", 0)
        monkeypatch.setattr(constants, "REST_IDLE_BEFORE_EVICTION_S", 60)
        assert post(gateway_url, "kv/put", key=b64("k")).json()["code"] == 14, (
            "the response must be UNAVAILABLE, so that the client tries another node"
        )
        assert post(gateway_url, "lease/keepalive", ID=7).json()["result"]["TTL"] == "60"


def test_watch_threads_start_on_demand_and_exit(gateway_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def count_workers() -> int:
        return sum(thread.name.startswith("waitress") for thread in threading.enumerate())

    monkeypatch.setattr(constants, "REST_TIMEOUT_CHECK_INTERVAL_S", 0.01)
    before, watches_max = count_workers(), constants.REST_LONG_LIVED_CONNECTIONS_MAX
    with ExitStack() as stack:
        watches = []
        for _ in range(watches_max):
            watch = stack.enter_context(closing(HTTPConnection(gateway_url.removeprefix("http://"), timeout=30)))
            watch.request("POST", "/v3/watch", json.dumps({"create_request": {"key": b64("k")}}))
            watches.append(stack.enter_context(watch.getresponse()))
            assert json.loads(watches[-1].readline())["result"]["created"]
        assert count_workers() == before + watches_max
        assert post(gateway_url, "kv/put", key=b64("k")).status_code == 200
        assert all(json.loads(response.readline())["result"]["events"] for response in watches)
    monkeypatch.setattr(constants, "REST_IDLE_TIMEOUT_S", 0)
    wait_until(lambda: count_workers() <= before)


def test_lease_keepalive_is_accepted_while_writes_saturate_workers(gateway_url: str, local_node: LocalNode) -> None:
    assert post(gateway_url, "lease/grant", ID=7, TTL=60).status_code == 200
    local_node.be_slow()
    with ThreadPoolExecutor(60) as pool:
        accepted = local_node.proposals
        puts = [pool.submit(post, gateway_url, "kv/put", key=b64("k")) for _ in range(30)]
        wait_until(lambda: local_node.proposals > accepted + 2)
        accepted = local_node.proposals
        renewal = pool.submit(post, gateway_url, "lease/keepalive", ID=7)
        wait_until(lambda: local_node.proposals > accepted)
        local_node.be_normal()
        assert renewal.result().json()["result"]["TTL"] == "60"
        assert {put.result().status_code for put in puts} <= {200, 503}, "an overloaded node must return 503"


def test_stream_error_before_first_response_sets_status(gateway_url: str, local_node: LocalNode) -> None:
    assert post(gateway_url, "lease/grant", ID=7, TTL=60).status_code == 200
    local_node.be_without_leader()
    failed = post(gateway_url, "lease/keepalive", ID=7)
    assert failed.status_code == 503
    assert failed.json()["error"]["grpc_code"] == 14
    assert set(failed.json()["error"]) == {"grpc_code", "http_code", "message", "http_status"}


def test_one_request_renews_several_leases(gateway_url: str) -> None:
    assert post(gateway_url, "lease/grant", ID=7, TTL=60).status_code == 200
    renewed = httpx.post(f"{gateway_url}/v3/lease/keepalive", content='{"ID": "7"} {"ID": 8}', verify=NO_TLS)
    responses = [json.loads(line)["result"] for line in renewed.text.splitlines()]
    assert [(response["ID"], response.get("TTL")) for response in responses] == [("7", "60"), ("8", None)]


def test_value_size_limit_matches_grpc(gateway_url: str) -> None:
    value = b"v" * limits.VALUE_BYTES_MAX
    assert post(gateway_url, "kv/put", key=b64("k"), value=base64.b64encode(value).decode()).status_code == 200
    stored = post(gateway_url, "kv/range", key=b64("k")).json()["kvs"][0]["value"]
    assert base64.b64decode(stored) == value
    for size in (limits.REQUEST_BYTES_MAX, 4 * limits.MIB):
        response = post(gateway_url, "kv/put", key=b64("k"), value=base64.b64encode(bytes(size)).decode())
        assert (response.status_code, response.json()["code"]) == (400, 3)
        assert response.json()["error"] == "etcdserver: request is too large"


def test_errors_and_health_use_etcd_format(gateway_url: str) -> None:
    api = GatewayClient(gateway_url)
    assert api("kv/put", key=b64("k"), lease="9")[1] == {
        "error": "etcdserver: requested lease not found",
        "code": 5,
        "message": "etcdserver: requested lease not found",
    }
    assert "is not a supported etcd method" in api("kv/none")[1]["error"]
    api.close()
    with httpx.Client(base_url=gateway_url, verify=NO_TLS, trust_env=False) as http:
        version = post(gateway_url, "maintenance/status").json()["version"]
        assert http.get("/version").json() == {"etcdserver": version, "etcdcluster": "3.5.0"}
        assert http.get("/health").json()["health"] == "true"


def test_health_fails_while_etcd_alarm_is_active(gateway_url: str) -> None:
    with httpx.Client(base_url=gateway_url, verify=NO_TLS, trust_env=False) as http:
        for action, status, reason in (("ACTIVATE", 503, "ALARM NOSPACE"), ("DEACTIVATE", 200, "")):
            request = {"action": action, "alarm": "NOSPACE", "memberID": "7"}
            changed = http.post("/v3/maintenance/alarm", json=request).json()
            assert changed["alarms"] == [{"memberID": "7", "alarm": "NOSPACE"}]
            health = http.get("/health")
            assert (health.status_code, health.json()["reason"]) == (status, reason)


@pytest.mark.parametrize("nesting", ["", "request_txn", "requestTxn"])
def test_oversized_transaction_is_rejected_before_conversion(gateway_url: str, nesting: str) -> None:
    def send(count: int) -> str:
        txn: dict[str, Any] = {"failure": [{"request_range": {"key": "not base64!"}}] * count}
        with closing(GatewayClient(gateway_url)) as api:
            return str(api("kv/txn", **({"success": [{nesting: txn}]} if nesting else txn))[1]["error"])

    count_max = limits.TXN_OPERATIONS_MAX - bool(nesting)
    assert "not valid base64" in send(count_max)
    assert send(count_max + 1) == "etcdserver: too many operations in txn request"
