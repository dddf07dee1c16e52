"""Tests the REST endpoints for keys, and the download at `GET /v1/snapshot` that `rocinante snapshot` verifies and
restores."""

import base64
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import pytest

from rocinante import limits
from rocinante.errors import StorageError
from rocinante.formats.snapshot_file import HEADER_BYTES, read_content, read_header
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.interfaces import SnapshotInfo
from rocinante.state.command import CommandKind
from rocinante.state.kv.backend import KeyBackend
from rocinante.state.machine import StateMachine
from tests.integration.rest.harness import NO_TLS, RestHarness

KEYS = [
    b"a",
    b"services/web/1",
    b"/leading//double/",
    b"with space+plus?query#hash%percent",
    b"line\nend\n",
    "ñandú/日本".encode(),
    b"\xff\xfe\x00 not text",
    b"..",
    b"v1/kv/livez",
    b"x" * limits.KEY_BYTES_MAX,
]


def key_path(key: bytes) -> str:
    return "/v1/kv/" + quote(key, safe="").replace(".", "%2E")


@pytest.mark.parametrize("key", KEYS, ids=repr)
def test_put_get_delete_accept_any_key(rest: RestHarness, key: bytes) -> None:
    path = key_path(key)
    if key == b"..":
        path = "/v1/kv/%2E%2E"
    put = rest.json("PUT", path, content=b"one")
    body = rest.json("GET", path)
    decoded = base64.b64decode(body["key"]) if body["key_encoding"] == "base64" else body["key"].encode()
    assert decoded == key
    assert (body["value"], body["mod_revision"], body["version"]) == ("one", put["revision"], 1)
    assert rest.json("DELETE", path)["deleted"] == 1
    assert rest.json("DELETE", path)["deleted"] == 0
    message = rest.error("GET", path, 404)
    assert message.startswith("NOT_FOUND key ")
    assert message.endswith(" not found")


@pytest.mark.parametrize("value", [b"", b"text", "ñ".encode(), bytes(range(256)), b"v" * limits.VALUE_BYTES_MAX])
def test_value_round_trips_unchanged(rest: RestHarness, value: bytes) -> None:
    rest.json("PUT", "/v1/kv/k", content=value)
    assert rest.http.get("/v1/kv/k?raw").content == value
    body = rest.json("GET", "/v1/kv/k")
    decoded = base64.b64decode(body["value"]) if body["value_encoding"] == "base64" else body["value"].encode()
    assert decoded == value


def test_put_accepts_chunked_body(rest: RestHarness) -> None:
    rest.json("PUT", "/v1/kv/k", content=iter([b"one ", b"two"]))
    assert rest.http.get("/v1/kv/k?raw").content == b"one two"


def test_get_reads_past_revision(rest: RestHarness) -> None:
    first = rest.json("PUT", "/v1/kv/k", content=b"1")["revision"]
    rest.json("PUT", "/v1/kv/k", content=b"2")
    assert rest.json("GET", f"/v1/kv/k?revision={first}")["value"] == "1"
    assert rest.json("GET", "/v1/kv/k?serializable")["value"] == "2"
    assert "OUT_OF_RANGE" in rest.error("GET", "/v1/kv/k?revision=99", 400)


def test_conditional_write_detects_concurrent_change(rest: RestHarness) -> None:
    absent, anything = {"If-None-Match": "*"}, {"If-Match": "*"}
    assert "FAILED_PRECONDITION" in rest.error("PUT", "/v1/kv/k", 409, content=b"0", headers=anything)
    put = rest.http.put("/v1/kv/k", content=b"1", headers=absent)
    assert "FAILED_PRECONDITION" in rest.error("PUT", "/v1/kv/k", 409, content=b"x", headers=absent)
    etag = rest.http.get("/v1/kv/k").headers["etag"]
    assert etag == put.headers["etag"]
    rest.json("PUT", "/v1/kv/k", content=b"2", headers={"If-Match": etag})
    assert "FAILED_PRECONDITION" in rest.error("PUT", "/v1/kv/k", 409, content=b"3", headers={"If-Match": etag})
    assert "FAILED_PRECONDITION" in rest.error("DELETE", "/v1/kv/k", 409, headers={"If-Match": etag})
    assert rest.json("GET", "/v1/kv/k")["value"] == "2"
    assert rest.json("DELETE", "/v1/kv/k", headers=anything)["deleted"] == 1


def test_get_returns_304_for_current_etag(rest: RestHarness) -> None:
    tag = rest.http.put("/v1/kv/k", content=b"1").headers["etag"]
    for cached_tags in (tag, f"W/{tag}", f'"0", {tag}', "*"):
        response = rest.http.get("/v1/kv/k", headers={"If-None-Match": cached_tags})
        assert (response.status_code, response.content, response.headers["etag"]) == (304, b"", tag)
    assert rest.http.get("/v1/kv/k", headers={"If-None-Match": '"0"'}).status_code == 200
    assert "a weak ETag" in rest.error("PUT", "/v1/kv/k", 409, content=b"2", headers={"If-Match": f"W/{tag}"})


def test_list_is_paginated_ordered_and_prefix_limited(rest: RestHarness) -> None:
    names = [f"p/{number:02}" for number in range(25)]
    for name in [*names, "o", "p", "q", "p0"]:
        rest.json("PUT", f"/v1/kv/{name}", content=name.encode())
    seen: list[list[str]] = []
    for page in rest.pages("GET", "/v1/kv", prefix="p/", limit=10):
        seen.append([key["key"] for key in page["keys"]])
        assert page["remaining"] == 25 - sum(map(len, seen))
    assert seen == [names[:10], names[10:20], names[20:]]
    full_listing = rest.json("GET", "/v1/kv?keys_only")
    assert len(full_listing["keys"]) == 29
    assert "value" not in full_listing["keys"][0]


def test_write_in_session_applies_once(rest: RestHarness) -> None:
    session = rest.json("POST", "/v1/sessions", 201, json={})["session"]
    headers = {"Rocinante-Session": session, "Rocinante-Seq": "1"}
    first = rest.json("PUT", "/v1/kv/k", content=b"1", headers=headers)
    rest.json("PUT", "/v1/kv/k", content=b"2")
    assert rest.json("PUT", "/v1/kv/k", content=b"1", headers=headers) == first
    body = rest.json("GET", "/v1/kv/k")
    assert (body["value"], body["version"]) == ("2", 2)
    rest.json("DELETE", f"/v1/sessions/{session}")
    message = rest.error("PUT", "/v1/kv/k", 409, content=b"3", headers=headers | {"Rocinante-Seq": "2"})
    assert "ABORTED" in message


INVALID_REQUESTS = [
    # method, path, request arguments, status, expected part of the message
    ("GET", "/v1/kv/", {}, 400, "key: is missing"),
    ("PUT", "/v1/kv/" + "x" * 1025, {"content": b""}, 400, "key"),
    ("GET", "/v1/kv?limit=0", {}, 400, "limit: must be between 1 and 10000, not 0"),
    ("GET", "/v1/kv?limit=ten", {}, 400, "limit: must be a non-negative integer"),
    ("GET", "/v1/kv?limit=1&limit=2", {}, 400, "limit: must not be specified more than once"),
    ("GET", "/v1/kv?limt=1", {}, 400, "limt: is not a parameter"),
    ("GET", "/v1/kv?cursor=%21", {}, 400, "cursor: is invalid"),
    ("GET", "/v1/kv?prefix=b&cursor=YQ", {}, 400, "cursor: belongs to a listing with a different prefix"),
    ("GET", "/v1/kv?prefix=%ff", {}, 400, "query: is not valid UTF-8"),
    ("GET", "/v1/kv/k?raw=perhaps", {}, 400, "raw: must be true or false"),
    ("GET", "/v1/kv/k?revision=-1", {}, 400, "revision: must be a non-negative integer"),
    ("PUT", "/v1/kv/k", {"content": b"v" * (limits.VALUE_BYTES_MAX + 1)}, 413, "body: is larger than 1570816 bytes"),
    ("PUT", "/v1/kv/k", {"content": iter([b"v" * limits.VALUE_BYTES_MAX, b"v" * 99])}, 413, "body: is larger than"),
    ("PUT", "/v1/kv/k", {"headers": {"If-Match": "x"}}, 400, "if-match: must be a non-negative integer"),
    ("PUT", "/v1/kv/k", {"headers": {"If-None-Match": "5"}}, 400, "if-none-match: must be *"),
    ("PUT", "/v1/kv/k", {"headers": {"If-Match": ""}}, 400, "if-match: must not be empty"),
    ("DELETE", "/v1/kv/k", {"headers": {"If-None-Match": ""}}, 400, "if-none-match: must not be empty"),
    ("PUT", "/v1/kv/k", {"headers": {"Rocinante-Session": ""}}, 400, "rocinante-session: must not be empty"),
    ("GET", "/v1/kv/k", {"headers": {"Rocinante-Timeout-Ms": ""}}, 400, "rocinante-timeout-ms: must not be empty"),
    ("PUT", "/v1/kv/k", {"headers": {"Rocinante-Session": "5"}}, 400, "rocinante-seq: is missing"),
    ("GET", "/v1/kv/k", {"headers": {"Rocinante-Timeout-Ms": "0"}}, 400, "Rocinante-Timeout-Ms: must be between"),
    ("POST", "/v1/kv/k", {}, 405, "method POST is not allowed for /v1/kv/k"),
    ("DELETE", "/v1/kv", {}, 405, "method DELETE is not allowed"),
]


@pytest.mark.parametrize(
    ("method", "path", "kwargs", "status", "expected"),
    INVALID_REQUESTS,
    ids=[f"{b[0]} {b[1][:40]} {b[4]}" for b in INVALID_REQUESTS],
)
def test_invalid_request_is_explained_and_changes_nothing(
    shared: RestHarness, method: str, path: str, kwargs: dict, status: int, expected: str
) -> None:
    before = shared.node.state.revision, shared.node.state.position
    assert expected in shared.error(method, path, status, **kwargs)
    assert (shared.node.state.revision, shared.node.state.position) == before
    assert shared.http.get("/livez").text == "ok\n"


def test_snapshot_download_can_be_restored(rest: RestHarness, tmp_path: Path) -> None:
    rest.json("PUT", "/v1/kv/k", content=b"1")
    response = rest.http.get("/v1/snapshot")
    assert response.status_code == 200
    file = tmp_path / "a.snap"
    file.write_bytes(response.content)
    saved = read_header(file)
    assert (saved.cluster, saved.datacenter, saved.lineage) == ("test", "dc1", "")
    assert saved.bytes == int(response.headers["content-length"]) - HEADER_BYTES
    assert saved.index == int(response.headers["rocinante-index"])
    assert abs(saved.taken_ms - time.time() * 1000) < 60_000
    state = StateMachine()
    assert state.restore(read_content(file, saved)) == (saved.index, saved.term)
    assert state.keys_count() == 1
    assert response.headers["content-disposition"] == f'attachment; filename="test-{saved.index}.snap"'


def test_truncated_snapshot_download_is_detected(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    original_save = rest.node.save

    def failing_save() -> tuple[SnapshotInfo, Iterator[bytes]]:
        info, chunks = original_save()

        def failing_chunks() -> Iterator[bytes]:
            yield next(chunks)[:10]
            raise StorageError("simulated disk failure")

        return info, failing_chunks()

    monkeypatch.setattr(rest.node, "save", failing_save)
    with pytest.raises(httpx.RemoteProtocolError, match=r"closed connection without sending complete"):
        rest.http.get("/v1/snapshot")
    monkeypatch.undo()
    assert rest.http.get("/v1/snapshot").status_code == 200


def test_head_request_creates_no_snapshot(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rest.node, "save", lambda: pytest.fail("a snapshot was created"))
    assert rest.http.head("/v1/snapshot").status_code == 200


def test_snapshot_downloads_are_limited_and_release_slots(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    original_save = rest.node.save

    def large_save() -> tuple[SnapshotInfo, Iterator[bytes]]:
        info, _ = original_save()
        size = 64 * limits.MIB
        return info._replace(size_bytes=size), iter([bytes(limits.MIB)] * 64)

    monkeypatch.setattr(rest.node, "save", large_save)
    with httpx.Client(base_url=rest.http.base_url, timeout=30, verify=NO_TLS) as http:
        held = [http.send(http.build_request("GET", "/v1/snapshot"), stream=True) for _ in range(16)]
        assert "16 snapshot downloads are running" in rest.error("GET", "/v1/snapshot", 429)
        assert rest.http.get("/livez").status_code == 200
        for response in held:
            response.close()
    monkeypatch.undo()
    deadline = time.monotonic() + 30
    while rest.http.get("/v1/snapshot").status_code != 200:
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_list_with_delimiter_returns_keys_after_large_common_prefix(rest: RestHarness) -> None:
    keys = ["a", "orders/", *(f"orders/{number:03}" for number in range(120)), "session/1", "session/deep/2", "z"]
    for key in keys:
        rest.json("PUT", f"/v1/kv/f/{key}", content=b"x")
    params = {"prefix": "f/", "delimiter": "/", "keys_only": True}
    body = rest.json("GET", "/v1/kv", params=params)
    assert [item["key"] for item in body["keys"]] == ["f/a", "f/z"]
    assert [(item["prefix"], item["keys"]) for item in body["folders"]] == [("f/orders/", 121), ("f/session/", 2)]
    assert (body["remaining"], body["cursor"]) == (0, "")
    listed = []
    for page in rest.pages("GET", "/v1/kv", **params, limit=1):
        listed += [item["key"] for item in page["keys"]] + [item["prefix"] for item in page["folders"]]
        assert bool(page["remaining"]) == bool(page["cursor"])
    assert listed == ["f/a", "f/orders/", "f/session/", "f/z"]
    subfolder = rest.json("GET", "/v1/kv", params=params | {"prefix": "f/session/"})
    assert ([item["key"] for item in subfolder["keys"]], subfolder["folders"][0]["prefix"]) == (
        ["f/session/1"],
        "f/session/deep/",
    )


def put_keys(rest: RestHarness, keys: list[bytes], value: bytes = b"x") -> None:
    for start in range(0, len(keys), limits.TXN_OPERATIONS_MAX):
        puts = [{"request_put": {"key": key, "value": value}} for key in keys[start:][: limits.TXN_OPERATIONS_MAX]]
        rest.node.propose(CommandKind.KV_TXN, rpc_pb2.TxnRequest(success=puts).SerializeToString()).result(30)


def test_folder_list_reads_each_key_a_bounded_number_of_times(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_keys(rest, [b"%04d/key" % number for number in range(1500)])
    get_chunk = KeyBackend.get_chunk
    sizes: list[int] = []

    def count_keys(*arguments: Any, **options: Any) -> Any:
        pairs, remainder = get_chunk(*arguments, **options)
        sizes.append(len(pairs))
        return pairs, remainder

    monkeypatch.setattr(KeyBackend, "get_chunk", count_keys)
    assert len(rest.json("GET", "/v1/kv?delimiter=/&limit=10000")["folders"]) == 1500
    assert 1500 <= sum(sizes) < 5 * 1500


def test_folder_list_is_complete_across_chunks_and_short_pages(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.state.constants.KV_CHUNK_KEYS", 3)
    monkeypatch.setattr("rocinante.state.constants.RANGE_TRUNCATE_BYTES", 1500)
    put_keys(rest, [b"a", *(b"b/%d" % number for number in range(7)), b"b0", b"c/1", b"d", b"e/1"], b"x" * 1000)
    pages = [
        ([item["key"] for item in page["keys"]], [item["keys"] for item in page["folders"]], page["remaining"])
        for page in rest.pages("GET", "/v1/kv", delimiter="/")
    ]
    assert pages == [(["a"], [7], 4), (["b0"], [1], 2), (["d"], [1], 0)]
