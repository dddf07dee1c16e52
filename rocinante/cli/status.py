"""The monitoring commands: `rocinante status`, `top`, `events` and `log`.

`status` shows the status of every node, and falls back to a peer's view for a node that does not respond. `top` shows
the load of each node, using the same metrics as the web UI. The nodes evaluate cluster health, and the CLI only
displays the result. JSON output uses the field names of the REST API."""

import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from threading import Thread
from typing import Annotated, Any, Final

import typer

from rocinante.cli.backend_summary import fetch_services, notable_backends_to_json, print_notable_backends
from rocinante.cli.common import CliSettings, get_settings, limit_option, print_result, subcommand
from rocinante.cli.diagnostics import find_responding_node
from rocinante.cli.failover import fetch_summary
from rocinante.cli.help import option
from rocinante.cli.output import (
    REFRESH_INTERVAL_S,
    Columns,
    OutputTable,
    format_scaled_number,
    print_error,
    print_json,
    print_lines,
    print_table,
    refresh_until_interrupted,
    reject_csv,
)
from rocinante.cli.param_types import duration_parser as parse_duration
from rocinante.errors import EXIT_FAILED, EXIT_UNAVAILABLE, RocinanteError
from rocinante.formats.dataclass_convert import dataclass_to_dict, rename_keys
from rocinante.formats.duration import format_duration
from rocinante.formats.events import event_to_json
from rocinante.formats.health import HealthLevel
from rocinante.identity import format_id
from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S, LOG_LINES_MAX
from rocinante.version import LATEST_VERSION_FEATURES
lazy from rocinante.client import Client, PeerStatus, Status
lazy from rocinante.formats.backends import ServiceStatus
lazy from rocinante.formats.events import ClusterEvent, Incident
lazy from rocinante.formats.failover import FailoverStatus
lazy from rocinante.formats.health import Alert
lazy from rocinante.net.tls import resolve_client_tls_files

app = typer.Typer()

_COLUMNS = (
    # Mirrors the printed header.
    "NODE ENDPOINT ROLE TERM COMMIT APPLIED LAG KEYS FLOWS STORAGE VERSION UP".split()  # noqa: SIM905
)
_NUMERIC_COLUMNS = ("TERM", "COMMIT", "APPLIED", "LAG", "KEYS", "FLOWS")


@subcommand(
    app,
    "status",
    "rocinante status",
    "rocinante status --watch",
    "rocinante status --check || echo 'look at the cluster'",
    "rocinante status --config /etc/rocinante/rocinante.yaml",
    "rocinante status -o json -c 127.0.0.1:35001",
)
def show_status(
    ctx: typer.Context,
    watch: Annotated[bool, option("--watch -w", "Refresh the status until Ctrl-C.")] = False,
    interval_s: Annotated[
        float,
        option("--interval DURATION", "Refresh interval for --watch.", parser=parse_duration(min_s=0.1)),
    ] = REFRESH_INTERVAL_S,
    check: Annotated[
        bool, option("--check", "Show only problems, and exit with status 1 if there are any. Intended for scripts.")
    ] = False,
) -> None:
    """Show problems with nodes, links and agents, each with a suggested fix, followed by the status of each node.

    The exit status is 3 if no leader is known or no node responds, and 1 if the addresses lead to separate clusters.
    Backends that are down, a failover that is at risk and nodes that need no token are named too, but do not affect
    the exit status. For scripts, `failover status` has an exit status of its own.

    JSON output: `{cluster, datacenter, leader, leader_endpoint, term, asked, nodes, backends_down, failover}`. A node
    that responded has `answered: true` and the fields of `GET /v1/status`; any other has `answered: false` and its
    peers' view of it."""
    cli_settings = get_settings(ctx)
    with cli_settings.connect() as client:
        if watch:
            refresh_until_interrupted(
                lambda: partial(
                    _print_status,
                    *_fetch_overview(client, cli_settings),
                    as_json=cli_settings.is_json_or_yaml,
                    is_streaming=True,
                ),
                interval_s,
                is_structured=cli_settings.is_json_or_yaml,
            )
            return
        first_status, nodes, services, failover = _fetch_overview(client, cli_settings)
        others = _query_nodes(client, [endpoint for endpoint in cli_settings.endpoints if endpoint not in nodes])
    health_source = _select_best_health_status(first_status, nodes)
    summary = health_source.health_summary
    if check and not cli_settings.is_json_or_yaml:
        if summary is None or summary.level is not HealthLevel.GOOD:
            print_health_summary(health_source)
        _print_open_access(nodes)
        print_notable_backends(services, only_dead=True)
        _print_failover(failover if failover and failover.outcome.is_at_risk else None)
    else:
        _print_status(first_status, nodes, services, failover, as_json=cli_settings.is_json_or_yaml)
    if split := _describe_split(nodes | others):
        print_error(split)
        raise typer.Exit(EXIT_FAILED)
    if not (first_status.leader or any(node is not None and node.leader for node in nodes.values())):
        print_error(_describe_missing_leader(first_status, nodes))
        raise typer.Exit(EXIT_UNAVAILABLE)
    if check and (summary is None or summary.concerns):
        raise typer.Exit(EXIT_FAILED)


def _describe_split(nodes: Mapping[str, Status | None]) -> str:
    """Returns an error if the addresses lead to several clusters of one name and datacenter, and otherwise ""."""
    clusters: dict[tuple[str, str], dict[tuple[int, int], list[str]]] = {}
    for endpoint, node in nodes.items():
        if node is not None and node.history:
            histories = clusters.setdefault((node.cluster, node.datacenter), {})
            histories.setdefault((node.cluster_id, node.history), []).append(endpoint)
    for (cluster, datacenter), histories in clusters.items():
        if len(histories) > 1:
            groups = "; ".join(", ".join(endpoints) for endpoints in histories.values())
            return (
                f"these addresses lead to {len(histories)} separate clusters {cluster} in {datacenter}, with different "
                f"data: {groups}. Decide which data to keep, then empty the data directories of the other nodes"
            )
    return ""


def _describe_missing_leader(first_status: Status, nodes: dict[str, Status | None]) -> str:
    voters = [first_status.endpoint, *(peer.endpoint for peer in first_status.peers if not peer.learner)]
    running_count = sum(nodes[endpoint] is not None for endpoint in voters)
    text = f"no leader is known to {first_status.name}"
    if 2 * running_count > len(voters):
        return f"{text}, although {running_count} of {len(voters)} voters are running: see the alarms"
    return f"{text}: a majority of the {len(voters)} voters must be running and able to reach each other"


def _fetch_overview(
    client: Client, cli_settings: CliSettings
) -> tuple[Status, dict[str, Status | None], Sequence[ServiceStatus], FailoverStatus | None]:
    first_status, nodes = _fetch_cluster_status(client, cli_settings)
    services = fetch_services(client, first_status)
    return first_status, nodes, services, fetch_summary(client) if services else None


def _fetch_cluster_status(client: Client, cli_settings: CliSettings) -> tuple[Status, dict[str, Status | None]]:
    _, first_status = find_responding_node(client, cli_settings.endpoints)
    return first_status, _query_all_members(client, first_status)


def _print_status(
    first_status: Status,
    nodes: dict[str, Status | None],
    services: Sequence[ServiceStatus],
    failover: FailoverStatus | None,
    *,
    as_json: bool,
    is_streaming: bool = False,
) -> None:
    if as_json:
        document = _cluster_status_to_json(first_status, nodes) | notable_backends_to_json(services)
        document["failover"] = failover and {"outcome": failover.outcome, "summary": failover.summary}
        print_json(document, line=is_streaming)
    else:
        _print_status_table(first_status, nodes, services, failover)


def _print_open_access(nodes: dict[str, Status | None]) -> None:
    if exposed := [node for node in nodes.values() if node is not None and node.open_access]:
        print_lines(
            f"Open access: anyone who can reach {', '.join(node.name for node in exposed)} can change the cluster "
            f"without a token ({_build_docs_url(exposed[0], 'access.md')})"
        )


def _print_failover(failover: FailoverStatus | None) -> None:
    if failover is not None:
        print_lines(f"Failover: {failover.summary}")


def _query_nodes(client: Client, endpoints: Iterable[str]) -> dict[str, Status | None]:
    """Queries nodes concurrently. Returns each one's status by endpoint, or None if it did not respond."""
    responses: dict[str, Status | None] = dict.fromkeys(endpoints)

    def query_status(endpoint: str) -> None:
        with suppress(RocinanteError):
            responses[endpoint] = client.cluster.status(endpoint, timeout_s=CLIENT_ATTEMPT_TIMEOUT_S / 2)

    # Importing an executor would take longer than these requests.
    threads = [Thread(target=query_status, args=(endpoint,), name="status", daemon=True) for endpoint in responses]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return responses


def _query_all_members(client: Client, first_status: Status) -> dict[str, Status | None]:
    responses = _query_nodes(client, (peer.endpoint for peer in first_status.peers))
    return dict(
        sorted(
            {first_status.endpoint: first_status, **responses}.items(),
            key=lambda item: _node_sort_key(item[0], first_status),
        )
    )


def _node_sort_key(endpoint: str, first_status: Status) -> tuple[int, str]:
    name = (
        first_status.name
        if endpoint == first_status.endpoint
        else next(p.name for p in first_status.peers if p.endpoint == endpoint)
    )
    return len(name), name


def _cluster_status_to_json(first_status: Status, nodes: dict[str, Status | None]) -> dict[str, Any]:
    peers = {peer.endpoint: peer for peer in first_status.peers}
    return {
        "cluster": first_status.cluster,
        "datacenter": first_status.datacenter,
        "leader": status_to_json(first_status)["leader"],
        "leader_endpoint": first_status.leader_endpoint or None,
        "term": first_status.term,
        "asked": first_status.endpoint,
        "headline": health_summary_to_json(_select_best_health_status(first_status, nodes)),
        "nodes": [
            status_to_json(node_status) | {"answered": True}
            if node_status is not None
            else peer_to_json(peers[endpoint]) | {"answered": False}
            for endpoint, node_status in nodes.items()
        ],
    }


def _print_status_table(
    first_status: Status,
    nodes: dict[str, Status | None],
    services: Sequence[ServiceStatus],
    failover: FailoverStatus | None,
) -> None:
    response_count = sum(node_status is not None for node_status in nodes.values())
    print_lines(
        f"Cluster {first_status.cluster} in {first_status.datacenter}: {_describe_leader(first_status, nodes)}, "
        f"{response_count} of {len(nodes)} nodes responded"
    )
    print_health_summary(_select_best_health_status(first_status, nodes))
    _print_open_access(nodes)
    _print_failover(failover)
    print_notable_backends(services)
    if held := next((node for node in nodes.values() if node is not None and node.upgrade_held), None):
        print_lines(
            f"Upgrade held at cluster version {held.rules}: roll back, or run `rocinante upgrade finalize`",
            f"  Inactive until then: {'; '.join(LATEST_VERSION_FEATURES)}",
        )
    print_lines("")
    peers = {peer.endpoint: peer for peer in first_status.peers}
    commit_index = max(node_status.commit for node_status in nodes.values() if node_status is not None)
    rows = [
        _format_node_row(node_status, commit_index)
        if node_status is not None
        else _format_unresponsive_row(peers[endpoint])
        for endpoint, node_status in nodes.items()
    ]
    print_table(OutputTable(_COLUMNS, rows, _NUMERIC_COLUMNS, ("VERSION", "STORAGE", "UP", "KEYS", "FLOWS")))


def _describe_leader(first_status: Status, nodes: dict[str, Status | None]) -> str:
    source = first_status if first_status.leader else _select_best_health_status(first_status, nodes)
    if not source.leader:
        return "no leader"
    name = next((n.name for n in nodes.values() if n is not None and n.id == source.leader), source.leader_endpoint)
    note = "" if first_status.leader else f" (not known to {first_status.name})"
    return f"leader {name}{note}, term {source.term}"


def _select_best_health_status(first_status: Status, nodes: dict[str, Status | None]) -> Status:
    """Returns the node status from which to take the cluster health summary: the leader's, which has the most
    information about other nodes, or else that of the first node that responded. A leader whose cluster does not have
    that node is ignored."""
    leaders = (node for node in nodes.values() if node is not None and node.id == node.leader)
    return next((node for node in leaders if any(peer.id == first_status.id for peer in node.peers)), first_status)


def _format_node_row(node_status: Status, commit_index: int) -> list[Any]:
    role = f"not ready: {node_status.not_ready_reason}" if node_status.role == "not_ready" else node_status.role
    lag = max(0, commit_index - node_status.applied)
    counters = [node_status.term, node_status.commit, node_status.applied, lag, node_status.keys, node_status.flows]
    return [
        node_status.name,
        node_status.endpoint,
        role,
        *counters,
        node_status.storage,
        node_status.version,
        format_duration(node_status.uptime_ms),
    ]


def _format_unresponsive_row(peer: PeerStatus) -> list[Any]:
    connection_text = "seen by peer" if peer.connected else "no response"
    role = (
        f"{connection_text}, last contact {format_duration(peer.last_contact_ms)} ago"
        if peer.last_contact_ms >= 0
        else "no response"
    )
    cells = [peer.name, peer.endpoint, role, peer.term, peer.commit, peer.applied, peer.lag]
    return cells + ["-"] * (len(_COLUMNS) - len(cells))


def status_to_json(status: Status) -> dict[str, Any]:
    """Converts a node's status to the JSON format of GET /v1/status, without the node-internal fields (log_bytes,
    snapshot_index)."""
    document = rename_keys(asdict(status), {"health_summary": "headline", "metrics": "figures"})
    del document["backends_denied"]  # describes the caller, not the node
    document["id"] = format_id(status.id)
    document["leader"] = format_id(status.leader) if status.leader else None
    document["leader_endpoint"] = status.leader_endpoint or None
    document["cluster_id"] = format_id(status.cluster_id)
    document["history"] = format_id(status.history)
    document["ready"] = status.role != "not_ready"
    document["peers"] = [peer_to_json(peer) for peer in status.peers]
    document["figures"] = metrics_to_json(status)
    return document


def metrics_to_json(status: Status) -> dict[str, Any]:
    """Returns the metrics of each node, keyed by node ID in hex."""
    return {format_id(node): dict(values) for node, values in status.metrics.items()}


def peer_to_json(peer: PeerStatus) -> dict[str, Any]:
    return rename_keys(asdict(peer), {"last_contact_ms": "heard_ms"}) | {"id": format_id(peer.id)}


def print_health_summary(status: Status) -> None:
    """Prints the cluster's health summary, followed by its alerts, most severe first, each with a suggested fix."""
    summary = status.health_summary
    if summary is None:
        print_lines(f"Health unknown: {status.name} runs version {status.version}, which does not report it.")
        return
    print_lines(summary.text)
    docs_url = _build_docs_url(status, "alerts.md")
    now_ms = status.now_ms
    for alert in summary.concerns:
        print_lines(f"ALARM {alert.subject}: {alert.text}{_format_alert_age(alert, now_ms)}")
        runbook = f" ({docs_url}#{alert.runbook})" if alert.runbook else ""
        if alert.advice:
            print_lines(f"      {alert.advice}{runbook}")
        if alert.command:
            print_lines(f"      $ {alert.command}")


def _build_docs_url(status: Status, page: str) -> str:
    scheme = "https" if resolve_client_tls_files() else "http"
    return f"{scheme}://{status.endpoint}/docs/{page}"


def _format_alert_age(alert: Alert, now_ms: int) -> str:
    return f", for {format_duration(max(0, now_ms - alert.since_ms))}" if alert.since_ms else ""


def print_cluster_incidents(incidents: Iterable[Incident]) -> None:
    rows = [
        [
            _format_timestamp(incident.from_ms),
            _format_end_time(incident),
            incident.times if incident.times > 1 else "",
            incident.level,
            incident.text,
        ]
        for incident in incidents
    ]
    columns = (f"TIME ({time.strftime('%Z')})", "UNTIL", "TIMES", "LEVEL", "WHAT HAPPENED")
    print_table(OutputTable(columns, rows, ("TIMES",), ("LEVEL",)))


def _format_end_time(incident: Incident) -> str:
    """Formats the end time of an incident: "now" if it is ongoing, or "" for an instantaneous event."""
    if not incident.to_ms:
        return "now"
    return "" if incident.from_ms == incident.to_ms else _format_timestamp(incident.to_ms)


def _format_timestamp(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000)) if at_ms else "-"


def health_summary_to_json(status: Status) -> dict[str, Any] | None:
    return None if status.health_summary is None else dataclass_to_dict(status.health_summary)


_RECENT_INCIDENTS_MAX: Final = 5


def _format_ms(value: float) -> str:
    return f"{value:.3g} ms"


def _format_size(value: float) -> str:
    return format_scaled_number(value, 1024, ("", " KiB", " MiB", " GiB", " TiB"))


_METRIC_COLUMNS: Final[dict[str, tuple[str, Callable[[float], str]]]] = {
    "CPU": ("processor", lambda value: f"{100 * value:.0f} %"),
    "MEMORY": ("memory_bytes", _format_size),
    "DISK FREE": ("disk_free_bytes", _format_size),
    "KEYS/S": ("keys_per_second", format_scaled_number),
    "FLOWS/S": ("flows_per_second", format_scaled_number),
    "WRITE": ("commit_ms", _format_ms),
    "P99": ("commit_p99_ms", _format_ms),
    "SYNC": ("sync_ms", _format_ms),
    "BEHIND": ("lag_entries", lambda value: f"{value:.0f}"),
    "UP": ("uptime_ms", lambda value: format_duration(int(value))),
}
_OPTIONAL_METRIC_COLUMNS: Final = ("VERSION", "UP", "SYNC", "P99", "DISK FREE")


@subcommand(app, "top", "rocinante top", "rocinante top --interval 5s", "rocinante top -o json")
def show_top(
    ctx: typer.Context,
    interval_s: Annotated[
        float, option("--interval DURATION", "Refresh interval.", parser=parse_duration(min_s=0.1))
    ] = REFRESH_INTERVAL_S,
) -> None:
    """Show a live view of the load on all nodes until Ctrl-C. With -o json or without a terminal, print once.

    JSON output: `{headline, figures}`, which are the health summary and the metrics of each node by ID."""
    cli_settings = get_settings(ctx)
    with cli_settings.connect() as client:
        if cli_settings.is_json_or_yaml:
            status = client.cluster.status()
            print_json({"headline": health_summary_to_json(status), "figures": metrics_to_json(status)})
        elif cli_settings.is_csv:
            _print_cluster_load(client.cluster.status(), ())
        elif sys.stdout.isatty():
            refresh_until_interrupted(lambda: _poll_cluster_load(client), interval_s)
        else:
            _poll_cluster_load(client)()


def _poll_cluster_load(client: Client) -> Callable[[], None]:
    status = client.cluster.status()
    incidents = client.cluster.incidents(limit=_RECENT_INCIDENTS_MAX)
    return lambda: _print_cluster_load(status, incidents)


def _print_cluster_load(status: Status, incidents: tuple[Incident, ...]) -> None:
    print_health_summary(status)
    print_lines("")
    nodes = [(status.id, status.name, status.role, status.version)]
    nodes += [
        (peer.id, peer.name, peer.role if peer.connected else "no response", peer.version) for peer in status.peers
    ]
    rows = [
        [name, role, *_format_metric_cells(status.metrics.get(node, {})), version]
        for node, name, role, version in sorted(nodes, key=lambda row: (len(row[1]), row[1]))
    ]
    print_table(
        OutputTable(
            ("NODE", "ROLE", *_METRIC_COLUMNS, "VERSION"), rows, tuple(_METRIC_COLUMNS), _OPTIONAL_METRIC_COLUMNS
        )
    )
    if incidents:
        print_lines("")
        print_cluster_incidents(incidents)


def _format_metric_cells(metrics: Mapping[str, float | None]) -> list[str]:
    values = [(metrics.get(name), formatter) for name, formatter in _METRIC_COLUMNS.values()]
    return ["-" if value is None else formatter(value) for value, formatter in values]


_DAY_S: Final = 86_400.0
_FOLLOW_LOOKBACK_S: Final = 600.0
"""How far back `events --follow` looks for delayed events, such as those of a node that was unreachable."""


@subcommand(
    app,
    "events",
    "rocinante events",
    "rocinante events --since 2h",
    "rocinante events --since 30d -o json",
    "rocinante events -f",
)
def show_events(
    ctx: typer.Context,
    since_s: Annotated[
        float,
        option(
            "--since DURATION", "Show events from this far back, such as 2h or 30d.", parser=parse_duration(min_s=1)
        ),
    ] = _DAY_S,
    limit: Annotated[int, limit_option("Maximum number of events to show (0 for no limit). The newest are kept.")] = 0,
    follow: Annotated[bool, option("--follow -f", "Stream new events until Ctrl-C.")] = False,
) -> None:
    """Show cluster events: problems with their start and end times, elections, restarts, membership changes and
    reloads.

    Each node stores the events of all nodes, including removed ones. With --follow, each new event is printed on one
    line.

    JSON output: `{events: [{at_ms, node_name, kind, level, subject, text, node}]}`, oldest first."""
    is_json = get_settings(ctx).is_json_or_yaml
    if follow:
        reject_csv()
    with get_settings(ctx).connect() as client, suppress(KeyboardInterrupt):
        seen_events: set[ClusterEvent] = set(client.cluster.events(within_s=_FOLLOW_LOOKBACK_S)) if follow else set()
        fetched = client.cluster.events(within_s=since_s, limit=limit) if is_json else ()
        seen_events.difference_update(fetched)
        incidents = () if is_json and follow else client.cluster.incidents(within_s=since_s, limit=limit)
        if is_json and not follow:
            events, incident_documents = map(event_to_json, fetched), map(dataclass_to_dict, incidents)
            print_json({"events": [*events], "incidents": [*incident_documents]})
        elif incidents or get_settings(ctx).is_csv:
            print_cluster_incidents(incidents)
        elif not follow:
            print_lines("no events in this period")
        while follow:
            for event in [candidate for candidate in fetched if candidate not in seen_events]:
                if is_json:
                    print_json(event_to_json(event), line=True)
                else:
                    print_lines(f"{_format_timestamp(event.at_ms)}  {event.node_name}  {event.text}")
            seen_events.update(fetched)
            time.sleep(REFRESH_INTERVAL_S)
            fetched = client.cluster.events(within_s=_FOLLOW_LOOKBACK_S)


@subcommand(app, "log", "rocinante log", "rocinante log -n 50 --committed", "rocinante log -c 127.0.0.1:35002 -o json")
def show_log(
    ctx: typer.Context,
    last: Annotated[int, limit_option("Maximum number of entries to show.", 1, LOG_LINES_MAX)] = 20,
    committed: Annotated[bool, option("--committed", "Show only committed entries.")] = False,
) -> None:
    """Show the last entries of a node's Raft log, oldest first.

    The log is read from the first node in --cluster that responds.

    JSON output: a list of `{index, term, kind, size_bytes, commands, committed}`."""
    cli_settings = get_settings(ctx)
    with cli_settings.connect() as client:
        node, _ = find_responding_node(client, cli_settings.endpoints)
        entries = client.admin.log(last, committed=committed, endpoint=node)
    columns: Columns = {
        "INDEX": "index",
        "TERM": "term",
        "KIND": "kind",
        "BYTES": "size_bytes",
        "STATE": lambda entry: "committed" if entry.committed else "appended",
        "COMMANDS": lambda entry: "; ".join(entry.commands),
    }
    print_result(ctx, [asdict(entry) for entry in entries], OutputTable.from_items(entries, columns))
