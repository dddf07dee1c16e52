"""Tests the JSON gateway for the etcd API. tests/differential/etcd compares its responses with those of a real etcd."""

from __future__ import annotations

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
from rocinante.server.api.rest import bounds
from tests.integration.rest.harness import NO_TLS, serving
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Api:
    def __init__(self, url: str) -> None:
        self._http = httpx.Client(base_url=url, timeout=30, verify=NO_TLS, trust_env=False)

    def __call__(self, path: str, **body: Any) -> Any:
        """Calls a method and returns (success, response without its cluster-specific header, revision)."""
        answer = self._http.post(f"/v3/{path}", content=json.dumps(body))  # Like `curl -d`, without a JSON content type.
        value = answer.json()
        header = value.pop("header", None) or value.get("result", {}).pop("header", None)
        return answer.status_code == 200, value, header and header.get("revision")

    def close(self) -> None:
        self._http.close()


@pytest.fixture
def local() -> Iterator[LocalNode]:
    with LocalNode() as node:
        yield node


@pytest.fixture
def ours(local: LocalNode) -> Iterator[str]:
    grpc = GrpcServer(local, host="127.0.0.1", port=0)
    grpc.start()
    grpc.set_serving(True)
    with serving(local, threads=4) as rest:
        rest.server.serve_methods(grpc.methods)
        yield str(rest.http.base_url).rstrip("/")
    grpc.stop(0.5)


def test_who_does_not_get_a_lock_in_time_leaves_the_queue(ours: str) -> None:
    api = Api(ours)
    first = api("lock/lock", name=b64("l"))[1]["key"]
    body = json.dumps({"name": b64("l")})
    late = httpx.post(f"{ours}/v3/lock/lock", content=body, headers={"Rocinante-Timeout-Ms": "300"})
    assert (late.status_code, late.json()["code"]) == (504, 4)
    keys = api("kv/range", key=b64("l/"), range_end=b64("l0"))[1]["kvs"]
    assert [kv["key"] for kv in keys] == [first]
    api.close()


def test_who_hangs_up_leaves_the_queue(ours: str) -> None:
    api = Api(ours)
    first = api("lock/lock", name=b64("l"))[1]["key"]
    with pytest.raises(httpx.ReadTimeout):
        httpx.post(f"{ours}/v3/lock/lock", content=json.dumps({"name": b64("l")}), timeout=0.3)
    until_s = time.monotonic() + 4  # Shorter than the request timeout.
    found: list[Any] = []
    while found != [first] and time.monotonic() < until_s:
        time.sleep(0.05)
        found = [kv["key"] for kv in api("kv/range", key=b64("l/"), range_end=b64("l0"))[1]["kvs"]]
    assert found == [first]
    api.close()


def post(url: str, path: str, headers: dict[str, str] | None = None, **body: Any) -> httpx.Response:
    return httpx.post(f"{url}/v3/{path}", content=json.dumps(body), headers=headers, timeout=60, verify=NO_TLS)


LOCKS = {"key": b64("l/"), "range_end": b64("l0")}


def test_who_waits_for_a_lock_leaves_room_for_the_others(ours: str) -> None:
    """The node has only 4 request threads."""
    api = Api(ours)
    with ThreadPoolExecutor(12) as pool:
        locks = [pool.submit(post, ours, "lock/lock", name=b64("l")) for _ in range(12)]
        wait_until(lambda: api("kv/range", **LOCKS, count_only=True)[1].get("count") == "12")
        assert api("kv/put", key=b64("k"), value=b64("v"))[0]
        for number in range(1, 13):
            wait_until(lambda number=number: sum(lock.done() for lock in locks) == number)  # type: ignore[misc]
            oldest = api("kv/range", **LOCKS, limit=1, sort_order="ASCEND", sort_target="CREATE")[1]["kvs"][0]["key"]
            assert api("lock/unlock", key=oldest)[0]
        assert {lock.result().status_code for lock in locks} == {200}
    api.close()


def test_who_hangs_up_before_the_first_answer_gives_the_place_of_his_stream_back(ours: str) -> None:
    def open_streams() -> str:
        text = httpx.get(f"{ours}/metrics", verify=NO_TLS).text
        return next(line for line in text.splitlines() if line.startswith("rocinante_rest_event_streams "))

    with pytest.raises(httpx.ReadTimeout):  # The election has no leader, so no response is sent.
        httpx.post(f"{ours}/v3/election/observe", content=json.dumps({"name": b64("e")}), timeout=0.3)
    until_s = time.monotonic() + 30
    while open_streams() != "rocinante_rest_event_streams 0.0":
        assert time.monotonic() < until_s, open_streams()
        time.sleep(0.05)


def test_who_watches_takes_no_connection_from_the_others(ours: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "REST_CONNECTIONS_MAX", 5)
    monkeypatch.setattr(bounds, "REST_WAITING_CONNECTIONS_MAX", 10)
    monkeypatch.setattr(bounds, "REST_SILENCE_S", 0)  # A connection can be evicted as soon as its request completes.
    assert post(ours, "lease/grant", ID=7, TTL=60).status_code == 200
    with ExitStack() as open_streams:
        http = open_streams.enter_context(httpx.Client(timeout=30, verify=NO_TLS, limits=httpx.Limits()))

        def watch() -> int:
            stream = http.stream("POST", f"{ours}/v3/watch", content='{"create_request": {}}')
            return open_streams.enter_context(stream).status_code

        assert [watch() for _ in range(10)] == 10 * [200]
        assert post(ours, "kv/put", key=b64("k")).status_code == 200
        monkeypatch.setattr(bounds, "REST_CONNECTIONS_MAX", 0)
        monkeypatch.setattr(bounds, "REST_SILENCE_S", 60)
        assert post(ours, "kv/put", key=b64("k")).json()["code"] == 14, "the response must be UNAVAILABLE, so that the client tries another node"
        assert post(ours, "lease/keepalive", ID=7).json()["result"]["TTL"] == "60"


def test_threads_for_watches_start_on_demand_and_end(ours: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def workers() -> int:
        return sum(thread.name.startswith("waitress") for thread in threading.enumerate())

    monkeypatch.setattr(bounds, "REST_CHECK_EVERY_S", 0.01)
    before, most = workers(), bounds.REST_WAITING_CONNECTIONS_MAX
    with ExitStack() as opened:
        watches = []
        for _ in range(most):
            watch = opened.enter_context(closing(HTTPConnection(ours.removeprefix("http://"), timeout=30)))
            watch.request("POST", "/v3/watch", json.dumps({"create_request": {"key": b64("k")}}))
            watches.append(opened.enter_context(watch.getresponse()))
            assert json.loads(watches[-1].readline())["result"]["created"]
        assert workers() == before + most
        assert post(ours, "kv/put", key=b64("k")).status_code == 200
        assert all(json.loads(each.readline())["result"]["events"] for each in watches)
    monkeypatch.setattr(bounds, "REST_IDLE_TIMEOUT_S", 0)
    wait_until(lambda: workers() <= before)


def test_a_lease_is_renewed_while_every_thread_waits(ours: str, local: LocalNode) -> None:
    assert post(ours, "lease/grant", ID=7, TTL=60).status_code == 200
    local.be_slow()
    with ThreadPoolExecutor(60) as pool:
        accepted = local.proposals
        puts = [pool.submit(post, ours, "kv/put", key=b64("k")) for _ in range(30)]
        wait_until(lambda: local.proposals > accepted + 2)
        accepted = local.proposals
        renewal = pool.submit(post, ours, "lease/keepalive", ID=7)
        wait_until(lambda: local.proposals > accepted)
        local.be_normal()
        assert renewal.result().json()["result"]["TTL"] == "60"
        assert {put.result().status_code for put in puts} <= {200, 503}, "an overloaded node must return 503"


def test_a_stream_that_fails_before_its_first_answer_has_the_errors_status(ours: str, local: LocalNode) -> None:
    assert post(ours, "lease/grant", ID=7, TTL=60).status_code == 200
    local.be_without_leader()
    failed = post(ours, "lease/keepalive", ID=7)
    assert failed.status_code == 503
    assert failed.json()["error"]["grpc_code"] == 14
    assert set(failed.json()["error"]) == {"grpc_code", "http_code", "message", "http_status"}


def test_several_leases_are_renewed_by_one_request(ours: str) -> None:
    assert post(ours, "lease/grant", ID=7, TTL=60).status_code == 200
    renewed = httpx.post(f"{ours}/v3/lease/keepalive", content='{"ID": "7"} {"ID": 8}', verify=NO_TLS)
    answers = [json.loads(each)["result"] for each in renewed.text.splitlines()]
    assert [(answer["ID"], answer.get("TTL")) for answer in answers] == [("7", "60"), ("8", None)]


def test_a_value_may_be_as_large_as_by_grpc(ours: str) -> None:
    value = b"v" * limits.VALUE_BYTES_MAX
    assert post(ours, "kv/put", key=b64("k"), value=base64.b64encode(value).decode()).status_code == 200
    found = post(ours, "kv/range", key=b64("k")).json()["kvs"][0]["value"]
    assert base64.b64decode(found) == value
    for size in (limits.REQUEST_BYTES_MAX, 4 * limits.MIB):
        refused = post(ours, "kv/put", key=b64("k"), value=base64.b64encode(bytes(size)).decode())
        assert (refused.status_code, refused.json()["code"]) == (400, 3)
        assert refused.json()["error"] == "etcdserver: request is too large"


def test_what_is_wrong_is_said_in_etcds_form(ours: str) -> None:
    api = Api(ours)
    assert api("kv/put", key=b64("k"), lease="9")[1] == {
        "error": "etcdserver: requested lease not found",
        "code": 5,
        "message": "etcdserver: requested lease not found",
    }
    assert "is not a supported etcd method" in api("kv/none")[1]["error"]
    api.close()
    with httpx.Client(base_url=ours, verify=NO_TLS, trust_env=False) as http:
        version = post(ours, "maintenance/status").json()["version"]
        assert http.get("/version").json() == {"etcdserver": version, "etcdcluster": "3.5.0"}
        assert http.get("/health").json()["health"] == "true"


def test_health_fails_while_an_etcd_alarm_is_active(ours: str) -> None:
    with httpx.Client(base_url=ours, verify=NO_TLS, trust_env=False) as http:
        for action, status, reason in (("ACTIVATE", 503, "ALARM NOSPACE"), ("DEACTIVATE", 200, "")):
            request = {"action": action, "alarm": "NOSPACE", "memberID": "7"}
            changed = http.post("/v3/maintenance/alarm", json=request).json()
            assert changed["alarms"] == [{"memberID": "7", "alarm": "NOSPACE"}]
            health = http.get("/health")
            assert (health.status_code, health.json()["reason"]) == (status, reason)
