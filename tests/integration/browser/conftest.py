"""Fixtures for the web UI tests: one headless Chromium per session, and the web UI of a fresh node for each test."""

from collections.abc import Iterator

import pytest
from selenium import webdriver

from tests.integration.browser.demo_node import DemoNode, populate_node
from tests.integration.browser.pages import DemoPage, serve_page, start_chromium


@pytest.fixture(scope="session")
def shared_chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[webdriver.Chrome]:
    with start_chromium(tmp_path_factory.mktemp("chromium")) as driver:
        yield driver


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
