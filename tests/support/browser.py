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
"""Without the back-forward cache Chromium starts no new process for each page, which takes longer than the page."""
PATIENCE_S = 30
PAUSE_S = 0.3


class Browser:
    """Uses a page as a person does: looks, clicks, types. Each look waits until the page is like that."""

    def __init__(self, driver: webdriver.Chrome, url: str) -> None:
        self.driver, self.url = driver, url

    def command(self, name: str, **arguments: Any) -> None:
        self.driver.execute_cdp_cmd(name, arguments)

    def run(self, script: str, *arguments: Any) -> Any:
        return self.driver.execute_script(script, *arguments)

    def until(self, condition: Callable[[], Any], what: str | Callable[[], str]) -> Any:
        """Waits for a condition, with no other request to the page before: the state may last only a moment. Each look
        costs the browser as much as a second of the page's life, so there are fewer the longer it takes."""
        deadline, pause_s = time.monotonic() + PATIENCE_S, 0.02
        while not (found := condition()):
            if time.monotonic() > deadline:
                raise AssertionError(f"never: {what if isinstance(what, str) else what()}")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S)
        return found

    def text(self, identifier: str) -> str:
        """The present text of an element, even while the page is being rendered."""
        return str(self.run("return document.getElementById(arguments[0])?.innerText ?? ''", identifier))

    def sees(self, identifier: str, text: str) -> None:
        self.until(
            lambda: text in self.text(identifier),
            lambda: f"{text!r} in #{identifier}, which says {self.text(identifier)!r}",
        )

    def asks(self, text: str) -> None:
        """The dialog that is on top says this."""
        script = "return [...document.querySelectorAll('dialog[open]')].at(-1)?.innerText ?? ''"
        self.until(lambda: text in self.run(script), lambda: f"{text!r} in a dialog, which says {self.run(script)!r}")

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
        """Click the element of this selector that says this."""
        script = "return [...document.querySelectorAll(arguments[0])].find((e) => e.innerText.includes(arguments[1]))"
        what = f"{selector} with {text!r}"
        self.until(lambda: self._done(self._click, self.until(lambda: self.run(script, selector, text), what)), what)

    def _click(self, element: WebElement) -> None:
        """Clicks as a person does: a browser may leave places out of its history that only a script has made."""
        self.run("arguments[0].scrollIntoView({block: 'center'})", element)
        element.click()

    def type(self, selector: str, text: str) -> None:
        self.on(selector, lambda field: (field.clear(), field.send_keys(text)))

    def on(self, selector: str, act: Callable[[WebElement], object]) -> None:
        """Do this to an element."""
        self.until(lambda: self._done(act, self.find(selector)), f"{selector} stays for a moment")

    @staticmethod
    def _done(act: Callable[[WebElement], object], element: WebElement) -> bool:
        """False where it was drawn anew, or is not laid out or is covered at that moment: then nothing was done."""
        try:
            act(element)
        except (StaleElementReferenceException, ElementNotInteractableException, ElementClickInterceptedException):
            return False
        return True

    def console(self, *allowed: str) -> list[str]:
        """The console's errors and warnings, CSP violations too, without those that the test expects."""
        return [
            f"{entry['level']} {entry['message']}"
            for entry in self.driver.get_log("browser")  # type: ignore[no-untyped-call]
            if entry["level"] in {"SEVERE", "WARNING"} and not any(part in entry["message"] for part in allowed)
        ]
