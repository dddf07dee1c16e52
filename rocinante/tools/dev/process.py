"""Manages a child process of the launcher (a node or the sniffer), including its log file and state.

Each child runs in its own session, so Ctrl-C and a closing terminal reach only the launcher, which then stops the
children in order. A child is always killed when the launcher dies (`pdeathsig.py`). Children must be started from the
launcher's main thread."""

from __future__ import annotations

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
_SHIM: Final = Path(__file__).with_name("pdeathsig.py")


class Condition(StrEnum):
    NEW = "new"
    RUNNING = "running"
    PAUSED = "paused"
    KILLED = "killed"
    """Killed by the user."""
    ENDED = "ended"
    """Exited on request, with status 0."""
    DIED = "died"
    """Exited unexpectedly."""


class Child:
    """A restartable child process whose output goes to a log file.

    `command` holds the arguments for `program`, which is a path and defaults to the current Python interpreter."""

    def __init__(self, name: str, command: Sequence[str], log: Path, program: str = sys.executable) -> None:
        self.name = name
        self.log = log
        self._command = [program, *command]
        self._process: subprocess.Popen[bytes] | None = None
        self.condition = Condition.NEW
        self.status: int | None = None
        """The last exit status, or the negated number of the signal that killed the process."""

    @property
    def alive(self) -> bool:
        return self.condition in (Condition.RUNNING, Condition.PAUSED)

    @property
    def pid(self) -> int:
        """The process ID, or 0 if the process is not running."""
        return self._process.pid if self._process is not None and self.alive else 0

    @property
    def cpu_s(self) -> float:
        """The CPU time that the process has used, in seconds. The process must be running."""
        return time.clock_gettime(
            (~self._running().pid << 3) | 2
        )  # the kernel's CPU clock ID for the process (clock_getcpuclockid)

    def start(self) -> None:
        """Starts the process. Its output is appended to its log."""
        if self.alive:
            raise ValueError(f"{self.name} is already running")
        reading, writing = os.pipe()
        command = [sys.executable, "-I", "-S", str(_SHIM), str(os.getpid()), str(writing), *self._command]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=(writing,),
                env={**os.environ, "PYTHONUNBUFFERED": "1"},
            )
        # Wait until the child has set its parent-death signal. It must not be paused before then.
        os.close(writing)
        select.select([reading], [], [], _EXEC_WAIT_S)
        os.close(reading)
        self.condition = Condition.RUNNING
        self.status = None

    def poll(self) -> bool:
        """Returns whether the process has exited since the last call, and marks it as dead if so."""
        if self._process is None or not self.alive or (status := self._process.poll()) is None:
            return False
        self.status = status
        self.condition = Condition.DIED
        return True

    def kill(self) -> None:
        """Kills the process with SIGKILL, even if it is paused, and waits for it to exit."""
        process = self._running()
        process.kill()
        self.status = process.wait()
        self.condition = Condition.KILLED

    def pause(self) -> None:
        self._running().send_signal(signal.SIGSTOP)
        self.condition = Condition.PAUSED

    def resume(self) -> None:
        self._running().send_signal(signal.SIGCONT)
        self.condition = Condition.RUNNING

    def terminate(self) -> None:
        """Sends SIGTERM without waiting. `poll` and `wait` detect when the process has exited."""
        if self.alive:
            process = self._running()
            process.terminate()
            process.send_signal(signal.SIGCONT)

    def wait(self, timeout_s: float) -> bool:
        """Waits up to `timeout_s` for the process to exit, and returns whether it has."""
        if self._process is None or not self.alive:
            return True
        try:
            self.status = self._process.wait(max(timeout_s, 0.0))
        except subprocess.TimeoutExpired:
            return False
        self.condition = Condition.ENDED if self.status == 0 else Condition.DIED
        return True

    def last_line(self) -> str:
        try:
            with self.log.open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(0, size - LOG_TAIL_BYTES))
                lines = file.read().decode(errors="replace").split("\n")
        except FileNotFoundError:
            return ""
        return next((line.strip() for line in reversed(lines) if line.strip()), "")

    def describe_end(self) -> str:
        """Describes how the process exited, for example `exit status 74` or `signal SIGKILL`."""
        if self.status is None:
            return ""
        if self.status >= 0:
            return f"exit status {self.status}"
        try:
            return f"signal {signal.Signals(-self.status).name}"
        except ValueError:
            return f"signal {-self.status}"

    def _running(self) -> subprocess.Popen[bytes]:
        if self._process is None or not self.alive:
            raise ValueError(f"{self.name} is not running")
        return self._process
