"""Fixtures and pytest hooks for all tests.

- A test marked with `@requires(...)` or `@pytest.mark.root` is skipped if its requirements are not met. One
  summary at the end lists the reasons. With `CI=true` it fails instead.
- Processes that tests start cache their bytecode, as they do in production. Tests start hundreds of them, and
  recompiling would double the startup cost of each node.
- Random choices are the same in every run. `--hypothesis-seed=N` and `ROCINANTE_TEST_SEED=N` select other cases.
- Failures are printed immediately, so they appear in the output of an interrupted run. The final report adds the
  logs that have changed during the test (see `tests.support.child_logs`).
- A hanging teardown terminates its process and dumps the stacks of all threads.
- The run does not start if a compiled module was built from other sources.
- Leaked processes, namespaces and mounts fail the run (see `tests.support.leaks`).
"""

import faulthandler
import gc
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest

from tests.support import child_logs, forkserver, hypothesis_profiles, interpreted, leaks, ports, tools
from tests.support.outdated_modules import find_outdated_modules
from tests.tools import cpu_time

_RUN_ID = leaks.mark_this_run()
_TEARDOWN_TIMEOUT_S = 180
_FILE_CLOCK_RESOLUTION_S = 0.02
_STARTED_S = pytest.StashKey[float]()
_TEMPORARY_DIRECTORY = pytest.StashKey[Path]()
_STDERR = pytest.StashKey[int]()
"""A duplicate of the stderr file descriptor that pytest does not capture."""

# Container images often disable the bytecode cache. `make clean` removes the cached files, and git ignores them.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
tools.add_system_directories_to_path()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-log", help="append the CPU time of each test file (tests/tools/cpu_time.py)")
    parser.addoption("--interpreted", action="store_true", help="import the compiled modules from their source files")
    # Other conftest files import the package before the options are parsed. The variable reaches xdist's workers.
    if "--interpreted" in sys.argv or interpreted.ENV_VAR in os.environ:
        interpreted.import_from_source()


def pytest_collection_finish() -> None:
    """Excludes the imported modules and collected tests from garbage collection, which would pause in-process nodes."""
    gc.freeze()


def pytest_collectstart(collector: pytest.Collector) -> None:
    if isinstance(collector, pytest.Module):
        has_seed = collector.config.getoption("--hypothesis-seed", None) is not None
        hypothesis_profiles.load_profile(collector.path, derandomize=not has_seed)


def pytest_runtest_setup(item: pytest.Item) -> None:
    names = [name for marker in item.iter_markers("requires") for name in marker.args]
    if missing := [name for name in names if tools.describe_missing(name)]:
        _skip_or_fail(", ".join(map(tools.describe_missing, missing)), mandatory=tools.is_mandatory(missing[0]))
    if item.get_closest_marker("root") is not None and os.geteuid() != 0:
        _skip_or_fail("requires root", mandatory=tools.in_ci())


def _skip_or_fail(reason: str, *, mandatory: bool) -> None:
    if mandatory:
        pytest.fail(f"{reason} (skipping is not allowed with CI=true)", pytrace=False)
    pytest.skip(reason)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Limits the time of a teardown, because pytest-timeout cancels its own limit when the test fails.

    A test with a `timeout` marker has the same time for its teardown, which may have gigabytes to remove."""
    marker = item.get_closest_marker("timeout")
    limit_s = (marker and marker.args[0]) or _TEARDOWN_TIMEOUT_S
    faulthandler.dump_traceback_later(limit_s, file=item.config.stash[_STDERR], exit=True)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    started_s = item.stash.setdefault(_STARTED_S, call.start - _FILE_CLOCK_RESOLUTION_S)
    if report.failed and (directory := item.config.stash.get(_TEMPORARY_DIRECTORY, None)):
        logs = child_logs.read_recent_logs(directory, started_s)
        report.sections += [(f"end of {path.relative_to(directory)}", text) for path, text in logs.items()]
    return report


_configs: list[pytest.Config] = []
_FAILURE_LOG = os.environ.pop("ROCINANTE_TEST_FAILURE_LOG", "")
"""The file from which .ci/run repeats the failures at its end. Child processes run tests that are meant to fail."""


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        terminal = _configs[0].pluginmanager.get_plugin("terminalreporter")
        text = f"\n{report.nodeid}: failed ({report.when})\n{report.longreprtext[-2000:]}"
        terminal.write_line(text, flush=True)
        if _FAILURE_LOG:
            with Path(_FAILURE_LOG).open("a") as log:
                print(text, file=log)


def pytest_configure(config: pytest.Config) -> None:
    """Initializes the run and restores the SIGINT handler.

    A script that starts the tests with `&` leaves SIGINT ignored, so processes that the tests start would not react to
    Ctrl-C."""
    if "PYTEST_XDIST_WORKER" not in os.environ and (outdated := find_outdated_modules(config.rootpath)):
        names = ", ".join(str(path.relative_to(config.rootpath)) for path in outdated)
        raise pytest.UsageError(f"these compiled modules are outdated: {names}. Run `make setup-dev` to compile them.")
    _configs.append(config)
    config.stash[_STDERR] = os.dup(2)
    if log := config.getoption("--cpu-log"):
        config.pluginmanager.register(cpu_time.CpuRecorder(Path(log).absolute()))
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if skipped := terminalreporter.stats.get("skipped"):
        terminalreporter.section("skipped tests")
        for line in tools.summarize_skips([report.longrepr[2].removeprefix("Skipped: ") for report in skipped]):
            terminalreporter.write_line(line)


@pytest.fixture(scope="session", autouse=True)
def _check_for_leaks(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Enables the fork server and fails the run if tests leak resources. It is set up before all other fixtures and
    torn down after them."""
    pytestconfig.stash[_TEMPORARY_DIRECTORY] = tmp_path_factory.getbasetemp()
    forkserver.enabled = True
    yield
    forkserver.close()
    if leaked := leaks.find_leaks(_RUN_ID, tmp_path_factory.getbasetemp()):
        pytest.fail("the tests leaked resources:\n  " + "\n  ".join(leaked), pytrace=False)


@pytest.fixture
def free_port() -> int:
    """Returns a free TCP and UDP port on 127.0.0.1 that is reserved for this test."""
    return ports.free_port()


@pytest.fixture
def free_ports() -> Callable[[int], list[int]]:
    """Returns a function that allocates a given number of distinct free ports."""
    return ports.free_ports
