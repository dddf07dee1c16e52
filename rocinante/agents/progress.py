"""Prints an agent's progress. On a terminal it updates a single line in place; otherwise it prints a new line every few
seconds."""

from __future__ import annotations

import time
from math import isfinite
from typing import TextIO

from rich.console import Console
from rich.live import Live
from rich.text import Text

from rocinante.agents.metrics import AgentMetrics


class ProgressPrinter:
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

    def print_line(self, line: str) -> None:
        """Prints a message on its own line, above the live progress line."""
        self.console.print(line, soft_wrap=True, markup=False)

    def start(self, title: str) -> None:
        now_s = time.monotonic()
        self._due_s = now_s + self._interval_s
        self._last = (now_s, ())
        self.print_line(title)
        if self._live:
            self._live.start()

    def is_update_due(self, now_s: float) -> bool:
        return now_s >= self._due_s

    def print_progress(self, metrics: AgentMetrics, now_s: float) -> None:
        previous_s, previous = self._last or (now_s, ())
        seconds, counters = max(now_s - previous_s, 1e-3), metrics.rate_counters
        previous = previous or (0,) * len(counters)
        text = metrics.format_line(
            *((count - previous_count) / seconds for count, previous_count in zip(counters, previous, strict=True))
        )
        if self._live:
            self._live.update(Text(text, overflow="ellipsis", no_wrap=True), refresh=True)
        else:
            self.print_line(text)
        self._last = (now_s, counters)
        self._due_s = now_s + self._interval_s

    def end(self, metrics: AgentMetrics | None) -> None:
        """Restores the terminal and prints the final totals."""
        if self._live:
            self._live.stop()
            self._live = None
        if metrics is not None:
            self.print_line("done: " + ", ".join(f"{value:,} {name}" for name, value in metrics.totals().items()))
