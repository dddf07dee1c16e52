"""Fixtures for the web UI tests: one headless Chromium per session, and the web UI of a fresh node for each test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from selenium import webdriver
from selenium.webdriver.chrome.service import Service

from tests.integration.browser.demo_node import DemoNode, populate_node
from tests.integration.browser.pages import DemoPage, serve_page
from tests.support.browser import CHROMEDRIVER, CHROMIUM, CHROMIUM_OPTIONS


@pytest.fixture(scope="session")
def shared_chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[webdriver.Chrome]:
    options = webdriver.ChromeOptions()
    options.binary_location = str(CHROMIUM)
    for option in (*CHROMIUM_OPTIONS, f"--user-data-dir={tmp_path_factory.mktemp('chromium')}"):
        options.add_argument(option)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(options=options, service=Service(str(CHROMEDRIVER)))
    try:
        yield driver
    finally:
        driver.quit()


@pytest.fixture
def chromium(shared_chromium: webdriver.Chrome) -> Iterator[webdriver.Chrome]:
    """Yields the browser, and keeps one test's page and console messages from reaching the next."""
    yield shared_chromium
    shared_chromium.get("about:blank")
    shared_chromium.get_log("browser")  # type: ignore[no-untyped-call]


@pytest.fixture
def page(chromium: webdriver.Chrome) -> Iterator[DemoPage]:
    with DemoNode() as node:
        populate_node(node)
        with serve_page(chromium, node) as page:
            yield page
