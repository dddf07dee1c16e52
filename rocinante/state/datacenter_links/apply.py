"""Applies the LINK_* commands (`commands.py`), which import data from other datacenters. Each command either takes
effect completely, or raises an error and changes nothing."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from rocinante.flows import FlowError, times_ms
from rocinante.flows.batch import (
    build_fixed_width_batch,
    build_variable_length_batches,
    view_value_fields,
)
from rocinante.flows.layout import U64_MAX
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.datacenter_links.commands import (
    EXPIRED_KIND,
    KEYS_KIND,
    OVER_KIND,
    SOURCE_TIME_LAG_MS_MAX,
    STICKS_KIND,
    LinkImportCommand,
    LinkImportFlags,
    LinkSetAction,
    LinkSourceState,
    decode_deletions,
    decode_link_action,
    decode_link_import,
    decode_link_takeover,
    iter_changes,
)
from rocinante.state.datacenter_links.import_filters import without_excess_flows, without_older_records
from rocinante.state.events import KvRevisionChanges
from rocinante.state.flow_causal_order import end_late_records, end_revived_records, find_deleted_flows
from rocinante.state.flow_guesses import reissue_guesses
from rocinante.state.replicated_keys.merge import KeyImport, KeyMerger
from rocinante.state.replicated_keys.writes import ReplicatedKeyFrame, decode_key_frame
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.stick_tables import link_codec
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.state.stick_tables.store import StickImport
from rocinante.tables import constants
from rocinante.tables.datacenter_links import SKEW_MS_MAX, LinkImportState, LinkPosition, is_recovery_origin
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.expiries import note_expiries, note_overdue_rows
from rocinante.tables.flow_commands import decode_final_row_range
from rocinante.tables.flow_rows import (
    ParsedFlowBatch,
    add_saturating,
    contains_keys,
    iter_batch_keys,
    parse_batch,
)
from rocinante.tables.flows import FlowTables
from rocinante.tables.layout import OVERFLOW, SUPERSEDED
from rocinante.tables.mmap_array import I64, U64
from rocinante.tables.reassignments import ReassignmentDetector, write_batch
from rocinante.tables.record_copies import mask_outlived_rows
from rocinante.tables.replication_history import EpochPosition
from rocinante.tables.rows import NEVER, RawArray, RowStore

_TAKEOVER_BATCH_RECORDS: Final = 32_768
"""Maximum number of flows per batch in a takeover. This many IPv6 flows just fit into one batch."""


class _ImportedDeletions(NamedTuple):
    """Flow deletions received over a link: keys of equal width, each with the timestamp of the deleted record."""

    keys: RawArray
    updated_ms: U64
    is_over: bool
    """Whether the flow ended in another origin (an OVER change), in which case this origin may have a newer record."""


class _ImportedExpiries(NamedTuple):
    """Expiry notes received over a link (`tables/expiries.py`)."""

    keys: RawArray
    updated_ms: U64


_ImportedChange = ParsedFlowBatch | _ImportedExpiries | _ImportedDeletions | ReplicatedKeyFrame | StickTableChange


class LinkImportResult(NamedTuple):
    """The result of applying changes replicated from another datacenter (LINK_IMPORT). If the replication position was
    not the expected one, nothing changed and `is_applied` is False."""

    is_applied: bool = False
    records: int = 0
    """Number of flow records written."""
    flows: Sequence[FlowChangeEvent] = ()
    keys: Sequence[KvRevisionChanges] = ()
    sticks: Sequence[StickTableChange] = ()


def apply_link_import(state: ReplicatedState, body: memoryview) -> LinkImportResult:
    """Applies a LINK_IMPORT command, which carries changes replicated from another datacenter. Raises InvalidArgument
    or ResourceExhausted."""
    command = decode_link_import(body, state.cluster_version)
    tables = state.tables
    links = tables.links
    origin = command.origin
    old_link = links.imports.get(origin, LinkImportState())
    # A full sync that was requested before the replicated prefixes last changed would be missing keys.
    starts_full_sync = command.flags & LinkImportFlags.FULL_SYNC_START and command.next_position.is_syncing
    is_stale_sync = (
        bool(starts_full_sync) and command.next_position.prefixes_index != state.replicated_keys.prefixes_changed_index
    )
    if old_link.paused or old_link.link_position != command.expected_position or is_stale_sync:
        return LinkImportResult()
    _check_link_limit(tables, origin)
    valid_changes, rejected = _decode_changes(command.changes, origin, state.cluster_version)
    batches = [change for change in valid_changes if isinstance(change, ParsedFlowBatch)]
    tables.check_capacity(origin, batches)
    sticks = _import_sticks(state, command, valid_changes)  # must come first, because it can raise
    if command.flags & LinkImportFlags.FULL_SYNC_START:
        tables.mark_origin_for_sweep(origin)
        has_skipped = old_link.awaits_skipped_data or old_link.has_skipped_shared_data
        old_link = old_link._replace(skipped_key_bytes=0, skipped_sticks=0, awaits_skipped_data=has_skipped)
    changes: list[FlowChangeEvent] = []
    records, skipped = _import_flows(tables, command, valid_changes, changes)
    key_import = KeyImport(command.source_state.key_ceiling_bytes, old_link.skipped_key_bytes)
    rejected_keys, keys = _import_keys(
        state, command, key_import, [change for change in valid_changes if isinstance(change, ReplicatedKeyFrame)]
    )
    source_ms, local_ms = _compute_contact_times(state, old_link, command)
    new_link = old_link._replace(
        source=command.source,
        link_position=command.next_position,
        source_ms=source_ms,
        local_ms=local_ms,
        sweeping=bool(command.flags & LinkImportFlags.FULL_SYNC_DONE)
        or (old_link.sweeping and not command.flags & LinkImportFlags.FULL_SYNC_START),
        # A hub repeats old records in a full sync, so only other records show that the origin is back.
        taken_over=old_link.taken_over and (not records or command.next_position.is_full_sync),
        rejected=old_link.rejected + rejected + sticks.rejected + rejected_keys,
        skipped_key_bytes=key_import.skipped_bytes,
        skipped_sticks=old_link.skipped_sticks + sticks.skipped,
        awaits_skipped_data=old_link.awaits_skipped_data and not command.flags & LinkImportFlags.FULL_SYNC_DONE,
    )
    links.set(
        origin, _with_source_sync_state(new_link, command, skipped) if state.cluster_version.causal_links else new_link
    )
    return LinkImportResult(True, records, changes, keys, sticks.changes)


def _compute_contact_times(
    state: ReplicatedState, link: LinkImportState, command: LinkImportCommand
) -> tuple[int, int]:
    """Returns the source's time and the subscriber's time to store for an import."""
    is_clock_set_back = (
        state.cluster_version.causal_links and 0 < command.source_ms < link.source_ms - SOURCE_TIME_LAG_MS_MAX
    )
    is_same_source = link.link_position.incarnation == command.next_position.incarnation
    if is_same_source and link.source_ms > command.source_ms and not is_clock_set_back:
        # Parts of a full sync can arrive out of order, and a restarted source can lag. Never move the source time
        # backward, but still record the contact.
        return link.source_ms, max(command.local_ms, link.local_ms)
    return command.source_ms, command.local_ms


def _import_flows(
    tables: FlowTables,
    command: LinkImportCommand,
    valid_changes: Sequence[_ImportedChange],
    changes: list[FlowChangeEvent],
) -> tuple[int, int]:
    """Applies imported flow writes and deletions. Returns the numbers of written and skipped records."""
    written = skipped = 0
    for change in valid_changes:
        if isinstance(change, _ImportedDeletions):
            _apply_deletions(tables, command.origin, change, changes, is_causal=command.source_state.is_causal)
        elif isinstance(change, _ImportedExpiries):
            note_expiries(tables, change.keys, change.updated_ms)
        elif isinstance(change, ParsedFlowBatch):
            batch = without_excess_flows(tables, command.origin, change, command.source_state)
            skipped += change.info.count - (0 if batch is None else batch.info.count)
            if batch is not None and command.source_state.is_recovering:
                batch = without_older_records(tables, command.origin, batch)
            if batch is not None:
                _write_imported_batch(tables, command.origin, batch, command.source_state, changes)
                written += batch.info.count
    return written, skipped


def _import_sticks(
    state: ReplicatedState, command: LinkImportCommand, valid_changes: Sequence[_ImportedChange]
) -> StickImport:
    sticks = [
        change._replace(from_full_sync=command.next_position.is_syncing, incarnation=command.next_position.incarnation)
        for change in valid_changes
        if isinstance(change, StickTableChange)
    ]
    if sticks and not state.cluster_version.bounded_shared_imports:
        link_codec.check_capacity(state.sticks, sticks)
    source = command.source_state
    has_common_clock = source.is_causal and abs(source.skew_ms) <= SKEW_MS_MAX
    return state.sticks.merge(sticks, command.local_ms, has_common_clock=has_common_clock)


def _import_keys(
    state: ReplicatedState, command: LinkImportCommand, conditions: KeyImport, frames: Sequence[ReplicatedKeyFrame]
) -> tuple[int, list[KvRevisionChanges]]:
    if not frames:
        return 0, []
    if command.source_state.is_repair:
        conditions.is_repair = True
        conditions.trusts_source = {
            name: link.source == command.source for name, link in state.tables.links.imports.items()
        }
    now_ms = max(state.now_ms, state.replicated_keys.now_ms)
    merger = KeyMerger(state.replicated_keys, state.store)
    if not (state.cluster_version.causal_links and is_recovery_origin(command.origin)):
        return merger.import_frames(frames, state.cluster_version, now_ms, conditions)
    links = state.tables.links
    fork = links.history.find_fork_point(links.imports.get(command.origin, LinkImportState()).replica_info)
    if fork is None:
        return 0, []
    return 0, merger.recover_lost_writes(frames, state.cluster_version, fork.writer, fork.key_writes, now_ms)


def _with_source_sync_state(imported: LinkImportState, command: LinkImportCommand, skipped: int) -> LinkImportState:
    """Returns the link state updated with the replica's position, the clock skew and the number of skipped flows."""
    source = command.source_state
    history = source.replica.history
    position = command.next_position
    skipped += 0 if command.flags & LinkImportFlags.FULL_SYNC_START else imported.skipped
    imported = imported._replace(skew_ms=source.skew_ms, lead_ms=source.lead_ms)
    if is_recovery_origin(command.origin):
        if history:  # the fetched replica keeps the history that it has at its holder
            imported = imported._replace(
                epochs=history[:-1],
                epoch_position=history[-1],
                incomplete=source.replica.incomplete,
                sync_position=source.replica.sync_position,
            )
        return imported._replace(skipped=skipped)
    ends_full_sync = bool(command.flags & LinkImportFlags.FULL_SYNC_DONE)
    incomplete = imported.incomplete and not ends_full_sync
    if position.is_syncing:
        imported = imported._replace(sync_position=source.replica.sync_position or imported.sync_position)
        return imported._replace(skipped=skipped, incomplete=incomplete)
    return imported._replace(
        epochs=history if history or ends_full_sync else imported.epochs,
        epoch_position=EpochPosition(source.epoch or position.incarnation, position.index),
        sync_position=None,
        skipped=skipped,
        incomplete=incomplete or skipped > 0,  # only now does the position advance past the skipped flows
    )


def apply_link_sweep(tables: FlowTables, body: bytes | memoryview) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a LINK_SWEEP command, which deletes the replicated flows in a row range that the last full sync did not
    include (mark-and-sweep). Returns (number of deleted records, change events)."""
    rows = decode_final_row_range(body)
    imported, changes = tables.links.imports.get(rows.origin), list[FlowChangeEvent]()
    store = tables.get_store(rows.origin, rows.key_bytes)
    if imported is None or not imported.sweeping or store is None:
        return 0, changes
    stale_rows = store.find_stale_rows(rows.first, rows.stop)
    note_overdue_rows(tables, store, stale_rows, imported.source_ms)
    # These records are merely missing at the source, and their flows have not ended. Older records in other origins are
    # kept, so that a source that was reset does not end the flows of other datacenters.
    return tables.delete_rows(rows.origin, store, stale_rows, FlowChangeKind.DELETE, changes), changes


def finish_completed_sweeps(tables: FlowTables) -> None:
    """Clears the `sweeping` flag of each datacenter link that has no stale flows left to delete after a full sync. Runs
    after every log entry, because any command can remove the last stale flow."""
    links = tables.links
    for origin, imported in links.imports.items():
        if imported.sweeping and not tables.has_stale_rows(origin):
            tables.clear_stale_flags(origin)
            links.set(origin, imported._replace(sweeping=False))


def apply_link_set(state: ReplicatedState, body: memoryview) -> int:
    """Applies a LINK_SET command, which pauses, resumes, resyncs or removes a link. Returns 1 if the link state
    changed, otherwise 0."""
    action, origin = decode_link_action(body)
    tables = state.tables
    links = tables.links
    old_link = links.imports.get(origin)
    new_link = old_link
    match action:
        case LinkSetAction.PAUSE:
            _check_link_limit(tables, origin)
            new_link = (old_link or LinkImportState())._replace(paused=True)
        case LinkSetAction.RESUME if old_link is not None:
            new_link = old_link._replace(paused=False)
        case LinkSetAction.RESYNC if old_link is not None:
            new_link = old_link._replace(link_position=LinkPosition())
        case LinkSetAction.DISCARD if not tables.causal_links:
            raise InvalidArgument("action", "is none")
        case LinkSetAction.DISCARD if old_link is not None:
            new_link = old_link.without_replica()
        case LinkSetAction.TAKEOVER if old_link is not None:
            new_link = old_link._replace(taken_over=True)
        case LinkSetAction.FORGET:
            tables.clear_stale_flags(origin)
            new_link = None
    if new_link == old_link:
        return 0
    links.set(origin, new_link)
    return 1


def apply_link_drop(tables: FlowTables, body: bytes | memoryview) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a LINK_DROP command, which deletes a row range of a retired datacenter's replica. Like an expiry, it ends
    the older records of those flows, and keeps their copies. Returns (number of deleted records, change events)."""
    row_range = decode_final_row_range(body)
    origin = row_range.origin
    link = tables.links.imports.get(origin)
    if link is None or not link.paused:
        raise FailedPrecondition(f"origin: the link from {origin} is not paused")
    changes: list[FlowChangeEvent] = []
    store = tables.get_store(origin, row_range.key_bytes)
    if store is None:
        return 0, changes
    live_rows = store.find_live(row_range.first, row_range.stop)
    rows = np.concatenate((live_rows, store.find_superseded(row_range.first, row_range.stop)))
    tables.links.set(origin, link.without_replica())
    return tables.end_flows(origin, store, rows, FlowChangeKind.DELETE, changes), changes


def apply_link_takeover(tables: FlowTables, body: bytes | memoryview) -> tuple[int, list[FlowChangeEvent]]:
    """Applies a LINK_TAKE command, which transfers ownership of another datacenter's flows in a row range to the local
    datacenter. A flow is skipped if its local record is at least as recent. Returns (number of moved records, change
    events)."""
    rows, local_origin, deadline_shift_ms = decode_link_takeover(body)
    tables.check_origin_writable(local_origin)
    store, changes = tables.get_store(rows.origin, rows.key_bytes), list[FlowChangeEvent]()
    if store is None:
        return 0, changes
    live_rows = store.find_live(rows.first, rows.stop)
    if rows.origin not in tables.links.imports and store.superseded_count:
        tables.delete_rows(
            rows.origin, store, store.find_superseded(rows.first, rows.stop), FlowChangeKind.DELETE, changes
        )
    if not live_rows.size:
        return 0, changes
    updated_ms: U64 = store.get_updated_ms(live_rows).astype(np.uint64)
    rows_to_move = live_rows[~_has_current_local_record(tables, local_origin, store, live_rows)]
    if tables.links.neutral_renewals and rows.origin in tables.links.imports and not is_recovery_origin(rows.origin):
        # The other datacenter may still be renewing these flows, and the expiry of a newer record would end them. A
        # copy wins by its later deadline instead, if it has one.
        expires = store.get_deadlines(rows_to_move) != NEVER
        batches = build_time_shifted_batches(store, rows_to_move[expires], 0, max(1, deadline_shift_ms))
        batches += build_time_shifted_batches(store, rows_to_move[~expires], 1, 0)
    else:
        batches = build_time_shifted_batches(store, rows_to_move, 1, deadline_shift_ms)
    tables.check_capacity(local_origin, batches)
    changes += [write_batch(tables, local_origin, batch) for batch in batches]
    # From cluster version 5 the replaced records are kept, as after any write. If they were ended, a third datacenter
    # could receive the deletion before the new records.
    if rows.origin not in tables.links.imports:
        tables.delete_rows(rows.origin, store, live_rows, FlowChangeKind.DELETE, changes)
    elif not tables.causal_links:
        tables.supersede_rows(rows.origin, store, live_rows, add_saturating(updated_ms, 1), changes)
    return len(rows_to_move), [change._replace(is_recovered=is_recovery_origin(rows.origin)) for change in changes]


def _check_link_limit(tables: FlowTables, origin: str) -> None:
    imports = tables.links.imports
    if origin not in imports and len(imports) >= constants.FLOW_ORIGINS_MAX:
        raise ResourceExhausted(f"origin: {constants.FLOW_ORIGINS_MAX} are linked already")


# --- Imported changes


def _decode_changes(changes: memoryview, origin: str, version: ClusterVersion) -> tuple[list[_ImportedChange], int]:
    """Decodes imported changes. Returns the valid ones in order, and the number of invalid ones."""
    valid_changes: list[_ImportedChange] = []
    rejected = 0
    for kind, content in iter_changes(changes):
        change = None if content is None else _decode_change(kind, content, origin)
        if (
            not version.replicates_leases
            and isinstance(change, ReplicatedKeyFrame)
            and any(entry.stamp.lease for entry in change.entries)
        ):
            change = None  # the nodes of older releases cannot decode it
        if change is None or (kind == EXPIRED_KIND and not version.expiry_notes):
            rejected += 1
        else:
            valid_changes.append(change)
    return valid_changes, rejected


def _decode_change(kind: int, content: memoryview, origin: str) -> _ImportedChange | None:
    if kind in (KEYS_KIND, STICKS_KIND):
        try:
            return decode_key_frame(content) if kind == KEYS_KIND else link_codec.decode_change(content, origin)
        except InvalidArgument:
            return None
    if kind == FlowChangeKind.PUT:
        try:
            return parse_batch(content)
        except FlowError:
            return None
    if kind not in (FlowChangeKind.DELETE, OVER_KIND, EXPIRED_KIND) or not (deletions := decode_deletions(content)):
        return None
    return _ImportedExpiries(*deletions) if kind == EXPIRED_KIND else _ImportedDeletions(*deletions, kind == OVER_KIND)


def _apply_deletions(
    tables: FlowTables, origin: str, deletions: _ImportedDeletions, changes: list[FlowChangeEvent], *, is_causal: bool
) -> None:
    reissue_guesses(tables, deletions.keys, deletions.updated_ms, changes)
    store = tables.get_store(origin, deletions.keys.dtype.itemsize)
    keeps_tombstones = tables.causal_links and tables.entry.change_index is not None
    if keeps_tombstones and (is_unknown := ~contains_keys(tables.get_stores(origin), deletions.keys)).any():
        # Keep a tombstone, because an older record may still arrive from a third datacenter. Deletions in a recovered
        # replica belong to the local origin, and are included in its next full sync.
        owner, keys = origin.partition("@")[0], deletions.keys[is_unknown]
        flows = sum(
            owner_store.live for owner_store in tables.get_stores(owner) if owner_store.key_bytes == keys.dtype.itemsize
        )
        tables.tombstones.add_deletions(owner, keys, deletions.updated_ms[is_unknown], tables.entry, flows)
    if store is not None and not deletions.is_over:
        rows = store.find(deletions.keys)
        key_indexes = np.flatnonzero(rows >= 0)
        rows, first = np.unique(rows[key_indexes], return_index=True)
        tables.delete_rows(
            origin, store, rows, FlowChangeKind.DELETE, changes, deletions.updated_ms[key_indexes[first]]
        )
    # A recovering source may have lost its own older record, and then cannot send a deletion for it.
    tables.end_older_records(
        "" if deletions.is_over and is_causal else origin, deletions.keys, deletions.updated_ms, changes
    )


def _write_imported_batch(
    tables: FlowTables, origin: str, batch: ParsedFlowBatch, source: LinkSourceState, changes: list[FlowChangeEvent]
) -> None:
    """Writes a flow batch from another datacenter unchanged. If a record is older than the time at which its flow
    ended, the row is flagged as ended again afterward."""
    ended_rows: list[tuple[RowStore, I64, U64]] = []
    for keys in iter_batch_keys(batch):
        store = tables.get_store(origin, keys.dtype.itemsize)
        if store is not None and store.superseded_count:
            rows = store.find(keys)
            rows = np.unique(rows[rows >= 0])
            rows = rows[store.states[rows] == SUPERSEDED]
            ended_rows.append((store, rows, store.get_updated_ms(rows).astype(np.uint64)))
    deleted = find_deleted_flows(tables, origin, batch) if source.has_recovered_flows else []
    detector = ReassignmentDetector(tables, batch)
    event_position = len(changes)
    changes.append(tables.write(origin, batch))
    for target_store, rows, updated_ms in ended_rows:
        older = np.flatnonzero(target_store.get_updated_ms(rows) < updated_ms)
        if older.size:
            tables.supersede_rows(origin, target_store, rows[older], updated_ms[older], changes)
    end_revived_records(tables, origin, deleted, changes)
    if tables.causal_links:
        end_late_records(tables, origin, batch, changes)
    changes[event_position] = detector.annotate(changes[event_position])


# --- Takeover


def _has_current_local_record(tables: FlowTables, local_origin: str, remote: RowStore, remote_rows: I64) -> RawArray:
    """Returns a mask of the flow records for which the local datacenter has its own record that is at least as recent,
    and that is not a copy with an earlier deadline."""
    is_current = np.zeros(len(remote_rows), np.bool_)
    store = tables.get_store(local_origin, remote.key_bytes)
    if store is not None:
        rows = store.find(remote.keys[remote_rows])
        shared = np.flatnonzero(rows >= 0)
        is_current[shared] = store.get_updated_ms(rows[shared]) >= remote.get_updated_ms(remote_rows[shared])
        if tables.links.neutral_renewals:
            is_current[shared] &= ~mask_outlived_rows(store, rows[shared], remote, remote_rows[shared])
    return is_current


def build_time_shifted_batches(
    store: RowStore, rows: I64, timestamp_shift_ms: int, deadline_shift_ms: int
) -> list[ParsedFlowBatch]:
    """Encodes flow rows as batches to write to the local datacenter's table. Timestamps are advanced by
    `timestamp_shift_ms`. Deadlines are advanced by `deadline_shift_ms`, the clock offset between this cluster and the
    flows' datacenter."""
    parts = (rows[start : start + _TAKEOVER_BATCH_RECORDS] for start in range(0, len(rows), _TAKEOVER_BATCH_RECORDS))
    return [
        parse_batch(batch)
        for part in parts
        for batch in _encode_time_shifted_rows(store, part, timestamp_shift_ms, deadline_shift_ms)
    ]


def _encode_time_shifted_rows(
    store: RowStore, rows: I64, timestamp_shift_ms: int, deadline_shift_ms: int
) -> list[bytes]:
    outside = store.states[rows] == OVERFLOW
    batches: list[bytes] = []
    fixed = rows[~outside]
    if fixed.size:
        slots = store.slots[fixed]
        value = view_value_fields(slots)
        value["updated_ms"] = add_saturating(value["updated_ms"], timestamp_shift_ms)
        has_deadline = value["deadline_ms"] != 0
        value["deadline_ms"][has_deadline] = add_saturating(value["deadline_ms"][has_deadline], deadline_shift_ms)
        batches.append(build_fixed_width_batch(store.keys[fixed], slots))
    pairs: list[tuple[bytes, bytes]] = []
    for row in rows[outside].tolist():
        content = store.overflow[row]
        deadline_ms, updated_ms = times_ms(content)
        new_deadline_ms = min(deadline_ms + deadline_shift_ms, U64_MAX) if deadline_ms else 0
        times = new_deadline_ms.to_bytes(8) + min(updated_ms + timestamp_shift_ms, U64_MAX).to_bytes(8)
        pairs.append((store.keys[row].tobytes(), times + content[16:]))
    return batches + build_variable_length_batches(pairs)
