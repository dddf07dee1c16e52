"""Mutants that each remove a position, flow, expiry, capacity or recovery rule of docs/internals/links.md."""

from typing import Final

from tests.mutation.mutant import rule_mutant

_APPLY: Final = "state/datacenter_links/apply.py"
_EXPORT: Final = "state/datacenter_links/export.py"
_FILTERS: Final = "state/datacenter_links/import_filters.py"
_RECOVERY: Final = "state/datacenter_links/recovery.py"
_ORDER: Final = "state/flow_causal_order.py"
_FLOWS: Final = "tables/flows.py"
_LINKS: Final = "tables/datacenter_links.py"
_HISTORY: Final = "tables/replication_history.py"
_TOMBSTONES: Final = "tables/tombstones.py"
_ADMIN: Final = "server/datacenter_links/admin.py"
_REPLICA_TESTS: Final = "tests/integration/links/test_replica_rules.py"
_SITUATIONS: Final = "tests/sim/failover/test_situations.py"
_RULE_TESTS: Final = "tests/unit/state/test_link_rules.py"
_RECOVERY_TESTS: Final = "tests/unit/state/test_link_recovery.py"

POSITION_RULES: Final = (
    rule_mutant(
        "P1",
        "a paused link imports changes",
        (_APPLY, "old_link.paused or ", ""),
        test=f"{_RULE_TESTS}::test_paused_link_imports_nothing",
    ),
    rule_mutant(
        "P1",
        "a full sync for previous key prefixes starts",
        (_APPLY, " or is_stale_sync:", ":"),
        test=f"{_RULE_TESTS}::test_full_sync_for_previous_prefixes_is_ignored",
    ),
    rule_mutant(
        "P2",
        "a full sync keeps missing flows",
        (_APPLY, "tables.mark_origin_for_sweep(origin)", "pass"),
        test=f"{_RULE_TESTS}::test_full_sync_ends_older_records_only_by_tombstone",
    ),
    rule_mutant(
        "P2",
        "a sweep ends other origins' records",
        (_APPLY, "return tables.delete_rows(", "return tables.end_flows("),
        test=f"{_RULE_TESTS}::test_full_sync_ends_older_records_only_by_tombstone",
    ),
    rule_mutant(
        "P3",
        "a sync sends outdated tombstones",
        ("state/datacenter_links/export.py", "last = find_last_occurrences(keys)", "last = slice(None)"),
        test=f"{_RULE_TESTS}::test_sync_dates_deletion_by_last_tombstone_of_flow",
    ),
    rule_mutant(
        "P3",
        "a full sync has no tombstones",
        (_EXPORT, "tables.tombstones.has_origin(origin)", "False"),
        test=f"{_RULE_TESTS}::test_full_sync_ends_older_records_only_by_tombstone",
    ),
    rule_mutant(
        "P3",
        "an incremental sync lacks discarded tombstones",
        (_TOMBSTONES, "log.since = oldest.last", "pass"),
        test=f"{_RULE_TESTS}::test_incremental_sync_needs_all_tombstones",
    ),
    rule_mutant(
        "P4",
        "an ended epoch covers later indexes",
        (_HISTORY, " and epoch.last >= position.last", ""),
        test=f"{_RECOVERY_TESTS}::test_history_does_not_cover_reused_index",
    ),
    rule_mutant(
        "P4",
        "a new term continues the epoch",
        (_RECOVERY, "([ended])._replace(current=0)", "([ended])"),
        test=f"{_RECOVERY_TESTS}::test_history_does_not_cover_reused_index",
    ),
    rule_mutant(
        "P4",
        "a subscriber forgets earlier epochs",
        (_APPLY, " if history or ends_full_sync else imported.epochs", ""),
        test=f"{_RECOVERY_TESTS}::test_replica_keeps_history_during_full_sync_but_has_none_behind_hub",
    ),
    rule_mutant(
        "P4",
        "a hub's history counts as the origin's",
        (_EXPORT, " and imported.source == origin", ""),
        test=f"{_RECOVERY_TESTS}::test_replica_keeps_history_during_full_sync_but_has_none_behind_hub",
    ),
    rule_mutant(
        "P5",
        "a wait omits the deletion of an imported flow",
        (_EXPORT, "links.last_superseded_index", "0"),
        test="tests/unit/state/test_flow_order.py::test_deleting_imported_flow_advances_index_that_replicas_must_reach",
    ),
    rule_mutant(
        "P5",
        "a reused index is confirmed",
        ("server/api/grpc/datacenter_link.py", "if has_epochs and", "if False and"),
        test=f"{_REPLICA_TESTS}::test_write_is_confirmed_only_by_complete_replica_of_its_epoch",
    ),
    rule_mutant(
        "P5",
        "an incomplete replica confirms writes",
        ("server/api/grpc/datacenter_link.py", "imported.lacks_data or ", ""),
        test=f"{_REPLICA_TESTS}::test_write_is_confirmed_only_by_complete_replica_of_its_epoch",
    ),
    rule_mutant(
        "P5",
        "a wait omits the hub's flows",
        ("server/api/grpc/datacenter_link.py", "position.index >= point.own_index", "True"),
        test=f"{_REPLICA_TESTS}::test_write_behind_hub_is_confirmed_only_with_flows_of_hub",
    ),
)
CONFLICT_RULES: Final = (
    rule_mutant(
        "F1",
        "the last origin wins a tie",
        (_FLOWS, "if updated_ms > newest_ms:", "if updated_ms >= newest_ms:"),
        test=f"{_RULE_TESTS}::test_lookup_returns_newest_record_or_first_origin",
    ),
    rule_mutant(
        "F1",
        "an expired record exposes an older one",
        (_FLOWS, "if is_expired and not self.links.imports:", "if is_expired:"),
        test=f"{_RULE_TESTS}::test_lookup_returns_newest_record_or_first_origin",
    ),
    rule_mutant(
        "F2",
        "a write only ties with a known record",
        (_ORDER, "add_saturating(known_ms, 1)", "known_ms"),
        test=f"{_RULE_TESTS}::test_write_outranks_known_records_and_deletions",
    ),
    rule_mutant(
        "F2",
        "a write ignores tombstones",
        (_ORDER, "name in imports or latest_ms > oldest_ms", "False"),
        test=f"{_RULE_TESTS}::test_write_outranks_known_records_and_deletions",
    ),
    rule_mutant(
        "F2",
        "a write loses to a recovered record",
        (_ORDER, "add_saturating(local_store.get_updated_ms(rows), 2)", "0"),
        test="tests/unit/state/test_flow_order.py::test_put_after_recovery_overrides_recovered_record",
    ),
    rule_mutant(
        "F2",
        "timestamps follow a faulty clock",
        (_LINKS, " if skew_ms <= SKEW_MS_MAX", ""),
        test=f"{_RULE_TESTS}::test_timestamps_follow_fastest_plausible_clock",
    ),
    rule_mutant(
        "F2",
        "a wiped datacenter ignores the clock that its neighbor has measured",
        (_LINKS, "link.skew_ms + link.lead_ms", "link.skew_ms"),
        test=f"{_SITUATIONS}::test_clear_of_a_wiped_datacenter_with_a_slow_clock_holds",
    ),
    rule_mutant(
        "P5",
        "a sync omits the tombstones of third datacenters",
        (_EXPORT, " or has_other_tombstones else", " else"),
        test=f"{_SITUATIONS}::test_confirmed_deletion_of_a_third_datacenters_flow_is_not_visible",
    ),
    rule_mutant(
        "R6",
        "a shortened deadline in a fetched replica ends a live flow",
        (_FLOWS, "self.neutral_recovery_tables and is_recovery_origin(origin)", "False"),
        test=f"{_RECOVERY_TESTS}::test_shortened_deadline_in_fetched_replica_does_not_end_live_flow",
    ),
    rule_mutant(
        "F3",
        "a deletion is dated by its record",
        (_ORDER, "np.maximum(ended_ms[key_indexes], now_ms)", "ended_ms[key_indexes]"),
        test=f"{_RULE_TESTS}::test_deletion_ends_earlier_concurrent_write",
    ),
    rule_mutant(
        "F3",
        "a filtered deletion is dated by its record",
        (_FLOWS, "np.uint64(now_ms))", "np.uint64(0))"),
        test=f"{_RULE_TESTS}::test_deletion_ends_earlier_concurrent_write",
    ),
    rule_mutant(
        "F3",
        "a deletion misses a concurrent takeover",
        (_ORDER, "(store.get_updated_ms(rows), 2)", "(store.get_updated_ms(rows), 1)"),
        test=f"{_RULE_TESTS}::test_deletion_with_slow_clock_ends_concurrently_copied_flow",
    ),
    rule_mutant(
        "F3",
        "a filtered deletion misses a concurrent takeover",
        (_FLOWS, "(updated_ms, 2)", "(updated_ms, 1)"),
        test=f"{_RULE_TESTS}::test_deletion_with_slow_clock_ends_concurrently_copied_flow",
    ),
    rule_mutant(
        "F3",
        "a filtered deletion ends a successor",
        (_FLOWS, "self._mask_replaced_rows(origin, store, rows)", "False"),
        test=f"{_RULE_TESTS}::test_filtered_deletion_spares_successor_of_matching_record",
    ),
    rule_mutant(
        "F3",
        "a wiped datacenter does not date its deletions",
        (
            "server/api/handlers/flows.py",
            "    if state.imports or state.links.tracks_changes:",
            "    if not state.imports:\n        return False\n    if state.imports:",
        ),
        test="tests/integration/links/test_shared_data.py::test_deletion_before_first_import_ends_earlier_remote_write",
    ),
    rule_mutant(
        "F4",
        "an expiry exposes older records",
        (_FLOWS, "if count and self.links.imports:", "if False:"),
        test=f"{_RULE_TESTS}::test_expiry_ends_only_older_records",
    ),
    rule_mutant(
        "F4",
        "an expiry ends copies",
        (_FLOWS, " < updated_ms[positions]]", " <= updated_ms[positions]]"),
        test=f"{_RULE_TESTS}::test_expiry_ends_only_older_records",
    ),
    rule_mutant(
        "F4",
        "a resent record revives its flow",
        (_APPLY, "if older.size:", "if False:"),
        test=f"{_RULE_TESTS}::test_superseded_record_stays_hidden_when_resent",
    ),
    rule_mutant(
        "F4",
        "a sync omits superseded records",
        (_EXPORT, "if tables.count_superseded() or has_other_tombstones else", "if False else"),
        test=f"{_RULE_TESTS}::test_deletion_of_imported_flow_reaches_its_origin",
    ),
    rule_mutant(
        "F4",
        "a record's end overtakes its successor",
        ("state/datacenter_links/ended_flows.py", "_encode_absent_flows(others, ", "_encode_absent_flows([], "),
        test=f"{_RULE_TESTS}::test_end_of_record_is_withheld_while_third_origin_has_successor",
    ),
    rule_mutant(
        "F4",
        "an end spares the source's own record",
        (_APPLY, "deletions.is_over and is_causal", "False"),
        test=f"{_RULE_TESTS}::test_end_reported_by_source_also_ends_record_that_it_has_lost",
    ),
    rule_mutant(
        "F5",
        "a late record revives its flow",
        (_APPLY, "end_late_records(tables, origin, batch, changes)", "pass"),
        test="tests/unit/state/test_flow_order.py::test_deleted_flow_is_not_revived_by_older_replicated_record",
    ),
    rule_mutant(
        "F5",
        "an early deletion leaves no tombstone",
        (_APPLY, "if keeps_tombstones and", "if False and"),
        test="tests/unit/state/test_flow_order.py::test_imported_deletion_suppresses_record_from_third_datacenter",
    ),
    rule_mutant(
        "F5",
        "an earlier deletion backdates a tombstone",
        (_TOMBSTONES, "if self.is_monotonic and", "if False and"),
        test=f"{_RULE_TESTS}::test_earlier_deletion_does_not_backdate_tombstone",
    ),
    rule_mutant(
        "F5",
        "a shortened deadline postdates a deletion",
        (_TOMBSTONES, "np.minimum(previous_ms, self.ended_ms)", "previous_ms"),
        test=f"{_RULE_TESTS}::test_shortened_record_with_future_timestamp_does_not_postdate_deletion",
    ),
    rule_mutant(
        "F5",
        "a shortened deadline ends late records",
        (_ORDER, "keys[key_indexes])[0]] = 0", "keys[key_indexes])[0]] += 0"),
        test=f"{_RULE_TESTS}::test_shortened_deadline_does_not_end_late_record",
    ),
    rule_mutant(
        "F6",
        "a renewal is a write",
        ("state/flow_update_rules.py", "self.is_renewal = links.neutral_renewals", "self.is_renewal = False"),
        test=f"{_RULE_TESTS}::test_renewal_extends_flow_but_loses_to_earlier_move",
    ),
    rule_mutant(
        "F6",
        "lookups ignore copies",
        (_FLOWS, "entry if lives_longer else newest", "newest"),
        test=f"{_RULE_TESTS}::test_renewal_extends_flow_but_loses_to_earlier_move",
    ),
    rule_mutant(
        "F7",
        "a takeover rewrites a linked datacenter's flows",
        (_ADMIN, "if _is_retired(node, datacenter):", "if True:"),
        test="tests/integration/links/test_admin.py::test_takeover_of_linked_datacenter_writes_no_flows",
    ),
    rule_mutant(
        "F7",
        "a takeover outlasts the origin's return",
        (_APPLY, "(not records or ", "(True or "),
        test=f"{_RULE_TESTS}::test_takeover_lasts_until_origin_writes_again",
    ),
    rule_mutant(
        "F7",
        "deleted flows return when the link resumes",
        (_FLOWS, "(import_state.taken_over or ", "("),
        test=f"{_RULE_TESTS}::test_filtered_deletion_ends_taken_over_flows_of_paused_link",
    ),
    rule_mutant(
        "F7",
        "copied records end before their copies arrive",
        (_APPLY, "elif not tables.causal_links:", "else:"),
        test=f"{_RULE_TESTS}::test_copying_replica_does_not_end_its_records",
    ),
    rule_mutant(
        "F8",
        "a retired replica exposes older records",
        (_APPLY, "return tables.end_flows(", "return tables.delete_rows("),
        test=f"{_RULE_TESTS}::test_dropping_retired_replica_ends_replaced_records",
    ),
    rule_mutant(
        "F8",
        "a discarded replica ends local flows",
        (_FLOWS, "self.end_flows if import_state is None else self.delete_rows", "self.end_flows"),
        test=f"{_RULE_TESTS}::test_discarding_replica_of_linked_datacenter_keeps_replaced_records",
    ),
)
EXPIRY_RULES: Final = (
    rule_mutant(
        "E1",
        "a silent origin's clock is not held",
        (_LINKS, " - self.hold_ms)", ")"),
        test=f"{_RULE_TESTS}::test_origin_clock_stops_for_hold_time",
    ),
    rule_mutant(
        "E1",
        "an origin's clock moves backward",
        (_APPLY, "if is_same_source and", "if False and"),
        test=f"{_RULE_TESTS}::test_origin_clock_moves_back_only_for_correction",
    ),
    rule_mutant(
        "E1",
        "an origin's time correction is ignored",
        (_APPLY, " and not is_clock_set_back", ""),
        test=f"{_RULE_TESTS}::test_origin_clock_moves_back_only_for_correction",
    ),
    rule_mutant(
        "E2",
        "a restart renews lifetimes",
        (_LINKS, " if now_ms <= node_start_ms + self.hold_ms else 0", ""),
        test=f"{_RULE_TESTS}::test_restart_delays_expiry_by_at_most_hold_time",
    ),
    rule_mutant(
        "E2",
        "a restart expires flows before contact",
        (_LINKS, "max(import_state.local_ms, self.started_ms)", "import_state.local_ms"),
        test=f"{_RULE_TESTS}::test_restart_delays_expiry_by_at_most_hold_time",
    ),
    rule_mutant(
        "E3",
        "a silent source revives a closed flow",
        (_LINKS, "now_ms - link.local_ms > _UNRESPONSIVE_MS", "False"),
        test=f"{_RULE_TESTS}::test_closed_flow_leaves_tombstone_while_source_is_silent",
    ),
    rule_mutant(
        "E3",
        "a sync revives a closed flow",
        (_LINKS, "link.link_position.is_syncing", "False"),
        test=f"{_RULE_TESTS}::test_closed_flow_leaves_tombstone_during_sync",
    ),
    rule_mutant(
        "E3",
        "a skipped record revives a closed flow",
        (_LINKS, "link.incomplete", "False"),
        test=f"{_RULE_TESTS}::test_closed_flow_leaves_tombstone_while_replica_is_incomplete",
    ),
    rule_mutant(
        "E3",
        "an unreached datacenter revives a closed flow",
        (_FLOWS, "(has_pending_links or ", "("),
        test=f"{_RULE_TESTS}::test_closed_flow_leaves_tombstone_only_while_link_is_pending",
    ),
    rule_mutant(
        "E3",
        "the leader ignores a link that is not live",
        ("server/datacenter_links/manager.py", "view.state is not LinkState.LIVE for view", "False for view"),
        test=f"{_REPLICA_TESTS}::test_expiry_reports_datacenter_that_has_not_responded_yet",
    ),
    rule_mutant(
        "E3",
        "a moved flow expires without a tombstone",
        (_FLOWS, "elif shared.size and self.causal_links:", "elif False:"),
        test=f"{_RULE_TESTS}::test_expiry_of_moved_flow_leaves_tombstone",
    ),
    rule_mutant(
        "E3",
        "a shortened deadline leaves no tombstone",
        (_FLOWS, "if store.shortened_rows:", "if False:"),
        test=f"{_RULE_TESTS}::test_incremental_sync_ends_flow_that_expired_after_shortened_deadline",
    ),
)
CAPACITY_RULES: Final = (
    rule_mutant(
        "C1",
        "a batch overruns the reserve",
        (_FILTERS, "batch.info.count <= free_flows", "0 < free_flows"),
        test=f"{_RULE_TESTS}::test_full_table_skips_only_new_flows",
    ),
    rule_mutant(
        "C1",
        "a full table skips moves",
        (_FILTERS, "tables.get_stores()", "tables.get_stores(origin)"),
        test=f"{_RULE_TESTS}::test_full_table_skips_only_new_flows",
    ),
    rule_mutant(
        "C1",
        "imports ignore the byte limit",
        (_FILTERS, " and _estimate_stored_bytes(batch) <= free_bytes", ""),
        test=f"{_RULE_TESTS}::test_import_stops_within_one_flow_of_byte_limit",
    ),
    rule_mutant(
        "C1",
        "a flow counts once per origin",
        (_FLOWS, " - (self.duplicates.count if self.duplicates else 0)", ""),
        test=f"{_RULE_TESTS}::test_copying_replica_does_not_end_its_records",
    ),
    rule_mutant(
        "C2",
        "a replica with skipped flows counts as complete",
        (_APPLY, "incomplete or skipped > 0", "incomplete"),
        test=f"{_RULE_TESTS}::test_replica_is_incomplete_from_passing_skipped_flow_until_full_sync",
    ),
    rule_mutant(
        "C2",
        "skipping changes the replica that a source is recovering",
        (_APPLY, "incomplete=incomplete)", "incomplete=incomplete or skipped > 0)"),
        test=f"{_RULE_TESTS}::test_replica_is_incomplete_from_passing_skipped_flow_until_full_sync",
    ),
    rule_mutant(
        "C2",
        "a replica stays incomplete",
        (_APPLY, "imported.incomplete and not ends_full_sync", "imported.incomplete"),
        test=f"{_RULE_TESTS}::test_replica_is_incomplete_from_passing_skipped_flow_until_full_sync",
    ),
    rule_mutant(
        "C2",
        "skipped flows are never requested",
        ("server/datacenter_links/subscriber.py", "if import_state.skipped:", "if False:"),
        test=f"{_REPLICA_TESTS}::test_subscriber_with_free_capacity_requests_skipped_flows",
    ),
    rule_mutant(
        "C2",
        "a link behind a full hub is live",
        ("server/datacenter_links/subscriber.py", "if response.relay_incomplete:", "if False:"),
        test=f"{_REPLICA_TESTS}::test_link_behind_full_hub_is_down",
    ),
)
RECOVERY_RULES: Final = (
    rule_mutant(
        "R1",
        "only the first replica is recovered",
        (_EXPORT, "return not positions or any(", "return not positions or links.incarnation or any("),
        test=f"{_RECOVERY_TESTS}::test_later_replica_replaces_recovered_records",
    ),
    rule_mutant(
        "R1",
        "an unfinished fetch is merged",
        (_RECOVERY, " or imported.link_position.is_syncing", ""),
        test=f"{_RECOVERY_TESTS}::test_unfinished_fetch_is_not_merged",
    ),
    rule_mutant(
        "R1",
        "rows of an interrupted fetch are merged",
        (_RECOVERY, "live_rows[~replica_store.are_stale(live_rows)]", "live_rows"),
        test=f"{_RECOVERY_TESTS}::test_rows_of_interrupted_fetch_are_ignored",
    ),
    rule_mutant(
        "R1",
        "rows of an interrupted fetch keep ended flows",
        (_RECOVERY, "[~replica_store.are_stale(matched_rows)]", ""),
        test=f"{_RECOVERY_TESTS}::test_rows_of_interrupted_fetch_are_ignored",
    ),
    rule_mutant(
        "R1",
        "recovered flows expire early",
        (_RECOVERY, "rows, 0, deadline_shift_ms)", "rows, 0, 0)"),
        test=f"{_RECOVERY_TESTS}::test_recovered_flow_keeps_remaining_lifetime",
    ),
    rule_mutant(
        "R2",
        "every replica rewinds the log again",
        (_RECOVERY, " or fork.writer != links.incarnation", ""),
        test=f"{_RECOVERY_TESTS}::test_rewind_replaces_incarnation_once_and_resets_links",
    ),
    rule_mutant(
        "R2",
        "links resume after a rewind",
        (_RECOVERY, "imported._replace(link_position=LinkPosition())", "imported"),
        test=f"{_RECOVERY_TESTS}::test_rewind_replaces_incarnation_once_and_resets_links",
    ),
    rule_mutant(
        "R2",
        "a rewind within an epoch is ignored",
        (_RECOVERY, "end_log_epoch(state, state.index)", "pass"),
        test=f"{_RECOVERY_TESTS}::test_rewind_replaces_incarnation_once_and_resets_links",
    ),
    rule_mutant(
        "R3",
        "ended flows of a backup survive",
        (_RECOVERY, "outdated |= store.are_stale(rows)", "pass"),
        test=f"{_RECOVERY_TESTS}::test_replica_replaces_outdated_records_and_keeps_new_writes",
    ),
    rule_mutant(
        "R3",
        "ended flows of an old disk survive",
        (_RECOVERY, "    if fork is None:\n", "    if True:\n"),
        test=f"{_RECOVERY_TESTS}::test_replica_replaces_outdated_records_and_keeps_new_writes",
    ),
    rule_mutant(
        "R3",
        "an outdated record wins by timestamp",
        (_RECOVERY, " & ~outdated", ""),
        test=f"{_RECOVERY_TESTS}::test_replica_replaces_outdated_records_and_keeps_new_writes",
    ),
    rule_mutant(
        "R3",
        "recovered records count as new writes",
        (_RECOVERY, "store.mark_rows(", "len("),
        test=f"{_RECOVERY_TESTS}::test_later_replica_replaces_recovered_records",
    ),
    rule_mutant(
        "R3",
        "an earlier replica deletes later flows",
        (_RECOVERY, "all(map(replica.covers_position, history.inherited))", "True"),
        test=f"{_RECOVERY_TESTS}::test_earlier_replica_keeps_records_recovered_from_later_one",
    ),
    rule_mutant(
        "R4",
        "a replica replaces later writes",
        (_RECOVERY, "(local_ms >= replica_ms)", "False"),
        test=f"{_RECOVERY_TESTS}::test_new_write_competes_with_replica_by_timestamp_and_deadline",
    ),
    rule_mutant(
        "R4",
        "a replica's renewal is lost",
        (_RECOVERY, "if tables.links.neutral_renewals:", "if False:"),
        test=f"{_RECOVERY_TESTS}::test_new_write_competes_with_replica_by_timestamp_and_deadline",
    ),
    rule_mutant(
        "R4",
        "a second replica deletes an extended new write",
        (_RECOVERY, "np.setdiff1d(rows, extended_rows, assume_unique=True)", "rows"),
        test=f"{_RECOVERY_TESTS}::test_new_write_that_one_replica_extended_survives_next",
    ),
    rule_mutant(
        "R4",
        "an extended old record counts as a new write",
        (_RECOVERY, " & _mask_new_writes(tables, temp_origin, store, matched_rows)", ""),
        test=f"{_RECOVERY_TESTS}::test_old_record_that_one_replica_extended_is_outdated_by_next",
    ),
    rule_mutant(
        "R4",
        "a second replica reopens a closed flow",
        (_RECOVERY, "tombstone_ms > replica_ms[newer[key_indexes]]", "False"),
        test=f"{_RECOVERY_TESTS}::test_new_write_that_returned_in_one_replica_survives_next",
    ),
    rule_mutant(
        "R5",
        "an incomplete replica deletes flows",
        (_RECOVERY, "replica.incomplete or ", ""),
        test=f"{_RECOVERY_TESTS}::test_incomplete_replicas_delete_nothing_and_are_all_merged",
    ),
    rule_mutant(
        "R5",
        "incomplete replicas count as the same",
        (_HISTORY, "crc32(self.datacenter.encode())", "0"),
        test=f"{_RECOVERY_TESTS}::test_incomplete_replicas_delete_nothing_and_are_all_merged",
    ),
    rule_mutant(
        "R5",
        "a replica without a history counts as empty",
        ("server/datacenter_links/recovery.py", "if copy.history else", "if True else"),
        test=f"{_REPLICA_TESTS}::test_wiped_cluster_recovers_replica_without_history",
    ),
    rule_mutant(
        "R6",
        "a flow that ends during a fetch leaves no tombstone",
        (_RECOVERY, "_tombstone_ended_flows(tables, local_origin, replica_store, ended)", "pass"),
        test=f"{_RECOVERY_TESTS}::test_flow_that_ends_during_fetch_leaves_tombstone",
    ),
    rule_mutant(
        "R6",
        "a replica's tombstones are not recovered",
        (_APPLY, 'origin.partition("@")[0]', "origin"),
        test=f"{_RECOVERY_TESTS}::test_tombstones_of_replica_are_recovered",
    ),
    rule_mutant(
        "R7",
        "recovered rows are exported as new writes",
        (_EXPORT, "rows = rows[~store.are_stale(rows)]", "pass"),
        test=f"{_RECOVERY_TESTS}::test_recovering_source_exports_only_new_writes",
    ),
    rule_mutant(
        "R7",
        "recovery events look like new writes",
        (_RECOVERY, "is_recovered=True", "is_recovered=False"),
        test=f"{_RECOVERY_TESTS}::test_recovering_source_exports_only_new_writes",
    ),
    rule_mutant(
        "R7",
        "a recovering source replaces later records",
        (_FILTERS, "records.updated_ms[key_indexes] >= store.get_updated_ms(rows)", "True"),
        test=f"{_RECOVERY_TESTS}::test_recovering_source_cannot_undo_what_it_has_lost",
    ),
    rule_mutant(
        "R7",
        "a recovering source revives deleted flows",
        (_FILTERS, "if tables.links.neutral_renewals:", "if False:"),
        test=f"{_RECOVERY_TESTS}::test_recovering_source_cannot_undo_what_it_has_lost",
    ),
    rule_mutant(
        "R8",
        "an unfinished sync is not recovered",
        (_EXPORT, "if replica.sync_position is not None and not any(", "if False and not any("),
        test=f"{_RECOVERY_TESTS}::test_unfinished_sync_is_recovered_although_its_position_is_covered",
    ),
    rule_mutant(
        "R8",
        "an earlier replica outdates an unfinished sync",
        (_HISTORY, "*replica.history[-1:], *unfinished)", "*replica.history[-1:])"),
        test=f"{_RECOVERY_TESTS}::test_unfinished_sync_is_outdated_only_by_replica_that_covers_it",
    ),
    rule_mutant(
        "R8",
        "an unfinished sync outdates rows that it has not delivered",
        (_RECOVERY, "._replace(sync_position=None)", ""),
        test=f"{_RECOVERY_TESTS}::test_unfinished_sync_reveals_rollback_but_outdates_only_up_to_position",
    ),
    rule_mutant(
        "R8",
        "a keepalive clears the sync position",
        (_APPLY, " or imported.sync_position", ""),
        test=f"{_RECOVERY_TESTS}::test_replica_keeps_sync_position_until_its_next_position",
    ),
    rule_mutant(
        "R9",
        "a recovered record revives a flow that its holder deleted",
        (_APPLY, "end_revived_records(tables, origin, deleted, changes)", "pass"),
        test=f"{_RECOVERY_TESTS}::test_recovered_record_does_not_revive_flow_that_holder_deleted",
    ),
    rule_mutant(
        "R9",
        "a shortened deadline ends a recovered record",
        (_ORDER, "~contains_keys(tables.get_stores(origin), ", "~contains_keys([], "),
        test=f"{_RECOVERY_TESTS}::test_shortened_deadline_does_not_end_recovered_record",
    ),
    rule_mutant(
        "R9",
        "a tombstone ends its origin's new writes",
        (_APPLY, " if source.has_recovered_flows else []", ""),
        test=f"{_RECOVERY_TESTS}::test_own_tombstone_does_not_end_record_that_was_not_recovered",
    ),
)
LINK_FLOWS: Final = (*POSITION_RULES, *CONFLICT_RULES, *EXPIRY_RULES, *CAPACITY_RULES, *RECOVERY_RULES)
