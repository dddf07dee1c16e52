"""Mutants of the backend in a gateway's records, of its count in a drain, and of the lookups for NAT helpers."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_FIELD: Final = "agents/conntrack/backend_field.py"
_MONITOR: Final = "agents/conntrack/helper_monitor.py"
_SCAN: Final = "tables/backend_flows.py"
_COUNTS: Final = "server/monitoring/backend_flow_counts.py"


def _rules(source: str, tests: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    return [
        mutant(f"forwarded flows: {name}", source, (path, old, new), script=f"tests/unit/{tests}::{test}")
        for name, test, path, old, new in rules
    ]


FORWARDED_FLOWS: Final = (
    *_rules(
        "docs/internals/flow-format.md",
        "agents/conntrack/test_backend_field.py",
        ("a closed connection keeps its backend", "test_gateway_names_the_backend_until_the_connection_closes",
         _FIELD, "value[STATE_OFFSET] not in CLOSED_STATES", "True"),
        ("a received backend causes a rewrite", "test_replica_is_not_rewritten",
         "agents/conntrack/remote_flows.py", "value = strip_backend(stored)", "value = stored"),
    ),
    *_rules(
        "docs/internals/backend-status.md",
        "server/monitoring/test_forwarded_flows.py",
        ("a drain ignores them", "test_flow_blocks_a_drain_without_a_report_of_its_agent",
         "server/monitoring/backend_sessions.py", "[*use.connections, *forwarded]", "use.connections"),
        ("a smaller report hides them", "test_reports_and_flows_count_a_connection_once",
         "server/monitoring/backend_sessions.py", " and use.forwarded.connections >= flows.total()", ""),
        ("the reports of gateways add up", "test_reports_and_flows_count_a_connection_once",
         "backends/evidence.py", "report.kind in (CONNTRACK_AGENT, IPVS_AGENT)", "False"),
        ("those of 0.7.0 do not count", "test_flow_counts_in_every_layout_without_any_balancer",
         _SCAN, "(flags & HAS_BACKEND != 0) | (flags & _HAS_DNAT == _HAS_DNAT)", "flags & HAS_BACKEND != 0"),
        ("closed ones count", "test_only_an_open_connection_blocks_a_drain",
         _SCAN, "for state in CLOSED_STATES:", "for state in ():"),
        ("cut ones count", "test_only_an_open_connection_blocks_a_drain",
         _SCAN, "read_cut_time_ms(stored[position]) is None", "True"),
        ("a template for all ports does not count", "test_template_is_a_session",
         _COUNTS, "[*groups[backend], *for_all_ports]", "groups[backend]"),
        ("a count of zero is reused", "test_empty_count_is_never_reused",
         _COUNTS, "pause_s if flows[FlowRole.CONNECTION].by_datacenter else 0", "pause_s"),
    ),
    *_rules(
        "found here: FTP control connections hang after a takeover",
        "agents/conntrack/test_helper_monitor.py",
        ("the same helpers are looked up in each round", "test_rounds_are_limited_and_reach_every_connection",
         _MONITOR, "flows.move_to_end(key)", "pass"),
        ("an expectation causes only one lookup", "test_expectation_causes_a_lookup_at_once_and_in_the_next_round",
         _MONITOR, "self._to_repeat |= announced", "pass"),
        ("helpers are looked up right after a pause", "test_lookups_wait_after_a_pause",
         _MONITOR, " or now_s < self._resume_at_s", ""),
        ("a first adjustment looks older", "test_first_adjustment_of_a_direction_is_newer_at_any_position",
         "agents/conntrack/record_conversion.py", "other_before == other_after or ", ""),
    ),
)  # fmt: skip
