"""Applies the commands of committed log entries to the replicated state, one entry at a time. Each command is atomic.

A rejection (a `RocinanteError`) is a regular outcome and is cached for retries like any result. Any other exception is
a bug. It propagates to the caller and stops the node, because a state machine that continued could diverge from the
other replicas."""

import struct
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from itertools import groupby, repeat
from operator import itemgetter
from typing import Final

from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.formats.ttl_leases import is_ttl_lease
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants, etcd_alarms, flow_causal_order, flow_decisions, time_correction
from rocinante.state.auth_store import OLD_AUTH_REVISION_ERROR, apply_auth_request, decode_auth_request
from rocinante.state.cluster_versions import COMMAND_MIN_VERSIONS, decode_cluster_version, get_cluster_version
from rocinante.state.command import (
    AppliedEntry,
    CommandError,
    CommandKind,
    CommandOutcome,
    CommandResult,
    CommandValue,
    LogCommand,
    encode_outcome,
    new_tuple,
    unpack_commands,
    unwrap_auth_revision,
)
from rocinante.state.datacenter_links import apply as importing
from rocinante.state.datacenter_links import recovery
from rocinante.state.datacenter_links.commands import (
    decode_incarnation,
    decode_key_expiry,
    decode_link_time,
    decode_replicated_prefixes,
)
from rocinante.state.events import AppliedEvents, KvRevisionChanges, KvRevisionRange
from rocinante.state.flow_deletion_runs import DELETION_KINDS, evaluate_deletions
from rocinante.state.flow_holders import record_holders
from rocinante.state.flow_preconditions import apply_flow_put_if
from rocinante.state.flow_write_runs import RUN_KINDS, FlowWriteRun
from rocinante.state.kv.mvcc import split_by_revision
from rocinante.state.kv.validation import WRITE_REQUESTS, parse_request
from rocinante.state.kv.write_batch import WriteBatch
from rocinante.state.kv.writer import KvWriter, reject_oversized_response
from rocinante.state.leases import decode_lease_grant, decode_lease_ids, decode_uptime
from rocinante.state.replicated_keys.merge import KeyMerger
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.tables import expiries
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind
from rocinante.tables.flows import FlowTables

_SESSION_OPEN_KIND: Final = int(CommandKind.SESSION_OPEN)
_SESSION_CLOSE_KIND: Final = int(CommandKind.SESSION_CLOSE)
_TIMESTAMP_LAYOUT: Final = struct.Struct(">Q")
_get_kind_and_body: Final = itemgetter(0, 4)
_EVENTS_OVERHEAD_BYTES: Final = 200


class CommandApplier:
    """Dispatches each command of a log entry to its handler, and collects the outcomes and watch events."""

    def __init__(self, state: ReplicatedState, unlocked: AbstractContextManager[object]) -> None:
        """Creates an applier for `state`. The context manager `unlocked` is entered while a command does expensive
        preparation without modifying the state, so that readers can run concurrently."""
        self._state, self._unlocked = state, unlocked
        self._set_version_flags()
        self._key_batch = WriteBatch(state.store, self._record_kv_run)
        self._writer = KvWriter(self._key_batch, unlocked, state.leases.check_exists)
        self._kv_runs: list[KvRevisionRange] = []
        self._flow_changes: list[FlowChangeEvent] = []
        self._stick_changes: list[StickTableChange] = []
        self._event_bytes = 0
        self._index = self._term = 0
        """Index and term of the log entry that is being applied."""
        self.flow_records = 0
        """Total number of flow records applied. Used for metrics only, and not replicated."""
        self._handlers: dict[int, Callable[[memoryview], CommandValue | bytes]] = {
            **{kind: partial(self._apply_key_write, kind) for kind in WRITE_REQUESTS},
            CommandKind.KV_COMPACT: self._apply_kv_compact,
            CommandKind.FLOW_PUT: partial(self._apply_flow_write, CommandKind.FLOW_PUT),
            CommandKind.FLOW_DELETE: self._make_flow_handler(FlowTables.delete),
            CommandKind.FLOW_EXPIRE: self._make_flow_handler(expiries.apply_flow_expire),
            CommandKind.FLOW_DELETE_WHERE: self._make_flow_handler(FlowTables.delete_where),
            CommandKind.CLOCK: self._advance_cluster_time,
            CommandKind.LINK_INCARNATION: self._assign_cluster_incarnation,
            CommandKind.LINK_IMPORT: self._import_datacenter_changes,
            CommandKind.LINK_SWEEP: self._make_flow_handler(importing.apply_link_sweep),
            CommandKind.LINK_SET: partial(importing.apply_link_set, state),
            CommandKind.LINK_TAKE: self._make_flow_handler(importing.apply_link_takeover),
            CommandKind.LINK_KEYS: self._apply_replicated_prefixes,
            CommandKind.LINK_TIME: self._advance_key_write_clock,
            CommandKind.STICK_PUT: partial(self._apply_stick_table_command, state.sticks.put),
            CommandKind.STICK_CLEAR: partial(self._apply_stick_table_command, state.sticks.clear),
            CommandKind.STICK_EXPIRE: state.sticks.expire,
            CommandKind.LEASE_GRANT: self._apply_lease_grant,
            CommandKind.LEASE_REVOKE: self._apply_lease_revoke,
            CommandKind.LEASE_KEEP: self._apply_lease_keepalive,
            CommandKind.LEASE_EXPIRE: self._apply_lease_expire,
            CommandKind.AUTH: self._apply_auth_change,
            CommandKind.AS_OF: self._apply_at_auth_revision,
            CommandKind.UPTIME: self._apply_uptime,
            CommandKind.KV_REFUSED: reject_oversized_response,
            CommandKind.FLOW_END: self._make_flow_handler(flow_causal_order.apply_flow_end),
            CommandKind.FLOW_UPDATE: partial(self._apply_flow_write, CommandKind.FLOW_UPDATE),
            CommandKind.ETCD_ALARM: partial(etcd_alarms.apply_alarm_change, state),
            CommandKind.LINK_EPOCH: partial(recovery.start_log_epoch, state),
            CommandKind.LINK_REWIND: partial(recovery.apply_link_rewind, state),
            CommandKind.LINK_RECOVER: self._make_flow_handler(recovery.apply_link_recover),
            CommandKind.LINK_EXPIRE_KEYS: self._expire_remote_keys,
            CommandKind.LINK_DROP: self._make_flow_handler(importing.apply_link_drop),
            CommandKind.FLOW_END_WHERE: self._make_flow_handler(flow_causal_order.apply_flow_end_where),
            CommandKind.FLOW_RELEASE: self._make_flow_handler(flow_decisions.apply_flow_release),
            CommandKind.FLOW_RELEASE_ANY: self._make_flow_handler(flow_decisions.apply_flow_release_any),
            CommandKind.FLOW_PUT_IF: self._make_flow_handler(apply_flow_put_if),
        }
        self._handlers.update(time_correction.build_clock_handlers(state, self._handlers))

    def close(self) -> None:
        """Breaks the reference cycles of a state that has been replaced. Its memory and key store are then freed after
        the last read, instead of at the next garbage collection."""
        rules = self._state.cluster_version
        self._state.sticks.cluster_version = lambda: rules
        self._state.store.on_lease_changes = lambda _leased: None
        self._state.store.on_deleted = lambda _revision, _changes, _is_last: None
        self._key_batch.on_commit = lambda _run: None
        self._handlers = {}

    def _set_version_flags(self) -> None:
        """Copies flags of the active cluster version to the parts of the state that do not know it."""
        state = self._state
        state.tables.links.neutral_renewals = state.cluster_version.neutral_renewals
        state.tables.tombstones.is_monotonic = state.cluster_version.monotonic_tombstones
        state.tables.notes_expiries = state.cluster_version.expiry_notes
        state.tables.always_keeps_tombstones = state.cluster_version.universal_tombstones
        state.tables.unhides_releases = state.cluster_version.unhidden_releases
        state.tables.neutral_recovery_tables = state.cluster_version.neutral_recovery_tables
        state.replicated_keys.replicates_leases = state.cluster_version.replicates_leases

    def apply(self, index: int, term: int, data: bytes) -> AppliedEntry:
        """Applies one log entry, and returns the outcomes of its commands and the resulting events."""
        self._index = index
        self._term = term
        self._state.tables.causal_links = self._state.cluster_version.causal_links
        self._state.tables.protects_status = self._state.cluster_version.protected_status
        self._state.tables.now_ms = self._state.now_ms
        if term != self._state.term:
            recovery.end_log_epoch(self._state, index - 1)
        self._state.entry.begin(index, track_changes=self._state.tables.links.tracks_changes)
        previous_time_ms = self._state.now_ms
        outcomes = self._execute_entry(data)
        self._advance_log_epochs(index, term, data, 0 if self._state.now_ms == previous_time_ms else self._state.now_ms)
        importing.finish_completed_sweeps(self._state.tables)
        for change in self._flow_changes:
            if change.kind is not FlowChangeKind.EXPIRE:
                self._state.tables.links.last_change_indexes[change.origin] = index
            if change.superseded_times:
                self._state.tables.links.last_superseded_index = index
        if self._stick_changes:
            self._state.tables.links.last_stick_change_index = index
        self._state.index, self._state.term = index, term
        self._state.store.compact_step(constants.KV_COMPACT_STEP_CHANGES)
        keys = self._state.replicated_keys.drain_outbox() if self._state.replicated_keys.prefixes else ()
        for writes in keys:
            self._state.tables.links.last_key_change_index = self._state.tables.links.last_change_indexes[
                writes.origin
            ] = index
        if not self._kv_runs and not self._flow_changes and not keys and not self._stick_changes:
            return AppliedEntry(index, outcomes, None)
        revisions = sum([run.count for run in self._kv_runs])
        size_bytes = self._event_bytes + _EVENTS_OVERHEAD_BYTES * (revisions + len(self._flow_changes) + len(keys))
        size_bytes += sum([change.size_bytes for change in keys])
        size_bytes += sum([change.size_bytes + _EVENTS_OVERHEAD_BYTES for change in self._stick_changes])
        events = AppliedEvents(
            index, tuple(self._kv_runs), tuple(self._flow_changes), size_bytes, keys, tuple(self._stick_changes)
        )
        self._kv_runs = []
        self._flow_changes = []
        self._stick_changes = []
        self._event_bytes = 0
        return AppliedEntry(index, outcomes, events)

    def _execute_entry(self, data: bytes) -> list[CommandOutcome]:
        """Executes the commands of a log entry in order, and returns their outcomes."""
        try:
            # Parse all frames before executing the first command, so that a truncated entry changes nothing.
            commands = list(unpack_commands(data))
        except CommandError as error:
            return [CommandOutcome(0, 0, InvalidArgument("entry", str(error)))]
        outcomes: list[CommandOutcome] = []
        position = 0
        while position < len(commands):
            command = commands[position]
            executed = []
            if command.kind in WRITE_REQUESTS and not self._state.alarms:
                executed = self._execute_key_write_run(commands, position)
            elif command.kind in RUN_KINDS:
                executed = self._execute_flow_write_run(commands, position)
            elif command.kind in DELETION_KINDS and position + 1 < len(commands):
                executed = self._execute_flow_deletion_run(commands, position)
            outcomes += executed or [self._execute_alone(command)]
            position += len(executed) or 1
        if self._state.tables.holders is not None:
            record_holders(self._state.tables, commands, outcomes, self._flow_changes)
        return outcomes

    def _execute_alone(self, command: LogCommand) -> CommandOutcome:
        return CommandOutcome(command.session, command.seq, self._execute_in_session(command))

    def _execute_key_write_run(self, commands: list[LogCommand], first: int) -> list[CommandOutcome]:
        """Executes the consecutive key writes that start at `first` as one batch, and returns their outcomes."""
        end = first + 1
        while end < len(commands) and commands[end].kind in WRITE_REQUESTS:
            end += 1
        state, run = self._state, commands[first:end]
        writes = self._writer.prepare([(command.kind, command.body) for command in run], state.cluster_version)
        outcomes: list[CommandOutcome] = []
        # A node numbers the requests of its clients consecutively, so they can share the session's bookkeeping.
        groups = groupby([(session, seq - offset, ack) for offset, (_, session, seq, ack, _) in enumerate(run)])
        for (session, _, ack), members in groups:
            group = slice(len(outcomes), len(outcomes) + len(list(members)))
            seq = run[group.start].seq
            if not state.sessions.are_commands_new(session, seq, ack):
                outcomes += map(self._execute_alone, run[group])
                continue
            results = list(map(self._writer.execute, writes[group]))
            encoded = [result if isinstance(result, bytes) else encode_outcome(result) for result in results]
            state.sessions.cache_outcomes(session, seq, ack, state.session_clock_ms, encoded)
            outcomes += map(
                new_tuple, repeat(CommandOutcome), zip(repeat(session), range(seq, seq + len(results)), results)
            )
        self._writer.commit()
        return outcomes

    def _execute_flow_deletion_run(self, commands: list[LogCommand], first: int) -> list[CommandOutcome]:
        """Executes the run of deletions that starts at `first` (`flow_deletion_runs.py`), if there is one."""
        state = self._state
        if state.alarms or not state.cluster_version.deletion_runs:
            return []
        if (run := evaluate_deletions(state.tables, commands, first)) is None:
            return []
        members = commands[first : first + len(run.outcomes)]
        if outcomes := state.sessions.cache_while_new(members, run.outcomes, state.session_clock_ms):
            self._execute_command(members[0].kind, memoryview(run.merge_bodies(len(outcomes))))
        return outcomes + list(map(self._execute_alone, members[len(outcomes) :]))

    def _execute_flow_write_run(self, commands: list[LogCommand], first: int) -> list[CommandOutcome]:
        """Executes the run of flow writes that starts at `first` (`flow_write_runs.py`), and returns its outcomes.
        Returns no outcome, and changes nothing, if that command must be executed alone."""
        state = self._state
        if state.alarms or not state.cluster_version.causal_links:
            return []
        members = state.sessions.select_new(commands, first, RUN_KINDS)
        run = FlowWriteRun(state.tables, state.now_ms, state.cluster_version)
        run.execute(list(map(_get_kind_and_body, members)))
        self._record_flow_writes(run)
        encoded = [outcome if isinstance(outcome, bytes) else encode_outcome(outcome) for outcome in run.outcomes]
        return state.sessions.cache_while_new(members, encoded, state.session_clock_ms)

    def upgrade_cluster_version(self, index: int, term: int, data: bytes) -> None:
        """Applies a RULES log entry, which upgrades the cluster version for all later entries. Raises ValueError if
        this release does not support the new version."""
        version = decode_cluster_version(data)
        if term != self._state.term:
            recovery.end_log_epoch(self._state, index - 1)
        if version > self._state.cluster_version.number:
            current, previous = get_cluster_version(version), self._state.cluster_version
            self._state.cluster_version = current
            self._set_version_flags()
            if current.expires_by_uptime and not previous.expires_by_uptime:
                self._state.uptime_ms = self._state.now_ms  # preserves the idle time of sessions
                self._state.leases.switch_to_uptime(index)
            if current.incremental_stamps and not previous.incremental_stamps:
                self._state.replicated_keys.init_latest_timestamp()
            if current.causal_links and not previous.causal_links:
                recovery.init_link_history(self._state, index)
            if current.revokes_unused_leases and not previous.revokes_unused_leases:
                self._state.leases.remove_leaked(self._state.uptime_ms)
        self._advance_log_epochs(index, term, b"", 0)
        self._state.index, self._state.term = index, term

    def _advance_log_epochs(self, index: int, term: int, data: bytes, new_time_ms: int) -> None:
        if self._state.cluster_version.log_epochs:
            self._state.log_epochs = self._state.log_epochs.after_entry(index, term, data, new_time_ms)

    def _execute_in_session(self, command: LogCommand) -> CommandResult:
        kind, session, seq, ack, body = command
        sessions = self._state.sessions
        try:
            if kind == _SESSION_OPEN_KIND:
                sessions.open(session, self._state.session_clock_ms)
                return None
            if kind == _SESSION_CLOSE_KIND:
                sessions.close(session)
                return None
            if session:
                cached = sessions.begin_command(session, seq, ack, self._state.session_clock_ms)
                if cached is not None:
                    return cached
        except RocinanteError as error:
            return error.with_traceback(None)
        outcome: CommandResult
        try:
            outcome = self._execute_command(kind, body)
        except RocinanteError as error:
            error.__cause__ = error.__context__ = None
            outcome = error.with_traceback(None)
        if isinstance(outcome, bytes):
            if session:
                sessions.cache_outcome(session, seq, outcome)
        elif session and not _is_stale_auth_revision(outcome):
            sessions.cache_outcome(session, seq, encode_outcome(outcome))
        return outcome

    def _execute_command(self, kind: int, body: memoryview) -> CommandValue | bytes:
        """Executes one command without session handling. Raises InvalidArgument if the current cluster version does not
        support its kind."""
        if self._state.alarms:
            etcd_alarms.check_command_allowed(self._state.alarms, kind, body)
        handler = self._handlers.get(kind)
        if handler is None or self._state.cluster_version.number < COMMAND_MIN_VERSIONS[kind]:
            raise InvalidArgument("kind", f"{kind} is not a command that this version knows")
        return handler(body)

    # --- Command handlers. Each one either applies its command completely, or raises and changes nothing.

    def _apply_key_write(self, kind: int, body: memoryview) -> bytes:
        (write,) = self._writer.prepare([(kind, body)], self._state.cluster_version)
        outcome = self._writer.execute(write)
        self._writer.commit()
        if isinstance(outcome, RocinanteError):
            raise outcome
        return outcome

    def _record_kv_changes(self, changes: KvRevisionChanges | None, *, is_expiry: bool = False) -> None:
        if changes is not None:
            self._record_kv_run(KvRevisionRange.from_revisions([changes]), is_expiry=is_expiry)

    def _record_kv_run(self, run: KvRevisionRange, *, is_expiry: bool = False) -> None:
        """Records the last commit of the key store for watches and links."""
        state = self._state
        store, keys = state.store, state.replicated_keys
        self._kv_runs.append(run)
        self._event_bytes += store.committed_bytes
        if not keys.prefixes:
            return
        if run.count > 1:
            for changes in split_by_revision(store.committed):
                keys.record_local_writes(changes, state.now_ms)
        elif state.cluster_version.incremental_stamps and run.revisions[0].count > constants.LINK_BULK_KEYS:
            deletion = store.committed_deletion
            immediate_changes = store.committed if deletion is None else deletion.pending_changes
            keys.record_bulk_writes(immediate_changes, deletion, state.now_ms)
        else:
            is_late = is_expiry and state.cluster_version.backdates_lease_expiry
            keys.record_local_writes(store.get_committed_changes(keys.spans), state.now_ms, is_lease_expiry=is_late)

    def _apply_lease_grant(self, body: memoryview) -> CommandValue:
        now_ms, request = decode_lease_grant(body)
        self._state.leases.grant(request.ID, request.TTL, *self._renewal_time_and_index(now_ms))
        return None

    def _apply_lease_revoke(self, body: memoryview) -> CommandValue:
        request = parse_request(rpc_pb2.LeaseRevokeRequest, body)
        self._state.leases.check_exists(request.ID)
        self._revoke_lease(request.ID)
        return None

    def _revoke_lease(self, lease_id: int, *, is_expiry: bool = False) -> int:
        """Revokes a lease and deletes its keys. Returns the number of deleted keys."""
        leases = self._state.leases
        with self._unlocked:
            while leases.verify_keys(lease_id):
                pass
            keys = sorted(leases.attached_keys(lease_id))
        self._state.store.delete_existing(keys, self._unlocked)
        self._record_kv_changes(self._state.store.commit(), is_expiry=is_expiry)
        leases.remove(lease_id)
        return len(keys)

    def _apply_lease_keepalive(self, body: memoryview) -> CommandValue:
        now_ms, lease_ids = decode_lease_ids(body)
        return self._state.leases.renew(lease_ids, *self._renewal_time_and_index(now_ms))

    def _renewal_time_and_index(self, now_ms: int) -> tuple[int, int]:
        """Returns the cluster time and log index to record for a lease grant or renewal. The index is 0 if leases do
        not expire by uptime."""
        return max(now_ms, self._state.now_ms), self._index if self._state.cluster_version.expires_by_uptime else 0

    def _apply_lease_expire(self, body: memoryview) -> CommandValue:
        """Expires leases under cluster version 2. After an upgrade, a delayed LEASE_EXPIRE command is ignored, because
        its timestamp is from a different clock."""
        now_ms, lease_ids = decode_lease_ids(body)
        return 0 if self._state.cluster_version.expires_by_uptime else self._revoke_expired_leases(lease_ids, now_ms)

    def _apply_uptime(self, body: memoryview) -> CommandValue:
        """Advances the cluster uptime, and expires sessions and leases. Returns the number of expired leases."""
        proposal, expired_ids = decode_uptime(body)
        state = self._state
        if proposal.term != self._term:
            return 0
        if proposal.uptime_ms > state.uptime_ms:
            state.sessions.expire(state.uptime_ms, proposal.uptime_ms)
            state.uptime_ms = proposal.uptime_ms
        state.leases.start_pending_ttls(proposal.applied_index, proposal.uptime_ms)
        return self._revoke_expired_leases(expired_ids, proposal.uptime_ms)

    def _revoke_expired_leases(self, lease_ids: list[int], now_ms: int) -> int:
        """Revokes the listed leases that have expired at `now_ms` or are unused, and returns their number."""
        leases = self._state.leases
        revoked_count = 0
        deleted_keys = 0
        for lease_id in lease_ids:
            lease = leases.all.get(lease_id)
            if lease is None or not (leases.expiry_time_ms(lease) <= now_ms or self._is_lease_unused(lease_id)):
                continue
            if deleted_keys >= constants.LEASE_EXPIRE_KEYS:
                break
            deleted_keys += self._revoke_lease(lease_id, is_expiry=True)
            revoked_count += 1
        return revoked_count

    def _is_lease_unused(self, lease_id: int) -> bool:
        is_revocable = self._state.cluster_version.revokes_unused_leases and is_ttl_lease(lease_id)
        return is_revocable and not self._state.leases.has_keys(lease_id)

    def _apply_auth_change(self, body: memoryview) -> CommandValue:
        self._state.auth_store = apply_auth_request(self._state.auth_store, decode_auth_request(body))
        return None

    def _apply_at_auth_revision(self, body: memoryview) -> CommandValue | bytes:
        try:
            revision, kind, inner = unwrap_auth_revision(body)
        except CommandError as error:
            raise InvalidArgument("body", str(error)) from None
        if kind == CommandKind.AS_OF:
            raise InvalidArgument("kind", "authenticated commands cannot be nested")
        accounts = self._state.auth_store
        if accounts.enabled and accounts.revision != revision:
            raise InvalidArgument("", OLD_AUTH_REVISION_ERROR)
        return self._execute_command(kind, inner)

    def _apply_kv_compact(self, body: memoryview) -> CommandValue:
        store = self._state.store
        store.compact(parse_request(rpc_pb2.CompactionRequest, body).revision)
        return rpc_pb2.CompactionResponse(header=rpc_pb2.ResponseHeader(revision=store.revision))

    def _record_flow_changes(self, changes: Iterable[FlowChangeEvent]) -> None:
        for change in expiries.flag_expiries(self._state.tables, changes):
            self._flow_changes.append(change)
            self._event_bytes += len(change.raw_batch) + len(change.keys.packed) + len(change.removal_times)
            self._event_bytes += len(change.reassigned or b"") + 2 * len(change.holders)

    def _make_flow_handler(
        self, apply_command: Callable[[FlowTables, bytes], tuple[int, list[FlowChangeEvent]]]
    ) -> Callable[[memoryview], CommandValue]:
        """Builds a handler for a command that modifies only flows. The handler returns the number of affected flows."""

        def handle_flow_command(body: memoryview) -> CommandValue:
            count, changes = apply_command(self._state.tables, bytes(body))
            self._record_flow_changes(changes)
            return count

        return handle_flow_command

    def _apply_flow_write(self, kind: int, body: memoryview) -> bytes:
        run = FlowWriteRun(self._state.tables, self._state.now_ms, self._state.cluster_version)
        outcome = run.execute_alone(kind, body)
        self._record_flow_writes(run)
        return outcome

    def _record_flow_writes(self, run: FlowWriteRun) -> None:
        self.flow_records += run.record_count
        self._record_flow_changes(run.changes)

    def _assign_cluster_incarnation(self, body: memoryview) -> CommandValue:
        incarnation, links = decode_incarnation(body), self._state.tables.links
        if links.incarnation:
            return 0
        self._state.store.finish_deletions()
        links.incarnation = incarnation
        self._state.replicated_keys.set_writer_id(incarnation)
        return 1

    def _import_datacenter_changes(self, body: memoryview) -> CommandValue:
        imported_changes = importing.apply_link_import(self._state, body)
        self.flow_records += imported_changes.records
        self._record_flow_changes(imported_changes.flows)
        if imported_changes.keys:
            self._kv_runs.append(KvRevisionRange.from_revisions(imported_changes.keys))
        self._stick_changes += imported_changes.sticks
        return int(imported_changes.is_applied)

    def _expire_remote_keys(self, body: memoryview) -> CommandValue:
        merger = KeyMerger(self._state.replicated_keys, self._state.store)
        changes = merger.expire_remote_keys(*decode_key_expiry(body))
        if changes is None:
            return 0
        self._kv_runs.append(KvRevisionRange.from_revisions([changes]))
        self._event_bytes += self._state.store.committed_bytes
        return changes.count

    def _apply_replicated_prefixes(self, body: memoryview) -> CommandValue:
        local_datacenter, prefixes = decode_replicated_prefixes(body)
        links = self._state.tables.links
        self._state.store.finish_deletions()
        if not self._state.replicated_keys.set_prefixes(local_datacenter, prefixes, self._index):
            return 0
        self._record_kv_changes(self._state.store.commit())
        for origin, imported in links.imports.items():
            links.set(origin, imported._replace(link_position=LinkPosition()))
        return 1

    def _advance_key_write_clock(self, body: memoryview) -> CommandValue:
        self._state.replicated_keys.now_ms = max(self._state.replicated_keys.now_ms, decode_link_time(body))
        return None

    def _apply_stick_table_command(
        self, apply_command: Callable[[memoryview], tuple[int, list[StickTableChange]]], body: memoryview
    ) -> CommandValue:
        count, changes = apply_command(body)
        self._stick_changes += changes
        return count

    def _advance_cluster_time(self, body: memoryview) -> CommandValue:
        if len(body) != _TIMESTAMP_LAYOUT.size:
            raise InvalidArgument("now", f"{len(body)} bytes; {_TIMESTAMP_LAYOUT.size} are expected")
        now_ms: int = _TIMESTAMP_LAYOUT.unpack(body)[0]
        if now_ms > self._state.now_ms:
            if not self._state.cluster_version.expires_by_uptime:
                self._state.sessions.expire(self._state.now_ms, now_ms)
                self._state.leases.record_time_advance(self._state.now_ms, now_ms, self._term)
            self._state.now_ms = now_ms
        return None


def _is_stale_auth_revision(outcome: CommandValue | RocinanteError) -> bool:
    """Returns whether a command was rejected because users or roles changed after it was created. Such an outcome is
    not cached, so that the command can be rebuilt with the same session and sequence number."""
    return isinstance(outcome, InvalidArgument) and outcome.message == OLD_AUTH_REVISION_ERROR
