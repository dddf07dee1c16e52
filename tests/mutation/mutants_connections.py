"""Mutants that remove one rule by which agents count connections, or keep the sessions of connections alive."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_COUNTER: Final = "backends/connection_counter.py"
_HOLDS: Final = "agents/session_holds.py"
_REPORT: Final = "backends/connection_report.py"
_CALLERS: Final = "agents/affinity/callers.py"


def _define(test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    source = "docs/internals/backend-status.md"
    return [
        agent_mutant("affinity", f"connections: {name}", source, (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


_COUNTS: Final = _define(
    "tests/unit/agents/test_connection_counter.py",
    (
        "the first count does not wait for the proxy",
        _COUNTER,
        " or started_s < count.watched_s + constants.CONNECTION_SETTLE_S",
        "",
        "count_is_unknown_until_proxy_has_had_time_to_connect",
    ),
    (
        "the first count omits new connections",
        _COUNTER,
        "if count.reported is None or backend in used:",
        "if backend in used:",
        "first_count_includes_connections_seen_once",
    ),
    (
        "a request's new connection is omitted",
        _COUNTER,
        "if count.reported is None or backend in used:",
        "if count.reported is None:",
        "new_connection_counts_at_once_after_request",
    ),
    (
        "health checks count",
        _COUNTER,
        "sum(map(count.cookies.__contains__, cookies))",
        "len(cookies)",
        "overlapping_health_checks_do_not_count",
    ),
    (
        "every change is reported",
        _COUNTER,
        "(is_due or is_urgent)",
        "True",
        "only_changes_from_or_to_zero_are_reported_at_once",
    ),
    (
        "a count flaps between requests",
        _COUNTER,
        "not (number or is_used)",
        "not number",
        "count_does_not_flap_while_backend_gets_requests",
    ),
    (
        "a failed scan keeps the count",
        _COUNTER,
        "{backend: _Count(count.watched_s) for",
        "{backend: count for",
        "failed_scan_makes_count_unknown_until_next_scan",
    ),
)

_REPORTS: Final = _define(
    "tests/unit/agents/affinity/test_connection_report.py",
    (
        "an uncounted address has no entry",
        _REPORT,
        "or entry.connections != 0:",
        "or entry.connections:",
        "drained_address_outside_pool_has_entry_until_it_has_no_connection",
    ),
    (
        "a restart forgets the guests",
        _REPORT,
        "set(previous)",
        "set()",
        "guest_of_previous_process_is_counted_until_it_has_no_connection",
    ),
    ("a foreign proxy has zero", _REPORT, "entry if self.problem else ", "", "count_is_unknown_with_foreign_proxy"),
)

_HELD_SESSIONS: Final = _define(
    "tests/unit/agents/test_session_holds.py",
    (
        "the TTL starts before the connection ends",
        _HOLDS,
        "if is_held else cohort.was_held",
        "if is_held else False",
        "ttl_starts_when_connection_has_ended",
    ),
    (
        "a delayed request is not matched",
        _HOLDS,
        "known_s - lead_s",
        "known_s",
        "connection_holds_request_that_proxy_delayed",
    ),
    (
        "a failed scan holds no new session",
        _HOLDS,
        "if interval.has_failed:",
        "if False:",
        "connection_that_opens_while_scans_fail_holds_its_session",
    ),
    (
        "an unmatched connection holds nothing",
        _HOLDS,
        "first_s = min(first_s, earlier[-1])",
        "pass",
        "unmatched_connection_holds_latest_cohort",
    ),
    (
        "a health check holds an earlier cohort",
        _HOLDS,
        "groups[previous._replace(is_missing=True)]",
        "groups[self._confirm(previous)._replace(is_missing=True)]",
        "health_check_does_not_extend_earlier_session",
    ),
    (
        "the last data holds nothing",
        _HOLDS,
        "periods |= {(item.sent_first_s, item.sent_last_s) for item in self.groups}",
        "pass",
        "download_on_old_pooled_connection_holds_its_session",
    ),
    (
        "no connection is reused",
        _HOLDS,
        "if has_request and interval.start_s <= history.reusable_until_s:",
        "if False:",
        "websocket_on_pooled_connection_holds_its_session",
    ),
    (
        "a connection is reused for ever",
        _HOLDS,
        "interval.end_s + reuse_s",
        "math.inf",
        "permanent_websocket_does_not_hold_sessions_after_one_ttl",
    ),
    (
        "a stream counts as pooled",
        _HOLDS,
        "if has_request and interval",
        "if interval",
        "connection_that_sends_without_request_is_not_pooled",
    ),
    (
        "one scan ends a connection",
        _HOLDS,
        "and not previous.is_missing:",
        "and False:",
        "connection_that_one_scan_omits_keeps_its_sessions",
    ),
    (
        "a brief first visit is stored",
        _HOLDS,
        " and now_s - cohort.end_s >= interval.ttl_s / 2",
        "",
        "first_visit_is_stored_only_if_its_connection_lasts",
    ),
    (
        "an older connection holds nothing",
        _HOLDS,
        "-math.inf if are_older else ",
        "",
        "connection_older_than_agent_holds_all_stored_sessions",
    ),
    (
        "a health check holds all stored sessions",
        _HOLDS,
        "if (was_scanned[backend] or holds.may_have_older) and ",
        "if ",
        "brief_connection_at_start_holds_no_stored_sessions",
    ),
    (
        "a new guest's sessions are all held",
        _HOLDS,
        " and (is_young or not holds.cohorts)",
        "",
        "first_connection_to_new_guest_holds_only_its_cohort",
    ),
    (
        "a merge loses sessions",
        _HOLDS,
        "newer.sessions | older.sessions",
        "newer.sessions",
        "merged_cohorts_keep_their_sessions",
    ),
    (
        "sessions are dropped before a merge",
        _HOLDS,
        "constants.COHORTS_MIN if",
        "constants.COHORTS_MAX if",
        "repeated_sessions_are_merged_before_any_is_dropped",
    ),
    (
        "held sessions have no limit",
        _HOLDS,
        "max(0, self._count_sessions() - sessions_max)",
        "0",
        "oldest_sessions_are_dropped_above_limit",
    ),
)

CONNECTIONS: Final = [*_COUNTS, *_REPORTS, *_HELD_SESSIONS]
