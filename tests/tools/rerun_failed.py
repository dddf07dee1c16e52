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
_FAILURES_KEY: Final = "rocinante/failures"
_EXIT_STATUS_KEY: Final = "rocinante/exit-status"
_CACHE_DIR: Final = Path(".pytest_cache", "v")


def reset_failures(config: pytest.Config) -> None:
    """Clears the recorded failures at the start of a pytest run."""
    if (cache := getattr(config, "cache", None)) is not None:
        cache.set(_FAILURES_KEY, [])
        cache.set(_EXIT_STATUS_KEY, None)


def record_exit_status(config: pytest.Config, status: int) -> None:
    """Records the exit status at the end of a pytest run."""
    if (cache := getattr(config, "cache", None)) is not None:
        cache.set(_EXIT_STATUS_KEY, int(status))


def record_failure(config: pytest.Config, report: pytest.TestReport) -> None:
    """Records a test failure in the pytest cache."""
    if (cache := getattr(config, "cache", None)) is not None:
        failure = {"test": report.nodeid, "when": report.when, "text": report.longreprtext}
        cache.set(_FAILURES_KEY, [*cache.get(_FAILURES_KEY, []), failure])


def select_reruns(failures: list[dict[str, Any]], status: int | None) -> list[str]:
    """Returns the tests to rerun, or an empty list if the run is not eligible for a rerun."""
    tests = list(dict.fromkeys(failure["test"] for failure in failures))
    if (
        status != pytest.ExitCode.TESTS_FAILED
        or len(tests) > FAILED_MAX
        or any(failure["when"] == "teardown" for failure in failures)
    ):
        return []
    return tests


def _read_cache(name: str) -> Any:
    path = _CACHE_DIR.joinpath(*name.split("/"))
    return json.loads(path.read_text()) if path.exists() else None


def main() -> int:
    failures, status = _read_cache(_FAILURES_KEY) or [], _read_cache(_EXIT_STATUS_KEY)
    tests = select_reruns(failures, status)
    if not tests:
        print(f"{len(failures)} failures: not eligible for a rerun")
        return 1
    result = subprocess.run([sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *tests], check=False)
    if result.returncode == 0:
        for failure in failures:
            print(f"flaky: {failure['test']}\n{failure['text']}\n")
        print(f"{len(tests)} passed, 0 failed")
    return result.returncode


if __name__ == "__main__":
    sys.exit(main())
