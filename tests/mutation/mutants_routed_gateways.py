"""Mutants of the rules by which a gateway attracts traffic and ends connections."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_UDP_TEST: Final = (
    "tests/sim/conntrack/test_vip_failover.py::test_both_gateways_have_a_udp_flow_for_as_long_as_it_is_used"
)


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    return mutant(name, "docs/conntrack.md", (f"agents/{module}.py", old, new), script=f"tests/unit/agents/{test}")


ROUTED_GATEWAYS: Final = (
    mutant(
        "scans are too rare for a short UDP timeout",
        "found here",
        ("agents/conntrack/gateway.py", "max(self._timeouts.shortest_udp_s, 1)", "30"),
        script=_UDP_TEST,
    ),
    mutant(
        "traffic on a new copy is noticed too late",
        "found here",
        ("agents/conntrack/record_conversion.py", "min(deadline_ms, now_ms + 1000 * timeout_s)", "deadline_ms"),
        script=_UDP_TEST,
    ),
    _mutant(
        "backends that are down for all balancers move the address",
        "balancer/reachability",
        "if any(record.verdict != NO_FAILURE for record in own):",
        "if False:",
        "balancer/test_serving.py::test_only_a_fault_of_this_host_keeps_it_from_serving",
    ),
    _mutant(
        "the first observer of a common failure gives up the address",
        "balancer/reachability",
        "self._since_s >= wait_s",
        "self._since_s >= 0",
        "balancer/test_serving.py::test_others_get_time_to_notice_a_common_failure_and_its_end",
    ),
    _mutant(
        "an agent's restart ends its host's fault",
        "balancer/fault_file",
        'self.fault if None in findings else ""',
        '""',
        "balancer/test_serving.py::test_fault_outlives_the_agent_until_it_is_known_to_have_ended",
    ),
    _mutant(
        "a gateway that lacks flows resets their clients",
        "gateway/strays",
        " if is_synchronized else {}",
        "",
        "gateway/test_resets.py::test_stray_is_reset_once_after_30_synchronized_seconds",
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
        "gateway/announcements",
        "if gets_responses:",
        "if True:",
        "gateway/test_return_paths.py::test_routes_follow_the_condition_and_a_restart_keeps_them",
    ),
)
