"""Mutants that let the status records of backends share the fate of flows, or lose an operator's change."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, linked_mutant

_HANDLER: Final = "server/api/handlers/backends.py"
_RECORDS: Final = "backends/records.py"
_RESERVE: Final = "tables/status_records.py"
_WATCH: Final = "server/api/grpc/watch/flows.py"
_TABLE_TESTS: Final = "tests/unit/state/test_status_records.py"
_WATCH_TESTS: Final = "tests/unit/server/test_watch_status_records.py"
_STATE_TESTS: Final = "tests/unit/server/test_backend_states.py"
_QUOTA_TEST: Final = (
    "tests/unit/server/node/test_quotas.py::test_full_flow_table_accepts_status_records_within_reserves"
)


def _status_mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    return linked_mutant(f"status records: {name}", "docs/internals/flow-format.md", (file, old, new), script=test)


STATUS_RECORDS: Final = (
    _status_mutant(
        "an unfiltered read includes them",
        "tables/flow_rows.py",
        "store.drop_status_rows(rows) if flow_filter.hides_status else rows",
        "rows",
        f"{_TABLE_TESTS}::test_reads_include_status_records_only_with_their_zone",
    ),
    _status_mutant(
        "a filtered read includes them",
        "flows/matching.py",
        "matched &= ~mask_status_keys(keys)",
        "pass",
        f"{_TABLE_TESTS}::test_reads_include_status_records_only_with_their_zone",
    ),
    _status_mutant(
        "a watch receives their writes",
        _WATCH,
        " or may_contain_status_records(batch)",
        "",
        f"{_WATCH_TESTS}::test_watch_stays_silent_while_only_status_changes",
    ),
    _status_mutant(
        "a watch receives their expiries",
        "flows/matching.py",
        "has_status = flow_filter.hides_status and ",
        "has_status = False and ",
        f"{_WATCH_TESTS}::test_expiries_omit_status_records",
    ),
    _status_mutant(
        "a deletion command does not hide them",
        "flows/filter.py",
        "_VERSION_HIDING_STATUS if flow_filter.hides_status else _VERSION",
        "_VERSION",
        f"{_TABLE_TESTS}::test_deletion_spares_status_record_written_after_its_scan",
    ),
    _status_mutant(
        "a deletion in a held upgrade removes them",
        _RESERVE,
        "if not is_status.any():",
        "if True:",
        f"{_TABLE_TESTS}::test_deletion_removes_what_the_listing_shows",
    ),
    _status_mutant(
        "a cut overwrites them",
        "flows/extensions.py",
        " or is_status_key(key)",
        "",
        f"{_TABLE_TESTS}::test_cut_skips_status_records",
    ),
    _status_mutant(
        "a full table rejects them",
        "server/node/requests/quotas.py",
        "state.fits_status_reserve(origin, bytes(batch))",
        "False",
        _QUOTA_TEST,
    ),
    _status_mutant(
        "they grow a full table without limit",
        _RESERVE,
        "is_admitted[is_of_kind if free < 0 else new[free:]] = False",
        "pass",
        _QUOTA_TEST,
    ),
    _status_mutant(
        "reports use the reserve of the intents", _RESERVE, "== StatusKind.INTENT", ">= StatusKind.INTENT", _QUOTA_TEST
    ),
    _status_mutant(
        "a table at its fixed limit rejects them",
        "tables/flows.py",
        "not (self.protects_status and ",
        "not (False and ",
        f"{_TABLE_TESTS}::test_table_at_fixed_limit_applies_status_records_within_reserves",
    ),
    _status_mutant(
        "a full table does not import them",
        "state/datacenter_links/import_filters.py",
        "is_admitted |= reserve.admit(records.keys)",
        "pass",
        f"{_TABLE_TESTS}::test_full_table_imports_status_records_within_reserves",
    ),
    _status_mutant(
        "an enabling loses to an earlier change in another datacenter",
        _HANDLER,
        "await _write_records(ctx, markers)",
        'await flows.delete(ctx, keys, origin="")',
        f"{_STATE_TESTS}::test_later_change_wins_after_partition",
    ),
    _status_mutant(
        "enable markers accumulate",
        _RECORDS,
        "deadline_ms = intent.changed_ms + ENABLE_MARKER_LIFETIME_MS",
        "pass",
        f"{_STATE_TESTS}::test_later_change_wins_after_partition",
    ),
    _status_mutant(
        "an enable marker closes the backend for 0.7.0",
        _RECORDS,
        'message.state = ""',
        "pass",
        f"{_STATE_TESTS}::test_marker_names_the_change_in_no_state_that_0_7_0_knows",
    ),
    _status_mutant(
        "two concurrent drains take the last two backends",
        _HANDLER,
        "        await _undo_write(ctx, steps)\n",
        "",
        f"{_STATE_TESTS}::test_concurrent_drains_cannot_take_last_two_backends",
    ),
    _status_mutant(
        "a refused drain overrides a change in another datacenter",
        _HANDLER,
        "replace(marker, updated_ms=_OLDEST_MS)",
        "marker",
        f"{_STATE_TESTS}::test_refused_drain_does_not_override_change_in_partitioned_datacenter",
    ),
)
