"""The `rocinante flow` commands, which read and modify the flow table."""

import time
from collections.abc import Iterator
from enum import StrEnum
from itertools import islice
from typing import Annotated, Any, Final

import typer

from rocinante.cli.common import (
    ClusterCliGroup,
    StaleOption,
    YesOption,
    confirm_action,
    get_settings,
    limit_option,
    print_result,
    print_watch_events,
    subcommand,
)
from rocinante.cli.constants import CLI_TOP_ROWS_MAX
from rocinante.cli.flow import format as views
from rocinante.cli.flow import options, update
from rocinante.cli.flow.delete import (
    delete_matching_flows,
    delete_specified_flows,
    report_cut_result,
    warn_about_unreached_datacenters,
)
from rocinante.cli.flow.input import build_record, write_flows_from_file, write_single_flow
from rocinante.cli.help import argument, option
from rocinante.cli.output import OutputTable, print_json
from rocinante.cli.param_types import duration_parser, parse_nonempty, resolve_service_port
from rocinante.errors import NotFound
from rocinante.flows.session import describe_flow
lazy from rocinante.cli.flow.top import FlowRateMonitor, show_top_flows_live, show_top_flows_once
lazy from rocinante.client import FlowChange, FlowEntry
lazy from rocinante.client.flow_messages import entry_to_json
lazy from rocinante.formats.log_position import LogPosition

app = typer.Typer(
    cls=ClusterCliGroup, help="Put, get, list, watch, rank and delete flows, and cut connections.", no_args_is_help=True
)

_TOP_DEFAULT_ROWS: Final = 20
"""Number of rows that `flow top` shows without a terminal, unless --limit is set."""


class FlowRankingMetric(StrEnum):
    """The metric by which `flow top` ranks flows."""

    BYTES = "bytes"
    PACKETS = "packets"


class FlowCountGrouping(StrEnum):
    """The field by which `flow count` groups flows."""

    BACKEND = "backend"
    SOURCE = "source"
    DESTINATION = "destination"


class FlowListOrder(StrEnum):
    """The sort order of `flow list`."""

    BYTES = "bytes"
    PACKETS = "packets"
    UPDATED = "updated"
    EXPIRES = "expires"


@subcommand(
    app,
    "put",
    "rocinante flow put tcp 192.0.2.1:41234 198.51.100.7:443 --backend 10.0.0.5:8443",
    "rocinante flow put --protocol tcp --source 192.0.2.1:41234 --destination 198.51.100.7:443 --state ESTABLISHED",
    "rocinante flow put tcp 192.0.2.1:41234 198.51.100.7:443 --backend 10.0.0.5:8443 --if-absent",
    "rocinante flow put tcp 192.0.2.1:41234 198.51.100.7:443 --backend 10.0.0.6:8443 --if-backend 10.0.0.5:8443",
    "rocinante flow put session web ann --backend 10.0.0.5:8443 --ttl 1h",
    "rocinante flow put --backend 10.0.0.5:8443 --ttl 1h - < flows.jsonl",
    "rocinante flow put --until applied:node2 flows.jsonl",
    "rocinante flow put --until applied:dc2 flows.jsonl",
    "rocinante -c 127.0.0.1:35001 flow list -o json --lines | rocinante -c 127.0.0.1:36001 flow put -",
    "conntrack -L | rocinante flow put -",
)
def put_flows(
    ctx: typer.Context,
    file: Annotated[
        list[str] | None,
        argument(
            "FILE | PROTOCOL SOURCE DESTINATION",
            "File with flows in JSON or conntrack -L format (- for standard input), or a single flow.",
        ),
    ] = None,
    protocol: options.ProtocolOption = None,
    source: options.SourceOption = None,
    destination: options.DestinationOption = None,
    zone: options.ZoneOption = None,
    state: options.StateOption = None,
    flag: options.FlagOption = None,
    backend: options.BackendOption = None,
    backend_name: options.BackendNameOption = None,
    reply_source: options.ReplySourceOption = None,
    reply_destination: options.ReplyDestinationOption = None,
    mark: options.MarkOption = None,
    ttl: options.TtlOption = None,
    forever: options.ForeverOption = False,
    if_absent: options.IfAbsentOption = False,
    if_backend: options.IfBackendOption = None,
    origin: options.OriginOption = "",
    until: options.UntilOption = "committed",
) -> None:
    """Write a single flow described by the options, or all flows in a file.

    FILE contains JSON, as printed by `flow list -o json`, or the output of `conntrack -L`. Each flow requires a
    protocol, source and destination. The options supply defaults for the other fields. A single flow can also be a
    quoted string: 'tcp 192.0.2.1:41234 > 198.51.100.7:443'.

    Flows are written in batches as the file is read. An invalid flow aborts the command, but the flows before it are
    written. If a flow appears more than once, the last record wins.

    Deadlines in the file are preserved, unless --ttl or --forever replaces them. IDs and origins in the file are
    ignored; use --origin instead.

    With --if-absent or --if-backend, the command prints the winning record, and the exit status is 4 if that is not the
    submitted one. If both are set, either condition is sufficient.

    FILE may also contain JSON Lines, and a null field counts as missing. Conditional writes are sent in batches of
    4,096 flows. The exit status is 1 if a flow has expired on arrival because the cluster time is ahead of this host's
    clock.

    JSON output: `{records, index}`, and `ended` if some flows had already expired. With a condition, the same as for
    `flow update`."""
    now_ms = int(time.time() * 1000)
    if file != ["session"] and (session := options.parse_session_arguments(file or (), zone)):
        file = [str(session._replace(zone=0))]
        zone = session.zone
    file = [word for text in file or () for word in (text.split() if " > " in text else [text]) if word != ">"]
    if len(file) == 3:
        protocol = file[0]
        source, destination = map(resolve_service_port, file[1:])
    elif len(file) > 1:
        raise typer.BadParameter("specify either one FILE or PROTOCOL SOURCE DESTINATION")
    fields = {"protocol": protocol, "source": source, "destination": destination, "zone": zone, "mark": mark}
    fields |= {"tcp_state": state, "backend": backend, "backend_name": backend_name}
    option_fields = options.collect_record_fields(
        now_ms, ttl, forever, (reply_source, reply_destination), flags=flag or None, **fields
    )
    if if_absent or if_backend is not None:
        conditions = {"if_absent": if_absent, "if_backend": if_backend, "origin": origin, "until": until}
        update.put_flows_conditionally(ctx, file[0] if len(file) == 1 else None, option_fields, ttl, **conditions)
    elif len(file) == 1:
        write_flows_from_file(ctx, file[0], option_fields, origin, until, now_ms)
    else:
        write_single_flow(ctx, build_record(option_fields, now_ms), origin, until)


subcommand(
    app,
    "update",
    "rocinante flow update tcp 192.0.2.1:41234 198.51.100.7:443 --state ESTABLISHED --mark 7",
    "rocinante flow update 00000406c0000201c6336407a11201bb --backend 10.0.0.6:8443 --if-backend 10.0.0.5:8443",
)(update.update_flows)
subcommand(app, "renew", "rocinante flow renew tcp 192.0.2.1:41234 198.51.100.7:443 --ttl 1h")(update.renew_flows)


@subcommand(
    app,
    "get",
    "rocinante flow get --protocol tcp --source 192.0.2.1:41234 --destination 198.51.100.7:443",
    "rocinante flow get 00000406c0000201c6336407a11201bb -o json",
)
def get_flows(
    ctx: typer.Context,
    ids: options.IdsArgument = None,
    protocol: options.ProtocolOption = None,
    source: options.SourceOption = None,
    destination: options.DestinationOption = None,
    zone: options.ZoneOption = None,
    stale: StaleOption = False,
) -> None:
    """Show flows by ID, one flow by its protocol and endpoints in either direction, or a session by its key.

    The exit status is 1 if any of the flows does not exist.

    JSON output: a list of flows as in the REST API."""
    requested = options.parse_flow_arguments(ids, protocol, source, destination, zone)
    with get_settings(ctx).connect() as client:
        entries = client.flows.get(requested, stale=stale)
    existing = [entry for entry in entries if entry is not None]
    if existing:
        _print_flows(ctx, iter(existing))
    missing = [name for name, entry in zip(requested, entries, strict=True) if entry is None]
    if missing:
        names = (name if isinstance(name, str) else describe_flow(name) for name in missing)
        raise NotFound(f"flow not found: {', '.join(names)}")


@subcommand(
    app,
    "list",
    "rocinante flow list 192.0.2.7",
    "rocinante flow list --state ESTABLISHED --port 443",
    "rocinante flow list --source 192.0.2.0/24 --destination 198.51.100.7:443 -o csv",
    "rocinante flow list --address 192.0.2.0/24 --ids -n 20",
    "rocinante flow list -o json --lines > flows.jsonl",
    "rocinante flow list --sort bytes -n 10",
    "rocinante flow list --count --backend 10.0.0.0/24",
    cls=options.FlowFilterCommand,
)
def list_flows(
    ctx: typer.Context,
    limit: Annotated[int, limit_option("Maximum number of flows to show (0 for no limit).")] = 0,
    ids: Annotated[bool, option("--ids", "Include flow IDs in the table.")] = False,
    lines: Annotated[
        bool, option("--lines", "Print one line of JSON per flow, suitable as input for `flow put`.")
    ] = False,
    sort: Annotated[
        FlowListOrder | None,
        option(
            "--sort ORDER",
            "Sort by bytes or packets (highest first), updated (newest first) or expires (soonest first).",
        ),
    ] = None,
    count: Annotated[bool, option("--count", "Show only the number of flows (see `flow count`).")] = False,
    stale: StaleOption = False,
) -> None:
    """List flows.

    A flow must match all specified filters. If a filter is repeated, any of its values may match. With --sort,
    a --limit of up to 10,000 is much faster on a large table, because the node then sorts the flows.

    JSON output: a list of flows as in the REST API, or `{flows}` with --count."""
    query = options.get_flow_query(ctx)
    with get_settings(ctx).connect() as client:
        if count:
            flows = query.count_flows(client, stale=stale)
            print_result(ctx, {"flows": flows}, str(flows))
        elif sort is not None:
            _print_flows(ctx, iter(query.list_sorted(client, sort.value, limit, stale=stale)), ids=ids, lines=lines)
        else:
            entries = query.iter_entries(client, stale=stale)
            _print_flows(ctx, islice(entries, limit) if limit else entries, ids=ids, lines=lines)


@subcommand(
    app,
    "count",
    "rocinante flow count",
    "rocinante flow count --by source -n 10",
    "rocinante flow count --port https --protocol tcp",
    "rocinante flow count --backend 10.0.0.0/24 -o json",
    cls=options.FlowFilterCommand,
)
def count_flows(
    ctx: typer.Context,
    by: Annotated[
        FlowCountGrouping, option("--by", "Group by backend, client address, or destination address and port.")
    ] = FlowCountGrouping.BACKEND,
    limit: Annotated[int, limit_option("Maximum number of rows to show (0 for no limit).")] = 0,
    stale: StaleOption = False,
) -> None:
    """Count flows by backend, source or destination, and by TCP state, largest count first.

    --by source and --by destination read all matching flows, which is slower on a large table. Beyond the 10,000
    largest combinations of backend and state, flows are counted under the backend name `(other)`.

    JSON output: `{flows, counts: [{flows, tcp_state, backend, backend_name}]}`. With --by, `counts` has `{source,
    flows}` or `{destination, flows}`."""
    query = options.get_flow_query(ctx)
    with get_settings(ctx).connect() as client:
        if by is FlowCountGrouping.BACKEND:
            document, table = views.format_backend_counts(query.count_by_backend(client, stale=stale), limit)
        else:
            document, table = views.count_by_endpoint(query.iter_entries(client, stale=stale), by.value, limit)
    print_result(ctx, document, table)


@subcommand(
    app,
    "watch",
    "rocinante flow watch --port 443",
    "rocinante flow watch --snapshot -o json",
    "rocinante flow watch --from-index 1200 -n 10",
    cls=options.FlowFilterCommand,
)
def watch_flows(
    ctx: typer.Context,
    from_index: Annotated[
        str, option("--from-index POSITION", "Start after the `position` of an earlier event, or after a log index.")
    ] = "0",
    snapshot: Annotated[bool, option("--snapshot", "Show the existing flows first.")] = False,
    count: Annotated[int, limit_option("Exit after this many events.")] = 0,
) -> None:
    """Watch flows and print changes until Ctrl-C.

    If the node fails, the watch resumes on another node without losing events. With -o json, each event is printed on
    one line.

    JSON output: `{type, index, position}`. PUT adds `origin` and `flows`; DELETE and EXPIRE add `origin` and `ids`.
    RESET and SYNCED enclose a snapshot. Unlike an index, a position is rejected by a cluster that has since been wiped
    or rolled back."""
    query = options.get_flow_query(ctx)
    index, history = LogPosition.parse("--from-index", from_index)
    timeout_s = get_settings(ctx).effective_timeout_s

    def to_json(change: FlowChange) -> dict[str, Any]:
        position = LogPosition(change.index, bytes.fromhex(changes.history))
        return views.watch_event_to_json(change) | {"position": str(position)}

    with (
        get_settings(ctx).connect() as client,
        client.flows.watch(
            query.selection, from_index=index, history=history.hex(), snapshot=snapshot, timeout_s=timeout_s
        ) as changes,
    ):
        print_watch_events(ctx, query.filter_changes(changes), to_json, views.format_watch_event_lines, count)


@subcommand(
    app,
    "top",
    "rocinante flow top",
    "rocinante flow top --sort packets --port 443",
    "rocinante flow top -o json -n 5 --interval 10",
    cls=options.FlowFilterCommand,
)
def show_top(
    ctx: typer.Context,
    sort: Annotated[
        FlowRankingMetric, option("--sort", "Rank by bytes or packets per second.")
    ] = FlowRankingMetric.BYTES,
    count: Annotated[
        int | None,
        limit_option("Maximum number of flows to show (default: as many as fit on the screen).", 1, CLI_TOP_ROWS_MAX),
    ] = None,
    interval: Annotated[
        float, option("--interval DURATION", "Refresh interval.", parser=duration_parser(min_s=0.1, max_s=3600))
    ] = 2.0,
) -> None:
    """Show a live view of the busiest flows until Ctrl-C, with bytes and packets per second summed over both
    directions.

    Rates are computed from two consecutive updates, so a flow appears after its second update. With -o json or without
    a terminal, the command watches for one interval and prints once.

    JSON output: a list, busiest first, with `bytes_per_second`, `packets_per_second` and the fields of `flow list`."""
    query = options.get_flow_query(ctx)
    with get_settings(ctx).connect() as client:
        rates = FlowRateMonitor(
            client, query, by_packets=sort is FlowRankingMetric.PACKETS, timeout_s=get_settings(ctx).effective_timeout_s
        )
        if not get_settings(ctx).is_live_output:
            show_top_flows_once(rates, count or _TOP_DEFAULT_ROWS, interval, json=get_settings(ctx).is_json_or_yaml)
        else:
            show_top_flows_live(rates, count, interval)


@subcommand(
    app,
    "del",
    "rocinante flow del --protocol tcp --source 192.0.2.1:41234 --destination 198.51.100.7:443",
    "rocinante flow del 00000406c0000201c6336407a11201bb",
    "rocinante flow del --address 192.0.2.0/24 --state TIME_WAIT",
    "rocinante flow del --backend 10.0.0.5 --origin '*'",
    "rocinante flow del --backend 10.0.0.5 --origin dc2",
    "rocinante flow del --all",
    cls=options.FlowTargetCommand,
)
def delete_flows(
    ctx: typer.Context,
    all_flows: Annotated[bool, option("--all", "Delete all flows owned by the origin.")] = False,
    origin: Annotated[
        str | None,
        option(
            "--origin DC",
            "Datacenter that owns the flows, or * for all (default: the local datacenter).",
            parser=parse_nonempty,
        ),
    ] = None,
    yes: YesOption = False,
) -> None:
    """Delete flows by ID, one flow by its protocol and endpoints, or all flows that match the filters (--address,
    --port, --protocol, --state, --backend, --service, --zone), or with --all, every flow.

    A flow specified by ID or endpoints is deleted in all linked datacenters, regardless of which one wrote it. Filters
    match only the local datacenter's flows, unless --origin names a linked datacenter.

    Prints the number of deleted flows. A missing flow is not an error. The exit status is 1 if matching flows of
    another origin were skipped, except with --all. With filters, the table is scanned incrementally, so flows that are
    written concurrently may remain.

    If the link to the datacenter in --origin is paused, only the local replica is dropped. `--origin '*'` adds the
    flows that were written to this cluster under another origin.

    JSON output: `{deleted, index}`, and `skipped` if flows of another origin remain."""
    flows = options.get_flows_or_query(ctx, all_flows=all_flows)
    with get_settings(ctx).connect() as client:
        if isinstance(flows, list):
            delete_specified_flows(ctx, client, flows, origin or "")
            return
        if all_flows:
            confirm_action(f"this deletes all flows of {origin or 'this datacenter'}", yes=yes)
        delete_matching_flows(ctx, client, flows, origin or "", all_flows=all_flows)


@subcommand(
    app,
    "cut",
    "rocinante flow cut --address 192.0.2.7",
    "rocinante flow cut --port 443 --backend 10.0.0.5",
    "rocinante flow cut --protocol tcp --source 192.0.2.1:41234 --destination 198.51.100.7:443",
    "rocinante flow cut --zone 7 --yes",
    cls=options.FlowTargetCommand,
)
def cut_connections(
    ctx: typer.Context,
    origin: options.OriginFilterOption = None,
    all_flows: Annotated[bool, option("--all", "Cut all connections, or all of those in --origin.")] = False,
    yes: YesOption = False,
) -> None:
    """Cut connections on all gateways, selected by ID, by tuple or by filters.

    Each gateway's agent deletes the connections from its kernel, and no gateway restores them. An unreachable gateway
    deletes them if it reconnects within a day. New connections are not blocked, so add a firewall rule first.

    The exit status is 1 if no gateway is connected. In that case the records are marked, but the connections are not
    closed.

    JSON output: `{cut, index, gateways}`, with the number of marked records and of the gateways and IPVS directors that
    are connected to this cluster."""
    flows = options.get_flows_or_query(ctx, all_flows=all_flows, origin=origin)
    with get_settings(ctx).connect() as client:
        if isinstance(flows, list):
            result = client.flows.cut(flows)
        else:
            query = flows
            target_text = "all connections" if all_flows and not origin else "the matching connections"
            confirm_action(
                f"this cuts {target_text} on all gateways",
                yes=yes,
                get_detail=lambda: f"{query.count_flows(client):,} in total",
            )
            result = client.flows.cut(
                query.iter_entries(client) if query.needs_client_filter else query.selection, everything=all_flows
            )
        if result.cut:
            warn_about_unreached_datacenters(client)
    report_cut_result(ctx, result)


def _print_flows(ctx: typer.Context, flows: Iterator[FlowEntry], *, ids: bool = False, lines: bool = False) -> None:
    if lines:
        for entry in flows:
            print_json(entry_to_json(entry), line=True)
        return
    now_ms = int(time.time() * 1000)
    columns = [*views.FLOW_COLUMNS, *(["ID"] if ids else [])]
    rows = (views.format_flow_row(entry, now_ms, ids=ids) for entry in flows)
    export = OutputTable(views.CSV_COLUMNS, map(views.format_csv_row, flows))
    table = OutputTable(
        columns,
        rows,
        right_aligned=views.FLOW_NUMERIC_COLUMNS,
        optional_columns=views.FLOW_OPTIONAL_COLUMNS,
        csv_table=export,
    )
    print_result(ctx, map(entry_to_json, flows), table)
