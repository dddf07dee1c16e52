"""Simulation of two or three linked datacenters with one cluster each.

After all faults are healed, each datacenter must have the flows of all others, and all must return the same results."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from rocinante.config import NodeConfig
from rocinante.flows import FlowTuple, times_ms
from rocinante.formats.datacenter_links import LinkAction, LinkState
from rocinante.state.machine import StateMachine
from tests.sim.cluster.barrier_checks import BarrierChecker
from tests.sim.cluster.cluster import Cluster
from tests.sim.cluster.faults import LinkFaults
from tests.sim.cluster.final_checks import RECOVERY_TIMEOUT_S
from tests.sim.cluster.flow_clients import FLOWS
from tests.sim.cluster.host import Host
from tests.sim.cluster.key_invariants import dump_replicated_keys as dump_keys
from tests.sim.cluster.link_invariants import (
    DatacenterRegistry,
    FlowTable,
    LinkInvariants,
    dump_flows,
    format_flow_value,
)
from tests.sim.cluster.params import ClusterParams, SharedLinkParams, rename_in_config, rename_in_params
from tests.sim.cluster.replicated_key_clients import ReplicatedKeyClient
from tests.sim.cluster.restore import restore_cluster
from tests.sim.cluster.stick_clients import TABLES, dump_permanent_entries
from tests.sim.cluster.wan import Wan
from tests.sim.scheduler import Scheduler, SimulationFailure

EXPIRY_MARGIN_MS: Final = 5_000
"""Flows that expire within this time are excluded from the final comparison."""
RESUME_INTERVAL_S: Final = 0.5
HEALTHY_LAG_MS_MAX: Final = 1_500
RELOAD_DELAY_S_MAX: Final = 2.0
"""Maximum time until all nodes have reloaded a changed configuration."""


def exclusive_flows(datacenter: str) -> tuple[FlowTuple, ...]:
    """Returns the flows that only this datacenter writes."""
    number = datacenter.removeprefix("dc")
    return tuple(FlowTuple.from_text("tcp", f"192.0.{number}.{n}:1000", "198.51.100.1:443") for n in range(1, 6))


class LinkedCluster(Cluster):
    """The cluster of one of several linked datacenters. Calls `on_hosts_changed` when its hosts change, because the
    other datacenters know it by their addresses."""

    def __init__(
        self,
        scheduler: Scheduler,
        params: ClusterParams,
        shared_params: SharedLinkParams,
        wan: Wan,
        invariants: DatacenterRegistry,
        on_hosts_changed: Callable[[str], None],
    ) -> None:
        super().__init__(scheduler, params)
        self._on_hosts_changed = on_hosts_changed
        self.name = params.config.datacenter
        self.wan, self.clock_ms = wan, shared_params.clock_offsets_ms[self.name]
        self._flows_move, self._flows = (
            shared_params.flows_move,
            FLOWS if shared_params.flows_move else exclusive_flows(self.name),
        )
        self.invariants = self.oracle.states.links = LinkInvariants(invariants, self.name, self.hosts)

    def add_host(self, node_config: NodeConfig, *, join: bool = False) -> Host:
        host = super().add_host(node_config, join=join)
        host.wan = self.wan
        host.wall_offset_ns += self.clock_ms * 1_000_000
        self.wan.hosts[node_config.endpoint] = host
        if join:
            host.lineage = self.hosts[0].lineage
            self.wan.joined_endpoints.add(node_config.endpoint)
            self._on_hosts_changed(self.name)
        else:
            self.wan.joined_endpoints.discard(node_config.endpoint)
        return host

    def make_node_config(self, number: int) -> NodeConfig:
        first = self.config.controllers[0]
        name, network = first.name.rpartition("-")[0], first.address.rpartition(".")[0]
        return NodeConfig(f"{name}-{number}", f"{network}.{number}", first.port, first.rest)

    def retire(self, host: Host) -> None:
        was_active = not host.is_retired
        super().retire(host)
        if was_active:
            self._on_hosts_changed(self.name)

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(host.node_config.endpoint for host in self.hosts if not host.is_retired)

    def _start_clients(self) -> None:
        super()._start_clients()
        for client in self.flow_clients:
            client.origins, client.flows, client.clock_offset_ms = (self.name,), self._flows, self.clock_ms
            if not self._flows_move:
                client.on_write = BarrierChecker(self.invariants, self.hosts).on_write
        for stick_client in self.stick_clients:  # no expiry, because an entry expires later behind a slow link
            stick_client.tables, stick_client.lifetimes_ms = TABLES[:1], (None,)
        if self.config.links.keys:
            self.clients.append(ReplicatedKeyClient(self.scheduler, 1, self.client_targets, self.history, self.name))

    def describe(self) -> str:
        links = self.config.links
        return f"{self.name} {f'via {links.via}' if links.via else ''}, {links.hold_seconds} s: {super().describe()}"

    def format_state(self) -> str:
        leaders = [host for host in self.hosts if host.is_leader]
        views = [
            str(view) for host in leaders for view in self.scheduler.call_on_host(host, host.node.links.link_statuses)
        ]
        return "\n".join((super().format_state(), *views))

    def destroy(self) -> None:
        """Simulates the permanent loss of all hosts of this datacenter."""
        self.stop_faults_and_clients()
        self.member_operator.is_stopped = True
        for host in self.hosts:
            host.is_retired = True
            if host.up:
                host.crash()


def make_reload_callback(host: Host, cluster: LinkedCluster) -> Callable[[], None]:
    """Returns a callback that makes the host reload its configuration."""

    def reload() -> None:
        host.config = replace(cluster.config, controllers=host.config.controllers)
        if host.up:
            host.node.admission.config = host.config
            host.scheduler.run_now(host, "reload", lambda: host.node.links.apply_config(host.config))

    return reload


class MultiDatacenterScenario:
    """A simulation run with several linked datacenters, faults on the links between them, and a final convergence
    check."""

    def __init__(self, scheduler: Scheduler, shared_params: SharedLinkParams, params: dict[str, ClusterParams]) -> None:
        self.scheduler, self.shared_params, self._params = scheduler, shared_params, params
        self.wan = Wan(scheduler)
        self.registry = DatacenterRegistry(scheduler)
        self.clusters = {name: self._create_cluster(name) for name in shared_params.names}
        self.lost_clusters: list[Cluster] = []
        self.backups: dict[str, bytes] = {}
        self.faults = LinkFaults(self)

    def _create_cluster(self, name: str) -> LinkedCluster:
        return LinkedCluster(
            self.scheduler, self._params[name], self.shared_params, self.wan, self.registry, self._propagate_endpoints
        )

    def simulate(self) -> None:
        """Runs the scenario from the first start to the final convergence check."""
        scheduler = self.scheduler
        scheduler.after_event = lambda host: host.oracle.check(host)
        for cluster in self.clusters.values():
            cluster.start()
        scheduler.run_until(scheduler.random.uniform(0.0, 4.0))
        for cluster in self.clusters.values():
            cluster.start_faults()
        self.faults.start_injecting()
        scheduler.run_until(scheduler.now + self.shared_params.fault_phase_s)
        self.faults.stop()
        for cluster in self.clusters.values():
            cluster.stop_faults_and_clients()
        self.wan.heal()
        for cluster in self.clusters.values():
            cluster.end()
        self._await_convergence()

    def rename_datacenter(self, name: str) -> None:
        """Replaces a datacenter with an empty one under a new name, and reconfigures the other datacenters node by
        node."""
        new_name = f"dc{len(self.shared_params.names) + len(self.lost_clusters) + 1}"
        self.scheduler.record_trace(f"{name} is {new_name} now")
        self._destroy_datacenter(name)
        del self.clusters[name], self.registry.current[name]
        self.backups.pop(name, None)
        self.shared_params = rename_in_params(self.shared_params, name, new_name)
        self._params[new_name] = self._params.pop(name)
        for params in self._params.values():
            params.config = rename_in_config(params.config, name, new_name)
        for other in self.clusters:
            self._reload_config(other)
        self._start_datacenter(new_name)

    def _reload_config(self, name: str) -> None:
        """Makes each node of a cluster reload its configuration at a random time."""
        cluster = self.clusters[name]
        cluster.config = self._params[name].config
        for host in cluster.hosts:
            self.scheduler.schedule(
                self.scheduler.random.uniform(0.0, RELOAD_DELAY_S_MAX),
                None,
                "reload",
                make_reload_callback(host, cluster),
            )

    def _propagate_endpoints(self, name: str) -> None:
        """Updates the configuration of the other datacenters after the hosts of this one have changed."""
        endpoints = self.clusters[name].endpoints
        for other in self.clusters:
            config = self._params[other].config
            datacenters = tuple(
                replace(datacenter, endpoints=endpoints) if datacenter.name == name else datacenter
                for datacenter in config.datacenters
            )
            if datacenters != config.datacenters:
                self._params[other].config = replace(config, datacenters=datacenters)
                self._reload_config(other)

    def replace_datacenter(self, name: str, *, backup: bytes = b"") -> None:
        """Replaces a datacenter that has lost all its data with an empty one, or with one restored from a backup."""
        self._destroy_datacenter(name)
        self._start_datacenter(name, backup)

    def _destroy_datacenter(self, name: str) -> None:
        cluster = self.clusters[name]
        cluster.destroy()
        self.lost_clusters.append(cluster)

    def _start_datacenter(self, name: str, backup: bytes = b"") -> None:
        cluster = self.clusters[name] = self._create_cluster(name)
        cluster.keys = [b"%d-%s" % (len(self.lost_clusters), key) for key in cluster.keys]
        if backup:
            restore_cluster(cluster, backup, f"restored-{len(self.lost_clusters)}")
        else:
            cluster.start()
        self._propagate_endpoints(name)
        cluster.start_faults()

    # --- final checks

    def _await_convergence(self) -> None:
        scheduler = self.scheduler
        self._resume_paused_links()
        scheduler.run_until(scheduler.now + RECOVERY_TIMEOUT_S, lambda: not self._find_difference())
        if difference := self._find_difference():
            raise SimulationFailure(
                f"the datacenters did not converge within {RECOVERY_TIMEOUT_S:g} s after healing: {difference}"
            )

    def _resume_paused_links(self) -> None:
        """Periodically resumes every paused link, as an operator would."""
        for name, cluster in self.clusters.items():
            for host in cluster.hosts:
                for origin, imported in host.node.state.imports.items() if host.is_leader else ():
                    if imported.paused and origin in self.clusters:
                        self.send_link_command(host, origin, LinkAction.RESUME)
                        self.scheduler.record_trace(f"{name} resumes {origin}")
        self.scheduler.schedule(RESUME_INTERVAL_S, None, "operator", self._resume_paused_links)

    @staticmethod
    def send_link_command(host: Host, origin: str, action: LinkAction) -> None:
        host.submit_request(f"{action} {origin}", lambda: host.node.links.control_link(origin, action))

    def _find_difference(self) -> str:
        """Returns the first remaining difference between the datacenters, or an empty string."""
        leaders = {
            name: next((host for host in cluster.hosts if host.is_leader), None)
            for name, cluster in self.clusters.items()
        }
        tables: dict[str, dict[str, FlowTable]] = {}
        keys: dict[str, FlowTable] = {}
        superseded: set[tuple[str, bytes]] = set()
        for name, leader in leaders.items():
            if leader is None:
                return f"{name} has no leader"
            if not leader.node.state.incarnation:
                return f"{name} is still waiting to recover its flows"
            tables[name], superseded_keys = dump_flows(leader.node.state)
            superseded |= {(origin, key) for origin, flows in superseded_keys.items() for key in flows}
            keys[name] = dump_keys(leader.node.state)
        sticks = {
            name: dump_permanent_entries(leader.node.state) for name, leader in leaders.items() if leader is not None
        }
        if any(table != sticks[self.shared_params.names[0]] for table in sticks.values()):
            return f"the stick tables differ: {sticks}"
        for name, leader in leaders.items():
            assert leader is not None
            for origin in self.clusters.keys() - {name}:
                difference = self._compare_replica(leader.node.state, origin, tables[name], tables[origin], superseded)
                if difference:
                    return f"{name} {difference}"
        if self.shared_params.key_prefixes and any(
            table != keys[self.shared_params.names[0]] for table in keys.values()
        ):
            return f"the replicated keys differ: {keys}"
        return self._find_unhealthy_link()

    def _find_unhealthy_link(self) -> str:
        """Returns a description of the first link that a node reports as unhealthy, or an empty string."""
        for cluster in self.clusters.values():
            members = cluster.oracle.membership.config.members
            for host in [host for host in cluster.hosts if host.id in members]:
                for view in self.scheduler.call_on_host(host, host.node.links.link_statuses):
                    if view.state is not LinkState.LIVE or not view.arrived or view.lag_ms > HEALTHY_LAG_MS_MAX:
                        return f"{host.name} reports an unhealthy link: {view}"
        return ""

    def _compare_replica(
        self,
        state: StateMachine,
        origin: str,
        local_tables: dict[str, FlowTable],
        origin_tables: dict[str, FlowTable],
        superseded: set[tuple[str, bytes]],
    ) -> str:
        imported = state.imports.get(origin)
        if imported is None or imported.link_position.is_syncing or imported.sweeping or imported.paused:
            return f"has not caught up with {origin}: {imported}"
        expiry_cutoff_ms = self.registry.expiry_time_ms(origin, origin) + EXPIRY_MARGIN_MS
        clocks_agree = len(set(self.shared_params.clock_offsets_ms.values())) == 1
        via = self.shared_params.via
        # A chain of hubs does not relay expirations that preceded its sync.
        has_hub_chain = any(via.get(hub) for hub in via.values())
        moved = set() if clocks_agree and not has_hub_chain else self.registry.moved_flows()
        if imported.source == origin and not has_hub_chain:
            # In a run with moves, nearly every flow has moved. Clocks decide only which records are superseded.
            moved = {key for key in moved if (origin, key) in superseded}
        replica, original = local_tables.get(origin, {}), origin_tables.get(origin, {})
        for key in sorted(replica.keys() | original.keys()):
            value = replica.get(key, original.get(key, b""))
            if (
                replica.get(key) != original.get(key)
                and key not in moved
                and not 0 < times_ms(value)[0] < expiry_cutoff_ms
            ):
                return (
                    f"has {format_flow_value(replica.get(key))} for flow {key.hex()} of {origin}, "
                    f"but the origin has {format_flow_value(original.get(key))}"
                )
        return ""
