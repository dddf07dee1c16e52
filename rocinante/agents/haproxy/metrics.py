"""The agent's figures, and warnings that are logged once, however often their cause occurs."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from rocinante.agents.haproxy import bounds
from rocinante.agents.health import Health
from rocinante.agents.metrics import Counter, Figures, Gauge


@dataclass(frozen=True, slots=True)
class HaproxyFigures(Figures):
    """The agent's figures."""

    agent: ClassVar[str] = "haproxy"

    ready: Annotated[bool, Gauge("1 while the cluster's changes arrive, so that HAProxy can be served")]
    why: str
    """The reason why the agent is not ready."""
    load_balancers: Annotated[int, Gauge("Connected HAProxys")]
    names: tuple[str, ...]
    tables: Annotated[int, Gauge("Stick tables of the agent; a summed table counts once for each load balancer")]
    entries: Annotated[int, Gauge("Their entries")]
    waiting: Annotated[int, Gauge("Entries that are not committed yet, and that HAProxy keeps")]
    write_s: Annotated[float, Gauge("Duration of the last batch")]
    lag_s: Annotated[
        float, Gauge("Lag of the cluster: the duration of the last batch, or the time since the cluster accepts none")
    ]
    updates: Annotated[int, Counter("Updates from HAProxys")]
    written: Annotated[int, Counter("Entries written to the cluster; several updates of one may be one entry")]
    batches: Annotated[int, Counter("Batches written to the cluster")]
    failures: Annotated[int, Counter("Batches that the cluster did not accept; they are written again")]
    refused: Annotated[int, Counter("Entries that the cluster will never accept")]
    taught: Annotated[int, Counter("Entries sent to HAProxys")]
    ended: Annotated[int, Counter("Connections that the agent closed because of an error, which it logged")]
    disconnected_s: Annotated[float, Gauge("Time without any connected HAProxy; 0 while one is connected")] = 0.0

    @property
    def counted(self) -> tuple[int, ...]:
        return self.updates, self.taught

    def line(self, *per_s: float) -> str:
        updates_per_s, taught_per_s = per_s
        text = (
            f"{self.load_balancers} HAProxy · {self.entries:,} entries · {updates_per_s:,.0f} updates/s · "
            f"{taught_per_s:,.0f} taught/s ({self.write_s * 1e3:.0f} ms)"
        )
        text += self.but_zeros("waiting", "failures", "refused", "ended")
        health = self.reported_health()
        return text if health.ready else f"{text} · {health.problem}"

    def health(self) -> Health:
        who = ", ".join(self.names[:_NAMES_SHOWN]) + ", …" * (len(self.names) > _NAMES_SHOWN)
        about = f"{who or 'no HAProxy'}: {self.entries:,} entries of {self.tables} tables"
        return Health(self.ready, self.why, about, self.waiting, self.lag_s)

    def reported_health(self) -> Health:
        health = self.health()
        if health.ready and self.disconnected_s >= bounds.DISCONNECTED_S:
            return health._replace(ready=False, problem=NO_HAPROXY)
        return health


_NAMES_SHOWN: Final = 4
NO_HAPROXY: Final = (
    "no HAProxy connected: check that HAProxy runs, and that its peers section has a line for this agent and one for"
    " its own localpeer name"
)


log = logging.getLogger(__name__)
_MAX: Final = 1_000


def printable(text: str) -> str:
    """Replaces control characters in a text from HAProxy, so that a terminal can show it."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


class Notices:
    def __init__(self) -> None:
        self._said: set[str] = set()

    def say(self, line: str) -> None:
        if line not in self._said and len(self._said) < _MAX:
            self._said.add(line)
            log.warning("%s", printable(line))

    def begin_anew(self) -> None:
        """Forgets which warnings were logged, so that each can be logged once more."""
        self._said.clear()
