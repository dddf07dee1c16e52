"""Prints an agent's progress. On a terminal it updates a single line in place; otherwise it prints a new line every few
seconds."""

import time
from math import isfinite
from typing import Final, TextIO

lazy from rich.console import Console
lazy from rich.live import Live

from rocinante.agents.metrics import AgentMetrics

_CURSOR_CONTROLS: Final = str.maketrans("", "", "\a\b\v\f\r")


class ProgressPrinter:
    """Prints `AgentMetrics` periodically to a stream, normally standard error.

    On a terminal it updates a single line in place. With an infinite `interval_s` it prints only at startup and
    exit."""

    def __init__(self, stream: TextIO, *, interval_s: float, live_interval_s: float = 0.5) -> None:
        self._stream: TextIO | None = stream
        self._live = _create_live_line(stream) if stream.isatty() and isfinite(interval_s) else None
        self._interval_s = live_interval_s if self._live else interval_s
        self._last: tuple[float, tuple[int, ...]] | None = None
        self._due_s = 0.0

    def redirect(self, stream: TextIO) -> None:
        self._stream = stream
        if self._live:
            self._live.console.file = stream

    def mute(self) -> None:
        """Discards all further output, because the terminal has closed."""
        self._stream = None
        if self._live:
            self._live.console.quiet = True

    def print_line(self, line: str) -> None:
        """Prints a message on its own line, above the live progress line."""
        if live := self._live:
            live.console.print(line, soft_wrap=True)
        elif stream := self._stream:
            stream.write(f"{line.translate(_CURSOR_CONTROLS)}\n")
            stream.flush()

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
            line = self._live.console.render_str(text, overflow="ellipsis")
            line.no_wrap = True
            self._live.update(line, refresh=True)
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


def _create_live_line(terminal: TextIO) -> Live:
    console = Console(file=terminal, highlight=False, markup=False, emoji=False)
    # rich imports its renderers and character widths on first use, when an upgrade may have replaced their files.
    with console.capture():
        console.print("\N{HORIZONTAL ELLIPSIS}\N{HIRAGANA LETTER A}")
    return Live("", console=console, auto_refresh=False)
