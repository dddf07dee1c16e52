"""Mutants of the rule that only a gateway that carries a flow can end it elsewhere."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_SIMULATED: Final = "tests/sim/conntrack/test_authority.py::test_"
_UNIT: Final = "tests/unit/agents/gateway/"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    return mutant(f"authority: {name}", "docs/internals/agents.md", (f"agents/{module}.py", old, new), script=test)


AUTHORITY: Final = (
    _mutant(
        "a copy's deletion is published",
        "conntrack/flow_removals",
        "if is_carried:",
        "if True:",
        f"{_SIMULATED}deleted_copy_is_installed_again_at_once",
    ),
    _mutant(
        "a deleted copy waits for the next scan",
        "conntrack/installer",
        "if self._removals.keys_to_restore:",
        "if self._removals.keys_to_restore.clear():",
        f"{_SIMULATED}deleted_copy_is_installed_again_at_once",
    ),
    _mutant(
        "a restart turns originals into copies",
        "conntrack/traffic",
        "UNKNOWN_TIME if flow.base_counters[0] else packet_ms",
        "UNKNOWN_TIME",
        f"{_SIMULATED}counters_keep_the_authority_through_a_restart_unless_the_client_has_moved",
    ),
    _mutant(
        "a copy that a scan misses is ended",
        "conntrack/flow_removals",
        "lost_count += not self._end_if_carried(flow, flow.value)",
        "self._end_flow(flow, flow.value)",
        f"{_SIMULATED}copy_that_vanishes_without_an_event_ends_nothing",
    ),
    _mutant(
        "a copy that is missing after a restart is ended",
        "conntrack/flow_removals",
        "if not self._traffic.find_carrier(flow).is_this_gateway:",
        "if False:",
        f"{_SIMULATED}copy_that_is_deleted_while_the_agent_is_stopped_is_restored",
    ),
    _mutant(
        "packets on a copy give no authority",
        "conntrack/flow_removals",
        "self._traffic.observe_entry(flow, entry)\n            if state",
        "if state",
        f"{_SIMULATED}first_packet_gives_authority_however_new_the_copy_is",
    ),
    _mutant(
        "a master without packets contests no cut",
        "conntrack/orphans",
        "get_counters(end_record)[0] and ",
        "",
        f"{_SIMULATED}flush_of_the_idle_master_harms_no_connection",
    ),
    _mutant(
        "a disabled backend's copies stay local",
        "conntrack/flow_removals",
        "elif (state and state not in HALF_OPEN_STATES) or get_route(entry) in self.balancer.ending_routes:",
        "elif False:",
        f"{_SIMULATED}balancers_cut_ends_a_connection_everywhere_although_it_has_only_a_copy",
    ),
    _mutant(
        "a former carrier revives a closed connection",
        "conntrack/orphans",
        " or end_record[STATE_OFFSET] in CLOSED_STATES",
        "",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "the deletion of an ended record revives it",
        "conntrack/orphans",
        " or flow.written_ms == ENDED_REMOTELY:",
        ":",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "an end uncovers another datacenter's older record",
        "conntrack/remote_flows",
        "if len(self._records) > 1:  # the",
        "if False:  # the",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "a close in flight is forgotten",
        "conntrack/flow_removals",
        " or (flow.is_in_flight and is_closed)",
        "",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "a closed connection is installed while its end is in flight",
        "conntrack/write_queue",
        "self._remote_flows.remove(flow.key)  # or",
        "pass  # or",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "a tombstone is ignored",
        "conntrack/cluster_sync",
        "self._local_flows.orphans.handle_expired_records(change.keys)",
        "pass",
        f"{_SIMULATED}tombstone_ends_only_the_flows_that_no_gateway_carries",
    ),
    _mutant(
        "a withdrawal is noticed only after the hold of a cut",
        "gateway/host",
        " and not self._return_check.has_just_failed",
        "",
        f"{_UNIT}test_upkeep.py::test_routed_gateway_has_no_authority_while_its_service_is_withdrawn",
    ),
    _mutant(
        "a gateway without routes keeps its authority",
        "gateway/host",
        "self._gateway.is_withdrawn = not (",
        "self._gateway.is_withdrawn = False and (",
        f"{_UNIT}test_upkeep.py::test_routed_gateway_has_no_authority_while_its_service_is_withdrawn",
    ),
)
