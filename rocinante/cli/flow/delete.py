"""Implements `rocinante flow del` and `flow cut`, and reports flows that were skipped or could not be cut."""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import suppress
from itertools import islice
from shlex import quote
from typing import TYPE_CHECKING, Final

import typer

from rocinante.cli.common import answer, settings
from rocinante.cli.output import complain
from rocinante.errors import EXIT_FAILED, PermissionDenied
from rocinante.limits import FLOW_GET_KEYS_MAX

if TYPE_CHECKING:
    from rocinante.cli.flow.query import FlowQuery
    from rocinante.client import Client, CutFlowsResult, DeleteFlowsResult, DeleteProgress
    from rocinante.flows import FlowTuple

_ORIGIN_SAMPLE_FLOWS: Final = 1_000
"""Number of remaining flows to sample in order to find origins that are not linked datacenters."""


def delete_named(ctx: typer.Context, client: Client, flows: list[str | FlowTuple], origin: str) -> None:
    done = client.flows.delete(flows, origin=origin)
    skipped: Counter[str] = Counter()
    if done.deleted < len(flows):
        with suppress(PermissionDenied):  # the caller may have permission to write but not to read
            for at in range(0, len(flows), FLOW_GET_KEYS_MAX):
                remaining = client.flows.get(flows[at : at + FLOW_GET_KEYS_MAX])
                skipped.update(entry.origin for entry in remaining if entry is not None)
    _report_deleted(ctx, done, skipped, is_failure=True)


def delete_selected(ctx: typer.Context, client: Client, query: FlowQuery, origin: str, *, everything: bool) -> None:
    if query.is_local:
        # Without an explicit origin, deleting by key would also delete flows owned by linked datacenters.
        owner = origin or client.cluster.status().datacenter
        ids = [entry.id for entry in query.of_origin("" if owner == "*" else owner).entries(client)]
        done = client.flows.delete(ids, origin=owner)
    else:
        progress = None if settings(ctx).json else _progress
        done = client.flows.delete_where(query.selection, origin=origin, everything=everything, on_progress=progress)
    skipped: Counter[str] = Counter()
    if not origin:
        with suppress(PermissionDenied):
            skipped = _of_other_origins(client, query)
    # --all means all flows of one origin, so skipping other origins is not a failure.
    _report_deleted(ctx, done, skipped, is_failure=not everything)


def _of_other_origins(client: Client, query: FlowQuery) -> Counter[str]:
    """Counts the matching flows of each origin other than the local datacenter."""
    origins = {entry.origin for entry in islice(query.entries(client), _ORIGIN_SAMPLE_FLOWS)}
    if not origins:
        return Counter()
    origins |= {link.datacenter for link in client.links()}
    origins.discard(client.cluster.status().datacenter)
    return +Counter({origin: query.of_origin(origin).total(client) for origin in origins})


def _report_deleted(ctx: typer.Context, done: DeleteFlowsResult, skipped: Counter[str], *, is_failure: bool) -> None:
    document = {"deleted": done.deleted, "index": done.index} | ({"skipped": skipped.total()} if skipped else {})
    answer(ctx, document, f"deleted {done.deleted}")
    for origin, count in sorted(skipped.items()):
        flows, them = ("flow that belongs", "it") if count == 1 else ("flows that belong", "them")
        complain(f"skipped {count:,} {flows} to {origin}: use --origin {quote(origin)} to delete {them}")
    if skipped and is_failure:
        raise typer.Exit(EXIT_FAILED)


def _progress(done: DeleteProgress) -> None:
    """Prints the progress of a deletion, but only on a terminal and only if it takes more than one step."""
    if sys.stderr.isatty() and done.looked_at < done.places:
        print(f"deleted {done.deleted}, scanned {done.looked_at * 100 // done.places} % of the table", file=sys.stderr)


def report_cut(ctx: typer.Context, done: CutFlowsResult) -> None:
    """Prints the result of `flow cut`. Raises Exit if records were marked but no gateway is connected to close the
    connections."""
    document = {"cut": done.cut, "index": done.index, "gateways": done.gateways}
    if done.cut and done.gateways == 0:
        answer(ctx, document, f"{done.cut} {'record' if done.cut == 1 else 'records'} marked")
        complain("no gateway is connected to this cluster, so no connections were closed in this datacenter")
        raise typer.Exit(EXIT_FAILED)
    connected = f"; {done.gateways} {'gateway is' if done.gateways == 1 else 'gateways are'} connected"
    answer(ctx, document, f"cut {done.cut}{connected if done.cut and done.gateways else ''}")
