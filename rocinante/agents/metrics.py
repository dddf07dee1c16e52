"""An agent's figures: for people, as JSON, for Prometheus, and as its health for the cluster's nodes."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import cache
from typing import ClassVar, NamedTuple, get_type_hints

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from rocinante.agents.health import Health
from rocinante.log_queue import dropped_lines


class Gauge(NamedTuple):
    """Marks a figure with a present value, for `Annotated`."""

    help: str


class Counter(NamedTuple):
    """Marks a figure with a total since the start, for `Annotated`."""

    help: str


@dataclass(frozen=True, slots=True)
class Figures(ABC):
    """The figures of an agent at one moment. Each agent has a subclass with a field for each figure. Prometheus gets
    those that are marked as `Gauge` or `Counter`. Fields that end in `_s` are seconds."""

    agent: ClassVar[str]
    """The part of the metrics' names that identifies the agent."""

    @property
    @abstractmethod
    def counted(self) -> tuple[int, ...]:
        """The totals for which rates are shown."""

    @abstractmethod
    def line(self, *per_s: float) -> str:
        """All figures in one line; `per_s` are the rates of `counted`."""

    @abstractmethod
    def health(self) -> Health:
        """Returns the health that `/ready` reports to programs on this host."""

    def reported_health(self) -> Health:
        """Returns the health for the cluster's nodes and systemd. It also has the problems that must not fail `/ready`,
        because HAProxy waits for that to start, and keepalived moves the traffic by it."""
        return self.health()

    def summary(self) -> str:
        """Returns the status text for `systemctl status`."""
        health = self.reported_health()
        covered = "" if health.coverage is None else f", {health.coverage:.1%} covered"
        text = f"{health.about}{covered}, {health.waiting:,} waiting"
        return text if health.ready else f"{text}; not ready: {health.problem}"

    def totals(self) -> dict[str, int]:
        """The totals of the whole run, which are printed at its end."""
        return {name: getattr(self, name) for name, mark in _marked(type(self)) if isinstance(mark, Counter)}

    def json(self) -> str:
        return json.dumps(asdict(self)) + "\n"

    def metrics(self) -> str:
        """Returns the figures in Prometheus' text format."""
        registry = CollectorRegistry()
        registry.register(_Collector(self))
        return generate_latest(registry).decode()

    def but_zeros(self, *names: str) -> str:
        """Returns the rest of a line with these figures, without those that are 0."""
        return "".join(f" · {value:,} {name}" for name in names if (value := getattr(self, name)))


@cache
def _marked(kind: type[Figures]) -> list[tuple[str, Gauge | Counter]]:
    hints = get_type_hints(kind, include_extras=True)
    return [(name, mark) for name, hint in hints.items() for mark in getattr(hint, "__metadata__", ())]


class _Collector(Collector):
    def __init__(self, figures: Figures) -> None:
        self._figures = figures

    def collect(self) -> Iterator[Metric]:
        figures = self._figures
        for name, mark in _marked(type(figures)):
            kind = GaugeMetricFamily if isinstance(mark, Gauge) else CounterMetricFamily
            shown = name.removesuffix("_s") + "_seconds" if name.endswith("_s") else name
            yield kind(f"rocinante_{figures.agent}_{shown}", mark.help, value=float(getattr(figures, name)))
        about = "Log lines dropped because standard error did not accept them."
        yield CounterMetricFamily(f"rocinante_{figures.agent}_log_lines_dropped", about, value=dropped_lines())
