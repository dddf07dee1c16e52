"""Tests the launcher's child processes: their states, how they exit, and that they never outlive the launcher."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.tools.bench.worker_pool import wait_until
from rocinante.tools.dev.process import ChildProcess, ProcessState

TIMEOUT_S = 60.0


def make_child(tmp_path: Path, program: str) -> ChildProcess:
    return ChildProcess("node1", ["-c", program], tmp_path / "node1.log")


def read_proc_state(pid: int) -> str:
    """Returns the state letter of a process from /proc, such as `R`, `S` or `T`, or "" if the process does not
    exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return ""


SLEEP_PROGRAM = "print('here', flush=True); import time; time.sleep(60)"


def start_child(tmp_path: Path, program: str = SLEEP_PROGRAM) -> ChildProcess:
    process = make_child(tmp_path, program)
    process.start()
    wait_until(lambda: process.last_log_line() == "here", "the child's first line")
    return process


def test_killed_child_can_be_restarted(tmp_path: Path) -> None:
    process = start_child(tmp_path)
    first_pid = process.pid
    process.kill()
    assert (process.state, process.pid, process.describe_exit()) == (ProcessState.KILLED, 0, "signal SIGKILL")
    assert read_proc_state(first_pid) == ""
    process.start()
    assert process.state is ProcessState.RUNNING
    assert process.pid not in (0, first_pid)
    process.kill()


def test_paused_child_can_be_terminated(tmp_path: Path) -> None:
    process = start_child(tmp_path)
    process.pause()
    process.terminate()
    assert process.wait(TIMEOUT_S)
    assert process.describe_exit() == "signal SIGTERM"


def test_exit_is_detected_with_status_and_log(tmp_path: Path) -> None:
    process = make_child(tmp_path, "import sys; print('the disk is broken'); print(); sys.exit(74)")
    process.start()
    wait_until(process.poll, "the child's exit")
    assert process.state is ProcessState.DIED
    assert (process.describe_exit(), process.last_log_line()) == ("exit status 74", "the disk is broken")
    assert not process.poll(), "an exit must be reported only once"


def test_running_child_cannot_be_started(tmp_path: Path) -> None:
    process = start_child(tmp_path)
    with pytest.raises(ValueError, match="node1 is already running"):
        process.start()
    process.kill()


LAUNCHER_PROGRAM = """
import pathlib, sys, time
from rocinante.tools.bench.worker_pool import wait_until
from rocinante.tools.dev.process import ChildProcess
child = ChildProcess("node1", ["-c", "import time; time.sleep(60)"], pathlib.Path(sys.argv[1]))
child.start()
if sys.argv[2] == "paused":
    child.pause()
print(child.pid, flush=True)
time.sleep(60)
"""


@pytest.mark.slow
@pytest.mark.parametrize("child_state", ["running", "paused"])
def test_child_dies_with_killed_launcher(child_state: str, tmp_path: Path) -> None:
    launcher = subprocess.Popen(
        [sys.executable, "-c", LAUNCHER_PROGRAM, str(tmp_path / "log"), child_state], stdout=subprocess.PIPE, text=True
    )
    assert launcher.stdout is not None
    pid = int(launcher.stdout.readline())
    launcher.kill()
    launcher.wait()
    launcher.stdout.close()
    wait_until(lambda: read_proc_state(pid) in ("", "Z"), "the child ended")


def test_child_command_is_not_run_if_parent_already_exited() -> None:
    shim = Path(sys.modules[ChildProcess.__module__].__file__ or "").with_name("pdeathsig.py")
    run = subprocess.run(
        [sys.executable, "-I", "-S", str(shim), str(os.getpid() + 1), "1", sys.executable, "-c", "print('started')"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (run.returncode, run.stdout, run.stderr) == (1, "", "the parent process has already exited\n")
