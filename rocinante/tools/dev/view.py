"""The table rows and help texts that `rocinante dev` displays.

The views themselves are in `rocinante/cli/dev.py`: a live table on a terminal, and plain lines otherwise."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from rocinante.formats.links import LinkView
from rocinante.tools.dev.process import Condition
from rocinante.tools.dev.status_poller import Health

HELP = "k N kill -9   s N start   t N make leader   p N pause   c N continue   q quit   ? help   (N: number or leader)"
HELP_LINKED = (
    "k N kill  s N start  t N make leader  p N pause  c N continue  x DC cut/restore  q quit  ? help  (N: node or DC)"
)
"""The one-line command summary for a cluster with several datacenters."""
EXPLAINED = (
    "k 2, k leader: kill node 2 or the leader with SIGKILL to simulate a crash.   s 2: restart it",
    "p 2: pause node 2 to simulate a hang.   c 2: resume it.   t 2: transfer leadership to it",
    "q or Ctrl-C: stop the cluster. The next run reuses its data unless you pass --fresh",
    "in another terminal: `rocinante status`, `rocinante flow list`, `rocinante help`",
)
"""The help lines that the `?` command prints."""
EXPLAINED_LINKED = (*EXPLAINED, "x dc1: cut or restore the links of dc1.   k dc1: kill all of its nodes")


@dataclass(frozen=True, slots=True)
class Row:
    """A table row for one node, or for the sniffer, which has no URL or status."""

    name: str
    pid: int
    condition: Condition
    health: Health | None
    url: str
    note: str = ""
    datacenter: str = ""
    """The node's datacenter, or "" if there is only one."""

    @property
    def state(self) -> str:
        """The node's Raft role if it is running and responding, otherwise the state of its process."""
        if self.condition is not Condition.RUNNING:
            return str(self.condition)
        if not self.url:
            return "running"
        return self.health.role if self.health is not None else "starting"

    def cells(self) -> tuple[str, ...]:
        health = self.health if self.condition is Condition.RUNNING else None
        numbers: tuple[str, ...] = ("",) * 6
        if health is not None:
            numbers = (
                str(health.term),
                f"{health.commit:,}",
                f"{health.applied:,}",
                f"{health.entries_per_s:,.0f}/s",
                f"{health.flows:,}",
                f"{health.keys:,}",
            )
        note = self.note or (health.reason if health is not None else "")
        return (self.datacenter, self.name, str(self.pid or ""), self.state, *numbers, note or self.url)


@dataclass(frozen=True, slots=True)
class LinkRow:
    """A table row for one link, over which a datacenter replicates the flows of another."""

    into: str
    health: LinkView
    cut: str = ""
    """The datacenter that the user has partitioned, if any."""

    @property
    def name(self) -> str:
        return f"{self.health.datacenter} → {self.into}"

    def cells(self) -> tuple[str, ...]:
        health = self.health
        note = f"partitioned: x {self.cut} restores the link" if self.cut else health.problem
        return (self.name, health.state, f"{health.lag_ms:,} ms", f"{health.lag_records:,}", f"{health.flows:,}", note)


LINK_COLUMNS = ("link", "state", "behind", "records", "flows", "note")
COLUMNS = ("dc", "node", "pid", "state", "term", "commit", "applied", "rate", "flows", "keys", "page")


class View(Protocol):
    def start(self) -> None: ...

    def say(self, message: str) -> None:
        """Displays a one-line event message."""

    def show(self, rows: Sequence[Row], typed: str, links: Sequence[LinkRow] = ()) -> None:
        """Displays the current state of the nodes and links. `typed` is the partially entered command."""

    def stop(self) -> None: ...
