"""Serves the web UI of a `DemoNode` and drives it in a browser."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.keys import Keys

from rocinante.server.api.rest import RestServer
from tests.integration.browser.demo_node import WWW_DIR, DemoNode
from tests.support.browser import CHROMEDRIVER, CHROMIUM, CHROMIUM_OPTIONS, Browser

GET_LOCATION_HASH = "return decodeURIComponent(location.hash)"
LIST_TEXTS = "return [...document.querySelectorAll(arguments[0])].map((e) => e.innerText.replace(/\\s+/g, ' ').trim())"


class DemoPage(Browser):
    """A browser session on the web UI of a `DemoNode`."""

    def __init__(self, driver: webdriver.Chrome, node: DemoNode, server: RestServer) -> None:
        super().__init__(driver, f"http://127.0.0.1:{server.port}/")
        self.node, self.server = node, server
        self._display = 0, ""

    def open(self, view: str = "", *, width: int = 1400, theme: str = "light") -> DemoPage:
        self.emulate_display(width, theme)
        self.driver.get(f"{self.url}#/{view}")
        self.wait_text("health", self.node.member.name)
        return self

    def emulate_display(self, width: int, theme: str) -> None:
        """Sets the viewport width and the color scheme.

        Colors change immediately, because reduced motion disables the web UI's transitions. Each command triggers a new
        layout, so unchanged settings are not sent again."""
        previous, self._display = self._display, (width, theme)
        if theme != previous[1]:
            media = {"prefers-color-scheme": theme, "prefers-reduced-motion": "reduce"}
            features = [{"name": name, "value": value} for name, value in media.items()]
            self.run_cdp_command("Emulation.setEmulatedMedia", features=features)
        if width != previous[0]:
            size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
            self.run_cdp_command("Emulation.setDeviceMetricsOverride", **size)


@contextmanager
def start_chromium(profile: Path) -> Iterator[webdriver.Chrome]:
    options = webdriver.ChromeOptions()
    options.binary_location = str(CHROMIUM)
    for option in (*CHROMIUM_OPTIONS, f"--user-data-dir={profile}"):
        options.add_argument(option)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(options=options, service=Service(str(CHROMEDRIVER)))
    try:
        yield driver
    finally:
        driver.quit()


@contextmanager
def serve_page(driver: webdriver.Chrome, node: DemoNode) -> Iterator[DemoPage]:
    """Serves the web UI of `node`. On exit, asserts that no name was interpreted as HTML."""
    server = RestServer(node, host="127.0.0.1", port=0, wwwroot=WWW_DIR)
    server.start()
    page = DemoPage(driver, node, server)
    try:
        yield page
        assert page.run_script("return window.pwned") is None
        assert page.count("main img, dialog img") == 0
    finally:
        driver.get("about:blank")
        server.stop()


def wait_texts(page: Browser, selector: str, *texts: str) -> None:
    page.wait_until(
        lambda: page.run_script(LIST_TEXTS, selector) == list(texts),
        lambda: f"{texts} in {selector}, which has {page.run_script(LIST_TEXTS, selector)}",
    )


def submit_search(page: DemoPage, text: str) -> None:
    """Focuses the search field with the `/` shortcut and submits `text`."""
    page.run_script("document.activeElement.blur()")
    page.find("body").send_keys("/")
    page.wait_until(
        lambda: page.run_script("return document.activeElement.name") == "text", "focus in the search field"
    )
    page.driver.switch_to.active_element.send_keys(text + Keys.ENTER)
