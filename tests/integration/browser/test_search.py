"""Tests that the web UI's search field finds everything that the UI shows, and reports when nothing matches."""

from __future__ import annotations

from tests.integration.browser.demo_node import HOSTILE, make_flows, refuse
from tests.integration.browser.pages import PLACE, Page, search
from tests.integration.browser.sample_links import DC2
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def test_search_for_backend_address_shows_its_flows(page: Page) -> None:
    flows = sum(str(flow.backend) == "10.9.0.3:8443" for flow in make_flows(180))
    page.open()
    search(page, "10.9.0.3")
    page.sees("client-sub", f"{flows} flows as a backend")
    assert "No flows." not in page.text("view-client")
    assert page.count("#client-served tr") == 20
    page.click("#client-served-all")
    page.sees("flows-sub", f"{flows} of 180 match")
    assert page.console() == []


def test_search_opens_single_match(page: Page) -> None:
    page.open()
    for text, place in (
        ("ann", "#/limits?rule=shop.user"),
        ("app3", "#/sticks?server=app3"),
        ("user=ann", "#/limits?rule=shop.user"),
        ("443", "#/flows?port=443"),
        ("dc1", "#/flows?origin=dc1"),
        ("10.9.0.0/24", "#/flows?backend=10.9.0.0/24"),
        (str(make_flows(1)[0].original), "#/flows?address=10.0.0.1&port=32768&protocol=tcp"),
    ):
        refuse(page.node, "lb1", "user=ann")
        search(page, text)
        page.until(lambda place=place: page.run(PLACE) == place, lambda: str(page.run(PLACE)))
    assert page.console() == []


def test_search_lists_several_matches_similar_names_or_nothing(page: Page) -> None:
    flows = make_flows(2)
    flows[0].backend_name, flows[1].backend_name = "web-01", "web-02"
    page.node.put_flows(flows)
    page.node.put("dc2/weight", b"1")
    page.node.links.shown = (DC2,)
    page.open()
    page.sees("links-cards", "dc2")
    search(page, "web-0")
    page.sees("search-sub", "2 results for “web-0”")
    page.click_text("#search-rows a", "Backend web-02")
    page.sees("flows-rows", "web-02")
    search(page, "dc2")
    page.sees("search-rows", "Link from dc2")
    page.sees("search-rows", "Keys with the prefix dc2")
    search(page, f"no {HOSTILE}")
    page.sees("search-sub", f"No results for “no {HOSTILE}”")
    assert page.text("search-hint").startswith("You can search for")
    assert page.run("return document.getElementById('search-errors').hidden")
    page.server.stop()
    search(page, "anything")
    page.sees("search-errors", "Results may be incomplete")
