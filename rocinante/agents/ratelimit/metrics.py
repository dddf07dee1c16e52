"""Metrics of the rate limit agent. The per-rule metrics have the same meaning as in envoyproxy/ratelimit."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Annotated, ClassVar, Final

from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics, Counter, Gauge
from rocinante.agents.ratelimit import constants
from rocinante.agents.ratelimit.rules import LimitRules, decode_for_display

_RULE_METRIC_HELP: Final = {
    "total_hits": "Hits of all requests that the limit applied to",
    "within_limit": "Hits that were within the limit",
    "near_limit": f"Hits that were within the limit but above {constants.NEAR_LIMIT_PERCENT} percent of it",
    "over_limit": "Hits that exceeded the limit",
    "shadow_mode": "Hits that exceeded the limit but were allowed because of shadow_mode",
    "given_back": "Hits that were refunded (negative hits)",
}


@dataclass(slots=True)
class RuleCounters:
    """Hit counters of one rule since the agent started."""

    labels: str = ""
    """Prometheus labels of the rule, already formatted."""
    total_hits: int = 0
    within_limit: int = 0
    near_limit: int = 0
    over_limit: int = 0
    shadow_mode: int = 0
    given_back: int = 0

    def record_allowed(self, hits: int, near_excess: int) -> None:
        """Records hits that were within the limit. `near_excess` is the amount by which the count across all processes
        exceeds the near-limit threshold."""
        self.total_hits += hits
        self.within_limit += hits
        if near_excess > 0:
            self.near_limit += min(near_excess, hits)

    def record_over_limit(self, hits: int, *, is_shadow: bool) -> None:
        """Records hits that exceeded the limit."""
        self.total_hits += hits
        self.over_limit += hits
        self.shadow_mode += hits * is_shadow


class RatelimitCounters:
    """Cumulative counters of the rate limit agent since it started."""

    def __init__(self) -> None:
        self.decisions = self.refused = self.errors = self.reloads = self.mistakes = 0
        self.rules: dict[tuple[str, str], RuleCounters] = {}
        """Maps (domain, rule) to the rule's counters. They are preserved when the limit files are reloaded."""

    def preallocate(self, rules: LimitRules) -> Iterator[None]:
        """Creates zeroed counters for all rules so that rates include the first hits, yielding after each descriptor.

        If there are too many rules, the counters are created on the first hit instead."""
        if rules.count > constants.PREALLOCATED_METRICS_MAX:
            return
        for descriptor in rules.iter_descriptors():
            if descriptor.node.limit is not None and not descriptor.has_per_value_metrics:
                self.get_rule_counters(decode_for_display(descriptor.domain), descriptor.rule)
            yield

    def get_rule_counters(self, domain: str, rule: str) -> RuleCounters:
        """Returns the counters of a rule, creating them if necessary. Rules beyond `RULE_METRICS_MAX` share the
        counters of an unnamed rule."""
        counters = self.rules.get((domain, rule))
        if counters is None:
            metric_key = (domain, rule) if len(self.rules) < constants.RULE_METRICS_MAX else (domain, "")
            labels = f'{{domain="{_escape_label(metric_key[0])}",rule="{_escape_label(metric_key[1])}"}}'
            counters = self.rules.setdefault(metric_key, RuleCounters(labels))
        return counters


@dataclass(frozen=True, slots=True)
class RatelimitMetrics(AgentMetrics):
    """Snapshot of the rate limit agent's metrics."""

    agent: ClassVar[str] = "ratelimit"

    tally: RatelimitCounters
    """Cumulative counters, including those of each rule. They appear only in the Prometheus output."""

    ready: Annotated[
        bool, Gauge("1 if counters are being synchronized with the other front ends and the limit files are valid")
    ]
    why: str
    """Reason why the agent is not ready."""
    limits: Annotated[int, Gauge("Limits defined in the limit files")]
    domains: tuple[str, ...]
    keys: Annotated[int, Gauge("Keys with a counter, including those of other front ends")]
    waiting: Annotated[int, Gauge("Keys whose counters are not yet committed")]
    lag_s: Annotated[float, Gauge("Commit latency of the last batch of counters")]
    clock_error_s: Annotated[float, Gauge("Maximum clock error of this agent's rate limit windows")]
    decisions: Annotated[int, Counter("Rate limit requests processed")]
    refused: Annotated[int, Counter("Requests rejected for exceeding a limit")]
    errors: Annotated[int, Counter("Invalid requests")]
    uncounted: Annotated[int, Counter("Hits that were allowed without being counted because there were too many keys")]
    reloads: Annotated[int, Counter("Successful reloads of the limit files")]
    mistakes: Annotated[int, Counter("Reloads that failed because a limit file was invalid")]

    @property
    def rate_counters(self) -> tuple[int, ...]:
        return self.decisions, self.refused

    def format_line(self, *per_s: float) -> str:
        decisions_per_s, rejected_per_s = per_s
        text = (
            f"{format_limit_count(self.limits)} · {self.keys:,} keys · {decisions_per_s:,.0f} decisions/s · "
            f"{rejected_per_s:,.0f} rejected/s"
        )
        text += self.format_nonzero_metrics("waiting", "errors", "uncounted")
        return text if self.ready else f"{text} · {self.why}"

    def health(self) -> AgentHealth:
        summary = (
            f"{format_limit_count(self.limits)} in {', '.join(self.domains[:4])}: {self.keys:,} keys, "
            f"{self.refused:,} of {self.decisions:,} requests rejected"
        )
        return AgentHealth(self.ready, self.why, summary, self.waiting, self.lag_s)

    def to_json(self) -> str:
        return (
            json.dumps({field.name: getattr(self, field.name) for field in fields(self) if field.name != "tally"})
            + "\n"
        )

    def format_prometheus(self) -> str:
        return AgentMetrics.format_prometheus(self) + "".join(_format_rule_metrics(self.tally))


def format_limit_count(limits: int) -> str:
    return f"{limits:,} limit{'s' * (limits != 1)}"


def _format_rule_metrics(counters: RatelimitCounters) -> Iterator[str]:
    rules = list(counters.rules.values())
    for name, help_text in _RULE_METRIC_HELP.items():
        metric_name = f"rocinante_ratelimit_rule_{name}_total"
        yield f"# HELP {metric_name} {help_text}\n# TYPE {metric_name} counter\n"
        get_total = attrgetter(name)
        yield "".join([f"{metric_name}{rule.labels} {get_total(rule)}\n" for rule in rules])


def _escape_label(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
