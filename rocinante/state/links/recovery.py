"""Merges another datacenter's copy of this datacenter's flows into the own table (LINK_REWIND, LINK_RECOVER).

An empty disk, a backup and an old volume snapshot take the same path, once for each copy that this cluster's history
does not cover (`tables/link_history.py`), in any order. The copy is imported under a temporary origin. An own record is *outdated*
if the copy's history contains the write that made it: the copy then replaces it, or deletes it if the flow is missing.
Between all other records the later timestamp decides. Recovered rows are marked until they are written again, so that a
more advanced copy can replace them later.

    LINK_REWIND:  u64 new incarnation | history of the copy
    LINK_RECOVER: u8 step | u8 length | own origin | u8 length | temporary origin | u64 later_ms | rows (not for FINISH)
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.state.links.apply import rewritten
from rocinante.state.links.commands import LATER_MS_MAX, read_incarnation
from rocinante.state.state import State
from rocinante.tables.events import FlowChange, FlowChanges
from rocinante.tables.flow_commands import Rows, read_last_rows, read_origin, write_origin, write_rows
from rocinante.tables.flow_rows import are_held, held_rows
from rocinante.tables.flows import FlowTables
from rocinante.tables.link_history import Copy, Epoch, EpochPosition, encode_positions, read_positions
from rocinante.tables.links import LinkPlace, is_copy
from rocinante.tables.mmap_array import I64, changed_since
from rocinante.tables.rows import Raw, RowStore

_NUMBER_BYTES: Final = 8


class RecoveryStep(IntEnum):
    SWEEP = 1
    """Deletes the outdated records in these own rows whose flow the copy lacks."""
    MERGE = 2
    """Moves these rows of the copy into the own table."""
    FINISH = 3
    """Adds the copy's history to the own one, and removes the temporary origin."""


def encode_rewind(incarnation: int, copy: Copy) -> bytes:
    return incarnation.to_bytes(_NUMBER_BYTES) + encode_positions(copy.history)


def encode_recover(step: RecoveryStep, own: str, label: str, later_ms: int = 0, rows: Rows | None = None) -> bytes:
    head = bytes((step,)) + write_origin(own) + write_origin(label) + later_ms.to_bytes(_NUMBER_BYTES)
    return head if rows is None else head + write_rows(rows)


def start_history(state: State, index: int) -> None:
    """Turns the log before rules 5 into the first epoch, and gives each copy its position in that form."""
    links = state.tables.links
    links.history = links.history._replace(current=links.incarnation)
    end_epoch(state, index)
    for origin, imported in links.imports.items():
        if not imported.place.is_in_table and not is_copy(origin):
            links.set(origin, imported._replace(position=EpochPosition(*imported.place[:2])))


def start_epoch(state: State, body: memoryview) -> int:
    """Starts an epoch, unless the present term has one. Returns 1 if it did."""
    epoch_id, links = read_incarnation(body), state.tables.links
    if links.history.current:
        return 0
    links.history = links.history._replace(current=epoch_id)
    return 1


def end_epoch(state: State, last: int) -> None:
    """Ends the present epoch of the log at this index."""
    links = state.tables.links
    if links.history.current:
        ended = Epoch(links.history.current, last, links.incarnation, state.keys.count, is_local=True)
        links.history = links.history.extended([ended])._replace(current=0)


def rewind(state: State, body: memoryview) -> int:
    """Gives the cluster a new incarnation if a copy shows that its log was rewound, because the lost part of the log
    has used the old one's positions and numbers of key writes. Returns 1 if it did."""
    incarnation = read_incarnation(body[:_NUMBER_BYTES])
    copy, links = Copy(read_positions(body, _NUMBER_BYTES)[0]), state.tables.links
    if any(position.epoch == links.history.current for position in copy.history):
        end_epoch(state, state.index)
    fork = links.history.fork(copy)
    if fork is None or not links.incarnation or fork.writer != links.incarnation:
        return 0
    state.store.finish()
    state.keys.rewind(incarnation, fork.key_writes)
    links.history = links.history.extended([Epoch(links.incarnation, fork.last)])
    links.incarnation, links.keys_changed = incarnation, state.entry.index
    for origin, imported in links.imports.items():  # whole tables bring back the lost keys and stick entries
        links.set(origin, imported._replace(place=LinkPlace()))
    return 1


def recover(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChanges]]:
    """Executes one step of a recovery. Returns (own records that were deleted or written, changes)."""
    own, at = read_origin(body, 1)
    label, at = read_origin(body, at)
    later_ms = int.from_bytes(body[at : at + _NUMBER_BYTES])
    if body[0] not in RecoveryStep.__members__.values() or not own or later_ms > LATER_MS_MAX:
        raise InvalidArgument("step", "is unknown, or has an invalid origin or time")
    tables.check_own(own)
    links = tables.links
    imported = links.imports.get(label)
    if imported is None or imported.place.part:
        raise FailedPrecondition(f"the copy {label} has not arrived completely")
    if body[0] == RecoveryStep.FINISH:
        links.history = links.history.merged(imported.copy._replace(holder=imported.source))
        tables.forget_marks(label)
        links.set(label, None)
        return 0, []
    rows, changes = read_last_rows(body, at + _NUMBER_BYTES), list[FlowChanges]()
    if body[0] == RecoveryStep.SWEEP:
        count = _sweep(tables, own, label, rows, changes)
    else:
        count = _merge(tables, own, label, rows, later_ms, changes)
    return count, [change._replace(is_recovered=True) for change in changes]


def _sweep(tables: FlowTables, own: str, label: str, span: Rows, changes: list[FlowChanges]) -> int:
    store, copied = tables.store(own, span.key_bytes), tables.store(label, span.key_bytes)
    if store is None:
        return 0
    rows = store.held(span.first, span.stop)
    rows = rows[_is_outdated(tables, label, store, rows)]
    if copied is not None:
        found, there = held_rows(copied, store.keys[rows])
        rows = np.delete(rows, found[~copied.are_marked(there)])
    return tables.drop(own, store, rows, FlowChange.DELETE, changes)


def _merge(tables: FlowTables, own: str, label: str, span: Rows, later_ms: int, changes: list[FlowChanges]) -> int:
    copied, store = tables.store(label, span.key_bytes), tables.store(own, span.key_bytes)
    if copied is None:
        return 0
    held = copied.held(span.first, span.stop)
    rows = held[~copied.are_marked(held)]  # marked ones are left from an earlier attempt
    if store is not None:
        found, there = held_rows(store, copied.keys[rows])
        rows = np.delete(rows, found[_is_kept(tables, own, label, store, there, copied.updated_ms(rows[found]))])
    batches = rewritten(copied, rows, 0, later_ms)
    tables.check_room(own, batches)
    changes += [tables.write(own, batch) for batch in batches]
    if rows.size:
        store = tables.tables[own].stores[span.key_bytes]
        store.mark_rows(store.find(copied.keys[rows]))
    ended = copied.ended_over(span.first, span.stop)
    _keep_tombstones(tables, own, copied, ended)
    tables.drop(label, copied, np.concatenate((held, ended)), FlowChange.DELETE, changes)
    return len(rows)


def _is_kept(tables: FlowTables, own: str, label: str, store: RowStore, rows: I64, copied_ms: Raw) -> NDArray[np.bool_]:
    """Checks which own records win over the copy's records of the same flows, which have these timestamps."""
    own_ms = store.updated_ms(rows)
    outdated = _is_outdated(tables, label, store, rows)
    is_kept: NDArray[np.bool_] = (own_ms >= copied_ms) & ~outdated
    # A write made during the recovery may expire, return with one copy, and so look outdated to the next copy. Its
    # trace ends older records, as it would if the flow were not in the table (`flow_order.end_late_records`).
    if (newer := np.flatnonzero(outdated & (own_ms > copied_ms))).size:
        for _, found, traced_ms in tables.traces.find(store.keys[rows[newer]], 0, lambda origin: origin == own):
            is_kept[newer[found]] = traced_ms > copied_ms[newer[found]]
    return is_kept


def _keep_tombstones(tables: FlowTables, own: str, copied: RowStore, ended: I64) -> None:
    """Records the flows of a copy that have ended during its transfer as own deletions. If they were only missing from
    the next whole table, its readers would show an older record of another origin until that origin's deletion
    arrives."""
    ended = ended[~are_held(tables.stores(own), copied.keys[ended])]
    if ended.size and tables.entry.change is not None:
        flows = sum(each.live for each in tables.stores(own) if each.key_bytes == copied.key_bytes)
        tables.traces.add_tombstones(own, copied.keys[ended], copied.updated_ms(ended), tables.entry, flows)


def _is_outdated(tables: FlowTables, label: str, store: RowStore, rows: I64) -> NDArray[np.bool_]:
    history, copy = tables.links.history, tables.links.imports[label].copy
    outdated = np.zeros(len(rows), np.bool_)
    if copy.incomplete or not copy.history:
        return outdated
    if all(map(copy.covers, history.inherited)):
        outdated |= store.are_marked(rows)
    if (fork := history.fork(copy)) is not None:
        outdated |= ~changed_since(store.changed[rows], fork.last, tables.entry.index)
    return outdated
