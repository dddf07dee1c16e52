"""Mutants of the rules by which a gateway attracts traffic and ends connections."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_UDP_TEST: Final = (
    "tests/sim/conntrack/test_vip_failover.py::test_both_gateways_have_a_udp_flow_for_as_long_as_it_is_used"
)
_ROUTES_TEST: Final = "balancer/test_serving.py::test_routes_follow_the_state_and_a_restart_keeps_them"
_ABSENCE_TEST: Final = (
    "balancer/test_serving.py::test_gateway_is_the_last_resort_from_a_long_absence_of_its_agent_until_it_has_caught_up"
)
_RESET_TEST: Final = "gateway/test_upkeep.py::test_client_is_reset_only_after_its_entry_could_have_arrived"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    return mutant(name, "docs/conntrack.md", (f"agents/{module}.py", old, new), script=f"tests/unit/agents/{test}")


ROUTED_GATEWAYS: Final = (
    mutant(
        "scans are too rare for a short UDP timeout",
        "found here",
        ("agents/conntrack/table_scanner.py", "max(self._timeouts.shortest_udp_s, 1)", "30"),
        script=_UDP_TEST,
    ),
    _mutant(
        "backends that are down for all balancers move the address",
        "balancer/reachability",
        "if any(record.verdict != NO_FAILURE for record in own):",
        "if False:",
        "balancer/test_reachability.py::test_only_a_fault_of_this_host_keeps_it_from_serving",
    ),
    _mutant(
        "the first observer of a common failure gives up the address",
        "balancer/reachability",
        "since_s >= wait_s",
        "since_s >= 0",
        "balancer/test_reachability.py::test_others_get_time_to_notice_a_common_failure_and_its_end",
    ),
    _mutant(
        "an agent's restart ends its host's fault",
        "balancer/serving",
        "if unknown and previous.state.is_fault:",
        "if False:",
        "balancer/test_serving.py::test_fault_outlives_the_agent_until_it_is_known_to_have_ended",
    ),
    _mutant(
        "a gateway that lacks flows resets their clients",
        "gateway/stalls",
        " if is_synchronized else math.inf",
        "",
        "gateway/test_resets.py::test_entry_counts_as_lost_only_after_30_synchronized_seconds",
    ),
    _mutant(
        "a return address is forgotten while flows use it",
        "gateway/return_addresses",
        "if used is None or address in used",
        "if used is None",
        "gateway/test_return_paths.py::test_address_is_remembered_until_neither_the_cluster_nor_a_flow_has_it",
    ),
    _mutant(
        "a gateway without a return path announces its services",
        "balancer/serving",
        "    if state.attracts_clients:",
        "    if state.attracts_responses:",
        _ROUTES_TEST,
    ),
    _mutant(
        "an agent's restart withdraws its routes",
        "balancer/serving",
        "elif unknown and not previous.state.attracts_clients:",
        "elif unknown:",
        _ROUTES_TEST,
    ),
    _mutant(
        "a VRRP pair fails over for the route that it shares",
        "balancer/serving",
        "PASSED if facts.is_vrrp_member else facts.return_path",
        "facts.return_path",
        _ROUTES_TEST,
    ),
    _mutant(
        "forged packets from a return address pass",
        "gateway/return_rules",
        'transit.append(f"iif != lo {header} saddr {addresses} drop")',
        "pass",
        "gateway/test_return_paths.py::test_forged_packet_from_a_return_address_is_dropped_after_the_transit_rules",
    ),
    _mutant(
        "an agent's first rules lack the known return addresses",
        "gateway/upkeep",
        "self._update_return_paths()  # the first",
        "plane.set_return_paths(ReturnPaths(addresses.own))  # the first",
        "gateway/test_upkeep.py::test_first_rules_of_a_new_process_have_the_known_return_addresses",
    ),
    _mutant(
        "a gateway without forwarding keeps its routes",
        "gateway/host",
        "forwarding=self._forwarding,",
        "forwarding=backend_path,",
        "balancer/test_serving.py::test_gateway_without_forwarding_withdraws_its_routes",
    ),
    _mutant(
        "a gateway resets clients while a link is down",
        "balancer/serving",
        " and facts.links.outcome is Outcome.PASSED",
        "",
        _RESET_TEST,
    ),
    _mutant(
        "a gateway that cannot serve resets clients",
        "balancer/serving",
        "serving.state.is_served and is_synchronized",
        "is_synchronized",
        _RESET_TEST,
    ),
    _mutant(
        "routes outlive the rules of a stopped agent",
        "gateway/announcer",
        "self._rules_seen_s >= constants.MISSING_RULES_GRACE_S",
        "self._rules_seen_s >= math.inf",
        "balancer/test_serving.py::test_routes_are_withdrawn_if_the_rules_vanish_while_the_agent_is_stopped",
    ),
    _mutant(
        "a gateway without flows competes for the others' return addresses",
        "balancer/serving",
        "if facts.copies is FlowCopies.RECEIVED:",
        "if True:",
        "balancer/test_serving.py::test_gateway_that_boots_without_its_cluster_attracts_only_its_own_responses",
    ),
    _mutant(
        "a gateway whose agent stays stopped remains preferred",
        "gateway/announcements",
        "now_s - observed_s > AGENT_ABSENCE_S",
        "False",
        _ABSENCE_TEST,
    ),
    _mutant(
        "a returning agent attracts clients before it has caught up",
        "gateway/host",
        "if was_absent(self._observed_s, now_s):",
        "if False:",
        _ABSENCE_TEST,
    ),
    _mutant(
        "a gateway without its agent gives away its own responses",
        "balancer/serving",
        "if facts.copies is FlowCopies.MISSING else",
        "if facts.copies is not FlowCopies.RECEIVED else",
        _ABSENCE_TEST,
    ),
    _mutant(
        "an outage of the cluster moves a site's traffic",
        "gateway/host",
        "if was_absent(self._observed_s, now_s):",
        "if was_absent(self._observed_s, now_s) or not self._gateway.facts.has_all_flows:",
        "balancer/test_serving.py::test_gateway_that_is_cut_off_from_its_cluster_keeps_its_routes",
    ),
    _mutant(
        "a NAT director that cannot forward keeps the address",
        "ipvs/host",
        "self._plane.forwarding",
        "backend_path",
        "balancer/test_serving.py::test_director_needs_forwarding_only_for_nat_to_another_host",
    ),
    _mutant(
        "direct routing requires forwarding",
        "ipvs/data_plane",
        "if method == METHOD_NAT",
        "if True",
        "balancer/test_serving.py::test_director_needs_forwarding_only_for_nat_to_another_host",
    ),
    _mutant(
        "a retired address is forgotten by an outdated count",
        "gateway/upkeep",
        " and now_s >= self._counted_by_s",
        "",
        "gateway/test_upkeep.py::test_retired_address_stays_until_a_later_count_has_looked_for_its_flows",
    ),
    _mutant(
        "a new gateway does not learn a retired one's return address",
        "gateway/upkeep",
        "self._plane.used_return_addresses or ()",
        "()",
        "gateway/test_upkeep.py::test_new_gateway_learns_a_retired_address_for_as_long_as_flows_use_it",
    ),
    _mutant(
        "a duplicate return address is reported as a missing route",
        "gateway/upkeep",
        "duplicates = self._find_duplicates()",
        "duplicates = ()",
        "gateway/test_upkeep.py::test_duplicate_return_address_is_named_until_it_has_been_changed",
    ),
    _mutant(
        "the return address of a VRRP pair is reported as a duplicate",
        "gateway/upkeep",
        "[] if self._host.is_vrrp_member",
        "[] if False",
        "gateway/test_upkeep.py::test_duplicate_return_address_is_named_until_it_has_been_changed",
    ),
    _mutant(
        "the return check opens empty connections",
        "gateway/return_check",
        "prepare_half_open(sock)",
        "pass",
        "gateway/test_return_paths.py::test_return_checks_do_not_reach_the_application",
    ),
    _mutant(
        "a late return check completes its handshake",
        "gateway/return_rules",
        '"tests": tests',
        '"tests": ()',
        "gateway/test_return_paths.py::test_rules_keep_a_late_return_check_from_completing_its_handshake",
    ),
    _mutant(
        "a TCP check opens empty connections",
        "services/health_check",
        "prepare_half_open(connection)",
        "pass",
        "affinity/test_health_check.py::test_tcp_checks_do_not_reach_the_application",
    ),
    _mutant(
        "a return address keeps the clients' ports",
        "gateway/return_rules",
        " fully-random",
        "",
        "gateway/test_return_paths.py::test_ports_are_random_and_the_alarm_precedes_the_first_failures",
    ),
    _mutant(
        "the alarm for a return address's ports follows the first failures",
        "gateway/constants",
        "50_000",
        "58_000",
        "gateway/test_return_paths.py::test_ports_are_random_and_the_alarm_precedes_the_first_failures",
    ),
)
