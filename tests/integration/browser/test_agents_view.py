"""Tests the list of agents in the web UI."""

import pytest

from tests.integration.browser.demo_node import XSS_PAYLOAD, report_agents
from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_agents_are_listed_with_escaped_text(page: DemoPage) -> None:
    page.open()
    page.wait_until(lambda: page.count("#nodes .node") == 3, "the overview")
    assert page.run_script("return document.getElementById('agents').checkVisibility()") is False
    report_agents(page.node)
    page.driver.refresh()
    page.wait_until(lambda: page.count("#agents-rows tr") == 4, "one row per agent")
    for text in ("gateway1", "100.0 %", "95.7 %", "12.3K", "12 ms", "64 s", "not ready", XSS_PAYLOAD):
        page.wait_text("agents-rows", text)
    assert page.console_errors() == []
