"""Base class for agent metrics, which are rendered as a progress line, JSON, Prometheus text, and a health report for
the nodes."""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import cache
from typing import ClassVar, NamedTuple, get_type_hints

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from rocinante.agents.health import AgentHealth
from rocinante.log_queue import dropped_lines


class Gauge(NamedTuple):
    """`Annotated` marker that exports a field as a Prometheus gauge."""

    help: str


class Counter(NamedTuple):
    """`Annotated` marker that exports a field as a Prometheus counter."""

    help: str


@dataclass(frozen=True, slots=True)
class AgentMetrics(ABC):
    """A snapshot of an agent's metrics.

    Each agent defines a subclass with one field per metric. Fields marked as `Gauge` or `Counter` are exported to
    Prometheus. Fields that end in `_s` are in seconds."""

    agent: ClassVar[str]
    """The component of the metric names that identifies the agent."""

    @property
    @abstractmethod
    def rate_counters(self) -> tuple[int, ...]:
        """The counters whose per-second rates are shown in the progress line."""

    @abstractmethod
    def format_line(self, *rates: float) -> str:
        """Formats the metrics as one progress line. `rates` are the per-second rates of `rate_counters`."""

    @abstractmethod
    def health(self) -> AgentHealth:
        """Returns the health that the `/ready` endpoint reports to local processes."""

    def reported_health(self) -> AgentHealth:
        """Returns the health to report to the cluster's nodes and to systemd.

        It also includes problems that must not fail `/ready`, which HAProxy waits for at startup and keepalived uses to
        move traffic."""
        return self.health()

    def with_fault(self, _fault: str, /) -> AgentMetrics:
        """Returns the metrics for a host that cannot serve its clients, although the agent itself works."""
        return self

    def format_status(self) -> str:
        """Returns the status text for `systemctl status`."""
        health = self.reported_health()
        covered = "" if health.coverage is None else f", {health.coverage:.1%} covered"
        text = f"{health.summary}{covered}, {health.waiting:,} waiting"
        return text if health.ready else f"{text}; not ready: {health.problem}"

    def totals(self) -> dict[str, int]:
        """Returns the values of all counters, which are printed when the agent exits."""
        return {
            name: getattr(self, name)
            for name, marker in _get_exported_fields(type(self))
            if isinstance(marker, Counter)
        }

    def to_json(self) -> str:
        return json.dumps(asdict(self)) + "\n"

    def format_prometheus(self) -> str:
        """Formats the metrics in the Prometheus text exposition format."""
        registry = CollectorRegistry()
        registry.register(_AgentCollector(self))
        return generate_latest(registry).decode()

    def format_nonzero_metrics(self, *names: str) -> str:
        """Formats the named metrics as a suffix for the progress line, omitting those that are 0."""
        return "".join(f" · {value:,} {name}" for name in names if (value := getattr(self, name)))


@cache
def _get_exported_fields(metrics_class: type[AgentMetrics]) -> list[tuple[str, Gauge | Counter]]:
    hints = get_type_hints(metrics_class, include_extras=True)
    return [(name, marker) for name, hint in hints.items() for marker in getattr(hint, "__metadata__", ())]


class _AgentCollector(Collector):
    def __init__(self, metrics: AgentMetrics) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        metrics = self._metrics
        for name, marker in _get_exported_fields(type(metrics)):
            family_class = GaugeMetricFamily if isinstance(marker, Gauge) else CounterMetricFamily
            metric_name = name.removesuffix("_s") + "_seconds" if name.endswith("_s") else name
            yield family_class(
                f"rocinante_{metrics.agent}_{metric_name}", marker.help, value=float(getattr(metrics, name))
            )
        help_text = "Log lines dropped because they could not be written to standard error."
        yield CounterMetricFamily(f"rocinante_{metrics.agent}_log_lines_dropped", help_text, value=dropped_lines())
