"""The monitoring commands: `rocinante status`, `top`, `events` and `log`.

`status` shows the status of every node, and falls back to a peer's view for a node that does not respond. `top` shows
the load of each node, using the same metrics as the web UI. The nodes evaluate cluster health, and the CLI only
displays the result. JSON output uses the field names of the REST API."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from rocinante.cli.common import AUTHORITY, Settings, answer, limit_option, settings, verb
from rocinante.cli.diagnostics import first_answer
from rocinante.cli.help import option
from rocinante.cli.output import (
    INTERVAL_S,
    Columns,
    Table,
    again_and_again,
    amount,
    complain,
    duration,
    refuse_csv,
    say,
    say_json,
    show,
)
from rocinante.cli.param_types import duration as parse_duration
from rocinante.errors import EXIT_FAILED, EXIT_UNAVAILABLE, RocinanteError
from rocinante.formats.dataclass_convert import values_of
from rocinante.formats.health import Level, event_to_json
from rocinante.identity import format_id
from rocinante.limits import CLIENT_TRY_TIMEOUT_S, LOG_LINES_MAX

if TYPE_CHECKING:
    from rocinante.client import Client, PeerStatus, Status
    from rocinante.formats.health import Concern, Event, Incident


app = typer.Typer()

_ASKED_AT_ONCE_MAX = 16
_COLUMNS = (
    "NODE ENDPOINT ROLE TERM COMMIT APPLIED LAG KEYS FLOWS STORAGE VERSION UP".split()  # noqa: SIM905  # mirrors the printed header
)
_NUMBERS = ("TERM", "COMMIT", "APPLIED", "LAG", "KEYS", "FLOWS")


@verb(
    app,
    "status",
    "rocinante status",
    "rocinante status --watch",
    "rocinante status --check || echo 'look at the cluster'",
    "rocinante status --config /etc/rocinante/rocinante.yaml",
    "rocinante status -o json -c 127.0.0.1:35001",
)
def status(
    ctx: typer.Context,
    watch: Annotated[bool, option("--watch -w", "Refresh the status until Ctrl-C.")] = False,
    interval_s: Annotated[
        float,
        option("--interval DURATION", "Refresh interval for --watch.", parser=parse_duration(least_s=0.1)),
    ] = INTERVAL_S,
    check: Annotated[
        bool, option("--check", "Show only problems, and exit with status 1 if there are any. Intended for scripts.")
    ] = False,
) -> None:
    """Show problems with nodes, links and agents, each with a suggested fix, followed by the status of each node.

    The exit status is 3 if no leader is known or no node responds."""
    options = settings(ctx)
    with options.client() as client:
        if watch:
            again_and_again(
                lambda: partial(_tell, *_look(client, options), as_json=options.json, is_one_of_many=True),
                interval_s,
                for_programs=options.json,
            )
            return
        seen, nodes = _look(client, options)
    best = _best(seen, nodes)
    is_well = best.headline is not None and best.headline.level is Level.GOOD
    if check and not options.json:
        if not is_well:
            say_headline(best)
    else:
        _tell(seen, nodes, as_json=options.json)
    if not (seen.leader or any(node is not None and node.leader for node in nodes.values())):
        complain(
            f"no leader is known to {seen.name}: a majority of the {len(nodes)} nodes must be running and able to reach each other"
        )
        raise typer.Exit(EXIT_UNAVAILABLE)
    if check and not is_well:
        raise typer.Exit(EXIT_FAILED)


def _look(client: Client, options: Settings) -> tuple[Status, dict[str, Status | None]]:
    _, seen = first_answer(client, options.endpoints())
    return seen, _ask_all(client, seen)


def _tell(seen: Status, nodes: dict[str, Status | None], *, as_json: bool, is_one_of_many: bool = False) -> None:
    if as_json:
        say_json(_as_json(seen, nodes), line=is_one_of_many)
    else:
        _print(seen, nodes)


def _ask_all(client: Client, seen: Status) -> dict[str, Status | None]:
    """Queries all members concurrently. Returns each member's status by endpoint, or None if it did not respond."""

    def ask(endpoint: str) -> Status | None:
        try:
            return client.cluster.status(endpoint, timeout_s=CLIENT_TRY_TIMEOUT_S / 2)
        except RocinanteError:
            return None

    endpoints = [peer.endpoint for peer in seen.peers]
    with ThreadPoolExecutor(_ASKED_AT_ONCE_MAX, thread_name_prefix="status") as pool:
        answers = dict(zip(endpoints, pool.map(ask, endpoints), strict=True))
    return dict(sorted({seen.endpoint: seen, **answers}.items(), key=lambda item: _name(item[0], seen)))


def _name(endpoint: str, seen: Status) -> tuple[int, str]:
    name = seen.name if endpoint == seen.endpoint else next(p.name for p in seen.peers if p.endpoint == endpoint)
    return len(name), name


def _as_json(seen: Status, nodes: dict[str, Status | None]) -> dict[str, Any]:
    peers = {peer.endpoint: peer for peer in seen.peers}
    return {
        "cluster": seen.cluster,
        "datacenter": seen.datacenter,
        "leader": status_json(seen)["leader"],
        "leader_endpoint": seen.leader_endpoint or None,
        "term": seen.term,
        "asked": seen.endpoint,
        "headline": headline_json(_best(seen, nodes)),
        "nodes": [
            status_json(own) | {"answered": True}
            if own is not None
            else peer_json(peers[endpoint]) | {"answered": False}
            for endpoint, own in nodes.items()
        ],
    }


def _print(seen: Status, nodes: dict[str, Status | None]) -> None:
    answered = sum(own is not None for own in nodes.values())
    leader = next((n.name for n in nodes.values() if n is not None and n.id == seen.leader), seen.leader_endpoint)
    leads = f"leader {leader}, term {seen.term}" if seen.leader else "no leader"
    say(f"Cluster {seen.cluster} in {seen.datacenter}: {leads}, {answered} of {len(nodes)} nodes responded")
    say_headline(_best(seen, nodes))
    for own in nodes.values():
        if own is not None and own.headline is None:  # older versions report no health summary to include these alarms
            for alarm in own.alarms:
                say(f"ALARM {own.name}: {alarm}")
    say("")
    peers = {peer.endpoint: peer for peer in seen.peers}
    head = max(own.commit for own in nodes.values() if own is not None)
    rows = [_own_row(own, head) if own is not None else _silent_row(peers[endpoint]) for endpoint, own in nodes.items()]
    show(Table(_COLUMNS, rows, _NUMBERS, ("VERSION", "STORAGE", "UP", "KEYS", "FLOWS")))


def _best(seen: Status, nodes: dict[str, Status | None]) -> Status:
    """Returns the status with the most complete health summary. That is the leader's, because it knows the most about
    the other nodes, or else that of the first node that responded."""
    return next((own for own in nodes.values() if own is not None and own.id == own.leader), seen)


def _own_row(own: Status, head: int) -> list[Any]:
    role = f"not ready: {own.not_ready_reason}" if own.role == "not_ready" else own.role
    lag = max(0, head - own.applied)
    counters = [own.term, own.commit, own.applied, lag, own.keys, own.flows]
    return [own.name, own.endpoint, role, *counters, own.storage, own.version, duration(own.uptime_ms)]


def _silent_row(peer: PeerStatus) -> list[Any]:
    heard = "seen by peer" if peer.connected else "no response"
    role = f"{heard}, last contact {duration(peer.heard_ms)} ago" if peer.heard_ms >= 0 else "no response"
    known = [peer.name, peer.endpoint, role, peer.term, peer.commit, peer.applied, peer.lag]
    return known + ["-"] * (len(_COLUMNS) - len(known))


def status_json(status: Status) -> dict[str, Any]:
    """Converts a node's status to the JSON format of GET /v1/status, without the node-internal fields (log_bytes,
    snapshot_index)."""
    value = asdict(status)
    value["id"] = format_id(status.id)
    value["leader"] = format_id(status.leader) if status.leader else None
    value["leader_endpoint"] = status.leader_endpoint or None
    value["cluster_id"] = format_id(status.cluster_id)
    value["ready"] = status.role != "not_ready"
    value["peers"] = [peer_json(peer) for peer in status.peers]
    value["figures"] = figures_json(status)
    return value


def figures_json(status: Status) -> dict[str, Any]:
    """Returns the metrics of each node, keyed by node ID in hex."""
    return {format_id(node): dict(values) for node, values in status.figures.items()}


def peer_json(peer: PeerStatus) -> dict[str, Any]:
    return asdict(peer) | {"id": format_id(peer.id)}


def say_headline(status: Status) -> None:
    """Prints the cluster's health summary, followed by its alerts, most severe first, each with a suggested fix."""
    headline = status.headline
    if headline is None:
        say(f"Health unknown: {status.name} runs version {status.version}, which does not report it.")
        return
    say(headline.text)
    docs = f"{'https' if os.environ.get(AUTHORITY) else 'http'}://{status.endpoint}/docs/operations.md"
    now_ms = status.now_ms or int(time.time() * 1000)
    for concern in headline.concerns:
        say(f"ALARM {concern.subject}: {concern.text}{_since(concern, now_ms)}")
        runbook = f" ({docs}#{concern.runbook})" if concern.runbook else ""
        if concern.advice:
            say(f"      {concern.advice}{runbook}")
        if concern.command:
            say(f"      $ {concern.command}")


def _since(concern: Concern, now_ms: int) -> str:
    return f", for {duration(max(0, now_ms - concern.since_ms))}" if concern.since_ms else ""


def say_incidents(incidents: Iterable[Incident]) -> None:
    rows = [
        [_moment(each.from_ms), _end(each), each.times if each.times > 1 else "", each.level, each.text]
        for each in incidents
    ]
    columns = (f"TIME ({time.strftime('%Z')})", "UNTIL", "TIMES", "LEVEL", "WHAT HAPPENED")
    show(Table(columns, rows, ("TIMES",), ("LEVEL",)))


def _end(incident: Incident) -> str:
    """Formats the end time of an incident: "now" if it is ongoing, or "" for an instantaneous event."""
    if not incident.to_ms:
        return "now"
    return "" if incident.from_ms == incident.to_ms else _moment(incident.to_ms)


def _moment(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000)) if at_ms else "-"


def headline_json(status: Status) -> dict[str, Any] | None:
    return None if status.headline is None else values_of(status.headline)


_LATEST: Final = 5


def _ms(value: float) -> str:
    return f"{value:.3g} ms"


def _size(value: float) -> str:
    return amount(value, 1024, ("", " KiB", " MiB", " GiB", " TiB"))


_FIGURES: Final[dict[str, tuple[str, Callable[[float], str]]]] = {
    "CPU": ("processor", lambda value: f"{100 * value:.0f} %"),
    "MEMORY": ("memory_bytes", _size),
    "DISK FREE": ("disk_free_bytes", _size),
    "KEYS/S": ("keys_per_second", amount),
    "FLOWS/S": ("flows_per_second", amount),
    "WRITE": ("commit_ms", _ms),
    "P99": ("commit_p99_ms", _ms),
    "SYNC": ("sync_ms", _ms),
    "BEHIND": ("lag_entries", lambda value: f"{value:.0f}"),
    "UP": ("uptime_ms", lambda value: duration(int(value))),
}
_SPARE_FIGURES: Final = ("VERSION", "UP", "SYNC", "P99", "DISK FREE")


@verb(app, "top", "rocinante top", "rocinante top --interval 5s", "rocinante top -o json")
def top(
    ctx: typer.Context,
    interval_s: Annotated[
        float, option("--interval DURATION", "Refresh interval.", parser=parse_duration(least_s=0.1))
    ] = INTERVAL_S,
) -> None:
    """Show a live view of the load on all nodes until Ctrl-C. With -o json or without a terminal, print once."""
    options = settings(ctx)
    with options.client() as client:
        if options.json:
            status = client.cluster.status()
            say_json({"headline": headline_json(status), "figures": figures_json(status)})
        elif options.csv:
            _show_load(client.cluster.status(), ())
        elif sys.stdout.isatty():
            again_and_again(lambda: _look_at_load(client), interval_s)
        else:
            _look_at_load(client)()


def _look_at_load(client: Client) -> Callable[[], None]:
    status = client.cluster.status()
    try:
        incidents = client.cluster.incidents(limit=_LATEST)
    except RocinanteError:  # version 0.2.0 nodes do not store events
        incidents = ()
    return lambda: _show_load(status, incidents)


def _show_load(status: Status, incidents: tuple[Incident, ...]) -> None:
    say_headline(status)
    say("")
    nodes = [(status.id, status.name, status.role, status.version)]
    nodes += [(peer.id, peer.name, peer.role if peer.connected else "no response", peer.version) for peer in status.peers]
    rows = [
        [name, role, *_cells(status.figures.get(node, {})), version]
        for node, name, role, version in sorted(nodes, key=lambda each: (len(each[1]), each[1]))
    ]
    show(Table(("NODE", "ROLE", *_FIGURES, "VERSION"), rows, tuple(_FIGURES), _SPARE_FIGURES))
    if incidents:
        say("")
        say_incidents(incidents)


def _cells(figures: Mapping[str, float | None]) -> list[str]:
    found = [(figures.get(name), show) for name, show in _FIGURES.values()]
    return ["-" if value is None else show(value) for value, show in found]


_DAY_S: Final = 86_400.0
_FOLLOWED_S: Final = 600.0
"""How far back `events --follow` looks for delayed events, such as those of a node that was unreachable."""


@verb(
    app,
    "events",
    "rocinante events",
    "rocinante events --since 2h",
    "rocinante events --since 30d -o json",
    "rocinante events -f",
)
def events(
    ctx: typer.Context,
    since_s: Annotated[
        float, option("--since DURATION", "Show events from this far back, such as 2h or 30d.", parser=parse_duration(least_s=1))
    ] = _DAY_S,
    limit: Annotated[int, limit_option("Maximum number of events to show. The newest are kept.", least=1)] = 1_000,
    follow: Annotated[bool, option("--follow -f", "Stream new events until Ctrl-C.")] = False,
) -> None:
    """Show cluster events: problems with their start and end times, elections, restarts, membership changes and
    reloads.

    Each node stores the events of all nodes, including removed ones. With --follow, each new event is printed on one
    line."""
    is_json = settings(ctx).json
    if follow:
        refuse_csv()
    with settings(ctx).client() as client, suppress(KeyboardInterrupt):
        known: set[Event] = set(client.cluster.events(within_s=_FOLLOWED_S)) if follow else set()
        found = client.cluster.events(within_s=since_s, limit=limit) if is_json else ()
        known.difference_update(found)
        incidents = () if is_json and follow else client.cluster.incidents(within_s=since_s, limit=limit)
        if is_json and not follow:
            events, joined = map(event_to_json, found), map(values_of, incidents)
            say_json({"events": [*events], "incidents": [*joined]})
        elif incidents or settings(ctx).csv:
            say_incidents(incidents)
        elif not follow:
            say("no events in this period")
        while follow:
            for event in [each for each in found if each not in known]:
                if is_json:
                    say_json(event_to_json(event), line=True)
                else:
                    say(f"{_moment(event.at_ms)}  {event.node_name}  {event.text}")
            known.update(found)
            time.sleep(INTERVAL_S)
            found = client.cluster.events(within_s=_FOLLOWED_S)


@verb(app, "log", "rocinante log", "rocinante log -n 50 --committed", "rocinante log -c 127.0.0.1:35002 -o json")
def log(
    ctx: typer.Context,
    last: Annotated[int, limit_option("Maximum number of entries to show.", "--last", 1, LOG_LINES_MAX)] = 20,
    committed: Annotated[bool, option("--committed", "Show only committed entries.")] = False,
) -> None:
    """Show the last entries of a node's Raft log, oldest first.

    The log is read from the first node in --cluster that responds."""
    options = settings(ctx)
    with options.client() as client:
        node, _ = first_answer(client, options.endpoints())
        entries = client.admin.log(last, committed=committed, endpoint=node)
    columns: Columns = {
        "INDEX": "index",
        "TERM": "term",
        "KIND": "kind",
        "BYTES": "size_bytes",
        "STATE": lambda entry: "committed" if entry.committed else "appended",
        "COMMANDS": lambda entry: "; ".join(entry.commands),
    }
    answer(ctx, [asdict(entry) for entry in entries], Table.of(entries, columns))
