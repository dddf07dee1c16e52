"""Applies the LINK_* commands (`commands.py`), which import data from other datacenters. Each command either takes
effect completely, or raises an error and changes nothing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress
from typing import Final, NamedTuple

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import FlowError, times_ms, unpacked
from rocinante.flows.batch import fixed_batch, parts_of, values_of, variable_batch, variable_batches
from rocinante.flows.record import U64_MAX
from rocinante.state.events import KvChanges
from rocinante.state.flow_order import end_late_records
from rocinante.state.links.commands import (
    KEYS_KIND,
    OVER_KIND,
    SOURCE_LATE_MS_MAX,
    STICKS_KIND,
    UPDATED_BYTES,
    ImportCommand,
    ImportFlags,
    LinkSet,
    read_changes,
    read_import,
    read_link_set,
    read_take,
)
from rocinante.state.replicated_keys.writes import Frame, read_frame
from rocinante.state.state import State
from rocinante.state.sticks import link_codec
from rocinante.state.sticks.commands import StickChange
from rocinante.tables import bounds
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.flow_commands import WIDTHS, read_last_rows
from rocinante.tables.flow_rows import ReadBatch, are_held, by_width, held_rows, keys_in, later, read_batch
from rocinante.tables.flows import FlowTables
from rocinante.tables.link_history import EpochPosition
from rocinante.tables.links import Imported, LinkPlace, is_copy
from rocinante.tables.mmap_array import I64, U64
from rocinante.tables.rows import OUTSIDE, OVER, Raw, RowStore

_TAKEN_RECORDS: Final = 32_768
"""Maximum number of flows per batch in a takeover. This many IPv6 flows just fit into one batch."""


class _Gone(NamedTuple):
    """Flow deletions received over a link: keys of equal width, each with the timestamp of the deleted record."""

    keys: Raw
    updated_ms: U64
    is_over: bool
    """Whether the flow ended in another origin (an OVER change), in which case this origin may have a newer record."""


_Change = ReadBatch | _Gone | Frame | StickChange


class Taken(NamedTuple):
    """The result of a LINK_IMPORT command. If the link was not at the expected position, nothing changed and
    `is_applied` is False."""

    is_applied: bool = False
    records: int = 0
    """Number of flow records written."""
    flows: Sequence[FlowChanges] = ()
    keys: Sequence[KvChanges] = ()
    sticks: Sequence[StickChange] = ()


def take_import(state: State, body: memoryview) -> Taken:
    """Applies a LINK_IMPORT command, which carries changes from a linked origin. Raises InvalidArgument or
    ResourceExhausted."""
    asked = read_import(body, causal_links=state.rules.causal_links)
    tables, links, origin = state.tables, state.tables.links, asked.origin
    before = links.imports.get(origin, Imported())
    # A full sync that was requested before the replicated prefixes last changed would be missing keys.
    is_table = asked.flags & ImportFlags.BEGIN and asked.following.part
    is_old = bool(is_table) and asked.following.incarnation != state.keys.since
    if before.paused or before.place != asked.expected or is_old:
        return Taken()
    _check_links(tables, origin)
    wanted, refused = _read(asked.changes, origin)
    batches = [change for change in wanted if isinstance(change, ReadBatch)]
    tables.check_room(origin, batches)
    sticks = [
        change._replace(by_anybody=asked.following.part != 0, incarnation=asked.following.incarnation)
        for change in wanted
        if isinstance(change, StickChange)
    ]
    if sticks:
        link_codec.check_room(state.sticks, sticks)  # must come first, because it can raise
    refused_sticks, sticks = link_codec.take(state.sticks, sticks, asked.here_ms)
    if asked.flags & ImportFlags.BEGIN:
        tables.mark(origin)
    changes: list[FlowChanges] = []
    records, skipped = _change_flows(tables, asked, wanted, changes)
    refused_keys, keys = _change_keys(state, asked, [change for change in wanted if isinstance(change, Frame)])
    source_ms, here_ms = asked.source_ms, asked.here_ms
    is_set_back = state.rules.causal_links and 0 < source_ms < before.source_ms - SOURCE_LATE_MS_MAX
    if before.place.incarnation == asked.following.incarnation and before.source_ms > source_ms and not is_set_back:
        # Parts of a full sync can arrive out of order, and a restarted source can lag. Never move the source time
        # backward, but still record the contact.
        source_ms, here_ms = before.source_ms, max(here_ms, before.here_ms)
    after = before._replace(
        source=asked.source,
        place=asked.following,
        source_ms=source_ms,
        here_ms=here_ms,
        sweeping=bool(asked.flags & ImportFlags.WHOLE) or (before.sweeping and not asked.flags & ImportFlags.BEGIN),
        refused=before.refused + refused + refused_sticks + refused_keys,
    )
    links.set(origin, _with_source_state(after, asked, skipped) if state.rules.causal_links else after)
    return Taken(True, records, changes, keys, sticks)


def _change_flows(
    tables: FlowTables, asked: ImportCommand, wanted: Sequence[_Change], changes: list[FlowChanges]
) -> tuple[int, int]:
    """Applies imported flow writes and deletions. Returns the numbers of written and skipped records."""
    written = skipped = 0
    for change in wanted:
        if isinstance(change, _Gone):
            _delete(tables, asked.origin, change, changes, is_causal=asked.source_state.is_causal)
        elif isinstance(change, ReadBatch):
            is_full = 0 < asked.source_state.flows_max <= tables.count_distinct()
            batch = _without_new_flows(tables, asked.origin, change) if is_full else change
            skipped += change.info.count - (0 if batch is None else batch.info.count)
            if batch is not None and asked.source_state.is_recovering:
                batch = _without_older_records(tables, asked.origin, batch)
            if batch is not None:
                _write(tables, asked.origin, batch, changes)
                written += batch.info.count
    return written, skipped


def _change_keys(state: State, asked: ImportCommand, frames: Sequence[Frame]) -> tuple[int, list[KvChanges]]:
    now_ms = max(state.now_ms, state.keys.now_ms)
    if not (state.rules.causal_links and is_copy(asked.origin)):
        return state.keys.take(frames, state.store, state.rules, now_ms)
    links = state.tables.links
    fork = links.history.fork(links.imports.get(asked.origin, Imported()).copy)
    return 0, [] if fork is None else state.keys.recover(frames, state.rules, fork.writer, fork.key_writes, now_ms)


def _with_source_state(imported: Imported, asked: ImportCommand, skipped: int) -> Imported:
    """Returns the link state updated with the replica's position, the clock skew and the number of skipped flows."""
    epoch, skew_ms, *_, copy = asked.source_state
    epochs, position = imported.epochs, imported.position
    skipped += 0 if asked.flags & ImportFlags.BEGIN else imported.skipped
    incomplete = imported.incomplete and not asked.flags & ImportFlags.WHOLE
    incomplete |= skipped > 0 and not asked.following.part  # only now does the position advance past the skipped flows
    if is_copy(asked.origin):
        *earlier, position = copy.history or (position,)
        epochs, incomplete = (tuple(earlier), copy.incomplete) if copy.history else (epochs, imported.incomplete)
    elif not asked.following.part:
        position = EpochPosition(epoch or asked.following.incarnation, asked.following.index)
        epochs = copy.history if copy.history or asked.flags & ImportFlags.WHOLE else epochs
    return imported._replace(epochs=epochs, position=position, skew_ms=skew_ms, skipped=skipped, incomplete=incomplete)


def _without_new_flows(tables: FlowTables, origin: str, batch: ReadBatch) -> ReadBatch | None:
    """Filters a batch down to the flows that already exist and need no extra capacity. Returns None if there are
    none."""

    def are_known(keys: Raw, _updated_ms: Raw) -> Raw:
        store = tables.store(origin, keys.dtype.itemsize)
        known = are_held(tables.stores(), keys)
        return known if store is None else known | (store.find(keys) >= 0)

    return _selected(batch, are_known)


def _without_older_records(tables: FlowTables, origin: str, batch: ReadBatch) -> ReadBatch | None:
    """Filters out the records of a recovering source that are older than the records in this replica, which the source
    has not seen yet."""

    def are_current(keys: Raw, updated_ms: Raw) -> Raw:
        store, current = tables.store(origin, keys.dtype.itemsize), np.ones(len(keys), np.bool_)
        if store is not None:
            found, rows = held_rows(store, keys)
            current[found] = updated_ms[found] >= store.updated_ms(rows)
        return current

    return _selected(batch, are_current)


def _selected(batch: ReadBatch, select: Callable[[Raw, Raw], Raw]) -> ReadBatch | None:
    """Returns a batch of the records that `select` chooses by key and timestamp, or None if it chooses none."""
    if batch.pairs is not None:
        pairs: list[tuple[bytes, bytes]] = []
        for width, values in by_width(dict(batch.pairs)).items():
            updated_ms = np.array([times_ms(value)[1] for value in values.values()], np.uint64)
            pairs += compress(values.items(), select(np.frombuffer(b"".join(values), f"V{width}"), updated_ms))
        return read_batch(variable_batch(pairs)) if pairs else None
    keys, slots = parts_of(unpacked(batch.written), batch.info.kind)
    chosen = select(keys, values_of(slots)["updated_ms"])
    return read_batch(fixed_batch(keys[chosen], slots[chosen])) if chosen.any() else None


def sweep(tables: FlowTables, body: bytes | memoryview) -> tuple[int, list[FlowChanges]]:
    """Applies a LINK_SWEEP command, which deletes the marked rows in a range after a full sync. Returns (number of
    deleted records, changes)."""
    rows = read_last_rows(body)
    imported, changes = tables.links.imports.get(rows.origin), list[FlowChanges]()
    store = tables.store(rows.origin, rows.key_bytes)
    if imported is None or not imported.sweeping or store is None:
        return 0, changes
    # These records are merely missing at the source, and their flows have not ended. Older records in other origins are
    # kept, so that a source that was reset does not end the flows of other datacenters.
    return tables.drop(rows.origin, store, store.marked(rows.first, rows.stop), FlowChange.DELETE, changes), changes


def settle(tables: FlowTables) -> None:
    """Clears the `sweeping` flag of each link that has no marked rows left. Runs after every log entry, because any
    command can remove the last mark."""
    links = tables.links
    for origin, imported in links.imports.items():
        if imported.sweeping and not tables.is_marked(origin):
            tables.forget_marks(origin)
            links.set(origin, imported._replace(sweeping=False))


def set_link(tables: FlowTables, body: memoryview) -> int:
    """Applies a LINK_SET command, which pauses, resumes, resyncs or removes a link. Returns 1 if the link state
    changed, otherwise 0."""
    action, origin = read_link_set(body)
    links = tables.links
    before = links.imports.get(origin)
    after = before
    match action:
        case LinkSet.PAUSE:
            _check_links(tables, origin)
            after = (before or Imported())._replace(paused=True)
        case LinkSet.RESUME if before is not None:
            after = before._replace(paused=False)
        case LinkSet.RESYNC if before is not None:
            after = before._replace(place=LinkPlace())
        case LinkSet.DISCARD if not tables.causal_links:
            raise InvalidArgument("action", "is none")
        case LinkSet.DISCARD if before is not None:
            after = before.discarded()
        case LinkSet.FORGET:
            tables.forget_marks(origin)
            after = None
    if after == before:
        return 0
    links.set(origin, after)
    return 1


def take(tables: FlowTables, body: bytes | memoryview) -> tuple[int, list[FlowChanges]]:
    """Applies a LINK_TAKE command, which moves another origin's flows in a row range to the local origin. A flow is
    skipped if its local record is at least as recent. Returns (number of moved records, changes)."""
    rows, own, later_ms = read_take(body)
    tables.check_own(own)
    store, changes = tables.store(rows.origin, rows.key_bytes), list[FlowChanges]()
    if store is None:
        return 0, changes
    there = store.held(rows.first, rows.stop)
    if rows.origin not in tables.links.imports and store.over:
        tables.drop(rows.origin, store, store.ended_over(rows.first, rows.stop), FlowChange.DELETE, changes)
    if not there.size:
        return 0, changes
    updated_ms: U64 = store.updated_ms(there).astype(np.uint64)
    wanted = there[~_is_as_new(tables, own, store.keys[there], updated_ms)]
    batches = rewritten(store, wanted, 1, later_ms)
    tables.check_room(own, batches)
    changes += [tables.write(own, batch) for batch in batches]
    # From cluster version 5 the replaced records are kept, as after any write. If they were ended, a third datacenter
    # could receive the deletion before the new records.
    if rows.origin not in tables.links.imports:
        tables.drop(rows.origin, store, there, FlowChange.DELETE, changes)
    elif not tables.causal_links:
        tables.end_over(rows.origin, store, there, later(updated_ms, 1), changes)
    return len(wanted), [change._replace(is_recovered=is_copy(rows.origin)) for change in changes]


def _check_links(tables: FlowTables, origin: str) -> None:
    imports = tables.links.imports
    if origin not in imports and len(imports) >= bounds.FLOW_ORIGINS_MAX:
        raise ResourceExhausted(f"origin: {bounds.FLOW_ORIGINS_MAX} are linked already")


# --- Imported changes


def _read(changes: memoryview, origin: str) -> tuple[list[_Change], int]:
    """Decodes imported changes. Returns the valid ones in order, and the number of invalid ones."""
    wanted: list[_Change] = []
    refused = 0
    for kind, content in read_changes(changes):
        change = None if content is None else _read_one(kind, content, origin)
        if change is None:
            refused += 1
        else:
            wanted.append(change)
    return wanted, refused


def _read_one(kind: int, content: memoryview, origin: str) -> _Change | None:
    if kind in (KEYS_KIND, STICKS_KIND):
        try:
            return read_frame(content) if kind == KEYS_KIND else link_codec.read_change(content, origin)
        except InvalidArgument:
            return None
    if kind == FlowChange.PUT:
        try:
            return read_batch(content)
        except FlowError:
            return None
    width = content[0] if content else 0
    count, rest = divmod(len(content) - 1, width + UPDATED_BYTES)
    known = kind in (FlowChange.DELETE, OVER_KIND) and width in WIDTHS
    if not known or rest or not 0 < count <= limits.FLOW_BATCH_RECORDS_MAX:
        return None
    updated_ms = np.frombuffer(content, ">u8", count, 1 + width * count).astype(np.uint64)
    return _Gone(np.frombuffer(content, f"V{width}", count, 1), updated_ms, kind == OVER_KIND)


def _delete(tables: FlowTables, origin: str, gone: _Gone, changes: list[FlowChanges], *, is_causal: bool) -> None:
    store = tables.store(origin, gone.keys.dtype.itemsize)
    keeps_tombstones = tables.causal_links and tables.entry.change is not None
    if keeps_tombstones and (is_unknown := ~are_held(tables.stores(origin), gone.keys)).any():
        # Keep a tombstone, because an older record may still arrive from a third datacenter. Deletions in a recovered
        # replica belong to the local origin, and are included in its next full sync.
        owner, keys = origin.partition("@")[0], gone.keys[is_unknown]
        flows = sum(each.live for each in tables.stores(owner) if each.key_bytes == keys.dtype.itemsize)
        tables.traces.add_tombstones(owner, keys, gone.updated_ms[is_unknown], tables.entry, flows)
    if store is not None and not gone.is_over:
        rows = store.find(gone.keys)
        found = np.flatnonzero(rows >= 0)
        rows, first = np.unique(rows[found], return_index=True)
        tables.drop(origin, store, rows, FlowChange.DELETE, changes, gone.updated_ms[found[first]])
    # A recovering source may have lost its own older record, and then cannot send a deletion for it.
    tables.end_older("" if gone.is_over and is_causal else origin, gone.keys, gone.updated_ms, changes)


def _write(tables: FlowTables, origin: str, batch: ReadBatch, changes: list[FlowChanges]) -> None:
    """Writes an imported batch unchanged. If a record is older than the time at which its flow was marked `OVER`, the
    row is marked `OVER` again afterward."""
    over: list[tuple[RowStore, I64, U64]] = []
    for keys in keys_in(batch):
        store = tables.store(origin, keys.dtype.itemsize)
        if store is not None and store.over:
            rows = store.find(keys)
            rows = np.unique(rows[rows >= 0])
            rows = rows[store.states[rows] == OVER]
            over.append((store, rows, store.updated_ms(rows).astype(np.uint64)))
    changes.append(tables.write(origin, batch))
    for written, rows, updated_ms in over:
        older = np.flatnonzero(written.updated_ms(rows) < updated_ms)
        if older.size:
            tables.end_over(origin, written, rows[older], updated_ms[older], changes)
    if tables.causal_links:
        end_late_records(tables, origin, batch, changes)


# --- Takeover


def _is_as_new(tables: FlowTables, own: str, keys: Raw, updated_ms: U64) -> Raw:
    """Returns a mask of the records for which the local origin has a record that is at least as recent."""
    found = np.zeros(len(keys), np.bool_)
    store = tables.store(own, keys.dtype.itemsize)
    if store is not None:
        rows = store.find(keys)
        there = np.flatnonzero(rows >= 0)
        found[there] = store.updated_ms(rows[there]) >= updated_ms[there]
    return found


def rewritten(store: RowStore, rows: I64, newer_ms: int, later_ms: int) -> list[ReadBatch]:
    """Encodes rows as batches to write to the local origin. Timestamps are advanced by `timestamp_shift_ms`. Deadlines
    are advanced by `deadline_shift_ms`, the difference between the cluster time and the origin's time."""
    parts = (rows[at : at + _TAKEN_RECORDS] for at in range(0, len(rows), _TAKEN_RECORDS))
    return [read_batch(batch) for part in parts for batch in _encoded(store, part, newer_ms, later_ms)]


def _encoded(store: RowStore, rows: I64, newer_ms: int, later_ms: int) -> list[bytes]:
    outside = store.states[rows] == OUTSIDE
    made: list[bytes] = []
    fixed = rows[~outside]
    if fixed.size:
        slots = store.slots[fixed]
        value = values_of(slots)
        value["updated_ms"] = later(value["updated_ms"], newer_ms)
        ends = value["deadline_ms"] != 0
        value["deadline_ms"][ends] = later(value["deadline_ms"][ends], later_ms)
        made.append(fixed_batch(store.keys[fixed], slots))
    pairs: list[tuple[bytes, bytes]] = []
    for row in rows[outside].tolist():
        content = store.outside[row]
        deadline_ms, updated_ms = times_ms(content)
        ends_ms = min(deadline_ms + later_ms, U64_MAX) if deadline_ms else 0
        times = ends_ms.to_bytes(8) + min(updated_ms + newer_ms, U64_MAX).to_bytes(8)
        pairs.append((store.keys[row].tobytes(), times + content[16:]))
    return made + variable_batches(pairs)
