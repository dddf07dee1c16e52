"""The `rocinante dev` command, which runs a local development cluster in one terminal."""

from __future__ import annotations

import os
import sys
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from shutil import get_terminal_size
from typing import Annotated, Final

import typer

from rocinante.cli.bounds import DEV_NODES_MAX
from rocinante.cli.common import some_path, verb
from rocinante.cli.help import Command, described, option
from rocinante.cli.output import complain, redraw, screen_table, styled
from rocinante.config import StorageEngine
from rocinante.tools.dev.launcher import Launcher, Options
from rocinante.tools.dev.layout import DevError
from rocinante.tools.dev.process import Condition
from rocinante.tools.dev.view import COLUMNS, HELP, LINK_COLUMNS, LinkRow, Row, View

DATACENTERS_MAX: Final = 4
MESSAGES_MAX: Final = 6
PLAIN_INTERVAL_S: Final = 10.0
"""Interval between summary lines for all nodes when there is no terminal. Events are printed as they occur."""
_SPARE: Final = ("pid", "applied", "keys", "flows")
"""Columns to hide on a narrow terminal, in this order, so that the web UI's URL is not truncated."""
_NUMBERS: Final = frozenset({"pid", "term", "commit", "applied", "rate", "flows", "keys", "behind", "records"})
_GREEN, _YELLOW, _RED, _MAGENTA, _GREY = "32", "33", "31", "35", "2"
_STYLES: Final = {
    "leader": f"1;{_GREEN}", "live": _GREEN, "died": f"1;{_RED}", "killed": _RED, "down": f"1;{_RED}",
    "refused": f"1;{_RED}", "paused": _MAGENTA, "ended": _GREY,
    **dict.fromkeys(("candidate", "not_ready", "starting", "syncing"), _YELLOW),
}  # fmt: skip
"""ANSI style for each node or link state."""

app = typer.Typer()


@verb(
    app,
    "dev",
    "rocinante dev",
    "rocinante dev --nodes 5 --storage memory --fresh",
    "rocinante dev --datacenters 2",
    "echo 'k 1' | rocinante dev",
    cls=Command,
)
def dev(
    nodes: Annotated[int, described("Number of nodes.", min=1, max=DEV_NODES_MAX)] = 3,
    directory: Annotated[
        Path,
        option(
            "--dir DIR",
            "Directory for data, logs and the cluster configuration file. It is preserved between runs.",
            parser=some_path,
        ),
    ] = Path(".rocinante/dev"),
    base_port: Annotated[
        int | None,
        described(
            "First gRPC port. The REST ports follow the gRPC ports. Default: gRPC from 35001, REST from 8001. Ports in use are skipped.",
            min=1024,
            max=65_000,
        ),
    ] = None,
    storage: Annotated[StorageEngine, described("Storage engine: on disk or in memory only.")] = (StorageEngine.LEVELDB),
    datacenters: Annotated[
        int,
        described(
            "Number of datacenters. Each is a separate cluster that is linked to the others.", min=1, max=DATACENTERS_MAX
        ),
    ] = 1,
    sniff: Annotated[
        bool, option("--sniff", "Write this host's TCP and UDP connections to the cluster (requires root).")
    ] = False,
    fresh: Annotated[bool, option("--fresh", "Delete the data of previous runs before starting.")] = False,
    headless: Annotated[bool, option("--headless --no-tui", "Print plain lines instead of the live table.")] = False,
) -> None:
    """Run a local development cluster, with one process per node.

    A live table shows the nodes. Type a command and press Enter: `k 2` kills node 2 (SIGKILL), `s 2` restarts it, `t 2`
    transfers leadership to it, `p 2` pauses it, `c 2` resumes it, and `q` or Ctrl-C quits. Use `leader` instead of a
    number to target the leader: `k leader`.

    `--datacenters 2` starts two clusters, dc1 and dc2, which replicate each other's flows. `x dc1` disconnects the
    links of dc1, and a second `x dc1` restores them. `k dc1` kills all nodes of dc1, and `k leader dc1` kills its
    leader. With --sniff, connections are written to dc1."""
    live = sys.stdout.isatty() and not headless and os.environ.get("TERM") != "dumb"
    interactive = live and sys.stdin.isatty()
    options = Options(directory, nodes, storage, base_port, sniff, fresh, datacenters)
    view: View = LiveView(options.help) if live else PlainView()
    try:
        launcher = Launcher(options, view)
        if not live:
            view.say(f"reading commands from standard input: {options.help}")
        status = launcher.run(interactive=interactive)
    except DevError as error:
        complain(f"dev: {error}")
        raise typer.Exit(error.status) from None
    raise typer.Exit(status)


class LiveView:
    """Terminal view of a development cluster. Redraws the status tables, recent messages and the input line in
    place."""

    def __init__(self, hint: str = HELP) -> None:
        self._hint = hint
        self._messages: deque[str] = deque(maxlen=MESSAGES_MAX)

    def start(self) -> None:
        redraw(())

    def say(self, message: str) -> None:
        self._messages.append(f"{time.strftime('%H:%M:%S')}  {message}")

    def show(self, rows: Sequence[Row], typed: str, links: Sequence[LinkRow] = ()) -> None:
        first = 0 if any(row.datacenter for row in rows) else 1
        address, cells = max((len(row.url) for row in rows), default=0), [row.cells()[first:] for row in rows]
        lines = screen_table(COLUMNS[first:], cells, right=_NUMBERS, spare=_SPARE, last=address, styles=_STYLES)
        if links:
            found = [link.cells() for link in links]
            lines += ["", *screen_table(LINK_COLUMNS, found, right=_NUMBERS, styles=_STYLES)]
        width, height = get_terminal_size()
        redraw([*lines, "", *self._latest(height - len(lines) - 4, width), styled(self._hint[:width], _GREY),
                f"> {typed}▏"])  # fmt: skip

    def stop(self) -> None:
        print()

    def _latest(self, room: int, width: int) -> list[str]:
        """Returns the most recent messages that fit in `free_lines` lines, but at least one."""
        found: list[str] = []
        for message in reversed(self._messages):
            room -= 1 + len(message) // width
            if room < 0 and found:
                break
            found.append(message)
        return found[::-1]


class PlainView:
    """Line-oriented view of a development cluster. Prints one line per event and a periodic summary of all nodes."""

    def __init__(self, interval_s: float = PLAIN_INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._states: dict[str, str] = {}
        self._due_s = time.monotonic() + interval_s

    def start(self) -> None:
        """Does nothing, because plain output needs no setup."""

    def say(self, message: str) -> None:
        print(message, flush=True)

    def show(self, rows: Sequence[Row], typed: str, links: Sequence[LinkRow] = ()) -> None:  # noqa: ARG002  # only the terminal view echoes input
        states = {
            row.name: row.state if row.health is None else f"{row.state} in term {row.health.term}" for row in rows
        }
        states |= {link.name: link.health.state for link in links}
        for name, state in states.items():
            if self._states.get(name) != state:
                self._states[name] = state
                self.say(f"{name}: {state}")
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + self._interval_s
            behind = [f"{link.name} {link.health.state}, {link.health.lag_ms} ms behind" for link in links]
            self.say(" | ".join([*(_brief(row) for row in rows), *behind]))

    def stop(self) -> None:
        """Does nothing, because plain output needs no cleanup."""


def _brief(row: Row) -> str:
    if row.health is None or row.condition is not Condition.RUNNING:
        return f"{row.name} {row.state}"
    health = row.health
    return (
        f"{row.name} {row.state} applied {health.applied} {health.entries_per_s:.0f}/s "
        f"flows {health.flows} keys {health.keys}"
    )
