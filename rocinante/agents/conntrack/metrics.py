"""Metrics of the conntrack agent, available as a progress line, as JSON and for Prometheus."""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics, Counter, Gauge


@dataclass(frozen=True, slots=True)
class ConntrackMetrics(AgentMetrics):
    """A snapshot of the conntrack agent's state, and its counters since startup."""

    agent: ClassVar = "conntrack"

    active: Annotated[
        bool, Gauge("1 if this gateway is active (it holds the virtual address or received the `takeover` command)")
    ]
    ready: Annotated[bool, Gauge("1 if this gateway is ready to take over the flows of other gateways")]
    why: str
    """The reason why the gateway is not ready, or "" if it is."""
    flows: Annotated[int, Gauge("Local connections that are subject to replication")]
    others: Annotated[int, Gauge("Flows of other gateways that are available for installation")]
    waiting: Annotated[int, Gauge("Flows whose latest state has not been written to the cluster yet")]
    coverage: Annotated[float, Gauge("Fraction of local flows that would survive a failover now, from 0 to 1")]
    differing: Annotated[int, Gauge("Sampled flows that were missing or different in the cluster at the last audit")]
    write_s: Annotated[float, Gauge("Latency of the last batch write to the cluster")]
    lag_s: Annotated[
        float, Gauge("Replication lag: the age of unprocessed changes, plus the latency or outage of the writes")
    ]
    events: Annotated[int, Counter("Conntrack events processed")]
    records: Annotated[int, Counter("Records written to the cluster")]
    batches: Annotated[int, Counter("Batches written to the cluster")]
    failures: Annotated[int, Counter("Batch writes that failed and whose flows were requeued")]
    installed: Annotated[int, Counter("Flows of other gateways installed in the conntrack table")]
    refused: Annotated[int, Counter("Flows of other gateways that the kernel rejected")]
    overruns: Annotated[int, Counter("Overflows of the conntrack event buffer")]
    missed: Annotated[int, Counter("Changes that a table scan found but no event reported")]
    held: Annotated[int, Counter("First reply packets held to wait for their flow to be committed (--hold)")]
    held_in_vain: Annotated[
        int, Counter("Held reply packets that were released before their flow was committed (--hold)")
    ]
    cut: Annotated[
        int, Counter("Connections that this gateway deleted because they were cut by an operator or another gateway")
    ]
    missing: Annotated[
        int, Gauge("Flows of other gateways that are not installed because the conntrack table is full")
    ] = 0
    table_full: Annotated[bool, Gauge("1 if the conntrack table has no free entries")] = False
    healthy: Annotated[bool, Gauge("1 if the gateway is ready, reaches the cluster and has free entries")] = False
    problem: str = ""
    """The reason why the gateway is not healthy, or "" if it is."""
    replicated: Annotated[bool, Gauge("1 unless the gateway may have connections that the cluster lacks")] = False
    active_active: Annotated[bool, Gauge("1 if all gateways forward at the same time, so that none is a standby")] = (
        False
    )
    delayed: Annotated[int, Gauge("Local flows that are not shared because they have not outlived --sync-delay")] = 0
    table_usage: Annotated[float, Gauge("Fraction of nf_conntrack_max that is in use")] = 0.0
    return_port_usage: Annotated[
        float, Gauge("Fraction of the usable ports that the fullest return address has in use for one backend")
    ] = 0.0
    warning: str = ""
    """The limit that the gateway is about to reach, or "". It stays healthy until then."""

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return self.events, self.records

    def format_line(self, *rates: float) -> str:
        events_per_s, records_per_s = rates
        text = (
            f"{self.flows:,} flows, {self.coverage:.1%} covered · {self.others:,} remote · {events_per_s:,.0f} "
            f"events/s · {records_per_s:,.0f} records/s ({self.write_s * 1e3:.0f} ms)"
        )
        return text + self.format_nonzero_metrics(
            "waiting", "missing", "failures", "refused", "overruns", "missed", "held_in_vain"
        )

    def health(self) -> AgentHealth:
        role = "active-active" if self.active_active else "active" if self.active else "standby"
        summary = f"{role}, {self.flows:,} flows, {self.others:,} remote"
        return AgentHealth(self.ready, self.why, summary, self.waiting, self.lag_s, self.coverage)

    def reported_health(self) -> AgentHealth:
        return self.health()._replace(ready=self.healthy, problem=self.problem or self.warning)

    def format_status(self) -> str:
        return "; ".join(filter(None, (super().format_status(), self.warning)))

    def with_fault(self, fault: str, /) -> ConntrackMetrics:
        return replace(self, ready=False, why=fault, healthy=False, problem=fault)
