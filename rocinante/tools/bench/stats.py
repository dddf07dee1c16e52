"""Benchmark statistics: exact latency percentiles, node metrics before and after a measurement, and the printed report.

Percentiles use the nearest-rank method over all values. Node metrics are scraped from `/metrics`. A metric that a node
does not export (on a platform without /proc) is omitted rather than reported as zero."""

import os
import platform
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, Final, Self

import httpx
import numpy as np
from numpy.typing import NDArray
from prometheus_client.parser import text_string_to_metric_families

from rocinante.client import Client
from rocinante.errors import HTTP_STATUS, Code, PermissionDenied, Unavailable
from rocinante.identity import format_endpoint
from rocinante.net.tls import TlsFiles, create_client_context, resolve_client_tls_files
from rocinante.net.tokens import bearer_header, resolve_client_token

QUANTILES: Final = {"p50_ms": 0.5, "p90_ms": 0.9, "p99_ms": 0.99, "p99_9_ms": 0.999, "max_ms": 1.0}
_REST_TIMEOUT_S: Final = 10.0
_COUNTERS: Final = {
    "process_cpu_seconds_total": "cpu_s",
    "rocinante_process_written_bytes_total": "disk_bytes",
    "rocinante_storage_entry_bytes_total": "log_bytes",
    "rocinante_peer_sent_bytes_total": "sent_bytes",
    "rocinante_raft_elections_total": "elections",
    "rocinante_storage_snapshots_taken_total": "snapshots",
}
"""Maps Prometheus counter names to result names. Samples with different labels, such as peers, are summed."""
_GAUGES: Final = {"process_resident_memory_bytes": "memory_bytes", "rocinante_flow_records": "flows"}
_COST_METRICS: Final = ("cpu_s", "disk_bytes", "log_bytes", "sent_bytes")


LatencySummary = dict[str, float]
"""Percentiles and mean of a set of latencies in milliseconds, keyed by their JSON names."""


def summarize_latency(seconds: Sequence[float] | NDArray[np.float64]) -> LatencySummary:
    """Returns the percentiles and mean in milliseconds of latencies given in seconds. All values are 0 for empty
    input."""
    values = np.asarray(seconds if len(seconds) else [0.0], np.float64)
    quantiles = dict(zip(QUANTILES, np.quantile(values, [*QUANTILES.values()], method="inverted_cdf"), strict=True))
    return {name: round(1000 * float(value), 3) for name, value in {**quantiles, "mean_ms": values.mean()}.items()}


def longest_gap_s(times_s: Iterable[float], begin_s: float, end_s: float) -> float:
    """Returns the longest gap between events that starts in [`begin_s`, `end_s`).

    A gap that extends past `end_s` counts in full, up to the next event, or up to `end_s` if there is none."""
    after = sorted(time for time in times_s if time > begin_s)
    edges = np.array([begin_s, *after]) if after and after[-1] >= end_s else np.array([begin_s, *after, end_s])
    return float(np.diff(edges)[edges[:-1] < end_s].max())


@dataclass(slots=True)
class NodeMetricsSample:
    """The metrics of one node at one point in time, or the difference between two such samples."""

    name: str
    values: dict[str, float] = field(default_factory=dict)
    sampled_s: float = 0.0
    """`time.monotonic()` at which the sample was taken."""
    since_s: float = 0.0
    """Time from which the counters count, or 0 for the start of the node."""

    def delta_since(self, before: NodeMetricsSample) -> NodeMetricsSample:
        counters = set(_COUNTERS.values())
        values = {
            name: value - before.values[name] if name in counters else value
            for name, value in self.values.items()
            if name not in counters or name in before.values
        }
        return NodeMetricsSample(self.name, values, self.sampled_s, before.sampled_s)

    @property
    def cpu_share(self) -> float:
        """The node's CPU usage as a fraction of one core."""
        return self.values.get("cpu_s", 0.0) / (self.sampled_s - self.since_s)

    def cost_per_million_records(self, records: int) -> dict[str, float]:
        """Returns the node's CPU, disk and network usage per million records."""
        if not records:
            return {}
        return {name: round(1e6 * self.values[name] / records, 3) for name in _COST_METRICS if name in self.values}


class NodeRestClient:
    """An HTTP client for the REST API of nodes. It keeps no connection open."""

    def __init__(self, tls: TlsFiles | None = None, token: str = "") -> None:
        self._scheme = "https" if tls else "http"
        self._http = httpx.Client(
            headers=bearer_header(token),
            verify=create_client_context(tls) if tls else False,
            timeout=_REST_TIMEOUT_S,
            limits=httpx.Limits(max_keepalive_connections=0),
            trust_env=False,
        )

    def get(self, endpoint: str, path: str) -> str | None:
        """Returns the response body of a GET, or None if `endpoint` (IP:PORT) is unreachable or returns an error.

        Raises `PermissionDenied` if the token lacks the required permission."""
        try:
            response = self._http.get(f"{self._scheme}://{endpoint}{path}")
        except httpx.HTTPError:
            return None
        if response.status_code == HTTP_STATUS[Code.PERMISSION_DENIED]:
            raise PermissionDenied("the benchmark also reads node metrics: the token needs the `metrics` permission")
        return response.text if response.is_success else None


class MetricsScraper:
    """Scrapes the metrics of all members of a cluster, with the access token and TLS files from the environment."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._rest = NodeRestClient(resolve_client_tls_files(), resolve_client_token(None))

    def scrape_all(self) -> dict[str, NodeMetricsSample]:
        """Returns the metrics of every responding node by name. Raises `Unavailable` if no node responds."""
        samples: dict[str, NodeMetricsSample] = {}
        for member in self._client.cluster.members().members:
            if (sample := self.scrape_node(member.name, format_endpoint(member.address, member.rest))) is not None:
                samples[member.name] = sample
        if not samples:
            raise Unavailable("cannot read node metrics: no node's REST API responds")
        return samples

    def scrape_node(self, name: str, rest_endpoint: str) -> NodeMetricsSample | None:
        """Returns the metrics of the node whose REST API is at `rest_endpoint`, or None if it does not respond. May
        raise `PermissionDenied`."""
        requested_s, text = time.monotonic(), self._rest.get(rest_endpoint, "/metrics")
        return (
            None
            if text is None
            else NodeMetricsSample(name, _parse_metrics(text), (requested_s + time.monotonic()) / 2)
        )


def _parse_metrics(text: str) -> dict[str, float]:
    values: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            name = _COUNTERS.get(sample.name) or _GAUGES.get(sample.name)
            if name is not None:
                values[name] = values.get(name, 0.0) + sample.value
    return values


def diff_metrics(
    before: Mapping[str, NodeMetricsSample], after: Mapping[str, NodeMetricsSample]
) -> list[NodeMetricsSample]:
    """Returns the change in metrics for each node that is in both samples."""
    return [sample.delta_since(before[name]) for name, sample in after.items() if name in before]


@dataclass(frozen=True, slots=True)
class MeasuredInterval:
    """The time span of a measurement, between two scrapes of the node metrics."""

    started_s: float
    ended_s: float
    nodes: list[NodeMetricsSample]
    """Change in each node's metrics between the two scrapes."""

    @property
    def seconds(self) -> float:
        return self.ended_s - self.started_s

    def contains(self, times_s: Sequence[float] | NDArray[np.float64]) -> NDArray[np.bool_]:
        """Returns a mask of the times that fall within the interval."""
        times = np.asarray(times_s, np.float64)
        mask: NDArray[np.bool_] = (times >= self.started_s) & (times < self.ended_s)
        return mask

    def cpu_shares(self) -> list[dict[str, Any]]:
        """Returns each node's CPU usage as a fraction of one core, for the JSON output."""
        return [
            {"name": node.name, "cpu_share": round(node.cpu_share, 3)} for node in self.nodes if "cpu_s" in node.values
        ]

    def node_costs(self, count_records: Callable[[float, float], int]) -> list[dict[str, Any]]:
        """Returns each node's resource usage per million records and its current gauges, for the JSON output.

        `count_records` returns the number of records between two times, because the nodes are not all scraped at the
        same moment."""
        return [
            {
                "name": node.name,
                "per_million": node.cost_per_million_records(count_records(node.since_s, node.sampled_s)),
                **{name: int(node.values[name]) for name in _GAUGES.values() if name in node.values},
                **{name: int(node.values.get(name, 0)) for name in ("elections", "snapshots")},
            }
            for node in self.nodes
        ]


def describe_host() -> dict[str, Any]:
    """Returns the description of this host for a benchmark's JSON output.

    The interpreter path distinguishes a distribution's Python from other builds. A build without optimizations is 10 to
    20% slower."""
    python = f"{platform.python_implementation()} {platform.python_version()}, {os.path.realpath(sys.executable)}"
    return {"python": python, "processors": os.cpu_count(), "load_average": round(os.getloadavg()[0], 2)}


Columns = Mapping[str, str | Callable[[Any], str]]
"""Maps each column title to a format string (such as `{seconds:.2f}`) or a function that renders the cell from a
row."""


@dataclass(frozen=True, slots=True)
class BenchReport:
    """The results of a benchmark, as JSON fields and as a human-readable table."""

    results: dict[str, Any]
    """Benchmark-specific fields of the JSON output. They follow the fields that all benchmarks share."""
    columns: Columns
    """Columns of the human-readable table."""
    row_data: Sequence[Mapping[str, Any]]
    """Data for the table, one mapping per row."""
    text_columns: Sequence[str] = ()
    """Titles of the text columns, which are left-aligned."""
    optional_columns: Sequence[str] = ()
    """Titles of the columns to omit on a narrow terminal, in the order in which they are dropped."""
    notes: Sequence[str] = ()
    """Lines to print after the table."""
    failure: str = ""
    """Reason for exiting with status 1, or "" if the benchmark passed."""

    @classmethod
    def from_measurements(cls, results: dict[str, Any], lines: Mapping[str, str], failure: str = "") -> Self:
        """Creates a report with one row per measurement."""
        return cls._from_rows(
            results, [{"measurement": name, "result": value} for name, value in lines.items()], failure
        )

    @classmethod
    def from_comparison(cls, results: dict[str, Any], systems: dict[str, Any], lines: Columns) -> Self:
        """Creates a report that compares several systems, with one row per measurement and one column per system."""
        rows = [
            {"measurement": name} | {system: format_cell(formatter, systems[system]) for system in systems}
            for name, formatter in lines.items()
        ]
        return cls._from_rows(results | systems, rows)

    @classmethod
    def _from_rows(cls, results: dict[str, Any], rows: Sequence[Mapping[str, str]], failure: str = "") -> Self:
        return cls(results, {title: itemgetter(title) for title in rows[0]}, rows, tuple(rows[0]), failure=failure)

    @property
    def rows(self) -> list[list[str]]:
        return [[format_cell(formatter, row) for formatter in self.columns.values()] for row in self.row_data]


def format_cell(formatter: str | Callable[[Any], str], row: Mapping[str, Any]) -> str:
    return formatter.format(**row) if isinstance(formatter, str) else formatter(row)


def select_fields(source: object, *names: str) -> dict[str, Any]:
    """Returns the named attributes of a plan or result as a dict for the JSON output."""
    return {name: getattr(source, name) for name in names}


def format_errors(errors: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in errors.items()) or "0"
