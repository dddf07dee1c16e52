"""Recovers this datacenter's lost flows by merging another datacenter's replica of them into the local table
(LINK_REWIND, LINK_RECOVER).

Recovery is the same for an empty disk, a backup and an old volume snapshot. It runs once for each replica that this
cluster's history does not cover (`tables/replication_history.py`), in any order. The replica is imported under a
temporary origin. A local record is *outdated* if the replica's history contains the write that created it. The replica
then replaces the record, or deletes it if the replica lacks the flow. For all other records, the later timestamp wins.
Recovered rows stay marked until they are written again, so that a more recent replica can replace them later.

    LINK_REWIND:  u64 new incarnation | history of the replica
    LINK_RECOVER: u8 step | u8 length | local origin | u8 length | temporary origin | u64 deadline shift (ms)
                  | row range (except for FINISH)
"""

from enum import IntEnum
from typing import Final

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.state.datacenter_links.apply import build_time_shifted_batches
from rocinante.state.datacenter_links.commands import DEADLINE_SHIFT_MS_MAX, decode_incarnation
from rocinante.state.replicated_state import ReplicatedState
from rocinante.tables.datacenter_links import LinkPosition, is_recovery_origin
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.expiries import note_overdue_rows
from rocinante.tables.flow_commands import (
    RowRange,
    decode_final_row_range,
    decode_origin,
    encode_origin,
    encode_row_range,
)
from rocinante.tables.flow_rows import contains_keys, find_live_rows
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import I64, changed_since
from rocinante.tables.reassignments import write_batch
from rocinante.tables.record_copies import mask_outlived_rows
from rocinante.tables.replication_history import Epoch, EpochPosition, ReplicaInfo, decode_positions, encode_positions
from rocinante.tables.rows import RawArray, RowStore

_NUMBER_BYTES: Final = 8


class FlowRecoveryStep(IntEnum):
    """The steps of merging a replica into the local flow table with LINK_RECOVER commands."""

    SWEEP = 1
    """Deletes the outdated local records in a row range whose flow is missing from the replica."""
    MERGE = 2
    """Moves a row range of the replica into the local table."""
    FINISH = 3
    """Merges the replica's history into the local history, and removes the temporary origin."""


def encode_link_rewind(incarnation: int, replica: ReplicaInfo) -> bytes:
    return incarnation.to_bytes(_NUMBER_BYTES) + encode_positions(replica.known_positions)


def encode_link_recover(
    step: FlowRecoveryStep,
    local_origin: str,
    temp_origin: str,
    deadline_shift_ms: int = 0,
    rows: RowRange | None = None,
) -> bytes:
    header = (
        bytes((step,))
        + encode_origin(local_origin)
        + encode_origin(temp_origin)
        + deadline_shift_ms.to_bytes(_NUMBER_BYTES)
    )
    return header if rows is None else header + encode_row_range(rows)


def init_link_history(state: ReplicatedState, index: int) -> None:
    """Initializes the replication history on the upgrade to cluster version 5. The existing log becomes the first epoch
    (leader tenure), and each replica's position is converted to an (epoch, index) pair."""
    links = state.tables.links
    links.history = links.history._replace(current=links.incarnation)
    end_log_epoch(state, index)
    for origin, imported in links.imports.items():
        position = imported.link_position
        if not position.is_full_sync and not is_recovery_origin(origin):
            links.set(origin, imported._replace(epoch_position=EpochPosition(position.incarnation, position.index)))


def start_log_epoch(state: ReplicatedState, body: memoryview) -> int:
    """Applies a LINK_EPOCH command, which starts a new epoch (leader tenure) in the replication history unless the
    current Raft term already has one. Returns 1 if it started one, otherwise 0."""
    epoch_id, links = decode_incarnation(body), state.tables.links
    if links.history.current:
        return 0
    links.history = links.history._replace(current=epoch_id)
    return 1


def end_log_epoch(state: ReplicatedState, last_index: int) -> None:
    """Closes the current epoch (leader tenure) of the replication history at log index `last_index`."""
    links = state.tables.links
    if links.history.current:
        ended = Epoch(
            links.history.current, last_index, links.incarnation, state.replicated_keys.write_sequence, is_local=True
        )
        links.history = links.history.with_epochs([ended])._replace(current=0)


def apply_link_rewind(state: ReplicatedState, body: memoryview) -> int:
    """Applies a LINK_REWIND command, which assigns this cluster a new ID (incarnation) if a remote replica shows that
    its log was rolled back. Returns 1 if it did, otherwise 0.

    The old incarnation cannot be kept, because the lost part of the log already used its positions and key write
    numbers."""
    incarnation = decode_incarnation(body[:_NUMBER_BYTES])
    replica, links = ReplicaInfo(decode_positions(body, _NUMBER_BYTES)[0]), state.tables.links
    if any(position.epoch == links.history.current for position in replica.history):
        end_log_epoch(state, state.index)
    fork = links.history.find_fork_point(replica)
    if fork is None or not links.incarnation or fork.writer != links.incarnation:
        return 0
    state.store.finish_deletions()
    state.replicated_keys.switch_writer_after_rewind(incarnation, fork.key_writes)
    links.history = links.history.with_epochs([Epoch(links.incarnation, fork.last)])
    links.incarnation, links.last_key_change_index = incarnation, state.entry.index
    for origin, imported in links.imports.items():  # a full sync restores the lost keys and stick entries
        links.set(origin, imported._replace(link_position=LinkPosition()))
    return 1


def apply_link_recover(tables: FlowTables, body: bytes) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a LINK_RECOVER command, which is one step of recovering local flows from a remote replica. Returns
    (number of local records deleted or written, changes)."""
    local_origin, offset = decode_origin(body, 1)
    temp_origin, offset = decode_origin(body, offset)
    deadline_shift_ms = int.from_bytes(body[offset : offset + _NUMBER_BYTES])
    if (
        body[0] not in FlowRecoveryStep.__members__.values()
        or not local_origin
        or deadline_shift_ms > DEADLINE_SHIFT_MS_MAX
    ):
        raise InvalidArgument("step", "is unknown, or has an invalid origin or time")
    tables.check_origin_writable(local_origin)
    links = tables.links
    imported = links.imports.get(temp_origin)
    if imported is None or imported.link_position.is_syncing:
        raise FailedPrecondition(f"the copy {temp_origin} has not arrived completely")
    if body[0] == FlowRecoveryStep.FINISH:
        links.history = links.history.merge_replica(imported.replica_info._replace(datacenter=imported.source))
        tables.clear_stale_flags(temp_origin)
        links.set(temp_origin, None)
        return 0, []
    rows, changes = decode_final_row_range(body, offset + _NUMBER_BYTES), list[FlowChangeEvent]()
    if body[0] == FlowRecoveryStep.SWEEP:
        count = _sweep_outdated_rows(tables, local_origin, temp_origin, rows, changes)
    else:
        count = _merge_replica_rows(tables, local_origin, temp_origin, rows, deadline_shift_ms, changes)
    return count, [change._replace(is_recovered=True) for change in changes]


def _sweep_outdated_rows(
    tables: FlowTables, local_origin: str, temp_origin: str, row_range: RowRange, changes: list[FlowChangeEvent]
) -> int:
    store = tables.get_store(local_origin, row_range.key_bytes)
    replica_store = tables.get_store(temp_origin, row_range.key_bytes)
    if store is None:
        return 0
    rows = store.find_live(row_range.first, row_range.stop)
    rows = rows[_mask_outdated_rows(tables, temp_origin, store, rows)]
    if replica_store is not None:
        key_indexes, matched_rows = find_live_rows(replica_store, store.keys[rows])
        rows = np.delete(rows, key_indexes[~replica_store.are_stale(matched_rows)])
    note_overdue_rows(tables, store, rows, tables.now_ms)
    return tables.delete_rows(local_origin, store, rows, FlowChangeKind.DELETE, changes)


def _merge_replica_rows(
    tables: FlowTables,
    local_origin: str,
    temp_origin: str,
    row_range: RowRange,
    deadline_shift_ms: int,
    changes: list[FlowChangeEvent],
) -> int:
    replica_store = tables.get_store(temp_origin, row_range.key_bytes)
    store = tables.get_store(local_origin, row_range.key_bytes)
    if replica_store is None:
        return 0
    live_rows = replica_store.find_live(row_range.first, row_range.stop)
    rows = live_rows[~replica_store.are_stale(live_rows)]  # marked rows are left over from an earlier attempt
    extended_rows = rows[:0]
    if store is not None:
        key_indexes, matched_rows = find_live_rows(store, replica_store.keys[rows])
        replica_rows = rows[key_indexes]
        replica_ms = replica_store.get_updated_ms(replica_rows)
        is_kept = _local_record_wins(tables, local_origin, temp_origin, store, matched_rows, replica_ms)
        if tables.links.neutral_renewals:
            is_outlived = is_kept & mask_outlived_rows(store, matched_rows, replica_store, replica_rows)
            extended_rows = replica_rows[is_outlived & _mask_new_writes(tables, temp_origin, store, matched_rows)]
            is_kept &= ~is_outlived
        rows = np.delete(rows, key_indexes[is_kept])
    batches = build_time_shifted_batches(replica_store, rows, 0, deadline_shift_ms)
    tables.check_capacity(local_origin, batches)
    changes += [write_batch(tables, local_origin, batch) for batch in batches]
    if rows.size:
        store = tables.tables[local_origin].stores[row_range.key_bytes]
        # A new write that only takes the replica's deadline is in no replica's history, so it stays unmarked.
        store.mark_rows(store.find(replica_store.keys[np.setdiff1d(rows, extended_rows, assume_unique=True)]))
    ended = replica_store.find_superseded(row_range.first, row_range.stop)
    _tombstone_ended_flows(tables, local_origin, replica_store, ended)
    tables.delete_rows(temp_origin, replica_store, np.concatenate((live_rows, ended)), FlowChangeKind.DELETE, changes)
    return len(rows)


def _local_record_wins(
    tables: FlowTables, local_origin: str, temp_origin: str, store: RowStore, rows: I64, replica_ms: RawArray
) -> NDArray[np.bool_]:
    """Returns a mask of the local records that win over the replica's records of the same flows, whose timestamps are
    `replica_ms`."""
    local_ms = store.get_updated_ms(rows)
    outdated = _mask_outdated_rows(tables, temp_origin, store, rows)
    is_kept: NDArray[np.bool_] = (local_ms >= replica_ms) & ~outdated
    # A write made during recovery can expire, be restored from one replica, and then appear outdated to the next. Its
    # tombstone ends older records, as it would if the flow were not in the table (`end_late_records`).
    if (newer := np.flatnonzero(outdated & (local_ms > replica_ms))).size:
        for _, key_indexes, tombstone_ms in tables.tombstones.find(
            store.keys[rows[newer]], 0, lambda origin: origin == local_origin
        ):
            is_kept[newer[key_indexes]] = tombstone_ms > replica_ms[newer[key_indexes]]
    return is_kept


def _tombstone_ended_flows(tables: FlowTables, local_origin: str, replica_store: RowStore, ended: I64) -> None:
    """Adds local tombstones for the flows that ended while their replica was being transferred. If they were merely
    missing from the next full sync, subscribers would expose another datacenter's older record until that datacenter's
    deletion arrived."""
    ended = ended[~contains_keys(tables.get_stores(local_origin), replica_store.keys[ended])]
    if ended.size and tables.entry.change_index is not None:
        flows = sum(
            local_store.live
            for local_store in tables.get_stores(local_origin)
            if local_store.key_bytes == replica_store.key_bytes
        )
        tables.tombstones.add_deletions(
            local_origin, replica_store.keys[ended], replica_store.get_updated_ms(ended), tables.entry, flows
        )


def _mask_outdated_rows(tables: FlowTables, temp_origin: str, store: RowStore, rows: I64) -> NDArray[np.bool_]:
    history, replica = tables.links.history, tables.links.imports[temp_origin].replica_info
    if replica.incomplete or not replica.history:
        return np.zeros(len(rows), np.bool_)
    outdated = _mask_rows_before_fork(tables, temp_origin, store, rows)
    if all(map(replica.covers_position, history.inherited)):
        outdated |= store.are_stale(rows)
    return outdated


def _mask_new_writes(tables: FlowTables, temp_origin: str, store: RowStore, rows: I64) -> NDArray[np.bool_]:
    """Returns a mask of the local records that clients have written since the data was lost."""
    return ~(store.are_stale(rows) | _mask_rows_before_fork(tables, temp_origin, store, rows))


def _mask_rows_before_fork(tables: FlowTables, temp_origin: str, store: RowStore, rows: I64) -> NDArray[np.bool_]:
    # An unfinished sync may not have delivered a row, so only the replica's position counts.
    replica = tables.links.imports[temp_origin].replica_info._replace(sync_position=None)
    fork = tables.links.history.find_fork_point(replica)
    if fork is None:
        return np.zeros(len(rows), np.bool_)
    return ~changed_since(store.change_indexes[rows], fork.last, tables.entry.index)
