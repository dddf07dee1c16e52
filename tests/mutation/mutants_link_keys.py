"""Mutants of the rules for keys, stick entries and their verification in docs/internals/links.md."""

from typing import Final

from tests.mutation.mutant import rule_mutant

KEYS: Final = "state/replicated_keys/keys.py"
MERGE: Final = "state/replicated_keys/merge.py"
WRITES: Final = "state/replicated_keys/writes.py"
STORE: Final = "state/stick_tables/store.py"
NEW_ENTRIES: Final = "state/stick_tables/new_entries.py"
ROWS: Final = "state/stick_tables/rows.py"
DIGEST: Final = "state/datacenter_links/shared_digest.py"
VERIFICATION: Final = "server/datacenter_links/verification.py"
SCENARIOS: Final = "tests/integration/links/test_shared_data.py"
KEY_EXPIRY = "server/datacenter_links/key_expiry.py"
KEY_RULES: Final = "tests/unit/state/test_link_key_rules.py"
STICK_RULES: Final = "tests/unit/state/test_link_stick_rules.py"
KEY_TESTS: Final = "tests/unit/state/test_replicated_keys.py"
STICK_TESTS: Final = "tests/unit/state/test_stick_links.py"
DIGEST_TESTS: Final = "tests/unit/state/test_shared_digest.py"
CLEAR_TESTS: Final = "tests/unit/state/test_stick_clears.py"

LINK_KEYS: Final = (
    rule_mutant(
        "K1",
        "an overwrite is stamped by the local clock alone",
        (WRITES, "max(now_ms, previous.ms + 1)", "now_ms"),
        test=f"{KEY_RULES}::test_overwrite_is_stamped_after_write_from_faster_clock",
    ),
    rule_mutant(
        "K1",
        "the earlier of two concurrent writes wins",
        (MERGE, "(stamp, names) > last", "(stamp, names) < last"),
        test=f"{KEY_TESTS}::test_concurrent_writes_record_conflict_with_both_values",
    ),
    rule_mutant(
        "K1",
        "ties are not broken",
        (
            WRITES,
            'return stamp.ms, names.get(stamp.writer, ""), stamp.writer, stamp.sequence',
            'return stamp.ms, "", 0, 0',
        ),
        test=f"{KEY_TESTS}::test_simultaneous_writes_resolve_by_datacenter_name",
    ),
    rule_mutant(
        "K1",
        "a write loses to one that it has seen",
        (MERGE, "if has_seen_other != other.has_seen(stamp)", "if False"),
        test=f"{KEY_TESTS}::test_rewrite_wins_over_deletion_inferred_from_sync",
    ),
    rule_mutant(
        "K2",
        "a sync omits tombstones",
        ("state/replicated_keys/export.py", "*self._prefix_state.tombstones.items(),", ""),
        test=f"{KEY_RULES}::test_tombstone_defeats_earlier_concurrent_write_in_full_sync",
    ),
    rule_mutant(
        "K2",
        "a merged write is applied again",
        (MERGE, " or prefix_state.seen.get(stamp.writer, 0) >= stamp.sequence:", ":"),
        test=f"{KEY_RULES}::test_deletion_outlasts_its_tombstone",
    ),
    rule_mutant(
        "K2",
        "a sync infers no deletions",
        (MERGE, "if frame.seen.get(local_stamp.writer, 0) >= local_stamp.sequence:", "if False:"),
        test=f"{KEY_RULES}::test_deletion_outlasts_its_tombstone",
    ),
    rule_mutant(
        "K2",
        "a write below a discarded tombstone is not reissued",
        (MERGE, "and stamp.ms <= prefix_state.floor:", "and False:"),
        test=f"{KEY_RULES}::test_write_older_than_discarded_tombstone_wins_everywhere",
    ),
    rule_mutant(
        "K3",
        "a restored cluster forgets its earlier writes",
        (KEYS, "prefix_state.seen[self.writer] = self.write_sequence", "pass"),
        test=f"{KEY_RULES}::test_restored_datacenter_remembers_deletion_without_tombstone",
    ),
    rule_mutant(
        "K3",
        "writes after a rollback keep reused numbers",
        (KEYS, "if not is_ambiguous:", "if True:"),
        test=f"{KEY_RULES}::test_rolled_back_datacenter_keeps_lost_replaced_and_new_keys",
    ),
    rule_mutant(
        "K3",
        "lost writes are not reissued",
        (MERGE, "self._reissue_lost_write(prefix_state, entry)", "pass"),
        test=f"{KEY_RULES}::test_rolled_back_datacenter_keeps_lost_replaced_and_new_keys",
    ),
    rule_mutant(
        "K3",
        "only own writes are recovered",
        (MERGE, "elif self._merge_entry(prefix_state, entry, now_ms, KeyImport()):", "elif False:"),
        test=f"{KEY_RULES}::test_rolled_back_datacenter_keeps_lost_replaced_and_new_keys",
    ),
    rule_mutant(
        "K3",
        "lost writes are not returned over a live link",
        ("server/api/grpc/link_source_changes.py", "and incarnation != self._subscriber_incarnation", "and False"),
        test=f"{KEY_RULES}::test_live_link_returns_writes_of_earlier_incarnation",
    ),
    rule_mutant(
        "K4",
        "an expiry deletes a later remote write",
        (KEYS, "0 if is_lease_expiry else", "0 if False else"),
        test=f"{KEY_TESTS}::test_lease_expiry_keeps_later_remote_write",
    ),
    rule_mutant(
        "K4",
        "a lease does not travel",
        (KEYS, "if self.replicates_leases and version.lease", "if False and version.lease"),
        test=f"{KEY_RULES}::test_wiped_datacenter_restores_lease_and_expires_its_key",
    ),
    rule_mutant(
        "K4",
        "a lost lease is not restored",
        (KEYS, "self._leases.restore(stamp.lease.id, stamp.lease.ttl_s, self._entry.index)", "pass"),
        test=f"{KEY_RULES}::test_wiped_datacenter_restores_lease_and_expires_its_key",
    ),
    rule_mutant(
        "K4",
        "every datacenter expires a leased key",
        (KEYS, " or self.get_lease_owner(stamp) != self.local_datacenter:", ":"),
        test=f"{KEY_RULES}::test_key_stays_everywhere_while_its_restored_lease_is_kept_alive",
    ),
    rule_mutant(
        "K4",
        "an equal value stays on the old lease",
        (MERGE, "return bool(current.lease) and", "return False and"),
        test=f"{KEY_RULES}::test_remote_write_of_equal_value_detaches_key_from_local_lease",
    ),
    rule_mutant(
        "K4",
        "an equal value does not get its lease",
        (MERGE, "return stamp.lease.id != current.lease", "return False"),
        test=f"{KEY_RULES}::test_restored_key_with_equal_value_gets_its_later_lease",
    ),
    rule_mutant(
        "K4",
        "a copy without the lease is final",
        (MERGE, "entry.stamp.lease is not None and local.stamp.lease is None", "False"),
        test=f"{KEY_RULES}::test_lease_arrives_after_copy_without_it",
    ),
    rule_mutant(
        "K5",
        "retirement deletes rewritten keys",
        (MERGE, " or self._keys.get_lease_owner(stamp) != datacenter:", ":"),
        test=f"{KEY_RULES}::test_retirement_expires_only_keys_that_still_have_its_leases",
    ),
    rule_mutant(
        "K5",
        "a live lease loses its key",
        (MERGE, "if wins and value is None and stamp.lease", "if False and stamp.lease"),
        test=f"{KEY_RULES}::test_live_lease_defeats_expiry_by_another_datacenter",
    ),
    rule_mutant(
        "K5",
        "retirement ignores the hold time",
        (KEY_EXPIRY, "now_s + hold_s)", "now_s)"),
        test=f"{SCENARIOS}::test_leased_key_expires_once_its_datacenter_is_retired",
    ),
    rule_mutant(
        "K5",
        "a silent datacenter loses the keys whose leases it may renew",
        (KEY_EXPIRY, " if is_retired or is_ttl_lease(lease.id)", ""),
        test=f"{SCENARIOS}::test_key_with_a_ttl_expires_while_its_datacenter_is_silent",
    ),
    rule_mutant(
        "K5",
        "a datacenter that runs counts as silent",
        (KEY_EXPIRY, "contact_s.get(name, -math.inf) + hold_s", "-math.inf"),
        test=f"{SCENARIOS}::test_key_with_a_ttl_expires_while_its_datacenter_is_silent",
    ),
    rule_mutant(
        "K5",
        "removing a prefix makes its keys permanent",
        (KEYS, "elif has_lease(packed):", "elif False:"),
        test=f"{KEY_RULES}::test_imported_key_expires_after_its_prefix_is_removed",
    ),
    rule_mutant(
        "K6",
        "imports exceed the byte limit",
        (MERGE, "self._keys.imported_bytes += size", "pass"),
        test=f"{KEY_RULES}::test_full_store_skips_puts_applies_deletions_and_catches_up",
    ),
    rule_mutant(
        "K6",
        "a full store skips deletions",
        (MERGE, "if entry.value is None or conditions.ceiling_bytes", "if conditions.ceiling_bytes"),
        test=f"{KEY_RULES}::test_full_store_skips_puts_applies_deletions_and_catches_up",
    ),
    rule_mutant(
        "K6",
        "progress passes skipped writes",
        (MERGE, "if conditions.skipped_bytes:", "if False:"),
        test=f"{KEY_RULES}::test_full_store_skips_puts_applies_deletions_and_catches_up",
    ),
    rule_mutant(
        "K6",
        "a transaction is applied in part",
        (MERGE, "if is_full or not", "if not"),
        test=f"{KEY_RULES}::test_full_store_skips_all_puts_of_transaction",
    ),
    rule_mutant(
        "K6",
        "history keeps the store full",
        ("server/datacenter_links/capacity.py", "if config.storage.keep_revisions and", "if False and"),
        test=f"{SCENARIOS}::test_full_key_store_passes_other_data_and_recovers_by_itself",
    ),
    rule_mutant(
        "K6",
        "a link counts as complete when its sync starts",
        ("state/datacenter_links/apply.py", "awaits_skipped_data=has_skipped", "awaits_skipped_data=False"),
        test=f"{KEY_RULES}::test_full_store_skips_puts_applies_deletions_and_catches_up",
    ),
    rule_mutant(
        "T1",
        "the last arrival wins",
        (ROWS, "stamps[last[existing]] > row_stamps", "True"),
        test=f"{STICK_RULES}::test_later_write_wins_and_greater_data_breaks_ties",
    ),
    rule_mutant(
        "T1",
        "ties are not broken",
        (ROWS, "self._break_ties(entries, last[ties], rows[ties])", "False"),
        test=f"{STICK_RULES}::test_later_write_wins_and_greater_data_breaks_ties",
    ),
    rule_mutant(
        "T1",
        "imports do not advance the clock",
        (STORE, "store.stamp = max(store.stamp, max_stamp)", "pass"),
        test=f"{STICK_RULES}::test_overwrite_wins_despite_slower_clock",
    ),
    rule_mutant(
        "T1",
        "a delayed entry restarts its lifetime",
        ("state/stick_tables/link_codec.py", "return bool(change.batch) and", "return False and"),
        test=f"{STICK_TESTS}::test_entry_replicated_with_delay_keeps_remaining_ttl_of_source",
    ),
    rule_mutant(
        "T1",
        "synced entries are not relayed",
        ("state/stick_tables/commands.py", '"" if self.from_full_sync else self.via', "self.via"),
        test=f"{STICK_RULES}::test_entries_from_full_sync_are_relayed_to_all_subscribers",
    ),
    rule_mutant(
        "T2",
        "a refresh undoes a clear",
        (ROWS, "now_ms * US_PER_MS + _CLEAR_AHEAD_US", "now_ms * US_PER_MS"),
        test=f"{CLEAR_TESTS}::test_in_flight_remote_write_does_not_revive_cleared_entry",
    ),
    rule_mutant(
        "T2",
        "a table clear leaves no tombstone",
        (STORE, "indexes = indexes[stamps[indexes] > store.clear_stamp]", "pass"),
        test=f"{STICK_TESTS}::test_clear_tombstone_lasts_until_entries_expire",
    ),
    rule_mutant(
        "T2",
        "a clear predates received entries",
        (STORE, "cleared_ms = max(cleared_ms, min(", "max(cleared_ms, min("),
        test=f"{STICK_RULES}::test_clear_removes_received_entry_despite_slower_clock",
    ),
    rule_mutant(
        "T3",
        "a clear removes later new entries",
        (STORE, " if has_common_clock else None", " if False else None"),
        test=f"{STICK_RULES}::test_clear_spares_later_new_entries_only",
    ),
    rule_mutant(
        "T3",
        "a reissued entry that precedes its clear replaces a later entry",
        (STORE, "if not self.cluster_version().implied_stick_clears:", "if True:"),
        test="tests/sim/failover/test_situations.py::test_older_stick_entry_replaces_no_later_one_after_a_clear",
    ),
    rule_mutant(
        "T3",
        "refreshed entries count as new",
        (STORE, "keys = keys[is_new]", "pass"),
        test=f"{STICK_RULES}::test_clear_spares_later_new_entries_only",
    ),
    rule_mutant(
        "T3",
        "a clear spares earlier entries",
        (NEW_ENTRIES, "// US_PER_MS - constants.CLEAR_AHEAD_MS", "// US_PER_MS - 2 * constants.CLEAR_AHEAD_MS"),
        test=f"{STICK_RULES}::test_clear_spares_later_new_entries_only",
    ),
    rule_mutant(
        "T3",
        "unrelated clocks are compared",
        (STORE, " if has_common_clock else None", ""),
        test=f"{STICK_RULES}::test_clear_spares_nothing_without_common_clock",
    ),
    rule_mutant(
        "T3",
        "a reissued entry replaces a later write",
        (STORE, "np.maximum(partition.stamps, ordered,", "np.maximum(partition.stamps, partition.stamps,"),
        test=f"{STICK_RULES}::test_reissued_entry_is_ordered_by_its_time_against_writes_after_clear",
    ),
    rule_mutant(
        "T3",
        "a cleared write is reissued",
        (NEW_ENTRIES, "& ~is_replaced", ""),
        test=f"{STICK_RULES}::test_cleared_write_does_not_survive_in_place_of_new_entry",
    ),
    rule_mutant(
        "T3",
        "a wiped datacenter records no new entries",
        ("state/replicated_state.py", "links.tracks_changes or ", ""),
        test=f"{STICK_RULES}::test_clear_spares_entry_that_wiped_site_wrote_before_its_first_import",
    ),
    rule_mutant(
        "T4",
        "imports use the reserve",
        (STORE, "is_skipped |= is_new &", "is_skipped |= False &"),
        test=f"{STICK_RULES}::test_full_tables_skip_new_entries_but_apply_updates_and_clears",
    ),
    rule_mutant(
        "T4",
        "full tables skip updates and clears",
        (STORE, "is_skipped |= is_new &", "is_skipped |= True &"),
        test=f"{STICK_RULES}::test_full_tables_skip_new_entries_but_apply_updates_and_clears",
    ),
    rule_mutant(
        "T4",
        "imports exceed the byte limit",
        (STORE, "is_skipped = is_long &", "is_skipped = False &"),
        test=f"{STICK_RULES}::test_import_respects_limits_on_long_data_and_tables",
    ),
    rule_mutant(
        "T4",
        "skipped entries are not requested again",
        ("server/datacenter_links/capacity.py", "or 0 < link.skipped_sticks <=", "and 0 < link.skipped_sticks <="),
        test=f"{SCENARIOS}::test_full_stick_tables_pass_keys_and_recover_by_themselves",
    ),
    rule_mutant(
        "V1",
        "writes in transit count as differences",
        (VERIFICATION, "self._suspected_s < SETTLE_S", "self._suspected_s < 0"),
        test=f"{DIGEST_TESTS}::test_difference_counts_only_after_writes_have_settled",
    ),
    rule_mutant(
        "V1",
        "rewritten items count as unchanged",
        (DIGEST, "crc32(version, ", 'crc32(b"", '),
        test=f"{DIGEST_TESTS}::test_items_that_keep_changing_raise_no_alarm",
    ),
    rule_mutant(
        "V1",
        "expiring entries are compared",
        (DIGEST, "self._expiring.add(bucket)", "pass"),
        test=f"{DIGEST_TESTS}::test_expiring_stick_entry_raises_no_alarm",
    ),
    rule_mutant(
        "V1",
        "only the first slice is verified",
        (DIGEST, "data_slice.number + 1", "0"),
        test=f"{DIGEST_TESTS}::test_bounded_slices_cover_all_items_once",
    ),
    rule_mutant(
        "V1",
        "a partitioned datacenter is compared",
        ("server/shared_digest.py", "if any(view.state", "if False and any(view.state"),
        test=f"{SCENARIOS}::test_verification_raises_no_alarm_under_concurrent_writes_or_partition",
    ),
    rule_mutant(
        "V2",
        "a repair spreads the loss of a key",
        (MERGE, "or (is_repair and", "or (False and"),
        test=f"{KEY_RULES}::test_repair_restores_missing_key_and_writers_value",
    ),
    rule_mutant(
        "V2",
        "a repair ignores missing keys",
        (MERGE, "conditions.is_repair and is_missing", "False"),
        test=f"{KEY_RULES}::test_repair_restores_missing_key_and_writers_value",
    ),
    rule_mutant(
        "V2",
        "a repair overwrites the writer's value",
        (MERGE, " and writer != self._keys.local_datacenter and is_trusted", ""),
        test=f"{KEY_RULES}::test_repair_restores_missing_key_and_writers_value",
    ),
)
