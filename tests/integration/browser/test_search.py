"""Tests that the web UI's search field finds everything that the UI shows, and reports when nothing matches."""

from __future__ import annotations

import pytest

from tests.integration.browser.demo_node import XSS_PAYLOAD, make_flows, put_rejections
from tests.integration.browser.pages import GET_LOCATION_HASH, DemoPage, submit_search
from tests.integration.browser.sample_links import DC2_LINK
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_search_for_backend_address_shows_its_flows(page: DemoPage) -> None:
    flow_count = sum(str(flow.backend) == "10.9.0.3:8443" for flow in make_flows(180))
    page.open()
    submit_search(page, "10.9.0.3")
    page.wait_text("client-sub", f"{flow_count} flows as a backend")
    assert "No flows." not in page.text("view-client")
    assert page.count("#client-served tr") == 20
    page.click("#client-served-all")
    page.wait_text("flows-sub", f"{flow_count} of 180 match")
    assert page.console_errors() == []


def test_search_opens_single_match(page: DemoPage) -> None:
    put_rejections(page.node, "lb1", "user=ann")
    page.open()
    for text, expected_hash in (
        ("ann", "#/limits?rule=shop.user"),
        ("app3", "#/sticks?server=app3"),
        ("user=ann", "#/limits?rule=shop.user"),
        ("443", "#/flows?port=443"),
        ("dc1", "#/flows?origin=dc1"),
        ("10.9.0.0/24", "#/flows?backend=10.9.0.0/24"),
        (str(make_flows(1)[0].original), "#/flows?address=10.0.0.1&port=32768&protocol=tcp"),
    ):
        submit_search(page, text)
        page.wait_until(
            lambda expected_hash=expected_hash: page.run_script(GET_LOCATION_HASH) == expected_hash,
            lambda: str(page.run_script(GET_LOCATION_HASH)),
        )
    assert page.console_errors() == []


def test_search_lists_multiple_partial_or_no_matches(page: DemoPage) -> None:
    flows = make_flows(2)
    flows[0].backend_name, flows[1].backend_name = "web-01", "web-02"
    page.node.put_flows(flows)
    page.node.put("dc2/weight", b"1")
    page.node.links.link_views = (DC2_LINK,)
    page.open()
    page.wait_text("links-cards", "dc2")
    submit_search(page, "web-0")
    page.wait_text("search-sub", "2 results for “web-0”")
    page.click_text("#search-rows a", "Backend web-02")
    page.wait_text("flows-rows", "web-02")
    submit_search(page, "dc2")
    page.wait_text("search-rows", "Link from dc2")
    page.wait_text("search-rows", "Keys with the prefix dc2")
    submit_search(page, f"no {XSS_PAYLOAD}")
    page.wait_text("search-sub", f"No results for “no {XSS_PAYLOAD}”")
    assert page.text("search-hint").startswith("You can search for")
    assert page.run_script("return document.getElementById('search-errors').hidden")
    page.server.stop()
    submit_search(page, "anything")
    page.wait_text("search-errors", "Results may be incomplete")
