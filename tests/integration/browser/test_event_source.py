"""Tests that a browser's EventSource resumes `/v1/events` after a reconnect by sending the last event ID."""

from __future__ import annotations

from rocinante.pb.etcd.rpc_pb2 import PutRequest
from rocinante.state.command import Kind
from tests.integration.browser.pages import Page
from tests.support.browser import PATIENCE_S
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

WATCH = """
window.seen = [];
window.source = new EventSource("/v1/events?types=role,kv&prefix=watched/");
source.addEventListener("role", () => seen.push("role"));
source.addEventListener("kv", (event) => seen.push(JSON.parse(event.data).key));
source.addEventListener("error", () => seen.push("cut"));
source.addEventListener("message", () => seen.push("unexpected message event"));
"""


def test_what_happens_while_it_is_away_is_told_though_it_had_seen_no_event(page: Page) -> None:
    def put(key: str) -> None:
        page.node.propose(Kind.KV_PUT, PutRequest(key=key.encode(), value=b"1").SerializeToString()).result(PATIENCE_S)

    def sees(*names: str) -> None:
        page.until(lambda: page.run("return seen") == list(names), f"events {names}, got {page.run('return seen')}")

    page.open()
    put("before")
    page.run(WATCH)
    sees("role")
    page.server.end_streams()
    sees("role", "cut")
    put("watched/meanwhile")  # the browser reconnects after two seconds
    sees("role", "cut", "role", "watched/meanwhile")
    page.run("source.close()")
