"""Tests the web UI's layout: addresses must not wrap, and the controls must be usable on a phone."""

import pytest

from tests.integration.browser.demo_node import report_agents
from tests.integration.browser.pages import DemoPage
from tests.integration.browser.sample_backends import list_healthy, put_service
from tests.integration.browser.sample_links import DC2_LINK
from tests.support.balancers import make_report
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

GET_LINE_COUNTS = (
    "return [...document.querySelectorAll('#backends-rows .name > a')].map((a) => a.getClientRects().length)"
)
GET_BOUNDING_BOX = "return document.querySelector(arguments[0]).getBoundingClientRect().toJSON()"


def test_services_view_keeps_endpoints_on_one_line(page: DemoPage) -> None:
    page.open("backends?of=services")
    page.wait_text("backends-rows", "[2001:db8:ffff::1]:443")
    for width in (1440, 1024, 880):
        page.emulate_display(width, "light")
        assert set(page.run_script(GET_LINE_COUNTS)) == {1}, width
        assert page.run_script("return document.documentElement.scrollWidth <= innerWidth"), width


def test_csv_button_is_above_flow_table(page: DemoPage) -> None:
    page.open("flows")
    page.wait_text("flows-range", "1 to 50")
    assert (
        page.run_script(GET_BOUNDING_BOX, "#flows-copy")["bottom"]
        < page.run_script(GET_BOUNDING_BOX, "#flows-table")["top"]
    )


def test_phone_has_search_field_and_wide_charts(page: DemoPage) -> None:
    page.open(width=390)
    assert page.run_script("return document.querySelector('#search-box input').placeholder") == "Search"
    assert page.run_script(GET_BOUNDING_BOX, "#search-box input")["width"] >= 100
    assert (
        page.run_script(GET_BOUNDING_BOX, ".tile .spark")["width"]
        > 0.85 * page.run_script(GET_BOUNDING_BOX, ".tile")["width"]
    )
    page.click("#search-box input")
    assert page.run_script(GET_BOUNDING_BOX, "#search-box input")["width"] > 300


def test_phone_shows_the_names_of_cluster_and_node_next_to_the_logout_button(page: DemoPage) -> None:
    page.open(width=375)
    page.wait_text("node-name", "node1")
    page.run_script("Object.assign(document.getElementById('session'), { hidden: false, textContent: 'Log out' })")
    assert page.run_script(GET_BOUNDING_BOX, ".identity")["width"] >= 100
    assert page.run_script(GET_BOUNDING_BOX, "#session")["top"] < 40


def test_overview_fits_the_smallest_phone(page: DemoPage) -> None:
    page.node.links.link_views = (DC2_LINK,)
    put_service(page.node, "shop", list_healthy(1))
    put_service(page.node, "blog", list_healthy(2))
    report_agents(page.node)
    page.node.balancers.record_report(make_report(1))
    page.open(width=320)
    for section in "failover", "links", "agents", "balancers":
        page.find(f"#{section}:not([hidden])")
    too_wide = """return [...document.querySelectorAll('main *')].filter((e) => e.getBoundingClientRect().right > 320)
        .map((e) => e.id || e.className || e.tagName)"""
    assert page.run_script("return document.documentElement.scrollWidth") <= 320, page.run_script(too_wide)
