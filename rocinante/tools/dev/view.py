"""The rows of nodes and links that `rocinante dev` displays. `rocinante/cli/dev.py` has the views: a live table on a
terminal, plain lines elsewhere."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from rocinante.formats.links import LinkView
from rocinante.tools.dev.process import Condition
from rocinante.tools.dev.status_poller import Health

HELP = "k N kill -9   s N start   t N make it leader   p N pause   c N continue   q quit   ? help   (N: or leader)"
HELP_LINKED = (
    "k N kill -9   s N start   t N leads   p N pause   c N continue   x DC cut, mend   q quit   ? help   (N: or DC)"
)
"""Shown with several datacenters."""
EXPLAINED = (
    "k 2, k leader: kill node 2, or the leader, as a crash does (SIGKILL).   s 2: start it again",
    "p 2: pause it, as if it hung.   c 2: let it continue.   t 2: make it the leader",
    "q or Ctrl-C: end the cluster. Its data is kept for the next run, unless that has --fresh",
    "in another terminal: `rocinante status`, `rocinante flow list`, `rocinante help`",
)
"""The answer to `?`."""
EXPLAINED_LINKED = (*EXPLAINED, "x dc1: cut the links of dc1, or restore them.   k dc1: kill all of its nodes")


@dataclass(frozen=True, slots=True)
class Row:
    """One node, or the sniffer, which has no URL and no health."""

    name: str
    pid: int
    condition: Condition
    health: Health | None
    url: str
    note: str = ""
    datacenter: str = ""
    """Empty if there is only one."""

    @property
    def state(self) -> str:
        """Its role while it runs and answers, otherwise how it ended."""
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
    """One link, by which a datacenter copies the flows of another one."""

    into: str
    health: LinkView
    cut: str = ""
    """The datacenter that the user has cut off, if any."""

    @property
    def name(self) -> str:
        return f"{self.health.datacenter} → {self.into}"

    def cells(self) -> tuple[str, ...]:
        health = self.health
        note = f"cut off: x {self.cut} mends it" if self.cut else health.problem
        return (self.name, health.state, f"{health.lag_ms:,} ms", f"{health.lag_records:,}", f"{health.flows:,}", note)


LINK_COLUMNS = ("link", "state", "behind", "records", "flows", "note")
COLUMNS = ("dc", "node", "pid", "state", "term", "commit", "applied", "rate", "flows", "keys", "page")


class View(Protocol):
    def start(self) -> None: ...

    def say(self, message: str) -> None:
        """Shows a message."""

    def show(self, rows: Sequence[Row], typed: str, links: Sequence[LinkRow] = ()) -> None:
        """Shows the present state. `typed` is the unfinished command."""

    def stop(self) -> None: ...
