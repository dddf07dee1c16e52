"""Renders a failover scenario: one line per transfer, one character per tenth of a second, and a final summary.

The output is 80 columns wide. A terminal is updated live; other outputs get the lines once, when the scenario ends."""

from __future__ import annotations

from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.rule import Rule
from rich.text import Text

from tests.e2e.demo.scenes import Act, Transfer
from tests.e2e.demo.transfer import TICK_S

_WIDTH: Final = 80
_TITLE: Final = 21
_PLACES: Final = _WIDTH - _TITLE - 2
_PLACE_TICKS: Final = 2
"""Number of transfer ticks per character (0.1 s)."""
_PLACE_S: Final = _PLACE_TICKS * TICK_S
_CAME, _NOTHING, _BROKEN = "█", "·", "✗"


class Screen:
    def __init__(self) -> None:
        self.console = Console(highlight=False)
        self.console.width = min(self.console.width, _WIDTH) if self.console.is_terminal else _WIDTH
        self._live: Live | None = None
        self._title = ""

    def say(self, text: str, style: str = "") -> None:
        self.console.print(Padding(Text(text, style), (0, 1)))

    def begin(self, title: str) -> None:
        """Announces a scenario before its hosts are created."""
        self._title = title
        if self.console.is_terminal:
            self._live = Live(self._frame(Text("setting up hosts …", "dim")), console=self.console, auto_refresh=False)
            self._live.start(refresh=True)

    def show(self, act: Act) -> None:
        if self._live is not None:
            self._live.update(self._frame(_picture(act)), refresh=True)

    def end(self, act: Act, sentence: str, *, good: bool) -> None:
        frame = self._frame(_picture(act), Text(sentence, "bold green" if good else "bold red"), Text())
        if self._live is None:
            self.console.print(frame)
            return
        self._live.update(frame, refresh=True)
        self.close()

    def close(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def _frame(self, *parts: RenderableType) -> Group:
        return Group(
            Rule(Text(self._title, "bold"), align="left", style="dim"), *(Padding(part, (0, 1)) for part in parts)
        )


def _picture(act: Act) -> Text:
    lines = [Text.assemble(f"{each.way.title:<{_TITLE}}", _received(each)) for each in act.transfers]
    return Text("\n").join([*lines, Text.assemble(f"{'active gateway':<{_TITLE}}", (_holders(act), "cyan"))])


def _received(transfer: Transfer) -> Text:
    """Renders a transfer as one character per tenth of a second, showing whether data arrived."""
    ticks = [0, *transfer.bytes]
    marks = [
        (_CAME, "green") if ticks[at] > ticks[at - _PLACE_TICKS] else (_NOTHING, "red")
        for at in range(_PLACE_TICKS, len(ticks), _PLACE_TICKS)
    ]
    if transfer.end is not None and transfer.end["why"]:
        marks[_PLACES - 1 :] = []
        marks.append((_BROKEN, "bold red"))
    return Text.assemble(*marks[:_PLACES])


def _holders(act: Act) -> str:
    """Returns a line with each gateway's name at the position where it acquired the virtual address."""
    text = ""
    for since_s, name in act.held:
        if name:
            text = f"{text.ljust(round(since_s / _PLACE_S))}{' ' * bool(text)}{name}"
    return text[:_PLACES]
