"""Measures the CPU time of each test file, including the processes that it starts.

`pytest --cpu-log FILE` appends the measurements, and `python -m tests.tools.cpu_time FILE` prints the report. A process
that outlives its parent is missed. Exceeding a budget fails nothing, because the times depend on the machine."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
import pytest

FILES_SHOWN: Final = 30
BUDGETS_S: Final = {
    "tests/compatibility": 250,
    "tests/e2e": 300,
    "tests/integration": 420,
    "tests/integration/agents": 400,
    "tests/integration/browser": 240,
    "tests/integration/links": 130,
    "tests/integration/node": 300,
    "tests/mutation": 150,
    "tests/sim": 240,
    "tests/unit": 180,
    "tests": 160,
}
"""CPU seconds in `.ci/run` on the machine of docs/benchmarks.md. A file counts for the innermost directory."""


def read_cpu_s() -> float:
    """Returns the CPU time of this process and of its descendants, whether they are running or have exited."""
    total_s = sum(os.times()[:4])
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            total_s += sum(child.cpu_times()[:4])
    return total_s


class CpuRecorder:
    """The pytest plugin. All workers append to one log."""

    def __init__(self, log: Path) -> None:
        self._log = log
        self._started_s: float | None = None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        if self._started_s is None:
            self._started_s = read_cpu_s()
        result = yield
        if nextitem is None or nextitem.path != item.path:
            now_s = read_cpu_s()
            with self._log.open("a") as log:
                log.write(f"{max(0.0, now_s - self._started_s):.2f} {item.nodeid.partition('::')[0]}\n")
            self._started_s = now_s
        return result


def format_report(log: str) -> str:
    files, directories = Counter(), Counter()
    for line in log.splitlines():
        seconds, file = line.split(maxsplit=1)
        files[file] += float(seconds)
        directories[max(filter(Path(file).is_relative_to, BUDGETS_S), key=len)] += float(seconds)
    lines = [f"{seconds:6.0f} s  {file}" for file, seconds in files.most_common(FILES_SHOWN)]
    lines += ["", f"{files.total():6.0f} s  in total"]
    for name, seconds in directories.most_common():
        verdict = "OVER" if seconds > BUDGETS_S[name] else "within"
        lines.append(f"{seconds:6.0f} s  {name}, {verdict} its budget of {BUDGETS_S[name]} s")
    return "\n".join(lines)


if __name__ == "__main__":
    print(format_report(Path(sys.argv[1]).read_text()))
