"""The `/metrics` route, in the Prometheus text format or, on request, OpenMetrics.

Metrics come from three sources: the node's status, the REST server's own counters, and the values that the node and its
components report (`NodeInterface.metrics` and `metrics_sources`). The keys of reported values omit the `rocinante_`
prefix, have labels in braces, and end in `_total` for counters and in `_bucket{…le="…"}`, `_sum` and `_count` for
histograms. A reported value is skipped if the status already provides it.

Some metrics are also exported under their etcd names, so that existing etcd dashboards and alerts work. etcd metrics
without an equivalent are omitted. Names, labels and the IDs in them follow etcd 3.5 and its Prometheus mixin
(`contrib/mixin`). Two differ in type: `etcd_server_proposals_committed_total` and `…_applied_total` are gauges in etcd,
but OpenMetrics allows the `_total` suffix only on counters."""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from rocinante.formats.backends import BackendHealth, BackendStatus, ServiceStatus
from rocinante.formats.balancers import DEFAULT_NAME, group_balancers, summarize_group
from rocinante.identity import format_id
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.rest.context import RestContext, RestServerState
from rocinante.server.api.rest.http import RestResponse
from rocinante.server.api.rest.metric_catalog import NODE_METRICS
from rocinante.server.api.rest.routing import STRING, RouteGroup, response_spec
from rocinante.server.auth.permissions import METRICS
from rocinante.server.interfaces import BalancerRegistryInterface, LinkState, LinkView, NodeStatus
from rocinante.version import __version__

routes = RouteGroup("health")
_METRICS_CONTENT: Final = {kind: {"schema": STRING} for kind in ("text/plain", "application/openmetrics-text")}
ROLES: Final = ("not_ready", "follower", "candidate", "leader")
_BACKENDS_MAX: Final = 2_000
"""Maximum number of backends with metrics of their own."""
_HISTOGRAM: Final = re.compile(r"(.+)_(bucket|sum|count)")


_LINK_METRICS: Final[dict[str, Callable[[LinkView], float]]] = {
    "link_lag_seconds": lambda link: link.lag_ms / 1000,
    "link_lag_records": lambda link: link.lag_records,
    "link_flows": lambda link: link.flows,
    "link_records_total": lambda link: link.records_total,
    "link_bytes_total": lambda link: link.bytes_total,
    "link_full_syncs_total": lambda link: link.full_syncs_total,
    "link_refused_total": lambda link: link.refused_total,
    "link_conflicts_total": lambda link: link.conflicts_total,
    "link_out_lag_seconds": lambda link: link.out_lag_ms / 1000,
    "link_clock_skew_seconds": lambda link: link.clock_skew_ms / 1000,
    "link_verifications_total": lambda link: link.verifications_total,
    "link_mismatches_total": lambda link: link.mismatches_total,
    "link_diverged": lambda link: link.diverged,
    "link_duplicated": lambda link: link.duplicated,
}


METRIC_PREFIX: Final = "rocinante_"
_SAMPLE_KEY: Final = re.compile(r"([a-zA-Z_:][a-zA-Z0-9_:]*)(?:\{(.*)\})?")
_ESCAPE: Final = re.compile(r"\\(.)")
_LABEL: Final = re.compile(r'([a-zA-Z_][a-zA-Z0-9_]*)="((?:[^"\\]|\\.)*)"')


class MetricSample(NamedTuple):
    name: str
    labels: tuple[tuple[str, str], ...]
    value: float


def parse_sample(key: str, value: float) -> MetricSample:
    """Parses a key of `NodeInterface.metrics` and its value into a sample. Raises ValueError if the name is not valid
    in Prometheus."""
    match = _SAMPLE_KEY.fullmatch(key)
    if not match:
        raise ValueError(f"{key!r} is not a valid metric name")
    labels = tuple(
        (name, _ESCAPE.sub(lambda escape: "\n" if escape[1] == "n" else escape[1], text))
        for name, text in _LABEL.findall(match[2] or "")
    )
    return MetricSample(match[1].removeprefix(METRIC_PREFIX), labels, float(value))


class NodeCollector(Collector):
    """A Prometheus collector that reads the node's metrics at scrape time."""

    def __init__(self, server: RestServerState) -> None:
        self._server = server

    def collect(self) -> Iterable[Metric]:
        node, status = self._server.node, self._server.node.status()
        node_info = {"version": __version__, "cluster_id": format_id(status.cluster_id)}
        node_info |= {name: getattr(status, name) for name in ("name", "cluster", "datacenter", "lineage", "storage")}
        yield InfoMetricFamily(f"{METRIC_PREFIX}node", help_text("node_info"), node_info)
        queue_depth = _make_sample("rest_queue_depth", self._server.queue_depth())
        growth = _make_sample("backend_growth", node.monitor.max_backend_growth())
        status_samples = [
            *_node_status_samples(status),
            *_link_samples(node.links.link_statuses()),
            *_balancer_samples(node.balancers),
            *_backend_samples(node.monitor.backends.latest),
            *(
                _make_sample("failover_at_risk", is_at_risk, service=service)
                for service, is_at_risk in islice(node.monitor.backends.failovers_at_risk.items(), _BACKENDS_MAX)
            ),
            *(
                _make_sample("gateways_near_limit", count, service=service)
                for service, count in islice(node.monitor.backends.gateways_near_limit.items(), _BACKENDS_MAX)
            ),
            growth,
            queue_depth,
        ]
        status_names = {sample.name for sample in status_samples}
        reported: dict[MetricSample, None] = {}
        for source in (node.metrics, *self._server.metrics_sources):
            reported.update(dict.fromkeys(parse_sample(key, value) for key, value in source().items()))
        yield from _collect_written_bytes()
        samples = [*status_samples, *(sample for sample in reported if sample.name not in status_names)]
        yield from _build_families(samples, METRIC_PREFIX)
        peers = {peer.member.name: peer.member.id for peer in status.peers}
        yield from _build_families(to_etcd_samples(samples, peers), "")


def _make_sample(name: str, value: float, **labels: str) -> MetricSample:
    return MetricSample(name, tuple(labels.items()), float(value))


def _node_status_samples(status: NodeStatus) -> Iterable[MetricSample]:
    for name in ROLES:
        yield _make_sample("raft_role", status.role == name, role=name)
    yield _make_sample("cluster_version", status.rules)
    yield _make_sample("upgrade_held", status.upgrade_held)
    yield _make_sample("raft_term", status.term)
    yield _make_sample("raft_has_leader", status.leader != 0)
    yield _make_sample("raft_is_leader", status.role == "leader")
    yield _make_sample("raft_commit_index", status.commit)
    yield _make_sample("raft_applied_index", status.applied)
    yield _make_sample("raft_last_index", status.last_index)
    yield _make_sample("raft_first_index", status.first_index)
    yield _make_sample("raft_snapshot_index", status.snapshot_index)
    yield _make_sample("storage_log_bytes", status.log_bytes)
    yield _make_sample("storage_alarms", len(status.alarms))
    yield _make_sample("kv_revision", status.revision)
    yield _make_sample("kv_keys", status.keys)
    yield _make_sample("flow_records", status.flows)
    yield _make_sample("grpc_enabled", status.grpc_enabled)
    yield _make_sample("node_uptime_seconds", status.uptime_ms / 1000)
    for peer in status.peers:
        name = peer.member.name
        yield _make_sample("peer_connected", peer.connected, peer=name)
        yield _make_sample("peer_lag_entries", peer.lag, peer=name)
        yield _make_sample("peer_heard_seconds", peer.heard_ms / 1000 if peer.heard_ms >= 0 else math.nan, peer=name)


def _link_samples(links: Iterable[LinkView]) -> Iterable[MetricSample]:
    """Yields the metric samples of the links to other datacenters, or nothing if no link is configured."""
    for link in links:
        for state in LinkState:
            yield _make_sample("link_mode", link.state is state, datacenter=link.datacenter, mode=state)
        for name, value in _LINK_METRICS.items():
            yield _make_sample(name, value(link), datacenter=link.datacenter)


def _balancer_samples(registry: BalancerRegistryInterface) -> Iterable[MetricSample]:
    """Yields the fleet's counters, and gauges for a bounded number of groups. No label identifies a process."""
    for name, total in registry.totals().items():
        yield _make_sample(f"balancer_{name}_total", total)
    for group in group_balancers(registry.list_reports()) or [summarize_group(DEFAULT_NAME, ())]:
        for state in ("ready", "not_ready", "silent"):
            yield _make_sample("balancers", getattr(group, state), group=group.name, state=state)
        yield _make_sample("balancer_lag_seconds", group.lag_ms / 1000, group=group.name)
        yield _make_sample("balancer_recent_conflicts", group.recent_conflicts, group=group.name)


def _backend_samples(services: Sequence[ServiceStatus]) -> Iterable[MetricSample]:
    for service in services[:_BACKENDS_MAX]:
        is_threatened = any(backend.deadline_warning for backend in service.backends)
        yield _make_sample("backend_drains_blocked", bool(service.absent), service=service.name)
        yield _make_sample("backend_last_has_deadline", is_threatened, service=service.name)
    backends = [(service.name, backend) for service in services for backend in service.backends]
    backends.sort(key=lambda pair: _rank_for_metrics(pair[1]))
    omitted = Counter(bool(backend.datacenters) for _, backend in backends[_BACKENDS_MAX:])
    yield _make_sample("backends_omitted", omitted[True], listed="true")
    yield _make_sample("backends_omitted", omitted[False], listed="false")
    for name, backend in backends[:_BACKENDS_MAX]:
        labels = {"service": name, "backend": backend.address}
        yield _make_sample("backend_down", backend.health is BackendHealth.DOWN, **labels, state=backend.state)
        yield _make_sample("backend_failing_observers", backend.failing, **labels)
        if backend.sessions is not None:
            yield _make_sample("backend_sessions", backend.sessions, **labels)


def _rank_for_metrics(backend: BackendStatus) -> tuple[bool, bool, bool]:
    """Returns a key that sorts listed backends first. Among them, failing ones come first. Among the others, which
    only have a state, those with sessions do."""
    is_listed = bool(backend.datacenters)
    return not is_listed, not backend.failing, not (is_listed or backend.sessions)


def _build_families(samples: Iterable[MetricSample], prefix: str) -> Iterable[Metric]:
    """Groups samples into metric families and adds `prefix` to their names. Names ending in `_total` become counters,
    names with `_bucket` samples become histograms, and all others become gauges."""
    groups: dict[str, list[MetricSample]] = {}
    for sample in samples:
        groups.setdefault(sample.name, []).append(sample)
    histograms = {match[1] for name in groups if (match := _HISTOGRAM.fullmatch(name)) and match[2] == "bucket"}
    for base in sorted(histograms):
        yield _build_histogram(base, groups, prefix)
    for name, group in sorted(groups.items()):
        match = _HISTOGRAM.fullmatch(name)
        if match and match[1] in histograms:
            continue
        family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        base = name.removesuffix("_total")
        metric = family(prefix + base, help_text(base))
        for sample in group:
            full_name = metric.name + ("_total" if name.endswith("_total") else "")
            metric.add_sample(full_name, dict(sample.labels), sample.value)
        yield metric


def _build_histogram(base: str, groups: Mapping[str, list[MetricSample]], prefix: str) -> Metric:
    """Builds a histogram family. The samples of each label set (such as a method or a peer) are contiguous, as
    OpenMetrics requires."""
    metric = HistogramMetricFamily(prefix + base, help_text(base))
    histograms: dict[frozenset[tuple[str, str]], list[tuple[str, MetricSample]]] = {}
    for part in ("bucket", "count", "sum"):
        for sample in groups.get(f"{base}_{part}", []):
            label_set = frozenset(label for label in sample.labels if label[0] != "le")
            histograms.setdefault(label_set, []).append((part, sample))
    for samples in histograms.values():
        for part, sample in samples:
            labels = dict(sample.labels)
            if part == "bucket":
                labels["le"] = floatToGoString(labels["le"])  # type: ignore[no-untyped-call]  # formats 1 as 1.0
            metric.add_sample(f"{metric.name}_{part}", labels, sample.value)
    return metric


@routes(
    "GET /metrics",
    METRICS,
    responses=response_spec("All metrics of this node", content=_METRICS_CONTENT),
    checks_host=False,
)
def metrics(ctx: RestContext) -> RestResponse:
    """Returns the node's metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(NodeCollector(ctx.server))
    registry.register(ctx.server.metrics.registry)
    encoder, content_type = choose_encoder(ctx.header("accept"))
    return RestResponse(encoder(registry), content_type=content_type)


def _collect_written_bytes() -> Iterable[Metric]:
    """Yields a counter of the bytes that the process has written to disk, including snapshots (/proc/pid/io in
    proc(5)). Yields nothing if the platform does not report it."""
    try:
        lines = Path("/proc/self/io").read_text().splitlines()
    except OSError:
        return
    values = dict(line.split(": ", 1) for line in lines)
    name = "process_written_bytes"
    yield CounterMetricFamily(METRIC_PREFIX + name, help_text(name), value=float(values["write_bytes"]))


# --- etcd-compatible metrics

ETCD_METRIC_SOURCES: Final[dict[str, str]] = {
    "etcd_server_has_leader": "raft_has_leader",
    "etcd_server_is_leader": "raft_is_leader",
    "etcd_server_leader_changes_seen_total": "raft_leader_changes_total",
    "etcd_server_proposals_committed_total": "raft_commit_index",
    "etcd_server_proposals_applied_total": "raft_applied_index",
    "etcd_server_proposals_pending": "ingress_proposals",
    "etcd_server_proposals_failed_total": "proposals_unknown_total",
    "etcd_server_quota_backend_bytes": "kv_bytes_max",
    "etcd_mvcc_db_total_size_in_bytes": "state_kv_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes": "state_kv_bytes",
    "etcd_disk_wal_fsync_duration_seconds": "storage_sync_seconds",
    "etcd_disk_backend_commit_duration_seconds": "storage_key_write_seconds",
    "etcd_network_peer_sent_bytes_total": "peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total": "peer_dropped_total",
    "grpc_server_started_total": "grpc_requests_started_total",
    "grpc_server_handled_total": "grpc_requests_handled_total",
    "grpc_server_handling_seconds": "grpc_request_duration_seconds",
}
"""Maps each etcd metric name to its Rocinante source, both without histogram suffixes."""
_HISTOGRAM_SUFFIXES: Final = ("", "_bucket", "_sum", "_count")
_ETCD_PACKAGES: Final = re.compile(r"(etcdserverpb|v3lockpb|v3electionpb)\.")
_GO_CODES: Final = {"OK": "OK", "CANCELLED": "Canceled"}
"""Go names of the gRPC status codes that cannot be derived from the specification's names by changing case."""

_ETCD_HELP: Final = {
    name.removesuffix("_total"): f"Alias of {METRIC_PREFIX}{source} under its etcd name."
    for name, source in ETCD_METRIC_SOURCES.items()
}


def to_etcd_samples(samples: Iterable[MetricSample], peers: Mapping[str, int]) -> list[MetricSample]:
    """Converts the samples that have an etcd equivalent to etcd's names and labels. `peers` maps member names to IDs.

    gRPC methods that have never been called are omitted to keep the output short."""
    by_name: dict[str, list[MetricSample]] = {}
    for sample in samples:
        by_name.setdefault(sample.name, []).append(sample)
    started = by_name.get("grpc_requests_started_total", ())
    called_methods = {None, *(dict(sample.labels)["method"] for sample in started if sample.value)}
    sums: dict[tuple[str, tuple[tuple[str, str], ...]], float] = {}
    for name, source in ETCD_METRIC_SOURCES.items():
        for suffix in _HISTOGRAM_SUFFIXES:
            for sample in by_name.get(source + suffix, ()):
                source_labels = dict(sample.labels)
                if (
                    source_labels.get("method") in called_methods
                    and (labels := _to_etcd_labels(source_labels, peers)) is not None
                ):
                    # Sum the samples, because each peer has several channels.
                    key = name + suffix, tuple(labels.items())
                    sums[key] = sums.get(key, 0) + sample.value
    return [MetricSample(name, labels, value) for (name, labels), value in sums.items()]


def _to_etcd_labels(source_labels: dict[str, str], peers: Mapping[str, int]) -> dict[str, str] | None:
    """Translates Rocinante's metric labels to etcd's. Returns None if etcd has no equivalent sample."""
    labels: dict[str, str] = {}
    if peer := source_labels.get("peer"):
        if peer not in peers:
            return None  # the peer has just left the cluster
        labels["To"] = f"{peers[peer]:x}"
    if method := source_labels.get("method"):
        if not _ETCD_PACKAGES.match(method):
            return None
        service, _, name = method.partition("/")
        labels |= {"grpc_type": _grpc_method_type(service, name), "grpc_service": service, "grpc_method": name}
    if code := source_labels.get("code"):
        labels["grpc_code"] = _GO_CODES.get(code) or code.title().replace("_", "")
    if le := source_labels.get("le"):
        labels["le"] = le
    return labels


def _grpc_method_type(service: str, method: str) -> str:
    descriptor = rpc_pb2.DESCRIPTOR.pool.FindMethodByName(f"{service}.{method}")
    match descriptor.client_streaming, descriptor.server_streaming:
        case False, False:
            return "unary"
        case True, False:
            return "client_stream"
        case False, True:
            return "server_stream"
    return "bidi_stream"


# --- help texts

METRIC_HELP: Final[dict[str, str]] = {
    **{spec.name.removesuffix("_total"): spec.help for specs in NODE_METRICS.values() for spec in specs},
    **_ETCD_HELP,
}


def help_text(name: str) -> str:
    """Returns the help text of a metric, given its name without the `rocinante_` prefix and the `_total` suffix."""
    return METRIC_HELP.get(name) or f"{name.replace('_', ' ').capitalize()}."
