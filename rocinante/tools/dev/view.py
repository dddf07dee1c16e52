"""The table rows and help texts that `rocinante dev` displays.

The views themselves are in `rocinante/cli/dev.py`: a live table on a terminal, and plain lines otherwise."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from rocinante.formats.datacenter_links import LinkView
from rocinante.tools.dev.process import ProcessState
from rocinante.tools.dev.status_poller import PolledNodeStatus

HELP = "k N kill -9   s N start   t N make leader   p N pause   c N continue   q quit   ? help   (N: number or leader)"
HELP_MULTI_DC = (
    "k N kill  s N start  t N make leader  p N pause  c N continue  x DC cut/restore  q quit  ? help  (N: node or DC)"
)
"""The one-line command summary for a cluster with several datacenters."""
DETAILED_HELP = (
    "k 2, k leader: kill node 2 or the leader with SIGKILL to simulate a crash.   s 2: restart it",
    "p 2: pause node 2 to simulate a hang.   c 2: resume it.   t 2: transfer leadership to it",
    "q or Ctrl-C: stop the cluster. The next run reuses its data unless you pass --fresh",
    "in another terminal: `rocinante status`, `rocinante flow list`, `rocinante help`",
)
"""The help lines that the `?` command prints."""
DETAILED_HELP_MULTI_DC = (*DETAILED_HELP, "x dc1: cut or restore the links of dc1.   k dc1: kill all of its nodes")


@dataclass(frozen=True, slots=True)
class NodeRow:
    """A row of the `rocinante dev` status table. It describes a node, or a source of flows such as the sniffer, which
    has no URL or node status."""

    name: str
    pid: int
    process_state: ProcessState
    status: PolledNodeStatus | None
    url: str
    note: str = ""
    datacenter: str = ""
    """The node's datacenter, or "" if there is only one."""

    @property
    def state(self) -> str:
        """The node's Raft role if it is running and responding, otherwise the state of its process."""
        if self.process_state is not ProcessState.RUNNING:
            return str(self.process_state)
        if not self.url:
            return "running"
        return self.status.role if self.status is not None else "starting"

    def cells(self) -> tuple[str, ...]:
        status = self.status if self.process_state is ProcessState.RUNNING else None
        numbers: tuple[str, ...] = ("",) * 6
        if status is not None:
            numbers = (
                str(status.term),
                f"{status.commit:,}",
                f"{status.applied:,}",
                f"{status.entries_per_s:,.0f}/s",
                f"{status.flows:,}",
                f"{status.keys:,}",
            )
        note = self.note or (status.reason if status is not None else "")
        return (self.datacenter, self.name, str(self.pid or ""), self.state, *numbers, note or self.url)


@dataclass(frozen=True, slots=True)
class DatacenterLinkRow:
    """A table row for one link, over which a datacenter replicates the flows of another."""

    target_datacenter: str
    link: LinkView
    partitioned: str = ""
    """The datacenter that the user has partitioned, if any."""

    @property
    def name(self) -> str:
        return f"{self.link.datacenter} → {self.target_datacenter}"

    def cells(self) -> tuple[str, ...]:
        link = self.link
        note = f"partitioned: x {self.partitioned} restores the link" if self.partitioned else link.problem
        return (self.name, link.state, f"{link.lag_ms:,} ms", f"{link.lag_records:,}", f"{link.flows:,}", note)


LINK_COLUMNS = ("link", "state", "behind", "records", "flows", "note")
NODE_COLUMNS = ("dc", "node", "pid", "state", "term", "commit", "applied", "rate", "flows", "keys", "page")


class DevView(Protocol):
    """The interface through which `rocinante dev` displays events and the state of its nodes."""

    def start(self) -> None: ...

    def show_message(self, message: str) -> None:
        """Displays a one-line event message."""

    def show_status(self, rows: Sequence[NodeRow], typed: str, links: Sequence[DatacenterLinkRow] = ()) -> None:
        """Displays the current state of the nodes and links. `typed` is the partially entered command."""

    def stop(self) -> None: ...
