"""Tests how the web UI finds and shows sticky sessions."""

import time
from hashlib import sha256

import pytest

from rocinante.flows import FlowRecord, session_flow
from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]
HASH_ALL_LENGTHS = """
const url = new URL("sha256.js", document.querySelector("script[type=module]").src);
const inputs = Array.from({ length: 200 }, (_, size) => new Uint8Array(size).fill(size));
return import(url).then(({ sha256Hex }) => inputs.map(sha256Hex));
"""


def test_session_is_found_without_sending_its_key(page: DemoPage) -> None:
    now_ms = int(time.time() * 1000)
    page.node.put_flows(
        [
            FlowRecord(session_flow("web", key), backend=backend, updated_ms=now_ms, deadline_ms=now_ms + 3_600_000)
            for key, backend in (("ann", "10.9.0.5:80"), ("secret é", "10.9.0.6:80"))
        ]
    )
    page.open("backends?of=services")
    page.wait_text("backends-rows", "sessions of web")
    assert "ffc7" not in page.text("backends-rows")
    page.click_text("#backends-rows a", "sessions of web")
    page.wait_text("flows-rows", "#c785137395fd")
    assert page.find("#flows-form [name=address]").get_attribute("value") == "sessions of web"
    page.click("#flows-form .primary")
    page.wait_text("flows-sub", "2 of")
    assert "ffc7" not in page.text("flows-rows")

    page.click("#flows-find-session")
    page.type("dialog [name=service]", "1st")
    page.click("dialog .primary")
    page.wait_dialog("starts with a letter")
    page.type("dialog [name=service]", "web")
    page.type("dialog [name=key]", "secret é")
    page.click("dialog .primary")
    page.wait_dialog("10.9.0.6:80")
    assert "secret" not in page.run_script("return location.href + performance.getEntries().map(({ name }) => name)")
    assert page.run_script(HASH_ALL_LENGTHS) == [sha256(bytes([size] * size)).hexdigest() for size in range(200)]
    assert page.console_errors() == []


def test_session_of_a_long_service_name_is_found(page: DemoPage) -> None:
    now_ms = int(time.time() * 1000)
    flow = session_flow("checkout-frontend", "ann")
    page.node.put_flows([FlowRecord(flow, backend="10.9.0.7:80", updated_ms=now_ms, deadline_ms=now_ms + 3_600_000)])
    page.open("flows")
    page.click("#flows-find-session")
    page.type("dialog [name=service]", "checkout-frontend")
    page.type("dialog [name=key]", "ann")
    page.click("dialog .primary")
    page.wait_dialog("10.9.0.7:80")
    page.wait_text("flows-rows", flow.destination.decode())
