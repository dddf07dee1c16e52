"""Runs the tests that failed in the last run once more, alone:

    python -m tests.tools.rerun_failed

A test that passes now is a *flaky* one. Its first failure is printed behind `flaky:`, and its cause is to be found
before anything else: it may be a fault of the product. The exit status is 0 if all of them pass.

Nothing is run again if more than `FAILED_MAX` tests failed, if pytest itself broke off, or if something went wrong
behind a test: what a test left behind is not put right by running it again.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest

FAILED_MAX: Final = 3
_NOTED: Final = "rocinante/failures"
_ENDED: Final = "rocinante/exit-status"
_CACHE: Final = Path(".pytest_cache", "v")


def begin(config: pytest.Config) -> None:
    """A run of pytest begins: nothing has failed."""
    if (cache := getattr(config, "cache", None)) is not None:
        cache.set(_NOTED, [])
        cache.set(_ENDED, None)


def end(config: pytest.Config, status: int) -> None:
    """It has come to its end, with this exit status."""
    if (cache := getattr(config, "cache", None)) is not None:
        cache.set(_ENDED, int(status))


def note(config: pytest.Config, report: pytest.TestReport) -> None:
    """A test has failed."""
    if (cache := getattr(config, "cache", None)) is not None:
        one = {"test": report.nodeid, "when": report.when, "text": report.longreprtext}
        cache.set(_NOTED, [*cache.get(_NOTED, []), one])


def to_run_again(failures: list[dict[str, Any]], status: int | None) -> list[str]:
    """The tests that get another try; none if one of the failures cannot be put right by that."""
    tests = list(dict.fromkeys(one["test"] for one in failures))
    if (
        status != pytest.ExitCode.TESTS_FAILED
        or len(tests) > FAILED_MAX
        or any(one["when"] == "teardown" for one in failures)
    ):
        return []
    return tests


def _noted(name: str) -> Any:
    path = _CACHE.joinpath(*name.split("/"))
    return json.loads(path.read_text()) if path.exists() else None


def main() -> int:
    failures, status = _noted(_NOTED) or [], _noted(_ENDED)
    tests = to_run_again(failures, status)
    if not tests:
        print(f"{len(failures)} failures: none of them is tried again")
        return 1
    done = subprocess.run([sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *tests], check=False)
    if done.returncode == 0:
        for one in failures:
            print(f"flaky: {one['test']}\n{one['text']}\n")
        print(f"{len(tests)} passed, 0 failed")
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
