"""Tests the list of agents in the web UI."""

from __future__ import annotations

from tests.integration.browser.demo_node import HOSTILE, tell_of_agents
from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def test_agents_are_shown_where_there_are_some_and_what_they_say_is_text(page: Page) -> None:
    page.open()
    page.until(lambda: page.count("#nodes .node") == 3, "the overview")
    assert page.run("return document.getElementById('agents').checkVisibility()") is False
    tell_of_agents(page.node)
    page.driver.refresh()
    page.until(lambda: page.count("#agents-rows tr") == 4, "one row per agent")
    for text in ("gateway1", "100.0 %", "95.7 %", "12.3K", "12 ms", "64 s", "not ready", HOSTILE):
        page.sees("agents-rows", text)
    assert page.console() == []
