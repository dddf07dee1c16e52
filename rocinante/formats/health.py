"""Data types for the alerts and metrics of a cluster, as reported by servers and displayed by clients."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

from rocinante.pb.v1 import monitoring_pb2 as pb


class HealthLevel(StrEnum):
    """The severity of an alert, an event, or the cluster's overall health."""

    GOOD = "good"
    INFO = "info"
    """An informational event that neither raises nor resolves an alert."""
    UNKNOWN = "unknown"
    """The health cannot be determined."""
    WARN = "warn"
    BAD = "bad"

    @classmethod
    def _missing_(cls, _value: object) -> HealthLevel:
        """Maps a level that only newer releases know to `UNKNOWN`."""
        return cls.UNKNOWN

    @property
    def rank(self) -> int:
        """The severity as a number for sorting. Higher is worse."""
        return tuple(HealthLevel).index(self)


@dataclass(frozen=True, slots=True)
class Alert:
    """A problem that needs an operator's attention. In this module, the annotations also serve as field descriptions in
    the OpenAPI document."""

    kind: Annotated[str, "Machine-readable alert type, such as `member-silent` or `disk-full`"]
    level: HealthLevel
    subject: Annotated[str, "The affected node, datacenter or agent"]
    text: str
    advice: Annotated[str, "Suggested action"] = ""
    runbook: Annotated[str, "Anchor of the runbook section in docs/alerts.md"] = ""
    since_ms: Annotated[int, "Start time (Unix ms); 0 if unknown"] = 0
    effect: Annotated[str, "Impact on users, in complete sentences"] = ""
    command: Annotated[str, "A command that helps to diagnose or fix the problem"] = ""
    cause: Annotated[str, "Machine-readable cause, such as `rejected` for `member-silent`; often empty"] = ""


@dataclass(frozen=True, slots=True)
class HealthSummary:
    """A one-line summary of the cluster's health, with all of its active alerts."""

    level: HealthLevel
    text: str
    concerns: Annotated[tuple[Alert, ...], "Active alerts, most severe first"] = ()
    state: Annotated[str, "The last part of `text`: the current leader and the number of connected nodes"] = ""


class MetricSeries(NamedTuple):
    """Time series of node metrics. `values[node][metric]` has one value per step, with NaN where it is unknown."""

    first_ms: int
    step_ms: int
    count: int  # type: ignore[assignment]  # hides tuple.count
    values: Mapping[int, Mapping[str, Sequence[float]]]


class MetricDefinition(NamedTuple):
    """The name of a node metric and how it is aggregated over time."""

    name: str
    is_peak: bool = False
    """Whether downsampling keeps the maximum instead of the mean."""


NODE_METRICS: Final = (
    MetricDefinition("entries_per_second"),
    MetricDefinition("flows_per_second"),
    MetricDefinition("keys_per_second"),
    MetricDefinition("commit_ms"),
    MetricDefinition("commit_p99_ms", is_peak=True),
    MetricDefinition("flows"),
    MetricDefinition("keys"),
    MetricDefinition("processor"),
    MetricDefinition("memory_bytes"),
    MetricDefinition("disk_free_bytes"),
    MetricDefinition("disk_bytes"),
    MetricDefinition("log_bytes"),
    MetricDefinition("sync_ms"),
    MetricDefinition("lag_entries", is_peak=True),
    MetricDefinition("link_lag_ms", is_peak=True),
    MetricDefinition("uptime_ms"),
)
"""The node metrics, in the order in which nodes exchange their values. New metrics must be appended, and none may be
removed."""
NODE_METRIC_NAMES: Final = tuple(metric.name for metric in NODE_METRICS)


def sort_by_severity(alerts: Iterable[Alert]) -> tuple[Alert, ...]:
    """Sorts alerts by level, most severe first. Alerts of the same level keep their order."""
    return tuple(sorted(alerts, key=lambda alert: -alert.level.rank))


def metrics_by_name(values: Iterable[float]) -> dict[str, float | None]:
    """Maps a node's metric values to their names, with None for unknown values. An older node sends fewer values; extra
    values from a newer node are ignored."""
    reported = dict(zip(NODE_METRIC_NAMES, values, strict=False))
    return {name: None if math.isnan(value := reported.get(name, math.nan)) else value for name in NODE_METRIC_NAMES}


def metrics_to_message(node: int, values: Mapping[str, float | None]) -> pb.NodeFigures:
    ordered_values = (values[name] for name in NODE_METRIC_NAMES)
    return pb.NodeFigures(node=node, figures=[math.nan if value is None else value for value in ordered_values])


BUSIEST_BACKEND: Final = "busiest-backend"
"""The kind of event that is recorded when a different backend becomes the one with the most flows."""
BACKEND_GROWN: Final = "backend-grown"
BACKEND_DOWN: Final = "backend-down"
DRAINS_BLOCKED: Final = "drains-blocked"
LAST_BACKEND_DEADLINE: Final = "last-backend-deadline"
FAILOVER_UNSAFE: Final = "failover-unsafe"
SERVICE_ALERT_KINDS: Final = frozenset({BACKEND_DOWN, DRAINS_BLOCKED, LAST_BACKEND_DEADLINE, FAILOVER_UNSAFE})
"""Alerts about the application, which are not listed among those of the cluster itself."""
SERVICE_SILENT: Final = "service-silent"
BACKEND_STATE: Final = "backend-state"
"""The kind of event that is recorded when an operator drains, disables or enables a backend."""
FLOW_DATA_KINDS: Final = frozenset(
    {BUSIEST_BACKEND, BACKEND_GROWN, BACKEND_STATE, SERVICE_SILENT, *SERVICE_ALERT_KINDS}
)
"""Kinds of events and alerts that are visible only to callers with permission to read all flows."""
AGENT_KINDS: Final = frozenset(
    {f"agent-{problem}" for problem in ("silent", "not-ready", "behind", "coverage")}
    | {f"balancer-{problem}" for problem in ("silent", "not-ready", "conflicts")}
)
"""Kinds of events and alerts that are hidden from callers whose permissions are limited to services."""
