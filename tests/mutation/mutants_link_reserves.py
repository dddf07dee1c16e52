"""Mutants that remove the rules of docs/internals/links.md which keep one service from displacing another."""

from typing import Final

from tests.mutation.mutant import Mutant, rule_mutant

_RESERVE: Final = "tables/session_reserve.py"
_SELECTOR: Final = "server/datacenter_links/reserved_flows.py"
_SUBSCRIBER: Final = "server/datacenter_links/subscriber.py"
_MANAGER: Final = "server/datacenter_links/manager.py"
_PIPELINE: Final = "server/datacenter_links/import_pipeline.py"


def _define_link_rule(rule: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    tests = "tests/integration/links/test_reserve_rules.py"
    return [
        rule_mutant(rule, name, (file, old, new), test=f"{tests}::test_{test}") for name, file, old, new, test in rules
    ]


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
LINK_RESERVES: Final = (*_IMPORTS, *_PARTLY_LIVE)
