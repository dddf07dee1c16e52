"""Tests the web UI's layout: addresses must not wrap, and the controls must be usable on a phone."""

from __future__ import annotations

from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

LINES = "return [...document.querySelectorAll('#backends-rows .name > a')].map((a) => a.getClientRects().length)"
BOX = "return document.querySelector(arguments[0]).getBoundingClientRect().toJSON()"


def test_services_view_keeps_endpoints_on_one_line(page: Page) -> None:
    page.open("backends?of=services")
    page.sees("backends-rows", "[2001:db8:ffff::1]:443")
    for width in (1440, 1024, 880):
        page.look_like(width, "light")
        assert set(page.run(LINES)) == {1}, width
        assert page.run("return document.documentElement.scrollWidth <= innerWidth"), width


def test_csv_button_is_above_flow_table(page: Page) -> None:
    page.open("flows")
    page.sees("flows-range", "1 to 50")
    assert page.run(BOX, "#flows-copy")["bottom"] < page.run(BOX, "#flows-table")["top"]


def test_phone_has_labelled_search_field_and_full_width_charts(page: Page) -> None:
    page.open(width=390)
    assert page.run("return document.querySelector('#search-box input').placeholder") == "Search"
    assert page.run(BOX, "#search-box input")["width"] >= 100
    assert page.run(BOX, ".tile .spark")["width"] > 0.85 * page.run(BOX, ".tile")["width"]
    page.click("#search-box input")
    assert page.run(BOX, "#search-box input")["width"] > 300
