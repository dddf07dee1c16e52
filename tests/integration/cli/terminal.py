"""Runs a command on a pseudo-terminal and captures its output."""

import os
import pty
import re
import select
import signal
import struct
import subprocess
import termios
import time
from fcntl import ioctl

from tests.integration.cli.runner import CLI_COMMAND

TIMEOUT_S = 60


class Terminal:
    """A CLI process on a pseudo-terminal of 120 columns and 12 lines, with the output that it has written so far."""

    def __init__(self, *arguments: str) -> None:
        self._master_fd, child_fd = pty.openpty()
        ioctl(child_fd, termios.TIOCSWINSZ, struct.pack("HHHH", 12, 120, 0, 0))
        environment = {**os.environ, "TERM": "xterm-256color", "COLUMNS": "120", "LINES": "12"}
        self.process = subprocess.Popen(
            [*CLI_COMMAND, *arguments],
            stdin=child_fd,
            stdout=child_fd,
            stderr=child_fd,
            env=environment,
            start_new_session=True,
        )
        os.close(child_fd)
        self.text = ""

    def read_until(self, pattern: str) -> str:
        deadline = time.monotonic() + TIMEOUT_S
        while not re.search(pattern, self.text, re.DOTALL):
            remaining_s = deadline - time.monotonic()
            assert remaining_s > 0, f"{pattern!r} not found in {self.text[-2000:]!r}"
            if select.select([self._master_fd], [], [], remaining_s)[0]:
                self.text += os.read(self._master_fd, 65_536).decode(errors="replace")
        return self.text

    def close(self) -> int:
        """Interrupts the process with SIGINT, as Ctrl-C does, and returns its exit status."""
        self.process.send_signal(signal.SIGINT)
        return self.end()

    def end(self) -> int:
        """Waits for the process to exit and returns its status. Keeps reading its output, because a full terminal
        buffer would block the process."""
        deadline = time.monotonic() + TIMEOUT_S
        while self.process.poll() is None and time.monotonic() < deadline:
            if select.select([self._master_fd], [], [], 0.05)[0]:
                try:
                    self.text += os.read(self._master_fd, 65_536).decode(errors="replace")
                except OSError:
                    break
        status = self.process.wait(TIMEOUT_S)
        while select.select([self._master_fd], [], [], 0)[0]:
            try:
                self.text += os.read(self._master_fd, 65_536).decode(errors="replace")
            except OSError:  # Linux raises EIO once the other side is closed
                break
        os.close(self._master_fd)
        return status
