"""Generates the metrics reference from the node's catalog, and from the metrics that the agents export."""

from collections.abc import Iterable, Iterator
from dataclasses import fields
from typing import Final

from prometheus_client import ProcessCollector
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families

from rocinante.client import AffinityStats, WriterCounters
from rocinante.server.api.rest.context import RestMetrics
from rocinante.server.api.rest.metric_catalog import NODE_METRICS, MetricSpec
from rocinante.server.api.rest.metrics import ETCD_METRIC_SOURCES, METRIC_PREFIX, _to_etcd_labels
from tests.compatibility.surface import export_agent_metrics
from tests.tools.reference.markdown import REFERENCE_DIR, code_list, escape, sentence, table

_TOPIC_NOTES: Final = {
    "Process": "The TLS metrics exist only if TLS is configured.",
    "Links": "These metrics exist only if a [link](../links.md) is configured. `datacenter` is the remote datacenter.",
    "Load balancers": "Each [flow affinity](../balancer.md) reports to the nodes, which export these metrics for the "
    "whole fleet. `group` is the name of the affinity.",
}


def render() -> Iterator[str]:
    topics = {
        topic: [spec._replace(name=METRIC_PREFIX + spec.name) for spec in specs]
        for topic, specs in NODE_METRICS.items()
    }
    topics["Process"] += map(_describe_family, ProcessCollector(registry=None).collect())
    topics["Requests"] += _list_rest_metrics()
    yield "# Metrics"
    yield (
        "Nodes and agents serve `/metrics` in the Prometheus text format. A histogram consists of the series\n"
        "`NAME_bucket` (with the additional label `le`), `NAME_sum` and `NAME_count`."
    )
    yield "## Nodes"
    yield "A node serves its metrics on its REST port. They require the [permission](../access.md) `metrics`."
    for topic, specs in topics.items():
        yield f"### {topic}"
        yield _TOPIC_NOTES.get(topic, "")
        yield _render_table(specs)
    yield "### etcd names"
    yield "These aliases let existing etcd dashboards and alerts work. A gRPC method appears after its first call."
    yield _render_table(_list_etcd_metrics())
    yield "## Agents"
    yield "An agent serves its metrics at the address of its [`--metrics` option](cli.md#rocinante-agent)."
    for agent, text in export_agent_metrics().items():
        is_shared = agent == "balancing"
        yield "### `conntrack` and `ipvs` agents with `--services`" if is_shared else f"### `{agent}` agent"
        yield _render_table(map(_describe_family, text_string_to_metric_families(text)))
    yield "## Python client"
    yield (
        "The client serves no metrics itself. [`affinity.stats.metrics()`](python.md#affinitystatsmetrics) and\n"
        "[`writer.metrics()`](python.md#flowwritermetrics) return these values, for a program to export."
    )
    yield _render_table(_list_client_metrics())


def _describe_family(family: Metric) -> MetricSpec:
    name = f"{family.name}_total" if family.type == "counter" else family.name
    labels = {label for sample in family.samples for label in sample.labels} - {"le"}
    return MetricSpec(name, family.type, family.documentation, tuple(sorted(labels)))


def read_documented_metrics(section: str) -> dict[str, list[str]]:
    """Returns the type and the labels of each metric in a top-level section of the committed page, by name."""
    text = (REFERENCE_DIR / "metrics.md").read_text().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    metrics = {}
    for line in text.splitlines():
        if line.startswith("| `"):
            name, kind, *labels, _ = line.replace("`", "")[2:-2].split(" | ")
            metrics[name] = [kind, *"".join(labels).replace(",", "").split()]
    return metrics


def _list_rest_metrics() -> Iterator[MetricSpec]:
    for metric in vars(RestMetrics()).values():
        if isinstance(metric, MetricWrapperBase):
            (family,) = metric.describe()
            yield _describe_family(family)._replace(labels=metric._labelnames)


def _list_etcd_metrics() -> Iterator[MetricSpec]:
    specs = {spec.name: spec for topic in NODE_METRICS.values() for spec in topic}
    # Only the names of the translated labels matter. A method's name is a valid value for every label.
    value = "etcdserverpb.KV/Put"
    for name, source in ETCD_METRIC_SOURCES.items():
        labels = _to_etcd_labels(dict.fromkeys(specs[source].labels, value), {value: 1}) or {}
        kind = "counter" if name.endswith("_total") else specs[source].type
        yield MetricSpec(name, kind, f"Alias of `{METRIC_PREFIX}{source}`.", tuple(labels))


def _list_client_metrics() -> Iterator[MetricSpec]:
    """Yields a metric for each field of the affinity's and the writer's statistics, described by its docstring."""
    from tests.tools.reference.python_source import list_members, read_docstring  # griffe is slow to import

    for cls in (AffinityStats, WriterCounters):
        members = list_members(cls)
        values = {field.name: 0 for field in fields(cls)}
        for field, name in zip(values, cls(**values).metrics(), strict=True):
            yield MetricSpec(name, "counter" if name.endswith("_total") else "gauge", read_docstring(members[field]))
    yield MetricSpec("flow_writer_waiting_records", "gauge", "Number of buffered records that have not been sent yet.")
    yield MetricSpec("flow_writer_in_flight_batches", "gauge", "Number of batches whose outcome is not known yet.")


def _render_table(specs: Iterable[MetricSpec]) -> str:
    return table(
        ("Metric", "Type", "Labels", "Meaning"),
        (
            (f"`{spec.name}`", spec.type, code_list(sorted(spec.labels)), sentence(escape(spec.help)))
            for spec in sorted(specs)
        ),
    )
