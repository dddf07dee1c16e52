"""Renders a failover scenario: one line per transfer, one character per tenth of a second, and a final summary.

The output is 80 columns wide. A terminal is updated live; other outputs get the lines once, when the scenario ends."""

from __future__ import annotations

from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.rule import Rule
from rich.text import Text

from tests.e2e.demo.scenes import FailoverResult, Transfer
from tests.e2e.demo.transfer import TICK_S

_WIDTH: Final = 80
_TITLE_WIDTH: Final = 21
_TIMELINE_WIDTH: Final = _WIDTH - _TITLE_WIDTH - 2
_TICKS_PER_CHAR: Final = 2
"""Number of transfer ticks per character (0.1 s)."""
_CHAR_S: Final = _TICKS_PER_CHAR * TICK_S
_DATA_MARK, _IDLE_MARK, _BROKEN_MARK = "█", "·", "✗"


class DemoScreen:
    def __init__(self) -> None:
        self.console = Console(highlight=False)
        self.console.width = min(self.console.width, _WIDTH) if self.console.is_terminal else _WIDTH
        self._live: Live | None = None
        self._title = ""

    def print_line(self, text: str, style: str = "") -> None:
        self.console.print(Padding(Text(text, style), (0, 1)))

    def start_scenario(self, title: str) -> None:
        """Announces a scenario before its hosts are created."""
        self._title = title
        if self.console.is_terminal:
            self._live = Live(
                self._render_frame(Text("setting up hosts …", "dim")), console=self.console, auto_refresh=False
            )
            self._live.start(refresh=True)

    def print_progress(self, result: FailoverResult) -> None:
        if self._live is not None:
            self._live.update(self._render_frame(_render_timeline(result)), refresh=True)

    def end(self, result: FailoverResult, summary: str, *, is_success: bool) -> None:
        frame = self._render_frame(
            _render_timeline(result), Text(summary, "bold green" if is_success else "bold red"), Text()
        )
        if self._live is None:
            self.console.print(frame)
            return
        self._live.update(frame, refresh=True)
        self.close()

    def close(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def _render_frame(self, *parts: RenderableType) -> Group:
        return Group(
            Rule(Text(self._title, "bold"), align="left", style="dim"), *(Padding(part, (0, 1)) for part in parts)
        )


def _render_timeline(result: FailoverResult) -> Text:
    lines = [
        Text.assemble(f"{transfer.spec.title:<{_TITLE_WIDTH}}", _render_transfer(transfer))
        for transfer in result.transfers
    ]
    return Text("\n").join(
        [*lines, Text.assemble(f"{'active gateway':<{_TITLE_WIDTH}}", (_format_owners(result), "cyan"))]
    )


def _render_transfer(transfer: Transfer) -> Text:
    """Renders a transfer as one character per tenth of a second, showing whether data arrived."""
    ticks = [0, *transfer.bytes]
    marks = [
        (_DATA_MARK, "green") if ticks[index] > ticks[index - _TICKS_PER_CHAR] else (_IDLE_MARK, "red")
        for index in range(_TICKS_PER_CHAR, len(ticks), _TICKS_PER_CHAR)
    ]
    if transfer.end is not None and transfer.end["why"]:
        marks[_TIMELINE_WIDTH - 1 :] = []
        marks.append((_BROKEN_MARK, "bold red"))
    return Text.assemble(*marks[:_TIMELINE_WIDTH])


def _format_owners(result: FailoverResult) -> str:
    """Returns a line with each gateway's name at the position where it acquired the virtual address."""
    text = ""
    for since_s, name in result.address_owners:
        if name:
            text = f"{text.ljust(round(since_s / _CHAR_S))}{' ' * bool(text)}{name}"
    return text[:_TIMELINE_WIDTH]
