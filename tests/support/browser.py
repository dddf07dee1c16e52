"""Drives a headless Chromium through Selenium."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from selenium import webdriver
from selenium.common.exceptions import (
    ElementClickInterceptedException,
    ElementNotInteractableException,
    StaleElementReferenceException,
)
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

CHROMIUM = Path("/usr/bin/chromium")
CHROMEDRIVER = Path("/usr/bin/chromedriver")
OPTIONS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--disable-software-rasterizer",
    "--in-process-gpu",
    "--disable-features=BackForwardCache,Translate,OptimizationHints,MediaRouter,PaintHolding",
)
"""With the back-forward cache disabled, Chromium does not start a new process per page, which would take longer than
loading the page."""
PATIENCE_S = 30
PAUSE_S = 0.3


class Browser:
    """Interacts with a web page like a user: reads text, clicks and types. Assertions poll until the page reaches the
    expected state."""

    def __init__(self, driver: webdriver.Chrome, url: str) -> None:
        self.driver, self.url = driver, url

    def command(self, name: str, **arguments: Any) -> None:
        self.driver.execute_cdp_cmd(name, arguments)

    def run(self, script: str, *arguments: Any) -> Any:
        return self.driver.execute_script(script, *arguments)

    def until(self, condition: Callable[[], Any], what: str | Callable[[], str]) -> Any:
        """Polls `condition` until it returns a true value, and returns that value.

        No other request to the page comes first, because the state may be short-lived. Each poll costs the browser as
        much as running the page for a second, so the interval grows."""
        deadline, pause_s = time.monotonic() + PATIENCE_S, 0.02
        while not (found := condition()):
            if time.monotonic() > deadline:
                raise AssertionError(f"timed out waiting for: {what if isinstance(what, str) else what()}")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S)
        return found

    def text(self, identifier: str) -> str:
        """Returns the current text of an element. Safe to call while the page is being rendered."""
        return str(self.run("return document.getElementById(arguments[0])?.innerText ?? ''", identifier))

    def sees(self, identifier: str, text: str) -> None:
        self.until(
            lambda: text in self.text(identifier),
            lambda: f"{text!r} in #{identifier}, which contains {self.text(identifier)!r}",
        )

    def asks(self, text: str) -> None:
        """Waits until the topmost open dialog contains `text`."""
        script = "return [...document.querySelectorAll('dialog[open]')].at(-1)?.innerText ?? ''"
        self.until(lambda: text in self.run(script), lambda: f"{text!r} in the dialog, which contains {self.run(script)!r}")

    def find(self, selector: str) -> WebElement:
        found: WebElement = self.until(lambda: self.driver.find_elements(By.CSS_SELECTOR, selector), selector)[0]
        return found

    def count(self, selector: str) -> int:
        return int(self.run("return document.querySelectorAll(arguments[0]).length", selector))

    def click(self, selector: str) -> None:
        self.until(
            lambda: self.run("const e = document.querySelector(arguments[0]); return e && !e.disabled", selector),
            selector,
        )
        self.on(selector, self._click)

    def click_text(self, selector: str, text: str) -> None:
        """Clicks the element that matches `selector` and contains `text`."""
        script = "return [...document.querySelectorAll(arguments[0])].find((e) => e.innerText.includes(arguments[1]))"
        what = f"{selector} with {text!r}"
        self.until(lambda: self._done(self._click, self.until(lambda: self.run(script, selector, text), what)), what)

    def _click(self, element: WebElement) -> None:
        """Performs a real click, because a browser may omit history entries that were created only by a script."""
        self.run("arguments[0].scrollIntoView({block: 'center'})", element)
        element.click()

    def type(self, selector: str, text: str) -> None:
        self.on(selector, lambda field: (field.clear(), field.send_keys(text)))

    def on(self, selector: str, act: Callable[[WebElement], object]) -> None:
        """Applies `action` to the element that matches `selector`, and retries until it succeeds."""
        self.until(lambda: self._done(act, self.find(selector)), f"{selector} to become interactable")

    @staticmethod
    def _done(act: Callable[[WebElement], object], element: WebElement) -> bool:
        """Applies `action` to `element`. Returns false, with no effect, if the element was re-rendered, is not laid out
        yet, or is covered."""
        try:
            act(element)
        except (StaleElementReferenceException, ElementNotInteractableException, ElementClickInterceptedException):
            return False
        return True

    def console(self, *allowed: str) -> list[str]:
        """Returns the console's errors and warnings, including CSP violations, except those that contain one of
        `allowed`."""
        return [
            f"{entry['level']} {entry['message']}"
            for entry in self.driver.get_log("browser")  # type: ignore[no-untyped-call]
            if entry["level"] in {"SEVERE", "WARNING"} and not any(part in entry["message"] for part in allowed)
        ]
