"""Checks that can detect a mutant: golden files in tests/unit/raft, pytest tests, and simulator runs.

A mutant is detected if a golden file's output changes, a test fails, or a seeded simulation fails. A failure that only
shows that the patch itself is broken, such as an undefined name, does not count and is raised as `BrokenPatch`."""

import inspect
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from difflib import ndiff
from importlib import import_module
from io import StringIO
from tempfile import TemporaryDirectory
from typing import Any, Final

import pytest
from hypothesis import Phase, is_hypothesis_test, settings

from tests.sim.scheduler import SimulationFailure
from tests.unit.raft.datadriven import GOLDEN_FILES, run_golden_file

SCRIPT_S_MAX: Final = 2
TEST_S_MAX: Final = 60
SEED_S_MAX: Final = 60
"""Time limits in CPU seconds, so they do not depend on host load. Exceeding one is treated as a hang, which counts as a
detection."""
_PYTEST_OPTIONS: Final = (
    *("-q", "-x", "--assert=plain", "-p", "no:cacheprovider", "-p", "no:anyio", "-m", ""),
    *("-p", "no:unraisableexception", "-p", "no:threadexception"),
)
"""pytest options that disable the plugins a single test does not need. They would take half of the run time."""
_PLAIN_TESTS_DIRECTORIES: Final = ("tests/unit/state/", "tests/integration/links/")
_BROKEN_PATCH_ERRORS: Final = (NameError, AttributeError, ImportError, SyntaxError)


class BrokenPatch(Exception):
    """The patch produces invalid code instead of the intended bug."""


class _CpuTimeout(Exception):
    pass


@contextmanager
def _cpu_time_limit(seconds: int) -> Iterator[None]:
    def on_timeout(_number: int, _frame: object) -> None:
        raise _CpuTimeout(f"timed out after {seconds} s")

    previous_handler = signal.signal(signal.SIGPROF, on_timeout)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, previous_handler)


def _raise_if_broken_patch(error: BaseException) -> None:
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, _BROKEN_PATCH_ERRORS):
            raise BrokenPatch(repr(cause)) from error
        cause = cause.__cause__ or cause.__context__


class _FailureCollector:
    """A pytest plugin that collects the exceptions of failed tests. It also stops Hypothesis at the first failing
    example, because shrinking would dominate the run time."""

    def __init__(self) -> None:
        self.errors: list[BaseException] = []

    def pytest_collection_finish(self) -> None:
        """Disables shrinking. This runs after collection, so that it overrides the tests' own Hypothesis settings."""
        settings.register_profile("first failure", settings(), phases=[Phase.explicit, Phase.generate])
        settings.load_profile("first failure")

    def pytest_exception_interact(self, call: pytest.CallInfo[Any]) -> None:
        if call.excinfo is not None:
            self.errors.append(call.excinfo.value)


def find_plain_test(name: str) -> Callable[[], object] | None:
    """Returns a test's function if it can run without pytest, whose startup takes far longer than such a test."""
    path, _, function_name = name.partition("::")
    if not path.startswith(_PLAIN_TESTS_DIRECTORIES):
        return None
    module = import_module(path.removesuffix(".py").replace("/", "."))
    test = getattr(module, function_name, None)
    if not inspect.isfunction(test) or inspect.iscoroutinefunction(test) or is_hypothesis_test(test):
        return None
    needs_fixtures = inspect.signature(test).parameters or re.search("autouse|usefixtures", inspect.getsource(module))
    return None if needs_fixtures else test


def _detect_with_plain_test(test: Callable[[], object]) -> str:
    try:
        with _cpu_time_limit(TEST_S_MAX):
            test()
    except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001  # top level of a job: a mutant may raise anything
        _raise_if_broken_patch(error)
        return _first_line(error)
    return ""


def _detect_with_test(name: str) -> str:
    if (test := find_plain_test(name)) is not None:
        return _detect_with_plain_test(test)
    failures, output = _FailureCollector(), StringIO()
    with redirect_stdout(output), _cpu_time_limit(TEST_S_MAX), TemporaryDirectory() as directory:
        status = pytest.main([*_PYTEST_OPTIONS, f"--basetemp={directory}/tests", name], plugins=[failures])
    for error in failures.errors:
        _raise_if_broken_patch(error)
    if status == pytest.ExitCode.OK:
        return ""
    if not failures.errors:
        raise BrokenPatch(f"pytest exited with status {status}: {output.getvalue()[-500:]}")
    return _first_line(failures.errors[0])


def detect_with_script(name: str) -> str:
    """Runs a golden file or a pytest test (`FILE::NAME`), and returns its first difference or failure, or "" if it
    passes."""
    if "::" in name:
        return _detect_with_test(name)
    expected = GOLDEN_FILES[name].read_text()
    try:
        with _cpu_time_limit(SCRIPT_S_MAX):
            actual = run_golden_file(GOLDEN_FILES[name])
    except Exception as error:  # noqa: BLE001  # top level of a job: a mutant may raise anything, which counts as a detection
        _raise_if_broken_patch(error)
        return _first_line(error)
    if actual == expected:
        return ""
    changed = [line for line in ndiff(expected.splitlines(), actual.splitlines()) if line[0] in "-+"]
    return changed[0]


def detect_with_seed(seed: int, simulator: str) -> str:
    """Runs one seed of a simulator (see `Mutant.simulator`), and returns its failure message, or "" if it passes."""
    module = "simulation" if simulator == "cluster" else "scenario"
    run = import_module(f"tests.sim.{simulator}.{module}").run
    try:
        with _cpu_time_limit(SEED_S_MAX):
            run(seed)
    except (SimulationFailure, _CpuTimeout) as error:
        _raise_if_broken_patch(error)
        return _first_line(error).removeprefix(f"seed {seed}: ")
    return ""


def _first_line(error: BaseException) -> str:
    return (str(error).splitlines() or [repr(error)])[0]
