"""Renders a gateway scenario: one line per transfer, one character per tenth of a second, and a final summary.

The output is 80 columns wide. A terminal is updated live; other outputs get the lines once, when the scenario ends."""

from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.rule import Rule
from rich.text import Text

from tests.e2e.demo.drain import DrainResult
from tests.e2e.demo.scenes import FailoverResult, Transfer
from tests.e2e.demo.transfer import TICK_S

_WIDTH: Final = 80
_TITLE_WIDTH: Final = 21
_TIMELINE_WIDTH: Final = _WIDTH - _TITLE_WIDTH - 2
_DATA_MARK, _IDLE_MARK, _BROKEN_MARK = "█", "·", "✗"


class DemoScreen:
    def __init__(self) -> None:
        self.console = Console(highlight=False)
        self.console.width = min(self.console.width, _WIDTH) if self.console.is_terminal else _WIDTH
        self._live: Live | None = None
        self._title = ""
        self._ticks_per_char = 1

    def print_line(self, text: str, style: str = "") -> None:
        self.console.print(Padding(Text(text, style), (0, 1)))

    def start_scenario(self, title: str, char_s: float = 0.1) -> None:
        """Announces a scenario before its hosts are created."""
        self._title = title
        self._ticks_per_char = round(char_s / TICK_S)
        if self.console.is_terminal:
            self._live = Live(
                self._render_frame(Text("setting up hosts …", "dim")), console=self.console, auto_refresh=False
            )
            self._live.start(refresh=True)

    def print_progress(self, result: FailoverResult | DrainResult) -> None:
        if self._live is not None:
            self._live.update(self._render_frame(_render_timeline(result, self._ticks_per_char)), refresh=True)

    def end(self, result: FailoverResult | DrainResult, summary: str, *, is_success: bool) -> None:
        frame = self._render_frame(
            _render_timeline(result, self._ticks_per_char),
            Text(summary, "bold green" if is_success else "bold red"),
            Text(),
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


def _render_timeline(result: FailoverResult | DrainResult, ticks_per_char: int) -> Text:
    if isinstance(result, DrainResult):
        transfers = result.transfers
        title, labels = f"backend {result.backend}", result.states
    else:
        transfers = [(0.0, transfer) for transfer in result.transfers]
        title, labels = "active gateway", result.address_owners
    lines = [
        Text.assemble(f"{transfer.spec.title:<{_TITLE_WIDTH}}", _render_transfer(transfer, start_s, ticks_per_char))
        for start_s, transfer in transfers
    ]
    footer = Text.assemble(f"{title:<{_TITLE_WIDTH}}", (_format_labels(labels, ticks_per_char), "cyan"))
    return Text("\n").join([*lines, footer])


def _render_transfer(transfer: Transfer, start_s: float, ticks_per_char: int) -> Text:
    """Renders a transfer as one character per interval, showing whether data arrived."""
    ticks = [0, *transfer.bytes]
    marks = [(" ", "")] * round(start_s / (ticks_per_char * TICK_S))
    marks += [
        (_DATA_MARK, "green") if ticks[index] > ticks[index - ticks_per_char] else (_IDLE_MARK, "red")
        for index in range(ticks_per_char, len(ticks), ticks_per_char)
    ]
    if transfer.end is not None and transfer.end["why"]:
        marks[_TIMELINE_WIDTH - 1 :] = []
        marks.append((_BROKEN_MARK, "bold red"))
    return Text.assemble(*marks[:_TIMELINE_WIDTH])


def _format_labels(labels: list[tuple[float, str]], ticks_per_char: int) -> str:
    """Returns a line with each label at the position of its time."""
    text = ""
    for since_s, name in labels:
        if name:
            text = f"{text.ljust(round(since_s / (ticks_per_char * TICK_S)))}{' ' * bool(text)}{name}"
    return text[:_TIMELINE_WIDTH]
