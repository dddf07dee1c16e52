"""The simulated cluster of one datacenter, with its hosts, clients, fault schedule and final checks."""

from dataclasses import replace

from rocinante.config import NodeConfig
from rocinante.raft.types import MembershipConfig, RaftEntry
from tests.sim.cluster.backups import BackupOperator
from tests.sim.cluster.base_client import BaseClient
from tests.sim.cluster.clients import CallHistory, KeyClient, KeyWatcher
from tests.sim.cluster.empty_disks import EmptyDiskFaults
from tests.sim.cluster.faults import DiskFaults, FaultActions, FaultSchedule, NetworkFaults, ProcessFaults
from tests.sim.cluster.final_checks import FinalChecks
from tests.sim.cluster.flow_clients import FlowClient
from tests.sim.cluster.host import Host
from tests.sim.cluster.lease_clients import LeaseClient
from tests.sim.cluster.lease_model import LeaseModel
from tests.sim.cluster.members import MembershipOperator
from tests.sim.cluster.network import NameService, Network, with_host_name
from tests.sim.cluster.oracle import Oracle
from tests.sim.cluster.params import ClusterParams
from tests.sim.cluster.stick_clients import StickClient
from tests.sim.cluster.wrong_clock import OTHER_CLOCK_FAULTS, WrongClock
from tests.sim.scheduler import Scheduler


class Cluster:
    """A simulated cluster: owns the hosts, network, oracle, clients and fault schedule of one datacenter."""

    def __init__(self, scheduler: Scheduler, params: ClusterParams) -> None:
        self.scheduler = scheduler
        self.params = params
        self.config = params.config
        self.network = Network(scheduler)
        if params.uses_host_names:
            self.network.name_service = NameService(scheduler)
        voters = MembershipConfig(voters=frozenset(node_config.id for node_config in self.config.controllers))
        self.oracle = Oracle(scheduler, voters)
        if params.lease_clients:
            self.oracle.states.leases = LeaseModel()
        self.hosts: list[Host] = []
        self.bootstrap_index = 1
        """The log index at which all nodes are bootstrapped."""
        self.history = CallHistory()
        self.member_operator = MembershipOperator(self)
        self.fault_schedule = FaultSchedule(self, params.fault_phase_s)
        self.backup_operator = BackupOperator(self)
        self.keys = [b"key%d" % number for number in range(params.key_count)]
        self.key_clients: list[KeyClient] = []
        self.flow_clients: list[FlowClient] = []
        self.stick_clients: list[StickClient] = []
        self.clients: list[BaseClient] = []
        self.watchers: list[KeyWatcher] = []

    def describe(self) -> str:
        params = self.params
        return (
            f"{len(self.config.controllers)} nodes, {params.bound_overrides}, {params.raft_options}, "
            f"{self.config.storage}, "
            f"{self.config.limits}, {self.config.timers}, {params.latencies}, {self.network.rates}, "
            f"faults for {params.fault_phase_s:g} s: {', '.join(self.fault_schedule.kinds)}"
        )

    # --- hosts

    def make_node_config(self, number: int) -> NodeConfig:
        """Returns the configuration of a node that joins later."""
        controller = NodeConfig(f"node{number}", "127.0.0.1", 35000 + number, 8000 + number)
        return with_host_name(controller) if self.params.uses_host_names else controller

    def add_host(self, node_config: NodeConfig, *, join: bool = False) -> Host:
        config = self.config
        if join:
            node_configs = (*(host.node_config for host in self.hosts), node_config)
            config = replace(config, controllers=node_configs)
        host = Host(self.scheduler, self.network, self.oracle, config, node_config, self.params.latencies, join=join)
        self.hosts.append(host)
        return host

    def retire(self, host: Host) -> None:
        """Powers off a host that was removed from the cluster, as an operator would."""
        if not host.is_retired:
            host.is_retired = True
            self.scheduler.record_trace(f"{host.name} is out, and switched off")
            if host.up:
                host.crash()

    def may_lose_data(self, host: Host) -> bool:
        """Returns whether a host may lose its data. The nodes that still have everything they acknowledged must remain
        a majority."""
        active_hosts = [other for other in self.hosts if not other.is_retired]
        catching_up = [other for other in active_hosts if other is not host and other.storage.lacks_data]
        voters = self.oracle.membership.config.voters
        return (
            self.member_operator.is_settled()
            and host.id in voters
            and not self.oracle.membership.config.joint
            and not self.pending_changes()
            and len(catching_up) + 1 <= (len(voters) - 1) // 2
        )

    def pending_changes(self) -> list[RaftEntry]:
        """Returns the uncommitted membership changes in any log, including those that a leader has not written yet."""
        index = self.oracle.membership.index
        changes = self.oracle.log_matching.changes_after(index)
        for host in self.hosts:
            if host.up:
                log = host.core.log
                changes += [
                    entry
                    for change_index in log.config_indexes
                    if change_index > index and (entry := log.entry(change_index)) not in changes
                ]
        return changes

    def client_targets(self) -> list[Host]:
        """Returns the hosts that are not retired, or all hosts if none remains, since clients keep sending requests for
        a while."""
        return [host for host in self.hosts if not host.is_retired] or self.hosts

    def format_state(self) -> str:
        rows = []
        for host in self.hosts:
            if not host.up:
                rows.append(f"{host.name}: {'retired' if host.is_retired else 'down'}")
                continue
            core = host.core
            rows.append(
                f"{host.name}: {core.role}, term {core.term}, leader {core.leader:x}, applied "
                f"{host.node.replica.apply_worker.applied}, commit {core.log.commit}, log {core.log.first_index}.."
                f"{core.log.last_index}{', recovering' if host.node.replica.recovery.active else ''}"
                f"{', paused' if host.paused else ''}, {host.node.replica.proposer.pending_count} pending, "
                f"id {host.id:x}, "
                f"{host.node.replica.membership._format_members(core.config)}"
            )
        return "\n".join(rows)

    # --- phases of a run

    def start(self) -> None:
        """Starts the hosts and the clients."""
        for node_config in self.config.controllers:
            self.add_host(node_config)
        delay_s_max = self.scheduler.random.choice((0.5, 4.0)) if self.params.empty_disks else 0.5
        for host in self.hosts:
            self.scheduler.schedule(self.scheduler.random.uniform(0, delay_s_max), None, "start", host.restart)
        self._start_clients()
        if self.params.takes_backups:
            self.backup_operator.start()

    def start_faults(self) -> None:
        """Starts injecting faults."""
        actions = self._all_fault_actions()
        if self.params.wrong_clock:
            actions = {kind: action for kind, action in actions.items() if kind not in OTHER_CLOCK_FAULTS}
        self.fault_schedule.start_injecting(actions)
        if self.params.wrong_clock:
            wrong_clock = WrongClock(self.fault_schedule)
            self.oracle.check_cluster_time = wrong_clock.check
            self.fault_schedule.add_fault_kind("wrong clock at a restart", wrong_clock.inject)
        if self.params.empty_disks:
            self.fault_schedule.add_fault_kind(
                "empty disks", EmptyDiskFaults(self.fault_schedule).start_majority_without_data
            )
        if self.params.hung_disks:
            self.fault_schedule.add_fault_kind(
                "hung disk", self.fault_schedule.on_random_host(DiskFaults(self.fault_schedule).hang_disk)
            )
        self.scheduler.record_trace(
            f"faults for {self.params.fault_phase_s:g} s: {', '.join(self.fault_schedule.kinds)}"
        )

    def _all_fault_actions(self) -> FaultActions:
        return {
            **ProcessFaults(self.fault_schedule).fault_actions(),
            **NetworkFaults(self.fault_schedule).fault_actions(),
            **DiskFaults(self.fault_schedule).fault_actions(),
            **self.member_operator.fault_actions(),
            "transfer": self.fault_schedule.on_random_host(self._transfer_leadership),
            "snapshot": self.fault_schedule.on_random_host(
                lambda host: host.submit_request("snapshot", host.node.snapshot)
            ),
        }

    def stop_faults_and_clients(self) -> None:
        """Stops injecting faults, and stops the random calls of the clients."""
        self.fault_schedule.stop()
        self.backup_operator.stop()
        for client in self.clients:
            client.stop()

    def end(self) -> None:
        """Heals the cluster and runs the final checks. Raises `SimulationFailure` if one fails."""
        FinalChecks(self).run()

    def record_stats(self) -> None:
        """Adds the statistics of the clients and models to the scheduler's counters."""
        stats, states = self.history, self.oracle.states
        counts = {
            "calls completed": stats.done,
            "calls with unknown outcome": stats.unknown,
            "calls rejected": stats.rejected,
        }
        counts |= {"calls retried": stats.retries, "entries committed": len(self.oracle.committed)}
        counts |= {
            "flows expired": states.flows.expired,
            "leases expired": states.leases.expired_count if states.leases else 0,
        }
        for label, count in counts.items():
            self.scheduler.count(label, count)

    def _start_clients(self) -> None:
        scheduler, params = self.scheduler, self.params
        self.key_clients = [
            KeyClient(scheduler, number, self.client_targets, self.history, self.keys)
            for number in range(params.key_clients)
        ]
        self.flow_clients = [
            FlowClient(scheduler, number + 1, self.client_targets, self.history, self.oracle)
            for number in range(params.flow_clients)
        ]
        self.stick_clients = [
            StickClient(scheduler, number + 1, self.client_targets, self.history, self.oracle)
            for number in range(params.stick_clients)
        ]
        self.clients = [*self.key_clients, *self.flow_clients, *self.stick_clients, *self._create_lease_clients()]
        self.watchers = [KeyWatcher(scheduler, self.client_targets, self.oracle) for _ in range(params.watchers)]

    def _create_lease_clients(self) -> list[BaseClient]:
        leases = self.oracle.states.leases
        if leases is None:
            return []
        numbers = range(1, self.params.lease_clients + 1)
        return [LeaseClient(self.scheduler, number, self.client_targets, self.history, leases) for number in numbers]

    # --- operator actions other than membership changes

    def _transfer_leadership(self, host: Host) -> None:
        target = self.scheduler.random.choice([0, *self.fault_schedule.node_ids()])
        host.submit_request("transfer", lambda: host.node.transfer_leader(target))
