"""Tests the web UI's view of the clients that are currently rate limited."""

from __future__ import annotations

from tests.integration.browser.demo_node import HOSTILE, STICKS, refuse
from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

ROWS = "return [...document.querySelectorAll('#limits-rows tr')].map((r) => [...r.children].map((c) => c.innerText))"


def test_who_is_limited_by_which_rule_and_where(page: Page) -> None:
    page.open()
    page.click("[data-view=limits]")
    page.sees("limits-empty", "No keys are rate limited")
    refuse(page.node, "lb1", "192.0.2.7", HOSTILE)
    refuse(page.node, "lb2", "192.0.2.7", units=6)
    refuse(page.node, "lb2", "bob", name="login", units=4)
    page.until(lambda: len(page.run(ROWS)) == 3, "three keys")
    page.sees("limits-summary", "192.0.2.7 has the most rejections: 13/s by shop.user.")
    page.sees("limits-sub", "3 rate limited")
    assert page.run(ROWS)[0][:2] == ["bob", "login"], "rows must be sorted by name"
    who, rule, limit, now, refused, _, front_ends, _ = page.run(ROWS)[2]
    assert (who, rule, limit, now, refused) == ("192.0.2.7", "shop.user", "100 per 1 min", "13/s", "26")
    assert front_ends == "lb1 20, lb2 6"
    assert page.run(ROWS)[1][0] == HOSTILE
    page.click_text("#limits-rows a", "login")
    page.until(lambda: [row[0] for row in page.run(ROWS)] == ["bob"], "only that rule")
    page.driver.refresh()
    page.until(lambda: [row[0] for row in page.run(ROWS)] == ["bob"], "the filter restored from the URL")
    page.click("#limits-all")
    page.until(lambda: len(page.run(ROWS)) > 1, "all rules")
    page.click_text("#limits-rows a", "192.0.2.7")
    page.sees("client-title", "192.0.2.7")
    page.sees("client-limits", "shop.user")
    page.open("sticks")
    page.sees("sticks-sub", f"{STICKS + 1} entries")
    assert "rocinante/" not in page.text("sticks-tables") + page.text("sticks-rows"), (
        "internal rate limit tables must be hidden"
    )
    assert page.console() == []
