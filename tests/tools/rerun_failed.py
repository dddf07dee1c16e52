"""Reruns the tests that failed in the last pytest run, in isolation:

    python -m tests.tools.rerun_failed

A test that now passes is flaky. Its first failure is printed after `flaky:` and must be investigated before other work,
because it may be a product bug. The exit status is 0 if all tests pass.

Nothing is rerun if more than `FAILED_MAX` tests failed, if pytest aborted, or if a teardown failed, because a rerun
does not fix a leak."""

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
    """Clears the recorded failures at the start of a pytest run."""
    if (cache := getattr(config, "cache", None)) is not None:
        cache.set(_NOTED, [])
        cache.set(_ENDED, None)


def end(config: pytest.Config, status: int) -> None:
    """Records the exit status at the end of a pytest run."""
    if (cache := getattr(config, "cache", None)) is not None:
        cache.set(_ENDED, int(status))


def note(config: pytest.Config, report: pytest.TestReport) -> None:
    """Records a test failure in the pytest cache."""
    if (cache := getattr(config, "cache", None)) is not None:
        one = {"test": report.nodeid, "when": report.when, "text": report.longreprtext}
        cache.set(_NOTED, [*cache.get(_NOTED, []), one])


def to_run_again(failures: list[dict[str, Any]], status: int | None) -> list[str]:
    """Returns the tests to rerun, or an empty list if the run is not eligible for a rerun."""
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
        print(f"{len(failures)} failures: not eligible for a rerun")
        return 1
    done = subprocess.run([sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *tests], check=False)
    if done.returncode == 0:
        for one in failures:
            print(f"flaky: {one['test']}\n{one['text']}\n")
        print(f"{len(tests)} passed, 0 failed")
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
