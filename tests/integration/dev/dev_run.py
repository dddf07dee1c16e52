"""Runs `rocinante dev` for a test."""

import os
import re
import subprocess
import sys
from pathlib import Path

from rocinante.tools.bench.worker_pool import wait_until

CLI_COMMAND = (sys.executable, "-m", "rocinante")
TIMEOUT_S = 120.0


def find_processes_by_command(text: str) -> list[int]:
    """Returns the PIDs of all processes whose command line contains `text`."""
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal() and int(entry.name) != os.getpid():
            try:
                command = (entry / "cmdline").read_bytes().decode(errors="replace")
                zombie = (entry / "stat").read_text().rpartition(")")[2].split()[0] == "Z"
            except OSError:
                continue
            if text in command and not zombie:
                pids.append(int(entry.name))
    return pids


class DevRun:
    """A `rocinante dev` process in `directory`. Commands are written to its standard input, and its output goes to a
    file."""

    def __init__(self, directory: Path, base_port: int, *arguments: str) -> None:
        self.directory = directory
        command = [*CLI_COMMAND, "dev", "--dir", str(directory), "--base-port", str(base_port), *arguments]
        self._output_file, self._lines_read = directory.with_suffix(".output"), 0
        with self._output_file.open("wb") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT)

    def send_command(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{text}\n".encode())
        self.process.stdin.flush()

    def wait_for_line(self, pattern: str) -> re.Match[str]:
        """Waits for the next unread output line that matches `pattern`, and returns the match."""
        matches: list[re.Match[str]] = []

        def has_matched() -> bool:
            has_exited = self.process.poll() is not None
            for line in self._output_file.read_text().splitlines(keepends=True)[self._lines_read :]:
                if line.endswith("\n"):
                    self._lines_read += 1
                    if match := re.search(pattern, line):
                        matches.append(match)
                        return True
            assert not has_exited, f"the launcher exited without printing {pattern!r}:\n{self._output_file.read_text()}"
            return False

        wait_until(has_matched, lambda: f"a line matching {pattern!r}:\n{self._output_file.read_text()}")
        return matches[0]

    def end(self, signal_number: int | None = None) -> int:
        if signal_number is not None:
            self.process.send_signal(signal_number)
        return self.process.wait(TIMEOUT_S)

    def find_processes(self) -> list[int]:
        return find_processes_by_command(str(self.directory))

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.communicate()
        wait_until(lambda: not self.find_processes(), "no process is left behind")
