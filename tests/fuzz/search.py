"""Searches for a failing input of one fuzz target, in the process that `__main__.py` starts for it.

Hypothesis mutates the corpus in rounds. An input that reaches a new line or branch joins the corpus of the next round.
The sequence of inputs depends only on the seed and the code. The time limit merely ends it."""

import faulthandler
import hashlib
import importlib
import logging
import os
import sys
import time
from itertools import count
from pathlib import Path
from types import CodeType
from typing import Final

from hypothesis import HealthCheck, Phase, given, seed, settings

from tests.fuzz.strategies import hostile_bytes
from tests.fuzz.targets import FuzzTarget, list_corpus_files
from tests.support import interpreted

CURRENT_INPUT: Final = "current"
"""The file that has the running input, in case it crashes or hangs the process."""
FAILING_INPUT: Final = "failing"
"""The file that has the last input that raised an exception. That is the smallest, once Hypothesis has shrunk it."""
FOUND_INPUTS: Final = "found"
"""The directory of the inputs that reached new code."""
_ROUND: Final = settings(
    max_examples=100,
    phases=(Phase.generate, Phase.shrink),
    database=None,
    deadline=None,
    derandomize=False,
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)


class CoverageCounter:
    """Counts the lines and branches that have run in some packages. Each costs time only when it first runs."""

    def __init__(self, packages: tuple[str, ...]) -> None:
        self.count = 0
        self._packages = packages
        tool, events = sys.monitoring.COVERAGE_ID, sys.monitoring.events
        sys.monitoring.use_tool_id(tool, "fuzz")
        for event in (events.LINE, events.BRANCH_LEFT, events.BRANCH_RIGHT):
            sys.monitoring.register_callback(tool, event, self._record)
        sys.monitoring.set_events(tool, events.LINE | events.BRANCH_LEFT | events.BRANCH_RIGHT)

    def _record(self, _code: CodeType, *_location: int) -> object:
        module = sys._getframe(1).f_globals.get("__name__") or ""
        self.count += module.partition(".")[0] in self._packages
        return sys.monitoring.DISABLE


class Search:
    def __init__(self, target: FuzzTarget, coverage: CoverageCounter, directory: Path) -> None:
        self._target = target
        self._coverage = coverage
        self._directory = directory
        self._corpus = [*target.seeds(), *(path.read_bytes() for path in list_corpus_files(target))]
        self._input_count = 0

    def run(self, first_seed: int, seconds: float) -> str:
        """Returns a summary, or raises the exception of a failing input."""
        found = self._directory / FOUND_INPUTS
        found.mkdir(parents=True, exist_ok=True)
        earlier = sorted(found.iterdir())
        for data in self._corpus:
            self._run_input(data)
        known = len(self._corpus)
        deadline_s = time.monotonic() + seconds
        for number in count():
            self._run_round(first_seed << 32 | number)
            if time.monotonic() >= deadline_s:
                break
        # What an earlier search found runs last, so that it does not change the sequence of this one.
        for path in earlier:
            self._run_input(path.read_bytes())
        for data in self._corpus[known:]:
            (found / hashlib.sha256(data).hexdigest()[:16]).write_bytes(data)
        added = len(self._corpus) - known
        return f"{self._input_count} inputs, {added} added to the corpus, {self._coverage.count} lines and branches"

    def _run_round(self, round_seed: int) -> None:
        @seed(round_seed)
        @_ROUND
        @given(data=hostile_bytes(tuple(self._corpus), bytes_max=self._target.bytes_max))
        def explore(data: bytes) -> None:
            covered = self._coverage.count
            self._run_input(data)
            if self._coverage.count > covered:
                self._corpus.append(data)

        explore()

    def _run_input(self, data: bytes) -> None:
        self._input_count += 1
        (self._directory / CURRENT_INPUT).write_bytes(data)
        try:
            self._target.run_input(data)
        except Exception:
            (self._directory / FAILING_INPUT).write_bytes(data)
            raise


def main(module: str, name: str, first_seed: str, seconds: str, directory: str) -> None:
    faulthandler.enable()
    if interpreted.ENV_VAR in os.environ:
        interpreted.import_from_source()
    logging.disable(logging.CRITICAL)
    target = next(target for target in importlib.import_module(module).TARGETS if target.name == name)
    coverage = CoverageCounter(("rocinante", "dpkt", module.partition(".")[0]))
    print(Search(target, coverage, Path(directory)).run(int(first_seed), float(seconds)))


if __name__ == "__main__":
    main(*sys.argv[1:])
