"""Reads `rocinante dev` commands from standard input, one per line.

On a terminal, this module does its own echo and line editing, because the live table is redrawn around the input
line."""

import os
import select
import termios
import tty
from typing import Any, Final

LINE_BYTES_MAX: Final = 1_024
_END_OF_INPUT: Final = "\x04"
_BACKSPACES: Final = ("\x7f", "\b")
_KILL_LINE: Final = "\x15"
_ESCAPE: Final = "\x1b"
QUIT: Final = "q"


class CommandInput:
    """A context manager that reads commands from a terminal, pipe or file.

    On a terminal, it disables line buffering and echo, and restores them on exit. Data on the file descriptor
    `wakeup_fd` interrupts `read`."""

    def __init__(self, input_fd: int, wakeup_fd: int, *, interactive: bool) -> None:
        self._input_fd: int | None = input_fd
        self._wakeup_fd = wakeup_fd
        self._interactive = interactive
        self._saved_termios: list[Any] | None = None
        self._pending = b""
        self.typed = ""
        """The command typed so far, before Enter."""

    def __enter__(self) -> CommandInput:
        if self._interactive and self._input_fd is not None:
            self._saved_termios = termios.tcgetattr(self._input_fd)
            tty.setcbreak(self._input_fd, termios.TCSANOW)  # cbreak mode keeps signals such as Ctrl-C enabled
        return self

    def __exit__(self, *_: object) -> None:
        if self._saved_termios is not None and self._input_fd is not None:
            try:
                termios.tcsetattr(self._input_fd, termios.TCSANOW, self._saved_termios)
            except termios.error:  # the terminal was closed
                pass

    def read(self, timeout_s: float) -> list[str]:
        """Waits up to `timeout_s` for input and returns the completed commands.

        EOF on a terminal is returned as the quit command. EOF on a pipe or file only ends the input."""
        watched_fds = [self._wakeup_fd] if self._input_fd is None else [self._wakeup_fd, self._input_fd]
        ready, _, _ = select.select(watched_fds, [], [], timeout_s)
        if self._wakeup_fd in ready:
            os.read(self._wakeup_fd, LINE_BYTES_MAX)
        if self._input_fd is None or self._input_fd not in ready:
            return []
        try:
            data = os.read(self._input_fd, LINE_BYTES_MAX)
        except OSError:
            data = b""
        if not data:
            self._input_fd = None
            return [QUIT] if self._interactive else self._split_lines(b"\n")
        return self._handle_keystrokes(data.decode(errors="ignore")) if self._interactive else self._split_lines(data)

    def _split_lines(self, data: bytes) -> list[str]:
        *lines, self._pending = (self._pending + data).split(b"\n")
        self._pending = self._pending[-LINE_BYTES_MAX:]
        return [text for line in lines if (text := line.decode(errors="replace").strip())]

    def _handle_keystrokes(self, keys: str) -> list[str]:
        commands = []
        if keys.startswith(_ESCAPE):  # ignore arrow keys and other escape sequences
            return []
        for key in keys:
            if key in "\r\n":
                if self.typed.strip():
                    commands.append(self.typed.strip())
                self.typed = ""
            elif key == _END_OF_INPUT:
                commands.append(QUIT)
            elif key in _BACKSPACES:
                self.typed = self.typed[:-1]
            elif key == _KILL_LINE:
                self.typed = ""
            elif key.isprintable() and len(self.typed) < LINE_BYTES_MAX:
                self.typed += key
        return commands
