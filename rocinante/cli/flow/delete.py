"""Implements `rocinante flow del`, which deletes flow records, and `flow cut`, which terminates their connections on
the gateways. Reports flows that were skipped or could not be terminated."""

import sys
from collections import Counter
from contextlib import suppress
from itertools import islice
from shlex import quote
from typing import Final

import typer

from rocinante.cli.common import get_settings, print_result
from rocinante.cli.output import print_error
from rocinante.errors import EXIT_FAILED, PermissionDenied, RocinanteError
from rocinante.formats.datacenter_links import LinkState
from rocinante.limits import FLOW_GET_KEYS_MAX
lazy from rocinante.cli.flow.query import FlowQuery
lazy from rocinante.client import Client, CutFlowsResult, DeleteFlowsResult, DeleteProgress
lazy from rocinante.flows import FlowTuple

_ORIGIN_SAMPLE_FLOWS: Final = 1_000
"""Number of remaining flows to sample in order to find origins that are not linked datacenters."""


def delete_specified_flows(ctx: typer.Context, client: Client, flows: list[str | FlowTuple], origin: str) -> None:
    result = client.flows.delete(flows, origin=origin)
    skipped: Counter[str] = Counter()
    if result.deleted < len(flows):
        with suppress(PermissionDenied):  # the caller may have permission to write but not to read
            for offset in range(0, len(flows), FLOW_GET_KEYS_MAX):
                remaining = client.flows.get(flows[offset : offset + FLOW_GET_KEYS_MAX])
                skipped.update(entry.origin for entry in remaining if entry is not None)
    _report_deleted_flows(ctx, result, skipped, is_failure=True)


def delete_matching_flows(
    ctx: typer.Context, client: Client, query: FlowQuery, origin: str, *, all_flows: bool
) -> None:
    if query.needs_client_filter:
        # Without an explicit origin, deleting by key would also delete flows owned by linked datacenters.
        owner = origin or client.cluster.status().datacenter
        ids = [entry.id for entry in query.with_origin("" if owner == "*" else owner).iter_entries(client)]
        result = client.flows.delete(ids, origin=owner)
    else:
        progress = None if get_settings(ctx).is_json_or_yaml else _print_delete_progress
        result = client.flows.delete_where(query.selection, origin=origin, everything=all_flows, on_progress=progress)
    skipped: Counter[str] = Counter()
    if not origin:
        with suppress(PermissionDenied):
            skipped = _count_remote_flows(client, query)
    # --all means all flows of one origin, so skipping other origins is not a failure.
    _report_deleted_flows(ctx, result, skipped, is_failure=not all_flows)


def _count_remote_flows(client: Client, query: FlowQuery) -> Counter[str]:
    """Counts the matching flows that were replicated from other datacenters, grouped by the datacenter that owns
    them."""
    origins = {entry.origin for entry in islice(query.iter_entries(client), _ORIGIN_SAMPLE_FLOWS)}
    if not origins:
        return Counter()
    origins |= {link.datacenter for link in client.links()}
    origins.discard(client.cluster.status().datacenter)
    return +Counter({origin: query.with_origin(origin).count_flows(client) for origin in origins})


def _report_deleted_flows(
    ctx: typer.Context, result: DeleteFlowsResult, skipped: Counter[str], *, is_failure: bool
) -> None:
    document = {"deleted": result.deleted, "index": result.index} | ({"skipped": skipped.total()} if skipped else {})
    print_result(ctx, document, f"deleted {result.deleted}")
    for origin, count in sorted(skipped.items()):
        flows, pronoun = ("flow that belongs", "it") if count == 1 else ("flows that belong", "them")
        print_error(f"skipped {count:,} {flows} to {origin}: use --origin {quote(origin)} to delete {pronoun}")
    if skipped and is_failure:
        raise typer.Exit(EXIT_FAILED)


def _print_delete_progress(progress: DeleteProgress) -> None:
    """Prints the progress of a deletion, but only on a terminal and only if it takes more than one step."""
    if sys.stderr.isatty() and progress.scanned < progress.places:
        print(
            f"deleted {progress.deleted}, scanned {progress.scanned * 100 // progress.places} % of the table",
            file=sys.stderr,
        )


def report_cut_result(ctx: typer.Context, result: CutFlowsResult) -> None:
    """Prints the result of `flow cut`, which terminates connections. Raises Exit if flows were marked for termination
    but no gateway is connected to close them."""
    document = {"cut": result.cut, "index": result.index, "gateways": result.gateways}
    if result.cut and result.gateways == 0:
        print_result(ctx, document, f"{result.cut} {'record' if result.cut == 1 else 'records'} marked")
        print_error("no gateway is connected to this cluster, so no connections were closed in this datacenter")
        raise typer.Exit(EXIT_FAILED)
    connected = f"; {result.gateways} {'gateway is' if result.gateways == 1 else 'gateways are'} connected"
    print_result(ctx, document, f"cut {result.cut}{connected if result.cut and result.gateways else ''}")


def warn_about_unreached_datacenters(client: Client) -> None:
    """Warns about each datacenter that does not receive a cut now, because a later write there would undo it."""
    stopped_states = (LinkState.DOWN, LinkState.PAUSED, LinkState.REFUSED)
    with suppress(RocinanteError):  # the cut itself has succeeded
        for link in client.links():
            is_unknown = link.out_state is LinkState.STARTING
            if link.out_state in stopped_states or (is_unknown and link.state in (LinkState.DOWN, LinkState.REFUSED)):
                print_error(
                    f"the link to {link.datacenter} is not live, so its gateways can undo the cut: "
                    "repeat the command there, or when the link is live"
                )
