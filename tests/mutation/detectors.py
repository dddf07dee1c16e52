"""Checks that may see a bug: the golden files of tests/unit/raft, a test, lives in the simulator.

A bug is *seen* by a script whose outcome is another one, by a test that fails, and by a seed whose life fails. A
failure that only says that the patch itself is broken (a name that is not there) is no sight of the bug: it is raised
as `BrokenPatch`.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from difflib import ndiff
from importlib import import_module
from io import StringIO
from tempfile import TemporaryDirectory
from typing import Any, Final

import pytest
from hypothesis import Phase, settings

from tests.sim.scheduler import SimulationFailure
from tests.unit.raft.datadriven import FILES, play

SCRIPT_S_MAX: Final = 2
TEST_S_MAX: Final = 60
SEED_S_MAX: Final = 60
"""Seconds of a core, however busy the machine is. What takes longer does not end: a bug of its own kind."""
_PYTEST: Final = (
    *("-q", "-x", "--assert=plain", "-p", "no:cacheprovider", "-p", "no:anyio"),
    *("-p", "no:unraisableexception", "-p", "no:threadexception"),
)
"""Options that switch off everything that a single test does not need: it would take half of the time."""
_BROKEN: Final = (NameError, AttributeError, ImportError, SyntaxError)


class BrokenPatch(Exception):
    """The patch makes nonsense, not the bug."""


class _Endless(Exception):
    pass


@contextmanager
def _at_most(seconds: int) -> Iterator[None]:
    def alarm(_number: int, _frame: object) -> None:
        raise _Endless(f"no end after {seconds} s")

    before = signal.signal(signal.SIGPROF, alarm)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def _check(error: BaseException) -> None:
    seen: BaseException | None = error
    while seen is not None:
        if isinstance(seen, _BROKEN):
            raise BrokenPatch(repr(seen)) from error
        seen = seen.__cause__ or seen.__context__


class _Failures:
    """A plugin of pytest: the exceptions that failed. Hypothesis stops at the first example that fails: to look for the
    smallest one takes longer than all else."""

    def __init__(self) -> None:
        self.errors: list[BaseException] = []

    def pytest_collection_finish(self) -> None:
        """The tests' own settings are loaded by now."""
        settings.register_profile("first failure", settings(), phases=[Phase.explicit, Phase.generate])
        settings.load_profile("first failure")

    def pytest_exception_interact(self, call: pytest.CallInfo[Any]) -> None:
        if call.excinfo is not None:
            self.errors.append(call.excinfo.value)


def _seen_by_test(name: str) -> str:
    failures, output = _Failures(), StringIO()
    with redirect_stdout(output), _at_most(TEST_S_MAX), TemporaryDirectory() as place:
        status = pytest.main([*_PYTEST, f"--basetemp={place}/tests", name], plugins=[failures])
    for error in failures.errors:
        _check(error)
    if status == pytest.ExitCode.OK:
        return ""
    if not failures.errors:
        raise BrokenPatch(f"pytest ends with {status}: {output.getvalue()[-500:]}")
    return _first_line(failures.errors[0])


def seen_by_script(name: str) -> str:
    """The first difference in a script's outcome, or "". `name`: a golden file, or a test of pytest (`FILE::NAME`)."""
    if "::" in name:
        return _seen_by_test(name)
    expected = FILES[name].read_text()
    try:
        with _at_most(SCRIPT_S_MAX):
            now = play(FILES[name])
    except Exception as error:  # noqa: BLE001  # the top of a job: the bug may break anything, and then it was seen
        _check(error)
        return _first_line(error)
    if now == expected:
        return ""
    changed = [line for line in ndiff(expected.splitlines(), now.splitlines()) if line[0] in "-+"]
    return changed[0]


def seen_by_seed(seed: int, lives: str) -> str:
    """The simulator's message about the bug, or "" if it finds nothing. `lives`: as `Bug.lives`."""
    module = "simulation" if lives == "cluster" else "scenario"
    run = import_module(f"tests.sim.{lives}.{module}").run
    try:
        with _at_most(SEED_S_MAX):
            run(seed)
    except (SimulationFailure, _Endless) as error:
        _check(error)
        return _first_line(error).removeprefix(f"seed {seed}: ")
    return ""


def _first_line(error: BaseException) -> str:
    return (str(error).splitlines() or [repr(error)])[0]
