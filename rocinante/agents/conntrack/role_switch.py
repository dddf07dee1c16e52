"""Changes a gateway's role (roles.py) when its virtual addresses move or on a command, and starts the installs
that the new role needs."""

from collections.abc import Callable

from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.replication_scope import VirtualAddressTracker
from rocinante.agents.conntrack.roles import GatewayRole, InstallMode
from rocinante.agents.conntrack.saved_state import ConntrackSavedState
from rocinante.agents.conntrack.sysctl import KernelTimeouts
from rocinante.agents.conntrack.table_scanner import TableScanner


class RoleSwitch:
    """`saved_state` is that of the previous agent. It becomes None if another gateway has carried the traffic since."""

    def __init__(
        self,
        install_mode: InstallMode,
        *,
        addresses: VirtualAddressTracker,
        local_flows: LocalFlows,
        installer: FlowInstaller,
        scanner: TableScanner,
        timeouts: KernelTimeouts,
        saved_state: ConntrackSavedState | None,
        log_line: Callable[[str], None],
    ) -> None:
        self._scope, self._remote_flows = local_flows.table.scope, local_flows.table.remote_flows
        self._install_mode = install_mode
        self.addresses = addresses
        self._traffic, self._new_flows = local_flows.traffic, local_flows.new_flows
        self._installer = installer
        self._scanner = scanner
        self._timeouts = timeouts
        self.saved_state = saved_state
        self._log_line = log_line
        self._standby_role = GatewayRole.HOT_STANDBY if install_mode is InstallMode.ALWAYS else GatewayRole.STANDBY
        self.has_event_backlog = False
        """Whether more conntrack events are waiting to be read. They belong to the previous role."""
        self._awaits_install = True
        """Whether the bulk install after the start or a takeover has yet to finish."""
        self.finished_takeovers = 0
        """Number of times that this bulk install has finished."""
        if install_mode is InstallMode.ALWAYS:
            local_flows.traffic.set_role(GatewayRole.ACTIVE_ACTIVE)

    @property
    def is_active(self) -> bool:
        return self._traffic.role.is_active

    @property
    def is_taking_over(self) -> bool:
        """Whether the kernel may still lack flows of other gateways that this gateway must forward."""
        return self._awaits_install or (bool(self._scope.held_virtual) and not self.is_active)

    def start(self, now_s: float) -> None:
        """Determines the initial role from the host's addresses and the saved state."""
        scope = self._scope
        if self.saved_state is not None and self.saved_state.told_active and not scope.virtual:
            self.take_over("restoring the active role set by the `takeover` command before the restart", forced=True)
        if scope.virtual:
            self._traffic.set_role(self._standby_role)
        self.follow_addresses(now_s)
        self.addresses.detect_static_addresses(now_s, at_start=True)
        if scope.held_virtual:
            age_s = self.addresses.get_virtual_address_age_s()
            if self.saved_state is not None and not self.saved_state.has_kept_addresses(now_s - age_s):
                self.saved_state = None  # other gateways carried the traffic while no agent was running
            self._new_flows.was_sole_forwarder = (
                self.saved_state is not None and self.saved_state.has_all and scope.holds_all_virtual_addresses
            )
            self.take_over("this gateway holds the virtual address")
            self._traffic.released_ms -= int(1000 * age_s)
        elif scope.virtual:
            self.saved_state = None

    def follow_addresses(self, now_s: float) -> None:
        """Reads the host's addresses, and applies every change except a takeover."""
        self.addresses.refresh(now_s)
        if self.addresses.lost_virtual and not self.is_active:
            # Packets may have arrived while the address was here.
            self._traffic.set_role(GatewayRole.PARTIALLY_ACTIVE)
            self.release("the virtual address was added and removed again")
        elif not self._scope.virtual or not self.is_active:
            return
        elif not self._scope.held_virtual:
            self.release("the virtual address was removed")
        elif self.addresses.lost_virtual:
            self.release("the virtual address was removed and added again")
        elif self._scope.holds_all_virtual_addresses and not self._traffic.role.is_sole_forwarder:
            self._traffic.set_role(GatewayRole.ACTIVE)
            self._awaits_install = True
            if self._scanner.has_scanned:
                self.install_missing_flows()

    def take_over_if_due(self) -> None:
        """Takes over if a virtual address is here, but only after all events from before it was added."""
        if self._scope.held_virtual and not self.is_active and not self.has_event_backlog:
            self.take_over("this gateway holds the virtual address")

    def finish_takeover_if_installed(self) -> None:
        if self._awaits_install and self._scanner.has_scanned and not self._installer.is_installing:
            self._awaits_install = False
            self.finished_takeovers += 1

    def take_over(self, reason: str, *, forced: bool = False) -> None:
        """Makes this gateway active because it now carries the traffic, and starts installing the remote flows.

        `forced` means that a command, rather than a virtual address, triggered the takeover."""
        self._awaits_install = True
        by_addresses = GatewayRole.ACTIVE if self._scope.holds_all_virtual_addresses else GatewayRole.PARTIALLY_ACTIVE
        self._traffic.set_role(GatewayRole.FORCED_ACTIVE if forced else by_addresses)
        self._timeouts.reload()
        if self._scanner.has_scanned:
            self._log_line(f"{reason}: taking over, installing {len(self._remote_flows):,} flows from other gateways")
            self.install_missing_flows()
            self._scanner.due_s = 0.0  # entries may have been removed without an event
        else:
            self._log_line(f"{reason}: taking over, flows from other gateways will be installed after the initial sync")

    def release(self, reason: str) -> None:
        """Switches this gateway to standby because another gateway carries the traffic."""
        self._traffic.set_role(self._standby_role, has_event_backlog=self.has_event_backlog)
        self.saved_state = None
        self._log_line(f"{reason}: switching to standby")
        if self._install_mode is InstallMode.ON_TAKEOVER:
            self._installer.cancel_bulk_install()
        self._installer.start_window_check_disabling()

    def install_missing_flows(self) -> None:
        """Starts installing the remote flows that the kernel lacks.

        TCP window checks are first disabled for existing entries, because other gateways may have forwarded some of
        their packets."""
        self._installer.start_window_check_disabling()
        self._installer.start_bulk_install()
