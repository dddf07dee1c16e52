"""Tests the status, health and admin endpoints, and the behavior that all REST requests have in common."""

import socket
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from rocinante.errors import ResourceExhausted
from rocinante.identity import format_id, server_id
from rocinante.server.api.rest import RestServer, constants
from rocinante.server.api.rest.server import count_consensus_slots
from rocinante.server.interfaces import ClusterMember, NodeStatus, ObservedPeerStatus
from tests.integration.rest.harness import NO_TLS, RestHarness, serve_rest
from tests.support.local_node import LocalNode
from tests.support.polling import wait_until

LOCAL_PATHS = [
    "/v1/status",
    "/v1/leader",
    "/v1/role",
    "/v1/peers",
    "/v1/members",
    "/v1/size",
    "/v1/links",
    "/v1/log",
    "/v1/committed",
    "/livez",
    "/metrics",
    "/openapi.json",
]
STATES: dict[str, Callable[[LocalNode], None]] = {
    "normal": LocalNode.be_normal,
    "not_ready": LocalNode.be_not_ready,
    "without_leader": LocalNode.be_without_leader,
    "grpc_off": lambda node: node.set_grpc_enabled(False),
}


@pytest.mark.parametrize("state", STATES)
def test_local_endpoints_respond_in_every_state(rest: RestHarness, state: str) -> None:
    STATES[state](rest.node)
    for path in LOCAL_PATHS:
        assert rest.http.get(path).status_code == 200, path


@pytest.mark.parametrize(
    ("state", "status", "line"),
    [
        ("normal", 200, "[+]leader ok: node1 at 127.0.0.1:35001"),
        ("not_ready", 503, "[-]node failed: replaying the log"),
        ("without_leader", 503, "[-]leader failed: no leader is known"),
        ("grpc_off", 503, "[-]grpc failed: disabled"),
    ],
)
def test_readyz_reports_one_line_per_check(rest: RestHarness, state: str, status: int, line: str) -> None:
    STATES[state](rest.node)
    response = rest.http.get("/readyz?verbose")
    assert response.status_code == status
    assert line in response.text.splitlines()
    assert response.text.endswith("not ready\n" if status == 503 else "ready\n")


def test_leaderless_node_serves_only_stale_reads(rest: RestHarness) -> None:
    rest.json("PUT", "/v1/kv/k", content=b"1")
    rest.node.be_without_leader()
    assert "UNAVAILABLE no leader" in rest.error("PUT", "/v1/kv/k", 503, content=b"2")
    assert "UNAVAILABLE no leader" in rest.error("GET", "/v1/kv/k", 503)
    assert rest.json("GET", "/v1/kv/k?serializable")["value"] == "1"
    assert "rocinante-leader" not in rest.http.get("/v1/status").headers
    assert rest.json("GET", "/v1/leader")["leader"] is None


def test_503_response_includes_known_leader(rest: RestHarness) -> None:
    rest.node.be_not_ready()
    response = rest.http.get("/v1/kv/k")
    assert response.status_code == 503
    assert response.json()["error"]["leader"] == "127.0.0.1:35001"
    assert response.headers["retry-after"] == "1"


def test_write_timeout_returns_deadline_exceeded(rest: RestHarness) -> None:
    rest.node.be_slow()
    headers = {"Rocinante-Timeout-Ms": "50"}
    assert "DEADLINE_EXCEEDED" in rest.error("PUT", "/v1/kv/k", 503, content=b"", headers=headers)


def test_full_ingress_buffer_returns_429(rest: RestHarness) -> None:
    rest.node.be_refusing(ResourceExhausted("the ingress buffer is full"))
    assert "RESOURCE_EXHAUSTED the ingress" in rest.error("PUT", "/v1/kv/k", 429, content=b"")


@pytest.mark.slow
def test_writes_over_concurrency_limit_get_429_while_health_responds(rest: RestHarness) -> None:
    rest.node.be_slow()
    slots = count_consensus_slots(8)
    excess = 12

    def put(_: int) -> int:
        headers = {"Rocinante-Timeout-Ms": "60000"}
        return httpx.put(
            f"{rest.http.base_url}/v1/kv/k", content=b"", headers=headers, timeout=90, verify=NO_TLS
        ).status_code

    with ThreadPoolExecutor(slots + excess) as pool:
        writers = [pool.submit(put, number) for number in range(slots + excess)]
        statuses = [rest.http.get("/livez", timeout=20).status_code for _ in range(10)]
        assert statuses == [200] * 10
        while sum(writer.done() for writer in writers) < excess:  # The requests that got no slot.
            assert rest.http.get("/v1/status", timeout=20).status_code == 200
        rest.node.be_normal()
        assert sorted(writer.result() for writer in writers) == [200] * slots + [429] * excess


def test_status_endpoints_report_node_state(rest: RestHarness) -> None:
    rest.json("PUT", "/v1/kv/k", content=b"1")
    status = rest.json("GET", "/v1/status")
    node_id = format_id(server_id("127.0.0.1", 35001))
    assert (status["id"], status["role"], status["leader"], status["leader_endpoint"]) == (
        node_id,
        "leader",
        node_id,
        "127.0.0.1:35001",
    )
    assert (status["keys"], status["revision"], status["cluster"], status["datacenter"]) == (1, 2, "test", "dc1")
    assert rest.json("GET", "/v1/role") == {"role": "leader", "term": 2, "not_ready_reason": ""}
    assert rest.json("GET", "/v1/size")["quorum"] == 1
    log = rest.json("GET", "/v1/committed?last=1")
    assert [entry["commands"] for entry in log["entries"]] == [["kv_put"]]
    assert "last: must be between 1 and 1000" in rest.error("GET", "/v1/log?last=0", 400)


def test_transfer_accepts_name_endpoint_or_id(rest: RestHarness) -> None:
    second = ClusterMember(server_id("127.0.0.1", 35002), "node2", "127.0.0.1", 35002, 8002)
    rest.node.add_member(second, voter=True).result(30)
    for target in ("node2", "127.0.0.1:35001", format_id(second.id)):
        result = rest.json("POST", "/v1/admin/transfer", json={"to": target})
        assert target in {result["leader"], result["leader_name"], result["leader_endpoint"]}
    assert "to: 'node9' is not a member; the members are node1, node2" in rest.error(
        "POST", "/v1/admin/transfer", 400, json={"to": "node9"}
    )


def test_admin_routes_toggle_grpc_take_snapshot_and_stop_node(rest: RestHarness) -> None:
    assert rest.json("POST", "/v1/admin/grpc", 202, json={"enabled": False}) == {"enabled": False}
    assert rest.json("GET", "/v1/role")["role"] == "not_ready"
    rest.json("POST", "/v1/admin/grpc", 202, json={"enabled": True})
    assert rest.json("POST", "/v1/admin/snapshot", json={})["index"] == rest.node.state.position.index
    rest.json("POST", "/v1/admin/stop", 202, json={})
    assert rest.node.stopped.is_set()


@pytest.mark.parametrize(
    ("path", "kwargs", "expected"),
    [
        ("grpc", {"json": {}}, "enabled: is missing"),
        ("grpc", {"json": {"enabled": "no"}}, "enabled: must be true or false"),
        ("grpc", {"json": {"enabled": 1}}, "enabled: must be true or false"),
        ("grpc", {"json": []}, "body: must be a JSON object"),
        ("stop", {"json": {"now": True}}, "now: is not a field"),
        ("stop", {"content": b"{}"}, "content-type: must be application/json"),
        ("stop", {"data": {"a": "b"}}, "content-type: must be application/json"),
        ("transfer", {"json": {"to": 5}}, "to: must be a string"),
    ],
)
def test_invalid_admin_request_has_no_effect(shared: RestHarness, path: str, kwargs: dict, expected: str) -> None:
    assert expected in shared.error("POST", f"/v1/admin/{path}", 400, **kwargs)
    assert not shared.node.stopped.is_set()
    assert shared.node.status().grpc_enabled


@pytest.mark.parametrize(
    ("host", "allowed"),
    [
        ("localhost", True),
        ("LOCALHOST:8001", True),
        ("127.0.0.1:8001", True),
        ("[::1]:8001", True),
        ("10.1.2.3", True),  # An IP address is not subject to DNS rebinding.
        ("rocinante.example", True),
        ("rocinante.example.:80", True),
        ("evil.example", False),
        ("evil.example:8001", False),
        ("127.0.0.1.evil.example", False),
        ("localhost.evil.example", False),
        ("", True),
    ],
)
def test_host_must_be_address_or_allowed_name(shared: RestHarness, host: str, allowed: bool) -> None:
    response = shared.http.get("/v1/status", headers={"Host": host})
    assert response.status_code == (200 if allowed else 400)
    if not allowed:
        assert response.json()["error"]["message"].startswith("host: ")


@pytest.mark.parametrize("path", ["/", "/livez", "/v1/status", "/v1/nothing", "/nothing", "/v1/kv", "/js/main.js"])
def test_responses_have_security_headers_and_no_cookie(shared: RestHarness, path: str) -> None:
    headers = shared.http.get(path).headers
    assert "default-src 'none'" in headers["content-security-policy"]
    assert "frame-ancestors 'none'" in headers["content-security-policy"]
    assert "unsafe" not in headers["content-security-policy"]
    assert headers["x-content-type-options"] == "nosniff"
    assert headers["rocinante-leader"] == "127.0.0.1:35001"
    assert "set-cookie" not in headers
    assert "access-control-allow-origin" not in headers


@pytest.mark.parametrize(
    "path", ["/v1/nothing", "/nothing", "/v1", "/../etc/passwd", "/%2e%2e/pyproject.toml", "/js", "/.git"]
)
def test_unknown_path_returns_json_404(shared: RestHarness, path: str) -> None:
    assert "NOT_FOUND there is nothing at" in shared.error("GET", path, 404)


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("POST", "/v1/status", "GET, HEAD"),
        ("PATCH", "/v1/kv/a", "DELETE, GET, HEAD, PUT"),
        ("GET", "/v1/admin/stop", "POST"),
        ("DELETE", "/js/main.js", "GET, HEAD"),
        ("OPTIONS", "/v1/flows", "DELETE, GET, HEAD, PATCH, POST"),
    ],
)
def test_wrong_method_returns_405_with_allow_header(shared: RestHarness, method: str, path: str, allow: str) -> None:
    response = shared.http.request(method, path)
    assert (response.status_code, response.headers["allow"]) == (405, allow)
    assert response.json()["error"]["code"] == "UNIMPLEMENTED"


MALFORMED = [
    (b"NONSENSE\r\n\r\n", 400),
    (b"GET / HTTP/1.1\r\nbad header\r\n\r\n", 400),
    (b"GET / HTTP/1.1\r\nX: " + b"x" * constants.REST_HEADER_BYTES_MAX + b"\r\n\r\n", 431),
    (b"POST /v1/flows HTTP/1.1\r\nContent-Length: -5\r\n\r\n", 400),
    (b"POST /v1/flows HTTP/1.1\r\nTransfer-Encoding: gzip\r\n\r\n", 501),
    (b"POST /v1/flows HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
    (b"POST /v1/flows HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % (constants.REST_BODY_BYTES_MAX + 1), 413),
    (b"POST /v1/admin/stop HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n", 413),
]


@pytest.mark.parametrize(("data", "status"), MALFORMED)
def test_malformed_http_gets_json_error(shared: RestHarness, data: bytes, status: int) -> None:
    with socket.create_connection(("127.0.0.1", shared.server.port), timeout=30) as connection:
        connection.sendall(data)
        response = b""
        while chunk := connection.recv(65536):
            response += chunk
    head, _, body = response.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.%c %d" % (head[7], status))
    assert body.startswith(b'{"error": {"code": "INVALID_ARGUMENT"')
    assert shared.http.get("/livez").text == "ok\n"


def test_port_in_use_raises_clear_error(rest: RestHarness) -> None:
    with pytest.raises(
        OSError, match=rf"REST cannot listen on 127\.0\.0\.1:{rest.server.port}: Address already in use"
    ):
        RestServer(rest.node, host="127.0.0.1", port=rest.server.port).start()


def test_threads_are_named_and_exit_on_stop() -> None:
    def server_threads() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name.startswith(("rest", "waitress"))}

    before = server_threads()
    with LocalNode() as node:
        server = RestServer(node, host="127.0.0.1", port=0, threads=5)
        server.start()
        names = Counter(thread.name.rstrip("0123456789") for thread in server_threads() - before)
        threads = 5 + constants.REST_URGENT_THREADS
        assert names == {"rest": 1, "rest-pool": 2, "waitress-": threads}
        assert httpx.get(f"http://127.0.0.1:{server.port}/livez", verify=NO_TLS).status_code == 200
        server.stop()
        server.stop()
        wait_until(lambda: server_threads() == before)  # waitress does not wait for its threads to exit.
        with pytest.raises(httpx.ConnectError):
            httpx.get(f"http://127.0.0.1:{server.port}/livez", verify=NO_TLS)


def test_stop_lets_running_request_finish(rest: RestHarness) -> None:
    rest.node.be_slow()
    with ThreadPoolExecutor(2) as pool:
        accepted = rest.node.proposals
        put = pool.submit(rest.http.put, "/v1/kv/k", content=b"1")
        while rest.node.proposals == accepted:
            pass
        stopping = pool.submit(rest.server.stop)
        rest.node.be_normal()
        assert put.result().status_code == 200
        stopping.result()


def test_custom_web_root_needs_index_html_and_serves_no_private_files(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    custom_root = tmp_path / "www"
    custom_root.mkdir()
    (tmp_path / "secret").write_text("no")
    (custom_root / "link").symlink_to(tmp_path / "secret")
    (custom_root / ".hidden").write_text("no")
    with LocalNode() as node:
        for wwwroot in (custom_root, tmp_path / "none"):
            with serve_rest(node, wwwroot=wwwroot) as rest:
                assert rest.http.get("/").content.startswith(b"<!doctype")
        assert len([record for record in caplog.records if "does not contain index.html" in record.message]) == 2
        (custom_root / "index.html").write_text("mine")
        with serve_rest(node, wwwroot=custom_root) as rest:
            response = rest.http.get("/")
            assert response.text == "mine"
            for name in ("link", ".hidden", "..%2fsecret", "nul%00"):
                assert rest.http.get(f"/{name}").status_code == 404
            assert rest.http.get("/", headers={"If-None-Match": response.headers["etag"]}).status_code == 304


@pytest.mark.parametrize(
    "path",
    [
        "/",
        "/index.html",
        "/css/base.css",
        "/login",
        "/login/base.css",
        "/docs/README.md",
        "/docs/alerts.md",
        "/docs/operations.md",
        "/docs/internals/storage.md",
    ],
)
def test_static_files_ignore_query_string(shared: RestHarness, path: str) -> None:
    """Links to the web UI may have tracking or cache-busting parameters."""
    assert shared.http.get(f"{path}?v=2&utm_source=chat").status_code == 200
    assert "v: is not a parameter" in shared.error("GET", "/v1/status?v=2", 400)


def test_custom_wwwroot_can_have_docs_directory(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    for name in ("index.html", "login.html", "docs/Guide.html"):
        (tmp_path / name).write_text(f"<p>{name}")
    with serve_rest(wwwroot=tmp_path) as rest:
        assert rest.http.get("/docs/Guide.html").text == "<p>docs/Guide.html"


def test_manual_page_as_html_escapes_markup(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "index.html").touch()
    (tmp_path / "docs/alerts.md").write_text("# A\n<script>")
    with serve_rest(wwwroot=tmp_path) as rest:
        assert rest.http.get("/docs/alerts.md?html").text == "<h1>A</h1>\n<p>&lt;script&gt;</p>\n"
        assert rest.http.get("/docs/alerts.md").text == "# A\n<script>"


def as_follower(status: NodeStatus, **leader: object) -> NodeStatus:
    """Returns `status` changed to that of a follower. `leader` overrides fields of its view of the leader."""
    default_peer = ObservedPeerStatus(
        ClusterMember(2, "node2", "127.0.0.2", 35001, 8001), connected=True, heard_ms=3, commit=status.applied
    )
    peer = replace(default_peer, **{"version": "1", **leader})  # type: ignore[arg-type]
    return replace(status, role="follower", leader=2, peers=(peer,))


@pytest.mark.parametrize(
    ("adjust_status", "reason"),
    [
        (lambda status: status, ""),
        (as_follower, ""),
        (lambda status: as_follower(status, commit=status.applied + constants.CAUGHT_UP_LAG_ENTRIES_MAX), ""),
        (lambda status: as_follower(status, commit=status.applied + 2_000), "2000 entries behind the leader"),
        (lambda status: as_follower(status, version=""), "the leader has not reported its commit index yet"),
        (lambda status: replace(status, recovering=True), "the node started without data and does not vote yet"),
        (lambda status: replace(status, id=1), "the node is not a voter"),
    ],
    ids=["leader", "follower", "lag at limit", "behind", "no report from leader", "without data", "not a member"],
)
def test_readyz_caught_up_check_passes_only_on_up_to_date_voter(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch, adjust_status: Callable[[NodeStatus], NodeStatus], reason: str
) -> None:
    status = adjust_status(rest.node.status())
    monkeypatch.setattr(rest.node, "status", lambda: status)
    response = rest.http.get("/readyz?caught_up")
    line = f"[-]caught up failed: {reason}" if reason else "[+]caught up ok"
    assert (response.status_code, line in response.text.splitlines()) == (503 if reason else 200, True), response.text
    assert "caught up" not in rest.http.get("/readyz").text
