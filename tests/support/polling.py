"""Polls a condition until it holds."""

import time
from collections.abc import Callable
from typing import Final

TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.01


def wait_until(
    condition: Callable[[], object],
    description: str | Callable[[], str] = "the condition",
    *,
    timeout_s: float = TIMEOUT_S,
    poll_s: float = POLL_S,
) -> None:
    """Polls `condition` until it returns a true value, or raises `AssertionError` after `timeout_s`.

    `description` names the condition in the error message. A callable is evaluated only after the timeout."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(
                f"timed out after {timeout_s:g} s: {description() if callable(description) else description}"
            )
        time.sleep(poll_s)
