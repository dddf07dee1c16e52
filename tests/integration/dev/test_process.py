"""Tests the launcher's child processes: their states, how they exit, and that they never outlive the launcher."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.tools.bench.worker_pool import until
from rocinante.tools.dev.process import Child, Condition

WAIT_S = 60.0


def child(tmp_path: Path, program: str) -> Child:
    return Child("node1", ["-c", program], tmp_path / "node1.log")


def state(pid: int) -> str:
    """Returns the state letter of a process from /proc, such as `R`, `S` or `T`, or "" if the process does not
    exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""


SLEEP = "print('here', flush=True); import time; time.sleep(60)"


def started(tmp_path: Path, program: str = SLEEP) -> Child:
    made = child(tmp_path, program)
    made.start()
    until(lambda: made.last_line() == "here", "the child's first line")
    return made


def test_kill_and_start_again(tmp_path: Path) -> None:
    made = started(tmp_path)
    first = made.pid
    made.kill()
    assert (made.condition, made.pid, made.describe_end()) == (Condition.KILLED, 0, "signal SIGKILL")
    assert state(first) == ""
    made.start()
    assert made.condition is Condition.RUNNING
    assert made.pid not in (0, first)
    made.kill()


def test_a_paused_one_ends_when_it_is_asked_to(tmp_path: Path) -> None:
    made = started(tmp_path)
    made.pause()
    made.terminate()
    assert made.wait(WAIT_S)
    assert made.describe_end() == "signal SIGTERM"


def test_its_own_death_is_noticed_with_status_and_last_line(tmp_path: Path) -> None:
    made = child(tmp_path, "import sys; print('the disk is broken'); print(); sys.exit(74)")
    made.start()
    until(made.poll, "the child's exit")
    assert made.condition is Condition.DIED
    assert (made.describe_end(), made.last_line()) == ("exit status 74", "the disk is broken")
    assert not made.poll(), "an exit must be reported only once"


def test_it_is_not_started_twice(tmp_path: Path) -> None:
    made = started(tmp_path)
    with pytest.raises(ValueError, match="node1 is already running"):
        made.start()
    made.kill()


LAUNCHER = """
import pathlib, sys, time
from rocinante.tools.bench.worker_pool import wait_until
from rocinante.tools.dev.process import ChildProcess
child = ChildProcess("node1", ["-c", "import time; time.sleep(60)"], pathlib.Path(sys.argv[1]))
child.start_node()
if sys.argv[2] == "paused":
    child.pause()
print(child.pid, flush=True)
time.sleep(60)
"""


@pytest.mark.parametrize("condition", ["running", "paused"])
def test_it_dies_with_a_launcher_that_was_killed(condition: str, tmp_path: Path) -> None:
    launcher = subprocess.Popen(
        [sys.executable, "-c", LAUNCHER, str(tmp_path / "log"), condition], stdout=subprocess.PIPE, text=True
    )
    assert launcher.stdout is not None
    pid = int(launcher.stdout.readline())
    launcher.kill()
    launcher.wait()
    launcher.stdout.close()
    until(lambda: state(pid) in ("", "Z"), "the child ended")


def test_a_parent_that_died_before_the_start_is_noticed() -> None:
    shim = Path(sys.modules[Child.__module__].__file__ or "").with_name("pdeathsig.py")
    run = subprocess.run(
        [sys.executable, "-I", "-S", str(shim), str(os.getpid() + 1), "1", sys.executable, "-c", "print('started')"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (run.returncode, run.stdout, run.stderr) == (1, "", "the parent process has already exited\n")
