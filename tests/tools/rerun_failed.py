"""Reruns the failed tests of the last pytest run in isolation, if all of them are marked as flaky:

    @pytest.mark.flaky(reason="the cause, which must lie outside the product")

    python -m tests.tools.rerun_failed

Any other failure is final, because an intermittent failure is the usual sign of a consistency bug. The exit status is 0
if all tests pass. Their first failures are then printed after `flaky:`.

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


def label_flaky_tests(items: list[pytest.Item]) -> None:
    """Copies the reason of each `flaky` marker to the test's reports, which also reach xdist's controller. Raises
    UsageError if a marker has no reason."""
    for item in items:
        if (marker := item.get_closest_marker("flaky")) is not None:
            reason = marker.args[0] if marker.args else marker.kwargs.get("reason")
            if not (isinstance(reason, str) and reason.strip()):
                raise pytest.UsageError(f"{item.nodeid}: the flaky marker needs a reason")
            item.user_properties.append(("flaky", reason))


def record_failure(config: pytest.Config, report: pytest.TestReport) -> None:
    """Records a test failure in the pytest cache."""
    if (cache := getattr(config, "cache", None)) is not None:
        reason = dict(report.user_properties).get("flaky", "")
        failure = {"test": report.nodeid, "reason": reason, "when": report.when, "text": report.longreprtext}
        cache.set(_FAILURES_KEY, [*cache.get(_FAILURES_KEY, []), failure])


def select_reruns(failures: list[dict[str, Any]], status: int | None) -> list[str]:
    """Returns the tests to rerun, or an empty list if the run is not eligible for a rerun."""
    tests = list(dict.fromkeys(failure["test"] for failure in failures))
    if (
        status != pytest.ExitCode.TESTS_FAILED
        or len(tests) > FAILED_MAX
        or any(failure["when"] == "teardown" or not failure["reason"] for failure in failures)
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
        print(f"{len(failures)} failures: not eligible for a rerun, which is only for a few tests marked as flaky")
        return 1
    result = subprocess.run([sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *tests], check=False)
    if result.returncode == 0:
        for failure in failures:
            print(f"flaky: {failure['test']} ({failure['reason']})\n{failure['text']}\n")
        print(f"{len(tests)} passed, 0 failed")
    return result.returncode


if __name__ == "__main__":
    sys.exit(main())
