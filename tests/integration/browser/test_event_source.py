"""Tests that a browser's EventSource resumes `/v1/events` after a reconnect by sending the last event ID."""

import pytest

from rocinante.pb.etcd.rpc_pb2 import PutRequest
from rocinante.state.command import CommandKind
from tests.integration.browser.pages import DemoPage
from tests.support.browser import WAIT_TIMEOUT_S
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

OPEN_EVENT_SOURCE = """
window.seen = [];
window.source = new EventSource("/v1/events?types=role,kv&prefix=watched/");
source.addEventListener("role", () => seen.push("role"));
source.addEventListener("kv", (event) => seen.push(JSON.parse(event.data).key));
source.addEventListener("error", () => seen.push("cut"));
source.addEventListener("message", () => seen.push("unexpected message event"));
"""


def test_event_source_resumes_before_first_key_event(page: DemoPage) -> None:
    def put_key(key: str) -> None:
        page.node.propose(CommandKind.KV_PUT, PutRequest(key=key.encode(), value=b"1").SerializeToString()).result(
            WAIT_TIMEOUT_S
        )

    def wait_for_events(*names: str) -> None:
        page.wait_until(
            lambda: page.run_script("return seen") == list(names),
            f"events {names}, got {page.run_script('return seen')}",
        )

    page.open()
    put_key("before")
    page.run_script(OPEN_EVENT_SOURCE)
    wait_for_events("role")
    for stream in list(page.server._server_state.event_streams):
        stream._is_connected = lambda: False
    page.wait_until(lambda: "cut" in page.run_script("return seen"), "the end of the stream")
    put_key("watched/meanwhile")  # the browser reconnects after two seconds
    wait_for_events("role", "cut", "role", "watched/meanwhile")
    page.run_script("source.close()")
