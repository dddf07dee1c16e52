"""Helpers that create state machines at the latest cluster version and apply link commands to them."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.state.command import Applied, Kind
from rocinante.state.delete_by_filter import Deletion
from rocinante.state.events import AppliedEvents
from rocinante.state.links.commands import (
    ExportPiece,
    ImportFlags,
    encode_changes,
    encode_import,
    encode_incarnation,
    encode_sweep,
)
from rocinante.state.links.reads import merged
from rocinante.state.machine import StateMachine
from rocinante.state.versions import NEWEST, encode_rules
from rocinante.tables.events import FlowChange, FlowChanges, PackedKeys
from rocinante.tables.flow_commands import encode_delete, encode_put
from rocinante.tables.links import CHANGES_PART, Imported, LinkPlace
from tests.unit.state.harness import Driver


class Cluster(Driver):
    """Driver that records the events of its entries, like the bounded event history of a node."""

    def __init__(self, machine: StateMachine | None = None) -> None:
        super().__init__(machine)
        self.history: list[AppliedEvents] = []

    def entry(self, *commands: bytes) -> Applied:
        applied = super().entry(*commands)
        if applied.events is not None:
            self.history.append(applied.events)
        return applied

    def since(self, index: int, origin: str, until: int = sys.maxsize) -> list[FlowChanges]:
        events = [events for events in self.history if index < events.index <= until]
        return [change for each in events for change in each.flows if change.origin == origin]

    def between(self, index: int, until: int, origin: str) -> bytes:
        """Encodes the changes after log index `index` and up to `until`, as another datacenter would receive them."""
        return encode_changes(merged(self.since(index, origin, until)))[0]

    def pieces(self, origin: str, since: int = 0) -> Iterator[tuple[bytes, ExportPiece]]:
        """Yields the export chunks of the full table, or of the changes since a log index.

        Each chunk is preceded by the changes up to the index at which it was read."""
        cursor, told = b"", self.machine.position.index
        while True:
            piece = self.machine.export_piece(origin, cursor, 0, since)
            changes, told, cursor = self.between(told, piece.index, origin) + piece.changes, piece.index, piece.cursor
            yield changes, piece
            if not cursor:
                return


def driver() -> Cluster:
    made = Cluster()
    made.machine.move_on(next(made._indexes), 1, encode_rules(NEWEST.number))
    return made


def linked(incarnation: int = 7) -> Cluster:
    """Returns a cluster that tracks flow changes, so that other datacenters can request them."""
    made = driver()
    assert made.do(Kind.LINK_INCARNATION, encode_incarnation(incarnation)) == 1
    return made


def flow(number: int, updated_ms: int = 1, deadline_ms: int = 0, **more: str) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"10.0.{number >> 8}.{number & 255}:1000", "192.0.2.1:80")
    if number % 10 == 7:
        original = FlowTuple.from_text("udp", f"[2001:db8::{number:x}]:1000", "[2001:db8::]:53")
    return FlowRecord(original, updated_ms=updated_ms, deadline_ms=deadline_ms, **more)  # type: ignore[arg-type]


def put(to: Driver, origin: str, *flows: FlowRecord) -> None:
    for batch in encode_batch(flows):
        to.do(Kind.FLOW_PUT, encode_put(origin, batch))


def delete(to: Driver, origin: str, *flows: FlowRecord) -> None:
    to.do(Kind.FLOW_DELETE, encode_delete(origin, [flow.key for flow in flows]))


def delete_where(to: Driver, asked: FlowFilter) -> Deletion:
    """Deletes the matching flows by applying one row range after another, as a leader does."""
    deletion = Deletion(to.machine, asked)
    while not deletion.complete:
        body = deletion.step()
        if body is not None:
            deleted = to.do(Kind.FLOW_DELETE_WHERE, body)
            assert isinstance(deleted, int)
            deletion.took(1, deleted)
    return deletion


def puts(*flows: FlowRecord, origin: str = "dc1") -> list[FlowChanges]:
    return [FlowChanges(FlowChange.PUT, origin, batch) for batch in encode_batch(flows)]


def gone(*flows: FlowRecord, origin: str = "dc1") -> list[FlowChanges]:
    return [
        FlowChanges(
            FlowChange.DELETE, origin, keys=PackedKeys(one.key, len(one.key)), updated=one.updated_ms.to_bytes(8)
        )
        for one in flows
    ]


def place(of: Driver, origin: str = "dc1") -> LinkPlace:
    return of.machine.imports.get(origin, Imported()).place


def imports(
    to: Driver,
    changes: Iterable[FlowChanges] | bytes = (),
    following: LinkPlace | None = None,
    *,
    origin: str = "dc1",
    source: str = "",
    flags: ImportFlags = ImportFlags.NONE,
    source_ms: int = 0,
    here_ms: int = 0,
) -> object:
    """Applies an import from the current link position to `next_position` (by default, the next index of the source).

    `source` is the datacenter that sends the changes, if it is not their origin."""
    expected = place(to, origin)
    following = following or LinkPlace(7, expected.index + 1)
    encoded = changes if isinstance(changes, bytes) else encode_changes(changes)[0]
    body = encode_import(
        origin,
        source or origin,
        expected,
        following,
        source_ms=source_ms,
        here_ms=here_ms,
        flags=flags,
        changes=encoded,
    )
    return to.do(Kind.LINK_IMPORT, body)


def table(of: StateMachine, origin: str = "dc1") -> dict[bytes, bytes]:
    """Returns all flows of an origin, including those past their deadline."""
    found: dict[bytes, bytes] = {}
    for store in of._state.tables.tables[origin].stores.values() if origin in of._state.tables.tables else ():
        for row in store.held(0, store.used).tolist():
            found[store.keys[row].tobytes()] = store.value(row)
    return found


class Link:
    """Simulated link that imports the flows of one cluster into another, as a leader does."""

    def __init__(self, source: Cluster, here: Cluster, origin: str, incarnation: int = 7) -> None:
        self.source, self.here, self.origin, self.incarnation = source, here, origin, incarnation
        self.syncs = self.records = 0

    def live(self) -> None:
        """Imports all changes in the source's history after the current link position."""
        at, head = place(self.here, self.origin), self.source.machine.position.index
        assert not at.part
        if head > at.index:
            self._import(self.source.between(at.index, head, self.origin), LinkPlace(self.incarnation, head))

    def _import(self, changes: bytes, following: LinkPlace, flags: ImportFlags = ImportFlags.NONE) -> None:
        assert imports(self.here, changes, following, origin=self.origin, flags=flags) == 1

    def whole(self) -> Iterator[None]:
        """Imports the full table, yielding after each part."""
        self.syncs += 1
        for part, (changes, piece) in enumerate(self.source.pieces(self.origin), 1):
            flags = ImportFlags.BEGIN if part == 1 else ImportFlags.NONE
            following = LinkPlace(self.here.machine.keys_since, 1 << 60 | self.syncs, part)
            if not piece.cursor:
                flags, following = flags | ImportFlags.WHOLE, LinkPlace(self.incarnation, piece.index)
            self._import(changes, following, flags)
            yield

    def changed(self) -> Iterator[None]:
        """Imports the changes since the link position, yielding after each part. Counts their records in `records`."""
        begun = place(self.here, self.origin)
        assert self.source.machine.knows_changes(self.origin, begun.index)
        for part, (changes, piece) in enumerate(self.source.pieces(self.origin, begun.index), CHANGES_PART + 1):
            self.records += piece.records
            self._import(
                changes, begun._replace(part=part) if piece.cursor else LinkPlace(self.incarnation, piece.index)
            )
            yield

    def sweep(self) -> None:
        """Applies sweep commands, as a leader does, until no marked rows remain."""
        while self.here.machine.imports[self.origin].sweeping:
            page = self.here.machine.flows_marked(self.origin)
            assert page.rows is not None
            assert page.due > 0
            self.here.do(Kind.LINK_SWEEP, encode_sweep(page.rows))
        assert self.here.machine.flows_marked(self.origin).rows is None
