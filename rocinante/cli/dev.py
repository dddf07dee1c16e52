"""The `rocinante dev` command, which runs a local development cluster in one terminal."""

import os
import sys
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from shutil import get_terminal_size
from typing import Annotated, Final

import typer

from rocinante.cli.common import parse_nonempty_path, subcommand
from rocinante.cli.constants import DEV_NODES_MAX
from rocinante.cli.help import CliCommand, auto_named_option, option
from rocinante.cli.output import apply_style, format_screen_table, print_error, redraw_screen
from rocinante.config import StorageEngine
from rocinante.tools.dev.launcher import DevLauncher, DevOptions
from rocinante.tools.dev.layout import DevError
from rocinante.tools.dev.process import ProcessState
from rocinante.tools.dev.view import HELP, LINK_COLUMNS, NODE_COLUMNS, DatacenterLinkRow, DevView, NodeRow

DATACENTERS_MAX: Final = 4
MESSAGES_MAX: Final = 6
SUMMARY_INTERVAL_S: Final = 10.0
"""Interval between summary lines for all nodes when there is no terminal. Events are printed as they occur."""
_OPTIONAL_COLUMNS: Final = ("pid", "applied", "keys", "flows")
"""Columns to hide on a narrow terminal, in this order, so that the web UI's URL is not truncated."""
_NUMERIC_COLUMNS: Final = frozenset({"pid", "term", "commit", "applied", "rate", "flows", "keys", "behind", "records"})
_GREEN = "32"
_YELLOW = "33"
_RED = "31"
_MAGENTA = "35"
_GRAY = "2"
_STATE_STYLES: Final = {
    "leader": f"1;{_GREEN}", "live": _GREEN, "died": f"1;{_RED}", "killed": _RED, "down": f"1;{_RED}",
    "refused": f"1;{_RED}", "paused": _MAGENTA, "ended": _GRAY,
    **dict.fromkeys(("candidate", "not_ready", "starting", "syncing"), _YELLOW),
}  # fmt: skip
"""ANSI style for each node or link state."""

app = typer.Typer()


@subcommand(
    app,
    "dev",
    "rocinante dev",
    "rocinante dev --nodes 5 --storage memory --fresh",
    "rocinante dev --datacenters 2",
    "echo 'k 1' | rocinante dev",
    cls=CliCommand,
)
def run_dev_cluster(
    nodes: Annotated[int, auto_named_option("Number of nodes.", min=1, max=DEV_NODES_MAX)] = 3,
    directory: Annotated[
        Path,
        option(
            "--dir DIR",
            "Directory for data, logs and the cluster configuration file. It is preserved between runs.",
            parser=parse_nonempty_path,
        ),
    ] = Path(".rocinante/dev"),
    base_port: Annotated[
        int | None,
        auto_named_option(
            "First gRPC port. The REST ports follow the gRPC ports. Default: gRPC from 35001, REST from 8001. "
            "Ports in use are skipped.",
            min=1024,
            max=65_000,
        ),
    ] = None,
    storage: Annotated[StorageEngine, auto_named_option("Storage engine: on disk or in memory only.")] = (
        StorageEngine.LEVELDB
    ),
    datacenters: Annotated[
        int,
        auto_named_option(
            "Number of datacenters. Each is a separate cluster that is linked to the others.",
            min=1,
            max=DATACENTERS_MAX,
        ),
    ] = 1,
    sniff: Annotated[
        bool, option("--sniff", "Write this host's TCP and UDP connections to the cluster (requires root).")
    ] = False,
    sample_traffic: Annotated[
        bool,
        option(
            "--sample-traffic/--no-sample-traffic",
            "Simulate the sessions and connections of a service named `sample`, with addresses in 127.99.0.0/16.",
        ),
    ] = False,
    fresh: Annotated[bool, option("--fresh", "Delete the data of previous runs before starting.")] = False,
    headless: Annotated[bool, option("--headless", "Print plain lines instead of the live table.")] = False,
) -> None:
    """Run a local development cluster, with one process per node.

    A live table shows the nodes. Type a command and press Enter: `k 2` kills node 2 (SIGKILL), `s 2` restarts it, `t 2`
    transfers leadership to it, `p 2` pauses it, `c 2` resumes it, and `q` or Ctrl-C quits. Use `leader` instead of a
    number to target the leader: `k leader`.

    `--datacenters 2` starts two clusters, dc1 and dc2, which replicate each other's flows. `x dc1` disconnects the
    links of dc1, and a second `x dc1` restores them. `k dc1` kills all nodes of dc1, and `k leader dc1` kills its
    leader. --sniff writes to dc1, and --sample-traffic starts two balancers in each datacenter."""
    live = sys.stdout.isatty() and not headless and os.environ.get("TERM") != "dumb"
    interactive = live and sys.stdin.isatty()
    options = DevOptions(directory, nodes, storage, base_port, sniff, fresh, datacenters, sample_traffic)
    view: DevView = LiveDevView(options.help) if live else PlainDevView()
    try:
        launcher = DevLauncher(options, view)
        if not live:
            view.show_message(f"reading commands from standard input: {options.help}")
        status = launcher.run(interactive=interactive)
    except DevError as error:
        print_error(f"dev: {error}")
        raise typer.Exit(error.status) from None
    raise typer.Exit(status)


class LiveDevView:
    """Terminal view of a development cluster. Redraws the status tables, recent messages and the input line in
    place."""

    def __init__(self, hint: str = HELP) -> None:
        self._hint = hint
        self._messages: deque[str] = deque(maxlen=MESSAGES_MAX)

    def start(self) -> None:
        redraw_screen(())

    def show_message(self, message: str) -> None:
        self._messages.append(f"{time.strftime('%H:%M:%S')}  {message}")

    def show_status(self, rows: Sequence[NodeRow], typed: str, links: Sequence[DatacenterLinkRow] = ()) -> None:
        first_column = 0 if any(row.datacenter for row in rows) else 1
        url_width, cells = max((len(row.url) for row in rows), default=0), [row.cells()[first_column:] for row in rows]
        lines = format_screen_table(
            NODE_COLUMNS[first_column:],
            cells,
            right_aligned=_NUMERIC_COLUMNS,
            optional_columns=_OPTIONAL_COLUMNS,
            last_column_width=url_width,
            styles=_STATE_STYLES,
        )
        if links:
            link_cells = [link.cells() for link in links]
            lines += [
                "",
                *format_screen_table(LINK_COLUMNS, link_cells, right_aligned=_NUMERIC_COLUMNS, styles=_STATE_STYLES),
            ]
        width, height = get_terminal_size()
        redraw_screen(
            [
                *lines,
                "",
                *self._recent_messages(height - len(lines) - 4, width),
                apply_style(self._hint[:width], _GRAY),
                f"> {typed}▏",
            ]
        )

    def stop(self) -> None:
        print()

    def _recent_messages(self, free_lines: int, width: int) -> list[str]:
        """Returns the most recent messages that fit in `free_lines` lines, but at least one."""
        recent: list[str] = []
        for message in reversed(self._messages):
            free_lines -= 1 + len(message) // width
            if free_lines < 0 and recent:
                break
            recent.append(message)
        return recent[::-1]


class PlainDevView:
    """Line-oriented view of a development cluster. Prints one line per event and a periodic summary of all nodes."""

    def __init__(self, interval_s: float = SUMMARY_INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._states: dict[str, str] = {}
        self._next_summary_s = time.monotonic() + interval_s

    def start(self) -> None:
        """Does nothing, because plain output needs no setup."""

    def show_message(self, message: str) -> None:
        print(message, flush=True)

    # Only the terminal view echoes input.
    def show_status(self, rows: Sequence[NodeRow], typed: str, links: Sequence[DatacenterLinkRow] = ()) -> None:  # noqa: ARG002
        states = {
            row.name: row.state if row.status is None else f"{row.state} in term {row.status.term}" for row in rows
        }
        states |= {link.name: link.link.state for link in links}
        for name, state in states.items():
            if self._states.get(name) != state:
                self._states[name] = state
                self.show_message(f"{name}: {state}")
        if time.monotonic() >= self._next_summary_s:
            self._next_summary_s = time.monotonic() + self._interval_s
            link_summaries = [f"{link.name} {link.link.state}, {link.link.lag_ms} ms behind" for link in links]
            self.show_message(" | ".join([*(_format_node_summary(row) for row in rows), *link_summaries]))

    def stop(self) -> None:
        """Does nothing, because plain output needs no cleanup."""


def _format_node_summary(row: NodeRow) -> str:
    if row.status is None or row.process_state is not ProcessState.RUNNING:
        return f"{row.name} {row.state}"
    health = row.status
    return (
        f"{row.name} {row.state} applied {health.applied} {health.entries_per_s:.0f}/s "
        f"flows {health.flows} keys {health.keys}"
    )
