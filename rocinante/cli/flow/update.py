"""Implements conditional and partial writes for `rocinante flow put`, `flow update` and `flow renew`, and prints their
results."""

import time
from collections.abc import Sequence
from itertools import chain
from typing import Annotated, Any

import typer

from rocinante.cli.common import get_settings, print_result
from rocinante.cli.flow import format as views
from rocinante.cli.flow import options
from rocinante.cli.flow.input import batch_records, build_record, open_input, read_records
from rocinante.cli.help import argument
from rocinante.cli.output import OutputTable, exit_on_sigterm, print_error
from rocinante.cli.param_types import resolve_service_port
from rocinante.client.flow_messages import entry_to_json, pack_flow_key
from rocinante.errors import EXIT_CONDITION, EXIT_FAILED, InvalidArgument
from rocinante.flows import FlowError, FlowTuple, format_endpoint, unpack_key
from rocinante.limits import FLOW_UPDATE_RECORDS_MAX
lazy from rocinante.client import FlowOutcome

FlowsArgument = Annotated[
    list[str] | None,
    argument("ID... | PROTOCOL SOURCE DESTINATION", "Flow IDs in hex, or a single flow.", show_default=False),
]


def put_flows_conditionally(
    ctx: typer.Context, file: str | None, option_fields: dict[str, Any], ttl_s: float | None, **conditions: Any
) -> None:
    """Conditionally writes the flow in `option_fields`, or the flows in `file` with `option_fields` as defaults.
    `conditions` are passed to `flows.put`."""
    now_ms = int(time.time() * 1000)
    results: list[Sequence[FlowOutcome]] = []
    if file is None:
        record = build_record(option_fields, now_ms)
        with get_settings(ctx).connect() as client:
            results.append(client.flows.put([record], ttl=ttl_s, **conditions))
    else:
        with open_input(file) as (source, name, _), get_settings(ctx).connect() as client, exit_on_sigterm():
            try:
                for records in batch_records(
                    read_records(source, name, option_fields, now_ms), FLOW_UPDATE_RECORDS_MAX
                ):
                    outcomes = client.flows.put(records, **conditions)
                    results.append(outcomes)
            except BaseException:
                if results:  # the caller needs the winning records of the flows processed so far
                    _print_write_outcomes(ctx, results)
                    print_error(f"aborted: the output covers only the first {sum(map(len, results)):,} flows")
                raise
    _report_write_outcomes(ctx, results)


def update_flows(
    ctx: typer.Context,
    flows: FlowsArgument = None,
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
    ttl: options.NewTtlOption = None,
    forever: options.ForeverOption = False,
    if_backend: options.IfBackendOption = None,
    until: options.UntilOption = "committed",
) -> None:
    """Update the specified fields of existing flows and keep the others. --flag adds a flag.

    Prints each flow's record after the write. The exit status is 4 if a flow does not exist or its backend does not
    match --if-backend.

    JSON output: `{records, index, results: [{applied, flow}]}` in input order, without `flow` if there is no live
    record."""
    now_ms = int(time.time() * 1000)
    option_fields = options.collect_record_fields(
        now_ms,
        ttl,
        forever,
        (reply_source, reply_destination),
        tcp_state=state,
        flags=flag or None,
        backend=backend,
        backend_name=backend_name,
        mark=mark,
    )
    if not option_fields:
        raise typer.BadParameter("specify a field to update, such as --backend, --state, --mark or --ttl")
    tuples = _parse_tuples(flows, protocol, source, destination, zone, needs_direction="reply" in option_fields)
    records = [build_record(option_fields | _tuple_to_fields(flow_tuple), now_ms) for flow_tuple in tuples]
    fields = [*(name for name in option_fields if name != "flags"), *(f"flags.{name.lower()}" for name in flag or ())]
    with get_settings(ctx).connect() as client:
        results = client.flows.update(records, fields=fields, if_backend=if_backend, ttl=ttl, until=until)
    _report_write_outcomes(ctx, [list(results)])


def renew_flows(
    ctx: typer.Context,
    ttl: options.NewTtlOption,
    flows: FlowsArgument = None,
    protocol: options.ProtocolOption = None,
    source: options.SourceOption = None,
    destination: options.DestinationOption = None,
    zone: options.ZoneOption = None,
    if_backend: options.IfBackendOption = None,
    until: options.UntilOption = "committed",
) -> None:
    """Set the deadline of existing flows to the current cluster time plus --ttl.

    Prints each flow's record after the write. The exit status is 4 if a flow does not exist or its backend does not
    match --if-backend.

    JSON output: `{records, index, results: [{applied, flow}]}` in input order, without `flow` if there is no live
    record."""
    assert ttl is not None, "the option is required"
    tuples = _parse_tuples(flows, protocol, source, destination, zone)
    with get_settings(ctx).connect() as client:
        results = client.flows.renew(tuples, ttl, if_backend=if_backend, until=until)
    _report_write_outcomes(ctx, [list(results)])


def _parse_tuples(
    flows: list[str] | None,
    protocol: str | None,
    source: str | None,
    destination: str | None,
    zone: int | None,
    *,
    needs_direction: bool = False,
) -> list[FlowTuple]:
    """Parses the flows on the command line into flow tuples. A flow ID does not distinguish source from destination, so
    it is rejected if `needs_direction` is true."""
    tuples = []
    for flow in options.parse_flow_arguments(flows, protocol, source, destination, zone):
        if isinstance(flow, FlowTuple):
            tuples.append(flow)
        elif " " in flow.strip():
            try:
                parsed = FlowTuple.from_text(" ".join(map(resolve_service_port, flow.split())))
            except FlowError as error:
                raise InvalidArgument(error.field, error.problem) from None
            tuples.append(parsed if zone is None else parsed._replace(zone=zone))
        elif needs_direction:
            raise typer.BadParameter(
                "--reply-source depends on the flow's direction: specify the flow by its endpoints instead of its ID"
            )
        else:
            tuples.append(unpack_key(pack_flow_key(flow)))
    return tuples


def _tuple_to_fields(flow: FlowTuple) -> dict[str, Any]:
    return {
        "zone": flow.zone,
        "protocol": flow.protocol,
        "source": format_endpoint(flow.source, flow.source_port),
        "destination": format_endpoint(flow.destination, flow.destination_port),
    }


def _report_write_outcomes(ctx: typer.Context, results: Sequence[Sequence[FlowOutcome]]) -> None:
    """Prints the unexpired flow records that result from a write. Raises Exit if any flow was not written or has
    already expired."""
    _print_write_outcomes(ctx, results)
    total = failed = missing = expired = 0
    for outcome in chain.from_iterable(results):
        total += 1
        failed += not outcome.applied
        missing += not outcome.applied and outcome.entry is None
        expired += outcome.applied and outcome.entry is None
    if expired:
        print_error(f"{expired:,} of {total:,} flows had already expired on arrival, according to the cluster time")
    if failed:
        reasons = [f"{failed - missing:,} failed the condition"] if failed > missing else []
        reasons += [f"{missing:,} not found"] if missing else []
        print_error(f"{failed:,} of {total:,} flows not written: {', '.join(reasons)}")
    if failed or expired:
        raise typer.Exit(EXIT_CONDITION if failed else EXIT_FAILED)


def _print_write_outcomes(ctx: typer.Context, results: Sequence[Sequence[FlowOutcome]]) -> None:
    outcomes = list(chain.from_iterable(results))
    live = [(outcome.applied, outcome.entry) for outcome in outcomes if outcome.entry is not None]
    now_ms = int(time.time() * 1000)
    table = OutputTable(
        ["WRITTEN", *views.FLOW_COLUMNS],
        (["yes" if applied else "no", *views.format_flow_row(entry, now_ms)] for applied, entry in live),
        right_aligned=views.FLOW_NUMERIC_COLUMNS,
        optional_columns=[name for name in views.FLOW_OPTIONAL_COLUMNS if name != "BACKEND"],
        empty_message="no live records",
        csv_table=OutputTable(
            ["applied", *views.CSV_COLUMNS], ([applied, *views.format_csv_row(entry)] for applied, entry in live)
        ),
    )
    print_result(ctx, _outcomes_to_json(outcomes) if get_settings(ctx).is_json_or_yaml else None, table)


def _outcomes_to_json(outcomes: Sequence[FlowOutcome]) -> dict[str, Any]:
    """Converts write outcomes to the JSON format of the REST API."""
    results = [
        {"applied": outcome.applied} | ({} if outcome.entry is None else {"flow": entry_to_json(outcome.entry)})
        for outcome in outcomes
    ]
    index = max((outcome.index for outcome in outcomes), default=0)
    return {"records": sum(outcome.applied for outcome in outcomes), "index": index, "results": results}
