"""Prints an agent's progress. On a terminal it updates a single line in place; otherwise it prints a new line every few
seconds."""

from __future__ import annotations

import time
from math import isfinite
from typing import TextIO

from rich.console import Console
from rich.live import Live
from rich.text import Text

from rocinante.agents.metrics import Figures


class Report:
    """Prints `AgentMetrics` periodically to a stream, normally standard error.

    On a terminal it updates a single line in place. With an infinite `interval_s` it prints only at startup and
    exit."""

    def __init__(self, stream: TextIO, *, interval_s: float, live_interval_s: float = 0.5) -> None:
        self.console = Console(file=stream, highlight=False)
        self._live = (
            Live(Text(""), console=self.console, auto_refresh=False)
            if self.console.is_terminal and isfinite(interval_s)
            else None
        )
        self._interval_s = live_interval_s if self._live else interval_s
        self._last: tuple[float, tuple[int, ...]] | None = None
        self._due_s = 0.0

    def say(self, line: str) -> None:
        """Prints a message on its own line, above the live progress line."""
        self.console.print(line, soft_wrap=True, markup=False)

    def start(self, what: str) -> None:
        now_s = time.monotonic()
        self._due_s = now_s + self._interval_s
        self._last = (now_s, ())
        self.say(what)
        if self._live:
            self._live.start()

    def due(self, now_s: float) -> bool:
        return now_s >= self._due_s

    def show(self, figures: Figures, now_s: float) -> None:
        before_s, before = self._last or (now_s, ())
        seconds, counted = max(now_s - before_s, 1e-3), figures.counted
        before = before or (0,) * len(counted)
        text = figures.line(*((now - then) / seconds for now, then in zip(counted, before, strict=True)))
        if self._live:
            self._live.update(Text(text, overflow="ellipsis", no_wrap=True), refresh=True)
        else:
            self.say(text)
        self._last = (now_s, counted)
        self._due_s = now_s + self._interval_s

    def end(self, figures: Figures | None) -> None:
        """Restores the terminal and prints the final totals."""
        if self._live:
            self._live.stop()
            self._live = None
        if figures is not None:
            self.say("done: " + ", ".join(f"{value:,} {name}" for name, value in figures.totals().items()))
