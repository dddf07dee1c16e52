"""Saves what the next agent on this host needs (saved_state.py), and ends the flows that ended between two agents."""

from collections.abc import Callable
from math import inf

from rocinante.agents.conntrack.cluster_sync import ClusterSync
from rocinante.agents.conntrack.constants import WATCH_LAG_S_MAX
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.layout import TCP
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.agents.conntrack.role_switch import RoleSwitch
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.agents.conntrack.saved_state import ConntrackSavedState, collect_cut_record_ids, collect_recent_keys


class RestartRecovery:
    def __init__(
        self,
        local_flows: LocalFlows,
        installer: FlowInstaller,
        cluster: ClusterSync,
        roles: RoleSwitch,
        monotonic: Callable[[], float],
    ) -> None:
        self._local_flows = local_flows
        self._table, self._traffic = local_flows.table, local_flows.traffic
        self._installer = installer
        self._cluster = cluster
        self._roles = roles
        self._monotonic = monotonic
        self._synced_until_ms = 0
        """Cluster time up to which all writes of other gateways have been received."""

    def restore(self) -> None:
        """Applies the previous agent's state, before the first role is determined."""
        if (saved_state := self._roles.saved_state) is not None:
            written_ms = saved_state.alive_ms if saved_state.has_all else saved_state.known_ms
            self._local_flows.new_flows.last_written_ms = written_ms
            self._local_flows.removals.had_cut_record = saved_state.had_cut_record
            self._table.remote_flows.local_datacenter = saved_state.home

    def capture_state(self, *, is_final: bool) -> ConntrackSavedState:
        table = self._table
        scope, role = table.scope, self._traffic.role
        address_age_s = self._roles.addresses.get_virtual_address_age_s() if scope.held_virtual else inf
        is_new_holder = address_age_s <= WATCH_LAG_S_MAX
        if self._cluster.is_receiving:
            is_only_writer = scope.holds_all_virtual_addresses and not is_new_holder
            self._synced_until_ms = table.now_ms - (0 if is_only_writer else int(1000 * WATCH_LAG_S_MAX))
        has_all = role.installs_flows and not role.is_standby
        has_all = has_all and not (self._installer.is_installing or self._installer.has_failed_installs)
        recent: frozenset[bytes] = frozenset()
        # A recent record's time does not show whether it had arrived. The list takes a pass over all flows.
        if has_all and role.is_active and (is_final or is_new_holder):
            recent = collect_recent_keys(table.list_flows(), self._synced_until_ms)
        return ConntrackSavedState(
            alive_ms=table.now_ms,
            alive_s=self._monotonic(),
            known_ms=self._synced_until_ms,
            has_all=has_all,
            told_active=role is GatewayRole.FORCED_ACTIVE,
            staying=scope.static_addresses,
            cuts=collect_cut_record_ids(table.remote_flows) if is_final else None,
            home=table.remote_flows.local_datacenter,
            held_since_s=max(self._monotonic() - address_age_s, 0.0),
            recent=recent,
        )

    def finish_first_scan(self, *, is_complete: bool) -> None:
        self._handle_unattended_closes()
        saved_state, self._roles.saved_state = self._roles.saved_state, None
        if saved_state is not None and is_complete:
            self._handle_missing_flows(saved_state)

    def _handle_unattended_closes(self) -> None:
        """Ends the flows that have closed here while no agent was running, and whose entries have expired since."""
        removals = self._local_flows.removals
        if not (closes := removals.balancer.take_unattended_closes()):
            return
        for key, value in list(self._installer.iter_missing_flows()):
            entry = record_to_entry(key, value, 0)
            if entry is not None and entry.protocol == TCP:
                age_s = self._monotonic() - max(closes.get(entry[:4], -inf), closes.get(entry[4:8], -inf))
                removals.handle_unattended_close(key, value, age_s)

    def _handle_missing_flows(self, saved_state: ConntrackSavedState) -> None:
        """Handles the flows that the kernel had when the previous agent exited, and no longer has."""
        role = self._traffic.role
        if not saved_state.has_all or not role.installs_flows or role.is_standby:
            return
        for key, value in list(self._installer.iter_missing_flows()):
            if saved_state.had_entry(key, value) and not self._table.remote_flows.is_from_other_datacenter(key):
                self._local_flows.removals.handle_missing_flow(key, value)
