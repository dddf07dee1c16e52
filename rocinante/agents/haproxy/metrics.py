"""Metrics of the HAProxy agent, and a logger that reports each distinct warning only once."""

import logging
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from rocinante.agents.haproxy import constants
from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics, Counter, Gauge


@dataclass(frozen=True, slots=True)
class HaproxyMetrics(AgentMetrics):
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
        float,
        Gauge(
            "Write lag: the duration of the last batch write, or the time since the cluster stopped accepting batches"
        ),
    ]
    updates: Annotated[int, Counter("Updates received from HAProxy")]
    written: Annotated[
        int, Counter("Entries written to the cluster; several updates of an entry may be coalesced into one write")
    ]
    batches: Annotated[int, Counter("Batches written to the cluster")]
    failures: Annotated[int, Counter("Batch writes that failed and were retried")]
    refused: Annotated[int, Counter("Entries that the cluster rejected permanently")]
    taught: Annotated[int, Counter("Entries sent to HAProxy")]
    ended: Annotated[int, Counter("Connections that the agent closed because of an error (see the log)")]
    disconnected_s: Annotated[float, Gauge("Time since a HAProxy was last connected; 0 while one is connected")] = 0.0

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return self.updates, self.taught

    def format_line(self, *per_s: float) -> str:
        updates_per_s, sent_per_s = per_s
        text = (
            f"{self.load_balancers} HAProxy · {self.entries:,} entries · {updates_per_s:,.0f} updates/s · "
            f"{sent_per_s:,.0f} sent/s ({self.write_s * 1e3:.0f} ms)"
        )
        text += self.format_nonzero_metrics("waiting", "failures", "refused", "ended")
        health = self.reported_health()
        return text if health.ready else f"{text} · {health.problem}"

    def health(self) -> AgentHealth:
        peer_names = ", ".join(self.names[:_DISPLAYED_NAMES_MAX]) + ", …" * (len(self.names) > _DISPLAYED_NAMES_MAX)
        summary = f"{peer_names or 'no HAProxy'}: {self.entries:,} entries in {self.tables} tables"
        return AgentHealth(self.ready, self.why, summary, self.waiting, self.lag_s)

    def reported_health(self) -> AgentHealth:
        health = self.health()
        if health.ready and self.disconnected_s >= constants.DISCONNECTED_GRACE_S:
            return health._replace(ready=False, problem=NO_HAPROXY_MESSAGE)
        return health


_DISPLAYED_NAMES_MAX: Final = 4
NO_HAPROXY_MESSAGE: Final = (
    "no HAProxy connected: check that HAProxy is running and that its peers section has one line for this agent and "
    "one for its own localpeer name"
)


log = logging.getLogger(__name__)
_DISTINCT_WARNINGS_MAX: Final = 1_000


def escape_unprintable(text: str) -> str:
    """Escapes control characters in a string from HAProxy so that it is safe to print on a terminal."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


class DeduplicatingLogger:
    """Logs each distinct warning only once, however often its cause occurs."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def warn(self, message: str) -> None:
        if message not in self._logged and len(self._logged) < _DISTINCT_WARNINGS_MAX:
            self._logged.add(message)
            log.warning("%s", escape_unprintable(message))

    def reset(self) -> None:
        """Clears the record of logged warnings, so that each can be logged again."""
        self._logged.clear()
