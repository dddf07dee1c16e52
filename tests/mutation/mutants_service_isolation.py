"""Mutants that let one service's flows or states harm another service."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, linked_mutant, rule_mutant

_REPORT: Final = "backends/connection_report.py"
_METRICS: Final = "server/api/rest/metrics.py"
_RESERVE: Final = "tables/session_reserve.py"
_QUOTAS: Final = "server/node/requests/quotas.py"
_SIZES: Final = "tables/service_sizes.py"
_SELECTOR: Final = "server/datacenter_links/reserved_flows.py"
_SUBSCRIBER: Final = "server/datacenter_links/subscriber.py"
_MANAGER: Final = "server/datacenter_links/manager.py"
_PIPELINE: Final = "server/datacenter_links/import_pipeline.py"
_EVIDENCE: Final = "backends/evidence.py"


def _define(source: str, test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    return [
        linked_mutant(f"isolation: {name}", source, (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


def _define_link_rule(rule: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    tests = "tests/integration/links/test_reserve_rules.py"
    return [
        rule_mutant(rule, name, (file, old, new), test=f"{tests}::test_{test}") for name, file, old, new, test in rules
    ]


_RESERVES: Final = _define(
    "docs/flows.md",
    "tests/unit/server/node/test_session_reserve.py",
    (
        "a full table rejects small services",
        *(_QUOTAS, "kind != BatchKind.V4 and ", "False and "),
        "each_small_service_gets_half_of_remaining_reserve",
    ),
    (
        "the service that fills the table gets the reserve",
        *(_RESERVE, "if sizes[label] + count <=", "if count <="),
        "only_service_gets_whole_table_and_no_more",
    ),
    (
        "each small service has a reserve of its own",
        *(_RESERVE, "reserve - max(0, used + count)", "reserve"),
        "each_small_service_gets_half_of_remaining_reserve",
    ),
    (
        "older sessions use up the reserve",
        *(_RESERVE, "min(records - limit,", "min(records,"),
        "existing_sessions_of_small_service_do_not_use_reserve",
    ),
    (
        "batches in flight use up the reserve",
        *(_RESERVE, " and size <= reserve", ""),
        "small_service_works_after_batches_in_flight_have_overrun_limit",
    ),
    (
        "large records overrun the reserve",
        *(_RESERVE, "if size_bytes + added_bytes >", "if size_bytes >"),
        "small_service_works_when_bytes_are_full",
    ),
    (
        "the reserve ignores the byte limit",
        *(_RESERVE, " if size_bytes else", " if False else"),
        "small_service_works_when_bytes_are_full",
    ),
    (
        "a session admits its whole batch",
        *(_QUOTAS, "new_flows.keys() == self", "new_flows.keys() & self"),
        "session_of_small_service_does_not_admit_rest_of_its_batch",
    ),
    (
        "a service that has just filled the table counts as small",
        *(_RESERVE, "has_drifted or ", ""),
        "only_service_gets_whole_table_and_no_more",
    ),
    (
        "a service that has shrunk stays large",
        *(_RESERVE, "_ESTIMATE_AGE_S_MAX: Final = 1.0", "_ESTIMATE_AGE_S_MAX: Final = math.inf"),
        "service_that_has_shrunk_is_small_within_a_second",
    ),
    (
        "listings grow a full table without limit",
        *(_RESERVE, "sizes[LISTINGS] + ", ""),
        "full_table_accepts_listings_of_any_service_within_their_reserve",
    ),
    (
        "the sample has only every other writer",
        *(_SIZES, ") | 1", ") or 1"),
        "sizes_of_services_are_estimated_from_sample",
    ),
)
_LISTING_TEST: Final = "full_tables_accept_and_replicate_listings_and_small_services"
_LISTINGS: Final = _define(
    "docs/flows.md",
    "tests/integration/links/test_status_records.py",
    (
        "a listing waits behind rejected sessions",
        *("client/affinity/table.py", " and not is_status_key(key, with_listings=True)", ""),
        _LISTING_TEST,
    ),
    ("a listing is not created", "client/affinity/workers.py", "kind.is_listing or ", "", _LISTING_TEST),
)
_IMPORT_TEST: Final = "full_table_imports_listings_and_sessions_of_small_services"
_IMPORTS: Final = _define_link_rule(
    "C3",
    ("a full table skips listings", _RESERVE, "admitted.add(LISTINGS)", "pass", _IMPORT_TEST),
    (
        "reserved flows have the limit",
        *("server/datacenter_links/import_stream.py", "state._replace(flows_max=0)", "state"),
        _IMPORT_TEST,
    ),
    ("the two commands take two entries", _PIPELINE, "len(bodies) > 1 and", "False and", _IMPORT_TEST),
    (
        "two large commands share an entry",
        *(_PIPELINE, " and sum(map(len, bodies)) <= _SHARED_ENTRY_BYTES_MAX", ""),
        "large_message_takes_two_entries",
    ),
    (
        "the message that fills the table is not split",
        *(_SELECTOR, "records + pending_records >", "records >"),
        "message_that_fills_table_does_not_displace_small_service",
    ),
    (
        "imports use the reserve of local writers",
        *(_SELECTOR, "options, LINK_CAPACITY_PERCENT)", "options)"),
        "imports_of_small_services_leave_capacity_for_local_writers",
    ),
    (
        "a deletion follows a later write",
        *("state/datacenter_links/change_split.py", "(FlowChangeKind.DELETE, OVER_KIND,", "(OVER_KIND,"),
        "changes_of_reserved_flow_keep_their_order",
    ),
)
_LEADER_TEST: Final = "new_leader_knows_skipped_services_only_after_full_sync"
_RECORDS_TEST: Final = "link_that_skips_listings_or_status_records_is_not_partly_live"
_PARTLY_LIVE: Final = _define_link_rule(
    "C4",
    (
        "a skipped service is forgotten",
        *(_SELECTOR, "self._skipped |= ", "self._skipped = "),
        "link_names_services_whose_sessions_it_has_skipped",
    ),
    ("a new leader assumes no skipped service", _SELECTOR, "None if link.skipped else set()", "set()", _LEADER_TEST),
    ("a full sync changes nothing", _SUBSCRIBER, "if self._reserved_flows.is_active and", "if False and", _LEADER_TEST),
    (
        "the lag is ignored",
        *(_MANAGER, "metrics.lag_ms(now_s) <= _PARTLY_LIVE_LAG_MS_MAX", "True"),
        "lagging_link_is_not_partly_live",
    ),
    (
        "a hub's skipped flows are ignored",
        *(_SUBSCRIBER, "None if response.relay_incomplete else ", ""),
        "link_behind_full_hub_is_not_partly_live",
    ),
    ("skipped listings are ignored", _SELECTOR, " or LISTINGS in self._skipped", "", _RECORDS_TEST),
    ("skipped reports are ignored", _MANAGER, "self._node.state.count_status_records() <", "0 <", _RECORDS_TEST),
)
_DRAINS: Final = (
    *_define(
        "docs/internals/backend-status.md",
        "tests/unit/server/monitoring/test_drain_evidence.py",
        (
            "a link out of capacity blocks all drains",
            *(_EVIDENCE, "            link.partly_live\n", "            False\n"),
            "link_out_of_capacity_blocks_only_drains_of_skipped_services",
        ),
        (
            "skipped sessions count as none",
            *(_EVIDENCE, "self._service.stored_name not in link.skipped_services", "True"),
            "link_out_of_capacity_blocks_only_drains_of_skipped_services",
        ),
        (
            "skipped flows of other balancers count as none",
            *(_EVIDENCE, "balancer.report.kind == AFFINITY_AGENT", "True"),
            "link_out_of_capacity_blocks_drains_of_other_balancers_than_affinity_agents",
        ),
    ),
    *_define(
        "docs/internals/backend-status.md",
        "tests/unit/agents/affinity/test_monitor.py",
        (
            "a full table blocks all drains",
            *("agents/services/backend_monitor.py", "problem.reason == Reason.FLOW_QUOTA", "False"),
            "full_table_blocks_only_drains_of_backends_with_queued_claims",
        ),
    ),
    *_define(
        "docs/internals/backend-status.md",
        "tests/unit/client/affinity/test_table_invariants.py",
        (
            "a claim in flight blocks no drain",
            *("client/affinity/table.py", "[*self._queue, *self._in_flight]", "[*self._queue]"),
            "write_is_pending_while_queued_and_in_flight",
        ),
    ),
)
_REMOVED_BACKENDS: Final = _define(
    "docs/internals/backend-status.md",
    "tests/unit/agents/affinity/test_connection_report.py",
    (
        "a removed backend is scanned forever",
        *(_REPORT, "min(now_s, self._unsettled[backend])", "math.inf"),
        "removed_backend_without_connection_is_no_longer_scanned",
    ),
    (
        "a new state of a removed backend needs no count",
        *(_REPORT, "self._states.get(backend) is not state", "backend not in self._states"),
        "removed_backend_is_counted_again_when_its_state_changes",
    ),
    (
        "a removed backend that was a guest again needs no count",
        *(_REPORT, "self._pool.records if backend in states)", "self._pool.records if False)"),
        "removed_backend_is_counted_again_after_it_was_a_guest",
    ),
    (
        "a scan settles a backend that has only just left the pool",
        *(_REPORT, "started_s < since_s + constants.CONNECTION_SETTLE_S or ", ""),
        "drained_backend_is_scanned_once_more_after_it_leaves_pool",
    ),
    (
        "a full scan omits removed backends",
        *(_REPORT, "*self._pool.states, ", ""),
        "removed_backend_is_counted_again_when_full_scan_finds_connection",
    ),
)
_METRICS_TEST: Final = "metrics_omit_least_important_backends_and_count_them"
_BACKEND_METRICS: Final = _define(
    "docs/backends.md",
    "tests/unit/server/test_backend_metrics.py",
    ("removed backends displace listed ones", _METRICS, "return not is_listed,", "return is_listed,", _METRICS_TEST),
    ("healthy backends displace a dead one", _METRICS, "not backend.failing,", "False,", _METRICS_TEST),
    ("unused backends displace one in use", _METRICS, "not (is_listed or backend.sessions)", "False", _METRICS_TEST),
    ("omitted backends are not reported", _METRICS, "omitted[True]", "0", _METRICS_TEST),
)
SERVICE_ISOLATION: Final = (
    *_RESERVES,
    *_LISTINGS,
    *_IMPORTS,
    *_PARTLY_LIVE,
    *_DRAINS,
    *_REMOVED_BACKENDS,
    *_BACKEND_METRICS,
)
