"""Manages a child process of the launcher (a node or the sniffer), including its log file and state.

Each child runs in its own session, so Ctrl-C and a closing terminal reach only the launcher, which then stops the
children in order. A child is always killed when the launcher dies (`pdeathsig.py`). Children must be started from the
launcher's main thread."""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final

LOG_TAIL_BYTES: Final = 4_096
_EXEC_WAIT_S: Final = 5.0
_PDEATHSIG_SCRIPT: Final = Path(__file__).with_name("pdeathsig.py")


def process_cpu_s(pid: int) -> float:
    """Returns the CPU time used by a process, read from the kernel's per-process CPU clock."""
    return time.clock_gettime((~pid << 3) | 2)  # the ID that clock_getcpuclockid returns


class ProcessState(StrEnum):
    NEW = "new"
    RUNNING = "running"
    PAUSED = "paused"
    KILLED = "killed"
    """Killed by the user."""
    ENDED = "ended"
    """Exited on request, with status 0."""
    DIED = "died"
    """Exited unexpectedly."""


class ChildProcess:
    """A restartable child process whose output goes to a log file.

    `command` holds the arguments for `program`, which is a path and defaults to the current Python interpreter."""

    def __init__(self, name: str, command: Sequence[str], log: Path, program: str = sys.executable) -> None:
        self.name = name
        self.log = log
        self.environment: dict[str, str] = {}
        """Variables to add to the environment of the process."""
        self._command = [program, *command]
        self._process: subprocess.Popen[bytes] | None = None
        self.state = ProcessState.NEW
        self.exit_status: int | None = None
        """The last exit status, or the negated number of the signal that killed the process."""

    @property
    def alive(self) -> bool:
        return self.state in (ProcessState.RUNNING, ProcessState.PAUSED)

    @property
    def pid(self) -> int:
        """The process ID, or 0 if the process is not running."""
        return self._process.pid if self._process is not None and self.alive else 0

    @property
    def cpu_s(self) -> float:
        """The CPU time that the process has used, in seconds. The process must be running."""
        return process_cpu_s(self._require_running().pid)

    def start(self) -> None:
        """Starts the process. Its output is appended to its log."""
        if self.alive:
            raise ValueError(f"{self.name} is already running")
        read_fd, write_fd = os.pipe()
        command = [sys.executable, "-I", "-S", str(_PDEATHSIG_SCRIPT), str(os.getpid()), str(write_fd), *self._command]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=(write_fd,),
                env={**os.environ, "PYTHONUNBUFFERED": "1", **self.environment},
            )
        # Wait until the child has set its parent-death signal. It must not be paused before then.
        os.close(write_fd)
        select.select([read_fd], [], [], _EXEC_WAIT_S)
        os.close(read_fd)
        self.state = ProcessState.RUNNING
        self.exit_status = None

    def poll(self) -> bool:
        """Returns whether the process has exited since the last call, and marks it as dead if so."""
        if self._process is None or not self.alive or (exit_status := self._process.poll()) is None:
            return False
        self.exit_status = exit_status
        self.state = ProcessState.DIED
        return True

    def kill(self) -> None:
        """Kills the process with SIGKILL, even if it is paused, and waits for it to exit."""
        process = self._require_running()
        process.kill()
        self.exit_status = process.wait()
        self.state = ProcessState.KILLED

    def pause(self) -> None:
        self._require_running().send_signal(signal.SIGSTOP)
        self.state = ProcessState.PAUSED

    def resume(self) -> None:
        self._require_running().send_signal(signal.SIGCONT)
        self.state = ProcessState.RUNNING

    def terminate(self) -> None:
        """Sends SIGTERM without waiting. `poll` and `wait` detect when the process has exited."""
        if self.alive:
            process = self._require_running()
            process.terminate()
            process.send_signal(signal.SIGCONT)

    def wait(self, timeout_s: float) -> bool:
        """Waits up to `timeout_s` for the process to exit, and returns whether it has."""
        if self._process is None or not self.alive:
            return True
        try:
            self.exit_status = self._process.wait(max(timeout_s, 0.0))
        except subprocess.TimeoutExpired:
            return False
        self.state = ProcessState.ENDED if self.exit_status == 0 else ProcessState.DIED
        return True

    def last_log_line(self) -> str:
        try:
            with self.log.open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, size - LOG_TAIL_BYTES))
                lines = file.read().decode(errors="replace").split("\n")
        except FileNotFoundError:
            return ""
        return next((line.strip() for line in reversed(lines) if line.strip()), "")

    def describe_exit(self) -> str:
        """Describes how the process exited, for example `exit status 74` or `signal SIGKILL`."""
        if self.exit_status is None:
            return ""
        if self.exit_status >= 0:
            return f"exit status {self.exit_status}"
        try:
            return f"signal {signal.Signals(-self.exit_status).name}"
        except ValueError:
            return f"signal {-self.exit_status}"

    def _require_running(self) -> subprocess.Popen[bytes]:
        if self._process is None or not self.alive:
            raise ValueError(f"{self.name} is not running")
        return self._process
