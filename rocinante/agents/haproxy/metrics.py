"""Metrics of the HAProxy agent, and a logger that reports each distinct warning only once."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from rocinante.agents.haproxy import bounds
from rocinante.agents.health import Health
from rocinante.agents.metrics import Counter, Figures, Gauge


@dataclass(frozen=True, slots=True)
class HaproxyFigures(Figures):
    """Snapshot of the HAProxy agent's metrics."""

    agent: ClassVar[str] = "haproxy"

    ready: Annotated[bool, Gauge("1 if the agent is receiving the cluster's changes and can serve HAProxy")]
    why: str
    """Reason why the agent is not ready."""
    load_balancers: Annotated[int, Gauge("Number of connected HAProxy instances")]
    names: tuple[str, ...]
    tables: Annotated[int, Gauge("Stick tables held by the agent; a summed table counts once per load balancer")]
    entries: Annotated[int, Gauge("Entries in the stick tables held by the agent")]
    waiting: Annotated[int, Gauge("Entries that are not yet committed and that HAProxy still retains")]
    write_s: Annotated[float, Gauge("Duration of the last batch write")]
    lag_s: Annotated[
        float, Gauge("Write lag: the duration of the last batch write, or the time since the cluster stopped accepting batches")
    ]
    updates: Annotated[int, Counter("Updates received from HAProxy")]
    written: Annotated[int, Counter("Entries written to the cluster; several updates of an entry may be coalesced into one write")]
    batches: Annotated[int, Counter("Batches written to the cluster")]
    failures: Annotated[int, Counter("Batch writes that failed and were retried")]
    refused: Annotated[int, Counter("Entries that the cluster rejected permanently")]
    taught: Annotated[int, Counter("Entries sent to HAProxy")]
    ended: Annotated[int, Counter("Connections that the agent closed because of an error (see the log)")]
    disconnected_s: Annotated[float, Gauge("Time since a HAProxy was last connected; 0 while one is connected")] = 0.0

    @property
    def counted(self) -> tuple[int, ...]:
        return self.updates, self.taught

    def line(self, *per_s: float) -> str:
        updates_per_s, taught_per_s = per_s
        text = (
            f"{self.load_balancers} HAProxy · {self.entries:,} entries · {updates_per_s:,.0f} updates/s · "
            f"{taught_per_s:,.0f} sent/s ({self.write_s * 1e3:.0f} ms)"
        )
        text += self.but_zeros("waiting", "failures", "refused", "ended")
        health = self.reported_health()
        return text if health.ready else f"{text} · {health.problem}"

    def health(self) -> Health:
        who = ", ".join(self.names[:_NAMES_SHOWN]) + ", …" * (len(self.names) > _NAMES_SHOWN)
        about = f"{who or 'no HAProxy'}: {self.entries:,} entries in {self.tables} tables"
        return Health(self.ready, self.why, about, self.waiting, self.lag_s)

    def reported_health(self) -> Health:
        health = self.health()
        if health.ready and self.disconnected_s >= bounds.DISCONNECTED_S:
            return health._replace(ready=False, problem=NO_HAPROXY)
        return health


_NAMES_SHOWN: Final = 4
NO_HAPROXY: Final = (
    "no HAProxy connected: check that HAProxy is running and that its peers section has one line for this agent and one for its own localpeer name"
)


log = logging.getLogger(__name__)
_MAX: Final = 1_000


def printable(text: str) -> str:
    """Escapes control characters in a string from HAProxy so that it is safe to print on a terminal."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


class Notices:
    """Logs each distinct warning only once, however often its cause occurs."""
    def __init__(self) -> None:
        self._said: set[str] = set()

    def say(self, line: str) -> None:
        if line not in self._said and len(self._said) < _MAX:
            self._said.add(line)
            log.warning("%s", printable(line))

    def begin_anew(self) -> None:
        """Clears the record of logged warnings, so that each can be logged again."""
        self._said.clear()
