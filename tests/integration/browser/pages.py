"""Serves the web UI of a `DemoNode` and drives it in a browser."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from selenium import webdriver
from selenium.webdriver.common.keys import Keys

from rocinante.server.api.rest import RestServer
from tests.integration.browser.demo_node import WWW, DemoNode
from tests.support.browser import Browser

PLACE = "return decodeURIComponent(location.hash)"


class Page(Browser):
    """A browser session on the web UI of a `DemoNode`."""

    def __init__(self, driver: webdriver.Chrome, node: DemoNode, server: RestServer) -> None:
        super().__init__(driver, f"http://127.0.0.1:{server.port}/")
        self.node, self.server = node, server
        self._look = 0, ""

    def open(self, view: str = "", *, width: int = 1400, theme: str = "light") -> Page:
        self.look_like(width, theme)
        self.driver.get(f"{self.url}#/{view}")
        self.sees("health", self.node.member.name)
        return self

    def look_like(self, width: int, theme: str) -> None:
        """Sets the viewport width and the color scheme.

        Colors change immediately, because reduced motion disables the web UI's transitions. Each command triggers a new
        layout, so unchanged settings are not sent again."""
        before, self._look = self._look, (width, theme)
        if theme != before[1]:
            media = {"prefers-color-scheme": theme, "prefers-reduced-motion": "reduce"}
            features = [{"name": name, "value": value} for name, value in media.items()]
            self.command("Emulation.setEmulatedMedia", features=features)
        if width != before[0]:
            size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
            self.command("Emulation.setDeviceMetricsOverride", **size)


@contextmanager
def serving(driver: webdriver.Chrome, node: DemoNode) -> Iterator[Page]:
    """Serves the web UI of `node`. On exit, asserts that no name was interpreted as HTML."""
    server = RestServer(node, host="127.0.0.1", port=0, wwwroot=WWW)
    server.start()
    page = Page(driver, node, server)
    try:
        yield page
        assert page.run("return window.pwned") is None
        assert page.count("main img, dialog img") == 0
    finally:
        driver.get("about:blank")
        driver.get_log("browser")  # type: ignore[no-untyped-call]
        server.stop()


def search(page: Page, text: str) -> None:
    """Focuses the search field with the `/` shortcut and submits `text`."""
    page.run("document.activeElement.blur()")
    page.find("body").send_keys("/")
    page.until(lambda: page.run("return document.activeElement.name") == "text", "focus in the search field")
    page.driver.switch_to.active_element.send_keys(text + Keys.ENTER)
