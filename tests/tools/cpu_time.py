"""Measures the CPU time of each test file, including the processes that it starts.

`pytest --cpu-log FILE` appends the measurements, and `python -m tests.tools.cpu_time FILE` prints the report and
fails if the total exceeds the budget. A process that outlives its parent is missed."""

import os
import sys
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
import pytest

FILES_SHOWN: Final = 15
BUDGET_S: Final = 1400
"""CPU seconds for the tests of `.ci/run`. A busy shared machine needs up to 1.7 times as many as a quiet one, so keep
them below 820 on the latter."""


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


def report(log: str) -> int:
    """Prints the most expensive files and the total, and returns the exit status."""
    files = Counter()
    for line in log.splitlines():
        seconds, file = line.split(maxsplit=1)
        files[file] += float(seconds)
    for file, seconds in files.most_common(FILES_SHOWN):
        print(f"{seconds:6.0f} s  {file}")
    print(f"{files.total():6.0f} s  in total, of a budget of {BUDGET_S} s")
    if is_exceeded := files.total() > BUDGET_S:
        print("The tests exceed the budget. Make them cheaper, or remove one from tests/tools/scenarios.py.")
    return int(is_exceeded)


if __name__ == "__main__":
    sys.exit(report(Path(sys.argv[1]).read_text()))
