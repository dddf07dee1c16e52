"""`/metrics` in Prometheus' text form (or OpenMetrics, if that is asked for).

There are three sources: the node's status, the numbers that the node and its parts count (`NodePort.metrics` and the
`metrics_sources`: a name without `rocinante_`, labels in braces, `_total` for counters, `_bucket{…le="…"}`, `_sum` and
`_count` for histograms), and REST's own counters. A number that the status has already is not taken twice.

Some figures appear a second time, under the names of etcd, for the dashboards and alerts that people have for it.
A metric of etcd without an equivalent is left out. The names, the labels and the identifiers in them are those of etcd
3.5 and of its mixin for Prometheus (`contrib/mixin`). Two differ in their type: `etcd_server_proposals_committed_total`
and `…_applied_total` are gauges in etcd. OpenMetrics allows the ending `_total` to counters alone.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping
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

from rocinante.identity import format_id
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.rest.context import Ask, RestContext
from rocinante.server.api.rest.http import Reply
from rocinante.server.api.rest.routing import STRING, Routes, answer
from rocinante.server.auth.permissions import METRICS
from rocinante.server.interfaces import LinkState, LinkView, NodeStatus
from rocinante.version import __version__

routes = Routes("health")
_TEXT: Final = {kind: {"schema": STRING} for kind in ("text/plain", "application/openmetrics-text")}
ROLES: Final = ("not_ready", "follower", "candidate", "leader")
_HISTOGRAM: Final = re.compile(r"(.+)_(bucket|sum|count)")


_LINK_NUMBERS: Final[dict[str, Callable[[LinkView], float]]] = {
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
}


PREFIX: Final = "rocinante_"
_SAMPLE: Final = re.compile(r"([a-zA-Z_:][a-zA-Z0-9_:]*)(?:\{(.*)\})?")
_ESCAPE: Final = re.compile(r"\\(.)")
_LABEL: Final = re.compile(r'([a-zA-Z_][a-zA-Z0-9_]*)="((?:[^"\\]|\\.)*)"')


class Sample(NamedTuple):
    name: str
    labels: tuple[tuple[str, str], ...]
    value: float


def parse_sample(key: str, value: float) -> Sample:
    """Parse a key of `NodePort.metrics`, with its value. Raises ValueError for a name that Prometheus would not
    accept."""
    match = _SAMPLE.fullmatch(key)
    if not match:
        raise ValueError(f"{key!r} is not a metric's name")
    labels = tuple(
        (name, _ESCAPE.sub(lambda found: "\n" if found[1] == "n" else found[1], text))
        for name, text in _LABEL.findall(match[2] or "")
    )
    return Sample(match[1].removeprefix(PREFIX), labels, float(value))


class NodeCollector(Collector):
    """The node's numbers at the moment of the scrape."""

    def __init__(self, context: RestContext) -> None:
        self._context = context

    def collect(self) -> Iterable[Metric]:
        node, status = self._context.node, self._context.node.status()
        about = {"version": __version__, "cluster_id": format_id(status.cluster_id)}
        about |= {name: getattr(status, name) for name in ("name", "cluster", "datacenter", "lineage", "storage")}
        yield InfoMetricFamily(f"{PREFIX}node", "Which node this is.", about)
        waiting = _sample("rest_queue_depth", self._context.queue_depth())
        growth = _sample("backend_growth", node.monitor.growth())
        own = [*_of_status(status), *_of_links(node.links.views()), growth, waiting]
        known = {sample.name for sample in own}
        given: dict[Sample, None] = {}
        for source in (node.metrics, *self._context.metrics_sources):
            given.update(dict.fromkeys(parse_sample(key, value) for key, value in source().items()))
        yield from _written_bytes()
        samples = [*own, *(sample for sample in given if sample.name not in known)]
        yield from _sample_families(samples, PREFIX)
        peers = {peer.member.name: peer.member.id for peer in status.peers}
        yield from _sample_families(under_etcd_names(samples, peers), "")


def _sample(name: str, value: float, **labels: str) -> Sample:
    return Sample(name, tuple(labels.items()), float(value))


def _of_status(status: NodeStatus) -> Iterable[Sample]:
    for name in ROLES:
        yield _sample("raft_role", status.role == name, role=name)
    yield _sample("raft_term", status.term)
    yield _sample("raft_has_leader", status.leader != 0)
    yield _sample("raft_is_leader", status.role == "leader")
    yield _sample("raft_commit_index", status.commit)
    yield _sample("raft_applied_index", status.applied)
    yield _sample("raft_last_index", status.last_index)
    yield _sample("raft_first_index", status.first_index)
    yield _sample("raft_snapshot_index", status.snapshot_index)
    yield _sample("storage_log_bytes", status.log_bytes)
    yield _sample("storage_alarms", len(status.alarms))
    yield _sample("kv_revision", status.revision)
    yield _sample("kv_keys", status.keys)
    yield _sample("flow_records", status.flows)
    yield _sample("grpc_enabled", status.grpc_enabled)
    yield _sample("node_uptime_seconds", status.uptime_ms / 1000)
    for peer in status.peers:
        name = peer.member.name
        yield _sample("peer_connected", peer.connected, peer=name)
        yield _sample("peer_lag_entries", peer.lag, peer=name)
        yield _sample("peer_heard_seconds", peer.heard_ms / 1000 if peer.heard_ms >= 0 else math.nan, peer=name)


def _of_links(links: Iterable[LinkView]) -> Iterable[Sample]:
    """The metrics of the links to other datacenters. There are none if the configuration names no other datacenter."""
    for link in links:
        for state in LinkState:
            yield _sample("link_mode", link.state is state, datacenter=link.datacenter, mode=state)
        for name, value in _LINK_NUMBERS.items():
            yield _sample(name, value(link), datacenter=link.datacenter)


def _sample_families(samples: Iterable[Sample], prefix: str) -> Iterable[Metric]:
    """Makes counters of names with `_total`, histograms of those with `_bucket`s, and gauges of all others. Each name
    gets the prefix."""
    groups: dict[str, list[Sample]] = {}
    for sample in samples:
        groups.setdefault(sample.name, []).append(sample)
    histograms = {match[1] for name in groups if (match := _HISTOGRAM.fullmatch(name)) and match[2] == "bucket"}
    for base in sorted(histograms):
        yield _histogram(base, groups, prefix)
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


def _histogram(base: str, groups: Mapping[str, list[Sample]], prefix: str) -> Metric:
    """The samples of one histogram (a method's, a peer's) stand together, as OpenMetrics asks for."""
    metric = HistogramMetricFamily(prefix + base, help_text(base))
    histograms: dict[frozenset[tuple[str, str]], list[tuple[str, Sample]]] = {}
    for part in ("bucket", "count", "sum"):
        for sample in groups.get(f"{base}_{part}", []):
            whose = frozenset(label for label in sample.labels if label[0] != "le")
            histograms.setdefault(whose, []).append((part, sample))
    for samples in histograms.values():
        for part, sample in samples:
            labels = dict(sample.labels)
            if part == "bucket":
                labels["le"] = floatToGoString(labels["le"])  # type: ignore[no-untyped-call]  # 1 is 1.0
            metric.add_sample(f"{metric.name}_{part}", labels, sample.value)
    return metric


@routes("GET /metrics", METRICS, gives=answer("All numbers", content=_TEXT), needs_name=False)
def metrics(ask: Ask) -> Reply:
    """Metrics in Prometheus' text format."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(NodeCollector(ask.context))
    registry.register(ask.context.statistics.registry)
    encoder, content_type = choose_encoder(ask.header("accept"))
    return Reply(encoder(registry), content_type=content_type)


def _written_bytes() -> Iterable[Metric]:
    """Bytes that the process had the kernel write to disks, snapshots included (proc(5), /proc/pid/io). There is no
    such metric if the platform does not say."""
    try:
        lines = Path("/proc/self/io").read_text().splitlines()
    except OSError:
        return
    values = dict(line.split(": ", 1) for line in lines)
    name = "process_written_bytes"
    yield CounterMetricFamily(PREFIX + name, help_text(name), value=float(values["write_bytes"]))


# --- under etcd's names

_SOURCES: Final[dict[str, str]] = {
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
"""By etcd's name, without the ending of a histogram's samples."""
_HISTOGRAM_ENDINGS: Final = ("", "_bucket", "_sum", "_count")
_ETCD_PACKAGES: Final = re.compile(r"(etcdserverpb|v3lockpb|v3electionpb)\.")
_GO_CODES: Final = {"OK": "OK", "CANCELLED": "Canceled"}
"""The codes whose names in Go are not those of gRPC's specification in another case."""

_ETCD_HELP: Final = {
    name.removesuffix("_total"): f"{PREFIX}{source}, under the name that etcd has for it."
    for name, source in _SOURCES.items()
}


def under_etcd_names(samples: Iterable[Sample], peers: Mapping[str, int]) -> list[Sample]:
    """The samples that etcd has, too, with its full names and its labels. `peers`: the members' ids by their names.

    Methods of gRPC that nobody has called are left out, to keep the page short."""
    by_name: dict[str, list[Sample]] = {}
    for sample in samples:
        by_name.setdefault(sample.name, []).append(sample)
    started = by_name.get("grpc_requests_started_total", ())
    called = {None, *(dict(sample.labels)["method"] for sample in started if sample.value)}
    sums: dict[tuple[str, tuple[tuple[str, str], ...]], float] = {}
    for name, source in _SOURCES.items():
        for ending in _HISTOGRAM_ENDINGS:
            for sample in by_name.get(source + ending, ()):
                own = dict(sample.labels)
                if own.get("method") in called and (labels := _labels(own, peers)) is not None:
                    # Several channels lead to one peer.
                    key = name + ending, tuple(labels.items())
                    sums[key] = sums.get(key, 0) + sample.value
    return [Sample(name, labels, value) for (name, labels), value in sums.items()]


def _labels(own: dict[str, str], peers: Mapping[str, int]) -> dict[str, str] | None:
    """etcd's labels in place of Rocinante's. None: etcd has no such sample."""
    labels: dict[str, str] = {}
    if peer := own.get("peer"):
        if peer not in peers:
            return None  # it has just left
        labels["To"] = f"{peers[peer]:x}"
    if method := own.get("method"):
        if not _ETCD_PACKAGES.match(method):
            return None
        service, _, name = method.partition("/")
        labels |= {"grpc_type": _type_of(service, name), "grpc_service": service, "grpc_method": name}
    if code := own.get("code"):
        labels["grpc_code"] = _GO_CODES.get(code) or code.title().replace("_", "")
    if le := own.get("le"):
        labels["le"] = le
    return labels


def _type_of(service: str, method: str) -> str:
    described = rpc_pb2.DESCRIPTOR.pool.FindMethodByName(f"{service}.{method}")
    match described.client_streaming, described.server_streaming:
        case False, False:
            return "unary"
        case True, False:
            return "client_stream"
        case False, True:
            return "server_stream"
    return "bidi_stream"


# --- what they mean

HELP: Final[dict[str, str]] = {
    "raft_role": "1 for the role that this node has, 0 for the others.",
    "raft_term": "Raft's term.",
    "raft_has_leader": "1 when this node knows a leader.",
    "raft_is_leader": "1 when this node leads.",
    "raft_commit_index": "Last log index known to be committed.",
    "raft_applied_index": "Last log index applied to the state machine.",
    "raft_last_index": "Last index of this node's log.",
    "raft_first_index": "First index that this node's log still has.",
    "raft_snapshot_index": "Log index of the latest snapshot.",
    "raft_leader_changes": "How often this node saw another leader.",
    "storage_log_bytes": "Size of the log, on disk or in memory.",
    "storage_alarms": "Alarms raised now (such as a disk that is nearly full).",
    "backend_growth": "Times the flows of the hour before that a backend has; 0: none has 10 times as many.",
    "backup_scheduled": "1 while rocinante-backup.timer is enabled on this host.",
    "backup_last_success_timestamp_seconds": "When this host took its last verified backup (unix time); 0: never.",
    "backup_max_age_seconds": "The age at which this host's last backup is overdue.",
    "kv_revision": "Revision of the key-value store.",
    "kv_keys": "Keys that exist now.",
    "flow_records": "Flow records in the table, of all origins.",
    "state_flow_bytes": "What the flows take, as flows.maxBytes counts it.",
    "flow_records_max": "The bound flows.max.",
    "flow_bytes_max": "The bound flows.maxBytes.",
    "flow_expire_commands": "Commands to drop flows past their deadline that this node proposed as the leader.",
    "flow_released_bytes": "Memory of emptied flow tables that was given back to the kernel.",
    "flow_records_written": "Flow records of the batches that were applied; a snapshot from the leader begins anew.",
    "kv_bytes_max": "The bound limits.keyBytes, of state_kv_bytes.",
    "storage_reserve_bytes": "The bound storage.diskReserveBytes: with less free space writes are refused.",
    "cluster_voters": "Members of the cluster that have a vote.",
    "cluster_voters_connected": "Voters that this node is connected to, and itself where it is one.",
    "connections_refused": "Connections closed because the process has no descriptors left for clients.",
    "room_refused": "Writes refused because a bound of the state, or the disk, was reached.",
    "cluster_clock_offset_seconds": "How far this host's wall clock is ahead of the cluster's time.",
    "cluster_clock_jumps": "How often this host's wall clock jumped away from the cluster's time.",
    "grpc_enabled": "1 when the gRPC interface is switched on.",
    "process_written_bytes": "Bytes that the process had the kernel write to disks.",
    "node_uptime_seconds": "Time since the node started.",
    "peer_connected": "1 when this node is connected to the peer.",
    "peer_lag_entries": "Entries that the peer is behind.",
    "peer_heard_seconds": "Time since the last message from the peer; NaN: never.",
    "link_mode": "1 for the state that the link from another datacenter is in, 0 for the others.",
    "link_lag_seconds": "Age of the copy of another datacenter's flows, including time in buffers and on the line.",
    "link_lag_records": "About how many writes of another datacenter are not here yet.",
    "link_flows": "Flow records of another datacenter that are here.",
    "link_records": "Flow records that came from another datacenter; a new leader begins anew.",
    "link_bytes": "Bytes of changes that came from another datacenter; a new leader begins anew.",
    "link_full_syncs": "How often another datacenter's whole table came; a new leader begins anew.",
    "link_refused": "Changes of another datacenter that were none, and were left out.",
    "link_conflicts": "Another datacenter's writes of keys that had not seen the one here, nor that them.",
    "link_out_lag_seconds": "How far the other datacenter is behind this one's flows.",
    "link_clock_skew_seconds": "How far another datacenter's clock is ahead of this cluster's; negative if behind.",
    "link_verifications": "Digest comparisons of the copy of another datacenter's flows with its source.",
    "link_mismatches": "Digest comparisons that found a difference between the copy and its source.",
    "link_diverged": "1 while the copy of another datacenter's flows differs from its source and is not repaired.",
    "raft_turns": "Turns of the driver loop.",
    "raft_elections": "Elections that this node began.",
    "raft_ticks_skipped": "Ticks that the driver had to skip because it was late.",
    "raft_messages_ignored": "Protocol messages that were stale or not meant for this node's state.",
    "raft_uncommitted_bytes": "Size of the leader's entries that are not committed yet.",
    "raft_persisted_index": "Last log index that is synced to this node's disk.",
    "raft_leader_silent_seconds": "Time since the last message from the leader.",
    "raft_votes_withheld": "Votes not given because this node started without data and has not caught up.",
    "raft_read_rounds": "Rounds of heartbeats that confirmed linearizable reads; one serves many reads.",
    "apply_entries": "Log entries applied to the state machine.",
    "apply_commands": "Commands applied to the state machine.",
    "apply_queue": "Batches of entries that wait to be applied.",
    "ingress_proposals": "Client proposals that wait in the ingress buffer.",
    "ingress_bytes": "Size of the client proposals that wait in the ingress buffer.",
    "ingress_reads": "Linearizable reads that wait for their read point.",
    "ingress_refused": "Proposals and reads refused because a buffer was full.",
    "tls_certificate_ends_timestamp_seconds": "When the certificate that this node shows ends (unix time).",
    "tls_authority_ends_timestamp_seconds": "When the authority that has signed it ends (unix time); 0: it is unknown.",
    "ingress_messages_dropped": "Messages from peers dropped because the buffer was full; Raft sends them again.",
    "proposals_waiting": "Proposals whose outcome is not known yet.",
    "proposals_forwarded": "Proposals sent on to the leader.",
    "proposals_retried": "Proposals proposed again, after a change of leader for example.",
    "proposals_resolved": "Proposals whose outcome was told to the client.",
    "proposals_unknown": "Proposals whose time was up before their outcome was known.",
    "proposal_entries": "Log entries that this node packed proposals into.",
    "forwards_refused": "Proposals of other nodes that this one could not append.",
    "storage_writes": "Synced writes of the log.",
    "storage_entries": "Log entries written.",
    "storage_entry_bytes": "Bytes of log entries written.",
    "storage_queue": "Writes that wait for the disk.",
    "storage_snapshot_bytes": "Size of the snapshots on disk.",
    "storage_snapshots_taken": "How many snapshots this node took.",
    "storage_snapshot_last_seconds": "How long the last snapshot took.",
    "storage_free_inodes": "Free inodes of the data directory's file system: each file takes one.",
    "storage_free_bytes": "Free space of the data directory's file system, with what the node has for later use.",
    "storage_sync_pending_seconds": "Age of the oldest pending sync of the log; 0 when there is none.",
    "storage_sync_seconds": "Time of a synced write of the log.",
    "storage_key_write_seconds": "Time of a write of changed keys to their store on the disk.",
    "peer_messages_unsent": "Messages to peers that no channel could take.",
    "peer_refused": "Streams and messages refused: another cluster, another id, another protocol.",
    "peer_malformed": "Messages from peers that could not be read.",
    "peer_queue": "Messages that wait for a channel to a peer.",
    "peer_batches": "Batches of messages sent to a peer.",
    "peer_sent_bytes": "Bytes sent to a peer.",
    "peer_connects": "Connections made to a peer.",
    "peer_dropped": "Messages to a peer dropped because its queue was full.",
    "state_keys": "Keys in the state machine.",
    "state_kv_history": "Versions of keys that are kept for older revisions.",
    "state_kv_bytes": "Size of keys and values, older versions too.",
    "state_leases": "Leases of keys.",
    "state_sessions": "Client sessions.",
    "state_session_results": "Answers kept for a client's retry.",
    "state_session_result_bytes": "Size of the answers kept for a client's retry.",
    "state_flows": "Flow records in the state machine.",
    "state_flow_origins": "Datacenters that own flow records.",
    "requests_denied": "Requests of gRPC and REST by callers who are known and have not the right.",
    "state_stick_entries": "Entries of stick tables.",
    "state_stick_bytes": "Size of the stick tables, about.",
    "state_stick_tables": "Stick tables, one for each source.",
    "stick_entries_written": "Entries of stick tables that were applied; a snapshot from the leader begins anew.",
    "stick_expire_commands": "Commands to drop entries of stick tables that this node proposed as the leader.",
    "requests_unauthenticated": "Requests of gRPC and REST without an access token that is accepted.",
    "watch_watchers": "Watches open now.",
    "watch_fell_behind": "Watches ended because they were too slow.",
    "grpc_requests_started": "gRPC requests begun, by method.",
    "grpc_requests_handled": "gRPC requests answered, by method and status code.",
    "grpc_requests_in_flight": "gRPC requests at work now, by method.",
    "grpc_requests_refused_not_ready": "gRPC requests refused because the node was not ready.",
    "grpc_request_duration_seconds": "Time of a gRPC request, by method; of a stream, how long it was open.",
    "stalled": "1 while requests make no progress on this node, so that it is not ready.",
    "log_lines_dropped": "Log lines dropped because standard error or the journal did not accept them.",
    "rest_queue_depth": "REST requests that wait for a thread.",
    **_ETCD_HELP,
}


def help_text(name: str) -> str:
    """The meaning of a metric, by its name without `rocinante_` and `_total`."""
    return HELP.get(name) or f"{name.replace('_', ' ').capitalize()}."
