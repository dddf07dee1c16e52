"""Base class for agent metrics, which are rendered as a progress line, JSON, Prometheus text, and a health report for
the nodes."""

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
    """`Annotated` marker that exports a field as a Prometheus gauge."""

    help: str


class Counter(NamedTuple):
    """`Annotated` marker that exports a field as a Prometheus counter."""

    help: str


@dataclass(frozen=True, slots=True)
class Figures(ABC):
    """A snapshot of an agent's metrics.

    Each agent defines a subclass with one field per metric. Fields marked as `Gauge` or `Counter` are exported to
    Prometheus. Fields that end in `_s` are in seconds."""

    agent: ClassVar[str]
    """The component of the metric names that identifies the agent."""

    @property
    @abstractmethod
    def counted(self) -> tuple[int, ...]:
        """The counters whose per-second rates are shown in the progress line."""

    @abstractmethod
    def line(self, *per_s: float) -> str:
        """Formats the metrics as one progress line. `rates` are the per-second rates of `rate_counters`."""

    @abstractmethod
    def health(self) -> Health:
        """Returns the health that the `/ready` endpoint reports to local processes."""

    def reported_health(self) -> Health:
        """Returns the health to report to the cluster's nodes and to systemd.

        It also includes problems that must not fail `/ready`, which HAProxy waits for at startup and keepalived uses to
        move traffic."""
        return self.health()

    def summary(self) -> str:
        """Returns the status text for `systemctl status`."""
        health = self.reported_health()
        covered = "" if health.coverage is None else f", {health.coverage:.1%} covered"
        text = f"{health.about}{covered}, {health.waiting:,} waiting"
        return text if health.ready else f"{text}; not ready: {health.problem}"

    def totals(self) -> dict[str, int]:
        """Returns the values of all counters, which are printed when the agent exits."""
        return {name: getattr(self, name) for name, mark in _marked(type(self)) if isinstance(mark, Counter)}

    def json(self) -> str:
        return json.dumps(asdict(self)) + "\n"

    def metrics(self) -> str:
        """Formats the metrics in the Prometheus text exposition format."""
        registry = CollectorRegistry()
        registry.register(_Collector(self))
        return generate_latest(registry).decode()

    def but_zeros(self, *names: str) -> str:
        """Formats the named metrics as a suffix for the progress line, omitting those that are 0."""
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
        about = "Log lines dropped because they could not be written to standard error."
        yield CounterMetricFamily(f"rocinante_{figures.agent}_log_lines_dropped", about, value=dropped_lines())
