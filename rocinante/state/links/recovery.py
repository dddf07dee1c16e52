"""Recovers this datacenter's lost flows by merging another datacenter's replica of them into the local table
(LINK_REWIND, LINK_RECOVER).

Recovery is the same for an empty disk, a backup and an old volume snapshot. It runs once for each replica that this
cluster's history does not cover (`tables/link_history.py`), in any order. The replica is imported under a temporary
origin. A local record is *outdated* if the replica's history contains the write that created it. The replica then
replaces the record, or deletes it if the replica lacks the flow. For all other records, the later timestamp wins.
Recovered rows stay marked until they are written again, so that a more recent replica can replace them later.

    LINK_REWIND:  u64 new incarnation | history of the replica
    LINK_RECOVER: u8 step | u8 length | local origin | u8 length | temporary origin | u64 deadline shift (ms)
                  | row range (except for FINISH)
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
    """The steps of merging a replica into the local flow table with LINK_RECOVER commands."""
    SWEEP = 1
    """Deletes the outdated local records in a row range whose flow is missing from the replica."""
    MERGE = 2
    """Moves a row range of the replica into the local table."""
    FINISH = 3
    """Merges the replica's history into the local history, and removes the temporary origin."""


def encode_rewind(incarnation: int, copy: Copy) -> bytes:
    return incarnation.to_bytes(_NUMBER_BYTES) + encode_positions(copy.history)


def encode_recover(step: RecoveryStep, own: str, label: str, later_ms: int = 0, rows: Rows | None = None) -> bytes:
    head = bytes((step,)) + write_origin(own) + write_origin(label) + later_ms.to_bytes(_NUMBER_BYTES)
    return head if rows is None else head + write_rows(rows)


def start_history(state: State, index: int) -> None:
    """Initializes the link history on the upgrade to cluster version 5. The existing log becomes the first epoch, and
    each replica's position is converted to an epoch position."""
    links = state.tables.links
    links.history = links.history._replace(current=links.incarnation)
    end_epoch(state, index)
    for origin, imported in links.imports.items():
        if not imported.place.is_in_table and not is_copy(origin):
            links.set(origin, imported._replace(position=EpochPosition(*imported.place[:2])))


def start_epoch(state: State, body: memoryview) -> int:
    """Applies a LINK_EPOCH command, which starts a log epoch unless the current term already has one. Returns 1 if it
    started one, otherwise 0."""
    epoch_id, links = read_incarnation(body), state.tables.links
    if links.history.current:
        return 0
    links.history = links.history._replace(current=epoch_id)
    return 1


def end_epoch(state: State, last: int) -> None:
    """Closes the current log epoch at `last_index`."""
    links = state.tables.links
    if links.history.current:
        ended = Epoch(links.history.current, last, links.incarnation, state.keys.count, is_local=True)
        links.history = links.history.extended([ended])._replace(current=0)


def rewind(state: State, body: memoryview) -> int:
    """Applies a LINK_REWIND command, which assigns a new incarnation if a replica shows that this cluster's log was
    rewound. Returns 1 if it did, otherwise 0.

    The old incarnation cannot be kept, because the lost part of the log already used its positions and key write
    numbers."""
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
    for origin, imported in links.imports.items():  # a full sync restores the lost keys and stick entries
        links.set(origin, imported._replace(place=LinkPlace()))
    return 1


def recover(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChanges]]:
    """Applies a LINK_RECOVER command, which is one step of a recovery. Returns (number of local records deleted or
    written, changes)."""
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
    rows = held[~copied.are_marked(held)]  # marked rows are left over from an earlier attempt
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
    """Returns a mask of the local records that win over the replica's records of the same flows, whose timestamps are
    `replica_ms`."""
    own_ms = store.updated_ms(rows)
    outdated = _is_outdated(tables, label, store, rows)
    is_kept: NDArray[np.bool_] = (own_ms >= copied_ms) & ~outdated
    # A write made during recovery can expire, be restored from one replica, and then appear outdated to the next. Its
    # tombstone ends older records, as it would if the flow were not in the table (`flow_order.end_late_records`).
    if (newer := np.flatnonzero(outdated & (own_ms > copied_ms))).size:
        for _, found, traced_ms in tables.traces.find(store.keys[rows[newer]], 0, lambda origin: origin == own):
            is_kept[newer[found]] = traced_ms > copied_ms[newer[found]]
    return is_kept


def _keep_tombstones(tables: FlowTables, own: str, copied: RowStore, ended: I64) -> None:
    """Adds local tombstones for the replica's flows that ended during its transfer. If they were merely missing from
    the next full sync, subscribers would expose an older record from another origin until that origin's deletion
    arrived."""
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
