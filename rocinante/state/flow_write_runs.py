"""Applies consecutive small FLOW_PUT and FLOW_UPDATE commands of a log entry together, as a *run*.

A table write has a fixed cost of dozens of records, and load balancers and gateways send only a few per command. The C
extension therefore evaluates the commands without changing anything, and their records are written as one batch.

The outcomes, the row numbers and the tombstones are those of applying the commands one by one, because:

- no flow occurs twice in a run, so no command depends on an earlier one;
- all commands write to one existing store, which allocates rows in the order of the records;
- a run that could reach a table limit, or that has a timestamp to raise, is not applied as a run.

A run has one change event, which can be split into those of its commands. Without the extension there are no runs."""

from __future__ import annotations

from typing import Final, NamedTuple

from rocinante import limits, native
from rocinante.flows.batch import BatchInfo, BatchKind, peek_header
from rocinante.state.command import CommandKind, LogCommand
from rocinante.state.flow_causal_order import order_local_batch
from rocinante.tables.datacenter_links import LinkImportState
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flow_rows import ParsedFlowBatch
from rocinante.tables.flows import FlowTables

RUN_KINDS: Final = frozenset({int(CommandKind.FLOW_PUT), int(CommandKind.FLOW_UPDATE)})
_NOT_LINKED: Final = LinkImportState()
_BATCH_KINDS: Final = {int(kind): kind for kind in BatchKind}


class FlowWriteRun(NamedTuple):
    """The evaluated commands of a run. It is valid until the tables change."""

    outcomes: list[bytes]
    """The encoded outcome of each command."""
    origin: str
    batch: ParsedFlowBatch | None
    """The records that the commands write, if any."""
    ordered: ParsedFlowBatch | None
    """Those of them whose timestamps may have to be raised: none without links, and no renewals."""
    reassigned: bytes
    write_starts: bytes
    deadline_sources: bytes

    def can_write(self, tables: FlowTables) -> bool:
        """Returns whether `write` has the same effect as applying the commands one by one."""
        if self.batch is None:
            return True
        if tables.count() + self.batch.info.count > limits.FLOW_RECORDS_MAX:
            return False
        return self.ordered is None or order_local_batch(tables, self.origin, self.ordered) is self.ordered

    def write(self, tables: FlowTables) -> tuple[int, list[FlowChangeEvent]]:
        """Writes the records. Returns (number of records, change events)."""
        if self.batch is None:
            return 0, []
        tables.write(self.origin, self.batch, self.deadline_sources)
        change = FlowChangeEvent(
            FlowChangeKind.PUT,
            self.origin,
            self.batch.raw_batch,
            reassigned=self.reassigned,
            write_starts=self.write_starts,
        )
        return self.batch.info.count, [change]


def evaluate_run(
    tables: FlowTables, commands: list[LogCommand], first: int, stop: int, now_ms: int
) -> FlowWriteRun | None:
    """Evaluates the longest run at the start of `commands[first:stop]`. Returns None if there is none."""
    links = tables.links
    stores = []
    for origin, table in sorted(tables.tables.items()):
        link = links.imports.get(origin, _NOT_LINKED)
        for store in table.stores.values():
            stores.append((origin, store.lookup_arrays, link is not _NOT_LINKED, link.source_ms, link.local_ms))  # noqa: PERF401
    tracks_changes = tables.entry.change_index is not None
    result = native.compiled.evaluate_flow_writes(
        commands,
        first,
        stop,
        stores,
        now_ms,
        links.hold_ms,
        links.started_ms,
        bool(links.imports),
        tracks_changes,
        links.neutral_renewals,
    )
    if result is None:
        return None
    outcomes, origin, written, ordered, reassigned, write_starts, sources = result
    return FlowWriteRun(
        outcomes, origin, _wrap_valid_batch(written), _wrap_valid_batch(ordered), reassigned, write_starts, sources
    )


def _wrap_valid_batch(batch: bytes) -> ParsedFlowBatch | None:
    if not batch:
        return None
    kind, count = peek_header(batch)
    return ParsedFlowBatch(batch, BatchInfo(_BATCH_KINDS[kind], count), None, None)
