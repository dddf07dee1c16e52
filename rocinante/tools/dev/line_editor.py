"""Reads commands from standard input, one a line. On a terminal it has its own echo and line editor, because the live
table is redrawn around the line."""

from __future__ import annotations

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
    """A context manager. On a terminal it takes over keys and echo, and restores them at the end. A byte at the
    descriptor `wake` ends the wait of `read`."""

    def __init__(self, descriptor: int, wake: int, *, interactive: bool) -> None:
        self._descriptor: int | None = descriptor
        self._wake = wake
        self._interactive = interactive
        self._saved: list[Any] | None = None
        self._pending = b""
        self.typed = ""
        """The unfinished command."""

    def __enter__(self) -> CommandInput:
        if self._interactive and self._descriptor is not None:
            self._saved = termios.tcgetattr(self._descriptor)
            tty.setcbreak(self._descriptor, termios.TCSANOW)  # signals (Ctrl-C) stay on
        return self

    def __exit__(self, *_: object) -> None:
        if self._saved is not None and self._descriptor is not None:
            try:
                termios.tcsetattr(self._descriptor, termios.TCSANOW, self._saved)
            except termios.error:  # the terminal is gone
                pass

    def read(self, timeout_s: float) -> list[str]:
        """The commands that were completed within the time. The end of a terminal is a command to quit; the end of a
        pipe or file only ends the commands."""
        watched = [self._wake] if self._descriptor is None else [self._wake, self._descriptor]
        ready, _, _ = select.select(watched, [], [], timeout_s)
        if self._wake in ready:
            os.read(self._wake, LINE_BYTES_MAX)
        if self._descriptor is None or self._descriptor not in ready:
            return []
        try:
            data = os.read(self._descriptor, LINE_BYTES_MAX)
        except OSError:
            data = b""
        if not data:
            self._descriptor = None
            return [QUIT] if self._interactive else self._take_lines(b"\n")
        return self._take_keys(data.decode(errors="ignore")) if self._interactive else self._take_lines(data)

    def _take_lines(self, data: bytes) -> list[str]:
        *lines, self._pending = (self._pending + data).split(b"\n")
        self._pending = self._pending[-LINE_BYTES_MAX:]
        return [text for line in lines if (text := line.decode(errors="replace").strip())]

    def _take_keys(self, keys: str) -> list[str]:
        commands = []
        if keys.startswith(_ESCAPE):  # an arrow or another special key, for which the editor has no use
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
