"""Metrics of the IPVS agent, available as a progress line, as JSON and for Prometheus."""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics, Counter, Gauge


@dataclass(frozen=True, slots=True)
class IpvsMetrics(AgentMetrics):
    """A snapshot of the IPVS agent's state, and its counters since startup."""

    agent: ClassVar = "ipvs"

    ready: Annotated[bool, Gauge("1 if the kernel has the connections of the other directors")]
    healthy: Annotated[bool, Gauge("1 if the director is ready, reaches the cluster and has correct kernel settings")]
    problem: str
    """The reason why the director is not ready or not healthy, or "" if it is both."""
    local: Annotated[int, Gauge("Connections and templates whose newest record is from this director")]
    remote: Annotated[int, Gauge("Connections and templates whose newest record is from another director")]
    waiting: Annotated[int, Gauge("Local records that have not been written to the cluster yet")]
    uninstalled: Annotated[int, Gauge("Remote records that have not been sent to the kernel yet")]
    coverage: Annotated[float, Gauge("Fraction of the local records that have been written to the cluster")]
    lag_s: Annotated[
        float, Gauge("Replication lag: the age of unprocessed changes, plus the latency or outage of the writes")
    ]
    received: Annotated[int, Counter("Entries received from the master sync daemon")]
    skipped: Annotated[int, Counter("Received entries that cannot be shared, such as SIP templates")]
    malformed: Annotated[int, Counter("Received datagrams that were malformed and ignored")]
    overruns: Annotated[int, Counter("Datagrams of the master sync daemon that were lost in a full socket buffer")]
    records: Annotated[int, Counter("Records written to the cluster")]
    failures: Annotated[int, Counter("Batch writes that failed and whose records were requeued")]
    installed: Annotated[int, Counter("Entries that the backup sync daemon has read")]
    resent: Annotated[int, Counter("Entries sent again because the backup sync daemon may have dropped them")]
    stale: Annotated[int, Counter("Records with another server that were ignored because the local one is newer")]
    cut: Annotated[int, Counter("Connections and templates that were ended because an operator cut them")]
    active: Annotated[bool, Gauge("1 if the director holds an address of its services")] = False
    replicated: Annotated[bool, Gauge("1 unless the director may have connections that the cluster lacks")] = False

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return self.received, self.installed

    def format_line(self, *rates: float) -> str:
        received_per_s, installed_per_s = rates
        text = (
            f"{self.local:,} local, {self.coverage:.1%} covered · {self.remote:,} remote · "
            f"{received_per_s:,.0f} received/s · {installed_per_s:,.0f} installed/s"
        )
        return text + self.format_nonzero_metrics("waiting", "uninstalled", "failures", "malformed", "overruns")

    def health(self) -> AgentHealth:
        summary = f"{self.local:,} local, {self.remote:,} remote"
        return AgentHealth(self.ready, self.problem, summary, self.waiting, self.lag_s, self.coverage)

    def reported_health(self) -> AgentHealth:
        return self.health()._replace(ready=self.healthy)

    def with_fault(self, fault: str, /) -> IpvsMetrics:
        return replace(self, ready=False, healthy=False, problem=fault)
