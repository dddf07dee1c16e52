"""Fixtures and rules for all tests.

- `@requires(...)` and `@pytest.mark.root`: a test whose needs are not met is skipped with what to do about it, and
  fails where `CI=true`.
- The processes that tests start keep what Python compiles, as they do where people run them: hundreds of them start,
  and compiling the software anew costs each of them as much as all else that a node does until it is ready.
- Random choices are the same in every run. `--hypothesis-seed=N` and `ROCINANTE_TEST_SEED=N` select other cases.
- A failure is printed at once, so the output of an interrupted run has it.
- A teardown that hangs ends its process, with the stacks of all threads.
- At the end nothing may be left behind (`tests.support.leaks`): that is an error of the run.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterator

import pytest

from tests.support import forkserver, hypothesis_profiles, leaks, ports, tools
from tests.tools import rerun_failed

_RUN = leaks.mark_this_run()
_TEARDOWN_S = 180
_STDERR = pytest.StashKey[int]()
"""A descriptor of the standard error that pytest does not capture."""

# Images of containers often forbid it. `make clean` removes what was kept; git ignores it.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False


def pytest_collectstart(collector: pytest.Collector) -> None:
    if isinstance(collector, pytest.Module):
        has_seed = collector.config.getoption("--hypothesis-seed", None) is not None
        hypothesis_profiles.load_profile(collector.path, derandomize=not has_seed)


def pytest_runtest_setup(item: pytest.Item) -> None:
    for marker in item.iter_markers("requires"):
        for name in marker.args:
            if reason := tools.missing(name):
                _unmet(reason, must=tools.must_be_here(name))
    if item.get_closest_marker("root") is not None and os.geteuid() != 0:
        _unmet("needs root", must=tools.in_ci())


def _unmet(reason: str, *, must: bool) -> None:
    if must:
        pytest.fail(f"{reason} (CI=true: nothing is skipped)", pytrace=False)
    pytest.skip(reason)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Limits the time of a teardown, because pytest-timeout cancels its own limit when the test fails."""
    faulthandler.dump_traceback_later(_TEARDOWN_S, file=item.config.stash[_STDERR], exit=True)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


_configs: list[pytest.Config] = []


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        rerun_failed.note(_configs[0], report)
        terminal = _configs[0].pluginmanager.get_plugin("terminalreporter")
        terminal.write_line(f"\n{report.nodeid}: failed ({report.when})\n{report.longreprtext[-2000:]}", flush=True)


def pytest_configure(config: pytest.Config) -> None:
    """A script that starts the tests with `&` has SIGINT ignored, and all that they start would not hear a Ctrl-C."""
    _configs.append(config)
    config.stash[_STDERR] = os.dup(2)
    if "PYTEST_XDIST_WORKER" not in os.environ:
        rerun_failed.begin(config)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    if "PYTEST_XDIST_WORKER" not in os.environ:
        rerun_failed.end(session.config, exitstatus)


@pytest.fixture(scope="session", autouse=True)
def _nothing_left_behind(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Set up before all other fixtures and torn down after them."""
    forkserver.enabled = True
    yield
    forkserver.close()
    if left := leaks.leftovers(_RUN, tmp_path_factory.getbasetemp()):
        pytest.fail("left behind by the tests:\n  " + "\n  ".join(left), pytrace=False)


@pytest.fixture
def free_port() -> int:
    """A TCP and UDP port of 127.0.0.1 that nobody else gets in this run."""
    return ports.free_port()


@pytest.fixture
def free_ports() -> Callable[[int], list[int]]:
    """`free_ports(3)`: three different ones."""
    return ports.free_ports
