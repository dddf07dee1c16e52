"""The metrics of the affinity agent, summed over its services. The nodes export them by service."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics, Counter, Gauge


@dataclass(frozen=True, slots=True)
class AffinityMetrics(AgentMetrics):
    agent: ClassVar[str] = "affinity"

    ready: Annotated[
        bool, Gauge("1 if the files are valid and current, and each service has the cluster and a backend.")
    ]
    why: str
    services: tuple[str, ...]
    down: tuple[str, ...]
    """The backends that have not passed their last check, as SERVICE/IP:PORT."""
    out_of_service: tuple[str, ...]
    """The backends that this agent treats as drained or disabled, in the same form."""
    stale: tuple[str, ...]
    """The services for which a proxy has stale files, including those that the agent lacks."""
    stale_services: Annotated[int, Gauge("Services for which a proxy's generated files do not match the agent's file.")]
    backends: Annotated[int, Gauge("Backends in the file.")]
    backends_up: Annotated[int, Gauge("Backends in the file that passed their last check.")]
    sessions: Annotated[int, Gauge("Sessions in use on this host.")]
    waiting: Annotated[int, Gauge("Writes that the cluster has not confirmed yet.")]
    lag_s: Annotated[float, Gauge("Age of the local copy of the sessions.")]
    requests: Annotated[int, Counter("Requests for sessions.")]
    errors: Annotated[int, Counter("Requests that were invalid or failed.")]
    reloads: Annotated[int, Counter("Successful reloads of the file.")]
    claims: Annotated[int, Counter("New sessions and listings that the cluster has processed.")]
    reassignments: Annotated[int, Counter("Moves of sessions to another backend.")]
    releases: Annotated[int, Counter("Released sessions and listings.")]
    renewals: Annotated[int, Counter("Renewals of sessions and listings.")]
    fallbacks: Annotated[int, Counter("Backends returned before the cluster confirmed them.")]
    conflicts: Annotated[int, Counter("Sessions on which this agent disagreed with another one and lost.")]

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return self.requests, self.claims

    def format_line(self, *rates: float) -> str:
        requests, claims = rates
        line = f"{requests:,.0f} requests/s · {claims:,.0f} claims/s · {self.health().summary}"
        return line + self.format_nonzero_metrics("waiting", "fallbacks", "conflicts", "errors")

    def health(self) -> AgentHealth:
        summary = f"{self.sessions:,} sessions, {self.backends_up} of {self.backends} backends up"
        return AgentHealth(self.ready, self.why, summary, self.waiting, self.lag_s)
