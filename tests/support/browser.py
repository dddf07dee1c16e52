"""Drives a headless Chromium through Selenium."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from selenium import webdriver
from selenium.common.exceptions import (
    ElementClickInterceptedException,
    ElementNotInteractableException,
    StaleElementReferenceException,
    WebDriverException,
)
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

CHROMIUM = Path("/usr/bin/chromium")
CHROMEDRIVER = Path("/usr/bin/chromedriver")
CHROMIUM_OPTIONS = (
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
    "--disable-features=BackForwardCache,Translate,OptimizationHints,MediaRouter,PaintHolding,"
    "WebUIOmniboxPopup,WebUIOmniboxAimPopup",
)
"""With the back-forward cache disabled, Chromium does not start a new process per page, which would take longer than
loading the page. The popups of the address bar would need a renderer of their own."""
WAIT_TIMEOUT_S = 30
POLL_S_MAX = 0.3


class Browser:
    """Interacts with a web page like a user: reads text, clicks and types. Assertions poll until the page reaches the
    expected state."""

    def __init__(self, driver: webdriver.Chrome, url: str) -> None:
        self.driver, self.url = driver, url

    def run_cdp_command(self, name: str, **arguments: Any) -> None:
        self.driver.execute_cdp_cmd(name, arguments)

    def run_script(self, script: str, *arguments: Any) -> Any:
        return self.driver.execute_script(script, *arguments)

    def wait_until(self, condition: Callable[[], Any], description: str | Callable[[], str]) -> Any:
        """Polls `condition` until it returns a true value, and returns that value.

        No other request to the page comes first, because the state may be short-lived. Each poll costs the browser as
        much as running the page for a second, so the interval grows."""
        deadline, pause_s = time.monotonic() + WAIT_TIMEOUT_S, 0.02
        while not (result := condition()):
            if time.monotonic() > deadline:
                raise AssertionError(
                    f"timed out waiting for: {description if isinstance(description, str) else description()}"
                )
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)
        return result

    def text(self, element_id: str) -> str:
        """Returns the current text of an element. Safe to call while the page is being rendered."""
        return str(self.run_script("return document.getElementById(arguments[0])?.innerText ?? ''", element_id))

    def wait_text(self, element_id: str, text: str) -> None:
        self.wait_until(
            lambda: text in self.text(element_id),
            lambda: f"{text!r} in #{element_id}, which contains {self.text(element_id)!r}",
        )

    def wait_document(self, selector: str) -> None:
        """Waits until a script has navigated to a document with this element. The driver does not expect such a
        navigation, which aborts a running poll."""

        def has_loaded() -> bool:
            with suppress(WebDriverException):
                return self.count(selector) > 0
            return False

        self.wait_until(has_loaded, f"a document with {selector}")

    def wait_dialog(self, text: str) -> None:
        """Waits until the topmost open dialog contains `text`."""
        script = "return [...document.querySelectorAll('dialog[open]')].at(-1)?.innerText ?? ''"
        self.wait_until(
            lambda: text in self.run_script(script),
            lambda: f"{text!r} in the dialog, which contains {self.run_script(script)!r}",
        )

    def find(self, selector: str) -> WebElement:
        element: WebElement = self.wait_until(lambda: self.driver.find_elements(By.CSS_SELECTOR, selector), selector)[0]
        return element

    def count(self, selector: str) -> int:
        return int(self.run_script("return document.querySelectorAll(arguments[0]).length", selector))

    def click(self, selector: str) -> None:
        self.wait_until(
            lambda: self.run_script(
                "const e = document.querySelector(arguments[0]); return e && !e.disabled", selector
            ),
            selector,
        )
        self.with_element(selector, self._click)

    def click_text(self, selector: str, text: str) -> None:
        """Clicks the element that matches `selector` and contains `text`."""
        script = "return [...document.querySelectorAll(arguments[0])].find((e) => e.innerText.includes(arguments[1]))"
        description = f"{selector} with {text!r}"
        self.wait_until(
            lambda: self._try_action(
                self._click, self.wait_until(lambda: self.run_script(script, selector, text), description)
            ),
            description,
        )

    def _click(self, element: WebElement) -> None:
        """Performs a real click, because a browser may omit history entries that were created only by a script."""
        self.run_script("arguments[0].scrollIntoView({block: 'center'})", element)
        element.click()

    def type(self, selector: str, text: str) -> None:
        self.with_element(selector, lambda field: (field.clear(), field.send_keys(text)))

    def with_element(self, selector: str, action: Callable[[WebElement], object]) -> None:
        """Applies `action` to the element that matches `selector`, and retries until it succeeds."""
        self.wait_until(lambda: self._try_action(action, self.find(selector)), f"{selector} to become interactable")

    @staticmethod
    def _try_action(action: Callable[[WebElement], object], element: WebElement) -> bool:
        """Applies `action` to `element`. Returns false, with no effect, if the element was re-rendered, is not laid out
        yet, or is covered."""
        try:
            action(element)
        except StaleElementReferenceException, ElementNotInteractableException, ElementClickInterceptedException:
            return False
        return True

    def console_errors(self, *allowed: str) -> list[str]:
        """Returns the console's errors and warnings, including CSP violations, except those that contain one of
        `allowed`."""
        return [
            f"{entry['level']} {entry['message']}"
            for entry in self.driver.get_log("browser")  # type: ignore[no-untyped-call]
            if entry["level"] in {"SEVERE", "WARNING"} and not any(part in entry["message"] for part in allowed)
        ]
