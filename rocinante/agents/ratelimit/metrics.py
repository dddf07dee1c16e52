"""Metrics of the rate limit agent. The per-rule metrics have the same meaning as in envoyproxy/ratelimit."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Annotated, ClassVar, Final

from rocinante.agents.health import Health
from rocinante.agents.metrics import Counter, Figures, Gauge
from rocinante.agents.ratelimit import bounds
from rocinante.agents.ratelimit.rules import LimitRules, text_of

_RULES: Final = {
    "total_hits": "Hits of all requests that the limit applied to",
    "within_limit": "Hits that were within the limit",
    "near_limit": f"Hits that were within the limit but above {bounds.NEAR_PERCENT} percent of it",
    "over_limit": "Hits that exceeded the limit",
    "shadow_mode": "Hits that exceeded the limit but were allowed because of shadow_mode",
    "given_back": "Hits that were refunded (negative hits)",
}


@dataclass(slots=True)
class RuleFigures:
    """Hit counters of one rule since the agent started."""

    labels: str = ""
    """Prometheus labels of the rule, already formatted."""
    total_hits: int = 0
    within_limit: int = 0
    near_limit: int = 0
    over_limit: int = 0
    shadow_mode: int = 0
    given_back: int = 0

    def count(self, hits: int, beyond: int) -> None:
        """Records hits that were within the limit. `near_excess` is the amount by which the count across all front ends
        exceeds the near-limit threshold."""
        self.total_hits += hits
        self.within_limit += hits
        if beyond > 0:
            self.near_limit += min(beyond, hits)

    def count_over(self, hits: int, *, is_shadow: bool) -> None:
        """Records hits that exceeded the limit."""
        self.total_hits += hits
        self.over_limit += hits
        self.shadow_mode += hits * is_shadow


class RatelimitTally:
    """Cumulative counters of the rate limit agent since it started."""

    def __init__(self) -> None:
        self.decisions = self.refused = self.errors = self.reloads = self.mistakes = 0
        self.rules: dict[tuple[str, str], RuleFigures] = {}
        """Maps (domain, rule) to the rule's counters. They are preserved when the limit files are reloaded."""

    def begin(self, rules: LimitRules) -> Iterator[None]:
        """Creates zeroed counters for all rules so that rates include the first hits, yielding after each descriptor.

        If there are too many rules, the counters are created on the first hit instead."""
        if rules.count > bounds.METRICS_BEGUN_MAX:
            return
        for each in rules.descriptors():
            if each.node.limit is not None and not each.is_divided:
                self.of_rule(text_of(each.domain), each.rule)
            yield

    def of_rule(self, domain: str, rule: str) -> RuleFigures:
        """Returns the counters of a rule, creating them if necessary. Rules beyond `RULE_METRICS_MAX` share the
        counters of an unnamed rule."""
        found = self.rules.get((domain, rule))
        if found is None:
            place = (domain, rule) if len(self.rules) < bounds.METRICS_MAX else (domain, "")
            labels = f'{{domain="{_label(place[0])}",rule="{_label(place[1])}"}}'
            found = self.rules.setdefault(place, RuleFigures(labels))
        return found


@dataclass(frozen=True, slots=True)
class RatelimitFigures(Figures):
    """Snapshot of the rate limit agent's metrics."""

    agent: ClassVar[str] = "ratelimit"

    tally: RatelimitTally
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
    def counted(self) -> tuple[int, ...]:
        return self.decisions, self.refused

    def line(self, *per_s: float) -> str:
        decisions_per_s, refused_per_s = per_s
        text = (
            f"{limits_text(self.limits)} · {self.keys:,} keys · {decisions_per_s:,.0f} decisions/s · "
            f"{refused_per_s:,.0f} rejected/s"
        )
        text += self.but_zeros("waiting", "errors", "uncounted")
        return text if self.ready else f"{text} · {self.why}"

    def health(self) -> Health:
        about = (
            f"{limits_text(self.limits)} in {', '.join(self.domains[:4])}: {self.keys:,} keys, {self.refused:,} of {self.decisions:,} requests rejected"
        )
        return Health(self.ready, self.why, about, self.waiting, self.lag_s)

    def json(self) -> str:
        return json.dumps({each.name: getattr(self, each.name) for each in fields(self) if each.name != "tally"}) + "\n"

    def metrics(self) -> str:
        return Figures.metrics(self) + "".join(_of_rules(self.tally))


def limits_text(limits: int) -> str:
    return f"{limits:,} limit{'s' * (limits != 1)}"


def _of_rules(tally: RatelimitTally) -> Iterator[str]:
    rules = list(tally.rules.values())
    for name, text in _RULES.items():
        full = f"rocinante_ratelimit_rule_{name}_total"
        yield f"# HELP {full} {text}\n# TYPE {full} counter\n"
        total_of = attrgetter(name)
        yield "".join([f"{full}{rule.labels} {total_of(rule)}\n" for rule in rules])


def _label(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
