"""The figures of the agent for rate limits. Those of a rule have the same meaning as in envoyproxy/ratelimit."""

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
    "total_hits": "Hits of requests that the limit applied to",
    "within_limit": "Hits that passed",
    "near_limit": f"Of those, hits beyond {bounds.NEAR_PERCENT} percent of the limit",
    "over_limit": "Hits that were beyond the limit",
    "shadow_mode": "Of those, hits that passed because of shadow_mode",
    "given_back": "Hits that were given back (negative hits)",
}


@dataclass(slots=True)
class RuleFigures:
    """Totals of one rule since the start."""

    labels: str = ""
    """The rule's labels for Prometheus."""
    total_hits: int = 0
    within_limit: int = 0
    near_limit: int = 0
    over_limit: int = 0
    shadow_mode: int = 0
    given_back: int = 0

    def count(self, hits: int, beyond: int) -> None:
        """Counts hits that passed. `beyond`: the number by which the count of all front ends exceeds the threshold for
        "near the limit"."""
        self.total_hits += hits
        self.within_limit += hits
        if beyond > 0:
            self.near_limit += min(beyond, hits)

    def count_over(self, hits: int, *, is_shadow: bool) -> None:
        """Counts hits beyond the limit."""
        self.total_hits += hits
        self.over_limit += hits
        self.shadow_mode += hits * is_shadow


class RatelimitTally:
    """The counts of the agent since its start."""

    def __init__(self) -> None:
        self.decisions = self.refused = self.errors = self.reloads = self.mistakes = 0
        self.rules: dict[tuple[str, str], RuleFigures] = {}
        """(domain, rule) → its figures. They are kept when the files change."""

    def begin(self, rules: LimitRules) -> Iterator[None]:
        """Creates the figures of all rules with 0, so that rates include the first hits. It yields after each
        descriptor. If there are too many rules, figures are created with the first hit."""
        if rules.count > bounds.METRICS_BEGUN_MAX:
            return
        for each in rules.descriptors():
            if each.node.limit is not None and not each.is_divided:
                self.of_rule(text_of(each.domain), each.rule)
            yield

    def of_rule(self, domain: str, rule: str) -> RuleFigures:
        """Returns the figures of a rule. If there are too many rules, further ones share the figures of a rule without
        a name."""
        found = self.rules.get((domain, rule))
        if found is None:
            place = (domain, rule) if len(self.rules) < bounds.METRICS_MAX else (domain, "")
            labels = f'{{domain="{_label(place[0])}",rule="{_label(place[1])}"}}'
            found = self.rules.setdefault(place, RuleFigures(labels))
        return found


@dataclass(frozen=True, slots=True)
class RatelimitFigures(Figures):
    """The present figures of the agent."""

    agent: ClassVar[str] = "ratelimit"

    tally: RatelimitTally
    """The figures of each rule, which only `metrics` shows."""

    ready: Annotated[
        bool, Gauge("1 while counts are exchanged with the other front ends, and the limits' files are right")
    ]
    why: str
    """The reason why the agent is not ready."""
    limits: Annotated[int, Gauge("Limits in the files")]
    domains: tuple[str, ...]
    keys: Annotated[int, Gauge("Counted keys, also those of other front ends")]
    waiting: Annotated[int, Gauge("Keys whose counts are not committed yet")]
    lag_s: Annotated[float, Gauge("Time until the last batch of counts was committed")]
    clock_error_s: Annotated[float, Gauge("Greatest possible error of this agent's windows")]
    decisions: Annotated[int, Counter("Decided requests")]
    refused: Annotated[int, Counter("Rejected requests")]
    errors: Annotated[int, Counter("Invalid requests")]
    uncounted: Annotated[int, Counter("Hits that passed without being counted, because there were too many keys")]
    reloads: Annotated[int, Counter("Reloads of changed files")]
    mistakes: Annotated[int, Counter("Reloads that failed because of a mistake in the files")]

    @property
    def counted(self) -> tuple[int, ...]:
        return self.decisions, self.refused

    def line(self, *per_s: float) -> str:
        decisions_per_s, refused_per_s = per_s
        text = (
            f"{limits_text(self.limits)} · {self.keys:,} keys · {decisions_per_s:,.0f} decisions/s · "
            f"{refused_per_s:,.0f} refused/s"
        )
        text += self.but_zeros("waiting", "errors", "uncounted")
        return text if self.ready else f"{text} · {self.why}"

    def health(self) -> Health:
        about = (
            f"{limits_text(self.limits)} of {', '.join(self.domains[:4])}: {self.keys:,} keys, "
            f"{self.refused:,} of {self.decisions:,} requests refused"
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
