"""Implements conditional and partial writes for `rocinante flow put`, `flow update` and `flow renew`, and prints their
results."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any

import typer

from rocinante.cli.common import answer, settings
from rocinante.cli.flow import format as views
from rocinante.cli.flow import options
from rocinante.cli.flow.input import groups_of, opened, record_of, records_of
from rocinante.cli.help import argument
from rocinante.cli.output import Table, complain, ending_by_signal
from rocinante.cli.param_types import endpoint
from rocinante.client.flow_messages import entry_to_json, key_of
from rocinante.errors import EXIT_CONDITION, EXIT_FAILED, InvalidArgument
from rocinante.flows import FlowError, FlowTuple, format_endpoint, unpack_key
from rocinante.limits import FLOW_UPDATE_RECORDS_MAX

if TYPE_CHECKING:
    from rocinante.client import FlowOutcome

Flows = Annotated[
    list[str] | None,
    argument("ID... | PROTOCOL SOURCE DESTINATION", "Flow IDs in hex, or a single flow.", show_default=False),
]


def put_conditionally(
    ctx: typer.Context, file: str | None, given: dict[str, Any], ttl_s: float | None, **conditions: Any
) -> None:
    """Conditionally writes the flow in `option_fields`, or the flows in `file` with `option_fields` as defaults.
    `conditions` are passed to `flows.put`."""
    now_ms = int(time.time() * 1000)
    results: list[Sequence[FlowOutcome]] = []
    if file is None:
        record = record_of(given, now_ms)
        with settings(ctx).client() as client:
            results.append(client.flows.put([record], ttl=ttl_s, **conditions))
    else:
        with opened(file) as (source, name, _), settings(ctx).client() as client, ending_by_signal():
            try:
                for records in groups_of(records_of(source, name, given, now_ms), FLOW_UPDATE_RECORDS_MAX):
                    outcomes = client.flows.put(records, **conditions)
                    results.append(outcomes)
            except BaseException:
                if results:  # the caller needs the winning records of the flows processed so far
                    _show(ctx, results)
                    complain(f"aborted: the output covers only the first {sum(map(len, results)):,} flows")
                raise
    _report(ctx, results)


def update(
    ctx: typer.Context,
    flows: Flows = None,
    protocol: options.Protocol = None,
    source: options.Source = None,
    destination: options.Destination = None,
    zone: options.Zone = None,
    state: options.StateName = None,
    flag: options.Flag = None,
    backend: options.SentTo = None,
    backend_name: options.SentToName = None,
    reply_source: options.ReplySource = None,
    reply_destination: options.ReplyDestination = None,
    mark: options.Mark = None,
    ttl: options.NewTtl = None,
    forever: options.Forever = False,
    if_backend: options.IfBackend = None,
    until: options.Until = "committed",
) -> None:
    """Update the specified fields of existing flows and keep the others. --flag adds a flag.

    Prints each flow's record after the write. The exit status is 4 if a flow does not exist or its backend does not
    match --if-backend."""
    now_ms = int(time.time() * 1000)
    given = options.record_fields(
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
    if not given:
        raise typer.BadParameter("specify a field to update, such as --backend, --state, --mark or --ttl")
    tuples = _named_tuples(flows, protocol, source, destination, zone, needs_direction="reply" in given)
    records = [record_of(given | _tuple_fields(each), now_ms) for each in tuples]
    fields = [*(name for name in given if name != "flags"), *(f"flags.{name.lower()}" for name in flag or ())]
    with settings(ctx).client() as client:
        results = client.flows.update(records, fields=fields, if_backend=if_backend, ttl=ttl, until=until)
    _report(ctx, [list(results)])


def renew(
    ctx: typer.Context,
    ttl: options.NewTtl,
    flows: Flows = None,
    protocol: options.Protocol = None,
    source: options.Source = None,
    destination: options.Destination = None,
    zone: options.Zone = None,
    if_backend: options.IfBackend = None,
    until: options.Until = "committed",
) -> None:
    """Set the deadline of existing flows to the current cluster time plus --ttl.

    Prints each flow's record after the write. The exit status is 4 if a flow does not exist or its backend does not
    match --if-backend."""
    assert ttl is not None, "the option is required"
    tuples = _named_tuples(flows, protocol, source, destination, zone)
    with settings(ctx).client() as client:
        results = client.flows.renew(tuples, ttl, if_backend=if_backend, until=until)
    _report(ctx, [list(results)])


def _named_tuples(
    flows: list[str] | None,
    protocol: str | None,
    source: str | None,
    destination: str | None,
    zone: int | None,
    *,
    needs_direction: bool = False,
) -> list[FlowTuple]:
    """Parses the flows on the command line into tuples. An ID has no direction, so it is rejected if `needs_direction`
    is true."""
    tuples = []
    for flow in options.named_flows(flows, protocol, source, destination, zone):
        if isinstance(flow, FlowTuple):
            tuples.append(flow)
        elif " " in flow.strip():
            try:
                parsed = FlowTuple.from_text(" ".join(map(endpoint, flow.split())))
            except FlowError as error:
                raise InvalidArgument(error.field, error.problem) from None
            tuples.append(parsed if zone is None else parsed._replace(zone=zone))
        elif needs_direction:
            raise typer.BadParameter("--reply-source depends on the flow's direction: specify the flow by its endpoints instead of its ID")
        else:
            tuples.append(unpack_key(key_of(flow)))
    return tuples


def _tuple_fields(flow: FlowTuple) -> dict[str, Any]:
    return {
        "zone": flow.zone,
        "protocol": flow.protocol,
        "source": format_endpoint(flow.source, flow.source_port),
        "destination": format_endpoint(flow.destination, flow.destination_port),
    }


def _report(ctx: typer.Context, results: Sequence[Sequence[FlowOutcome]]) -> None:
    """Prints the live records of a write. Raises Exit unless every flow was written and is still live."""
    _show(ctx, results)
    total = failed = missing = expired = 0
    for outcome in chain.from_iterable(results):
        total += 1
        failed += not outcome.applied
        missing += not outcome.applied and outcome.entry is None
        expired += outcome.applied and outcome.entry is None
    if expired:
        complain(f"{expired:,} of {total:,} flows had already expired on arrival, according to the cluster time")
    if failed:
        reasons = [f"{failed - missing:,} failed the condition"] if failed > missing else []
        reasons += [f"{missing:,} not found"] if missing else []
        complain(f"{failed:,} of {total:,} flows not written: {', '.join(reasons)}")
    if failed or expired:
        raise typer.Exit(EXIT_CONDITION if failed else EXIT_FAILED)


def _show(ctx: typer.Context, results: Sequence[Sequence[FlowOutcome]]) -> None:
    outcomes = list(chain.from_iterable(results))
    live = [(outcome.applied, outcome.entry) for outcome in outcomes if outcome.entry is not None]
    now_ms = int(time.time() * 1000)
    table = Table(
        ["WRITTEN", *views.FLOW_COLUMNS],
        (["yes" if applied else "no", *views.flow_row(entry, now_ms)] for applied, entry in live),
        right=views.FLOW_NUMBERS,
        spare=[name for name in views.FLOW_SPARE if name != "BACKEND"],
        empty="no live records",
        export=Table(["applied", *views.CSV_COLUMNS], ([applied, *views.csv_row(entry)] for applied, entry in live)),
    )
    answer(ctx, _document(outcomes) if settings(ctx).json else None, table)


def _document(outcomes: Sequence[FlowOutcome]) -> dict[str, Any]:
    """Converts write outcomes to the JSON format of the REST API."""
    results = [
        {"applied": each.applied} | ({} if each.entry is None else {"flow": entry_to_json(each.entry)})
        for each in outcomes
    ]
    index = max((each.index for each in outcomes), default=0)
    return {"records": sum(each.applied for each in outcomes), "index": index, "results": results}
