"""Tests the web UI's view of the clients that are currently rate limited."""

import pytest

from tests.integration.browser.demo_node import STICK_COUNT, XSS_PAYLOAD, put_rejections
from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

GET_ROWS = (
    "return [...document.querySelectorAll('#limits-rows tr')].map((r) => [...r.children].map((c) => c.innerText))"
)


def test_limits_view_lists_keys_rules_and_frontends(page: DemoPage) -> None:
    page.open()
    page.click("[data-view=limits]")
    page.wait_text("limits-empty", "No keys are rate limited")
    put_rejections(page.node, "lb1", "192.0.2.7", XSS_PAYLOAD)
    put_rejections(page.node, "lb2", "192.0.2.7", units=6)
    put_rejections(page.node, "lb2", "bob", name="login", units=4)
    page.wait_until(lambda: len(page.run_script(GET_ROWS)) == 3, "three keys")
    page.wait_text("limits-summary", "192.0.2.7 has the most rejections: 13/s by shop.user.")
    page.wait_text("limits-sub", "3 rate limited")
    assert page.run_script(GET_ROWS)[0][:2] == ["bob", "login"], "rows must be sorted by name"
    key, rule, limit, rate, rejected, _, front_ends, _ = page.run_script(GET_ROWS)[2]
    assert (key, rule, limit, rate, rejected) == ("192.0.2.7", "shop.user", "100 per 1 min", "13/s", "26")
    assert front_ends == "lb1 20, lb2 6"
    assert page.run_script(GET_ROWS)[1][0] == XSS_PAYLOAD
    page.click_text("#limits-rows a", "login")
    page.wait_until(lambda: [row[0] for row in page.run_script(GET_ROWS)] == ["bob"], "only that rule")
    page.driver.refresh()
    page.wait_until(
        lambda: [row[0] for row in page.run_script(GET_ROWS)] == ["bob"], "the filter restored from the URL"
    )
    page.click("#limits-all")
    page.wait_until(lambda: len(page.run_script(GET_ROWS)) > 1, "all rules")
    page.click_text("#limits-rows a", "192.0.2.7")
    page.wait_text("client-title", "192.0.2.7")
    page.wait_text("client-limits", "shop.user")
    page.open("sticks")
    page.wait_text("sticks-sub", f"{STICK_COUNT + 1} entries")
    assert "rocinante/" not in page.text("sticks-tables") + page.text("sticks-rows"), (
        "internal rate limit tables must be hidden"
    )
    assert page.console_errors() == []
