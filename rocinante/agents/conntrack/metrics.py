"""The figures of the conntrack agent: for people, as JSON, and for Prometheus."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from rocinante.agents.health import Health
from rocinante.agents.metrics import Counter, Figures, Gauge

TABLE_FULL: Final = "the kernel's table of connections is full"
RAISE_MAX: Final = "raise net.netfilter.nf_conntrack_max"


@dataclass(frozen=True, slots=True)
class ConntrackFigures(Figures):
    """The state of the agent now, and its counts since the start."""

    agent: ClassVar = "conntrack"

    active: Annotated[bool, Gauge("1 while this gateway has the virtual address, or after the command `takeover`")]
    ready: Annotated[bool, Gauge("1 while this gateway could take over the flows of the others")]
    why: str
    """The reason why the gateway is not ready."""
    flows: Annotated[int, Gauge("Flows of this kernel that belong in the cluster")]
    others: Annotated[int, Gauge("Flows of other gateways that are ready to be installed")]
    waiting: Annotated[int, Gauge("Flows whose latest state the cluster does not have yet")]
    coverage: Annotated[
        float, Gauge("Share of this kernel's flows that another gateway could continue now, from 0 to 1")
    ]
    differing: Annotated[int, Gauge("Flows of the last comparison that were missing or different in the cluster")]
    write_s: Annotated[float, Gauge("Duration of the last batch")]
    lag_s: Annotated[
        float, Gauge("Lag of the cluster: the duration of the last batch, or the time since the cluster accepts none")
    ]
    events: Annotated[int, Counter("Events of the kernel's connection table")]
    records: Annotated[int, Counter("Records written to the cluster")]
    batches: Annotated[int, Counter("Batches written to the cluster")]
    failures: Annotated[int, Counter("Batches that the cluster did not accept; their flows are written again")]
    installed: Annotated[int, Counter("Flows of other gateways that were installed in this kernel")]
    refused: Annotated[int, Counter("Flows of other gateways that this kernel refused")]
    overruns: Annotated[int, Counter("Times that the kernel had more events than there was room for")]
    missed: Annotated[int, Counter("Changes that a survey of the table found, but no event reported")]
    held: Annotated[int, Counter("First answers that waited until the cluster had their flow (--hold)")]
    held_in_vain: Annotated[int, Counter("First answers that passed before the cluster had their flow (--hold)")]
    cut: Annotated[int, Counter("Connections that this gateway deleted because they were cut off")]
    missing: Annotated[int, Gauge("Flows of other gateways that are not installed because the table is full")] = 0
    table_full: Annotated[bool, Gauge("1 while the kernel's table has no free entries")] = False

    @property
    def counted(self) -> tuple[int, ...]:
        return self.events, self.records

    def line(self, *per_s: float) -> str:
        events_per_s, records_per_s = per_s
        text = (
            f"{self.flows:,} flows, {self.coverage:.1%} covered · {self.others:,} of others · "
            f"{events_per_s:,.0f} events/s · {records_per_s:,.0f} records/s ({self.write_s * 1e3:.0f} ms)"
        )
        return text + self.but_zeros("waiting", "missing", "failures", "refused", "overruns", "missed", "held_in_vain")

    def health(self) -> Health:
        role = "has the traffic" if self.active else "stands by"
        about = f"{role}, {self.flows:,} flows, {self.others:,} of others"
        return Health(self.ready, self.why, about, self.waiting, self.lag_s, self.coverage)

    def reported_health(self) -> Health:
        health = self.health()
        if health.ready and (self.table_full or self.missing):
            return health._replace(ready=False, problem=f"{TABLE_FULL}: {RAISE_MAX}")
        return health
