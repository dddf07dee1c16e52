"""The simulated cluster of one datacenter, with its hosts, clients, fault schedule and final checks."""

from __future__ import annotations

from dataclasses import replace

from rocinante.config import Controller
from rocinante.raft.types import Config, Entry
from tests.sim.cluster.base_client import Caller
from tests.sim.cluster.clients import History, KeyClient, KeyWatcher
from tests.sim.cluster.faults import Acts, DiskFaults, NetworkFaults, ProcessFaults, Storm
from tests.sim.cluster.final_checks import Ending
from tests.sim.cluster.flow_clients import FlowClient
from tests.sim.cluster.host import Host
from tests.sim.cluster.lease_clients import LeaseClient
from tests.sim.cluster.lease_model import LeaseModel
from tests.sim.cluster.members import Members
from tests.sim.cluster.network import NameService, Network, named
from tests.sim.cluster.oracle import Oracle
from tests.sim.cluster.params import Drawn
from tests.sim.cluster.stick_clients import StickClient
from tests.sim.scheduler import World


class Cluster:
    """A simulated cluster: owns the hosts, network, oracle, clients and fault schedule of one datacenter."""

    def __init__(self, world: World, drawn: Drawn) -> None:
        self.world = world
        self.drawn = drawn
        self.config = drawn.config
        self.network = Network(world)
        if drawn.names:
            self.network.names = NameService(world)
        voters = Config(voters=frozenset(controller.id for controller in self.config.controllers))
        self.oracle = Oracle(world, voters)
        if drawn.lease_clients:
            self.oracle.states.leases = LeaseModel()
        self.hosts: list[Host] = []
        self.base = 1
        """The log index at which all nodes are bootstrapped."""
        self.history = History()
        self.members = Members(self)
        self.storm = Storm(self, drawn.storm_s)
        self.keys = [b"key%d" % number for number in range(drawn.keys)]
        self.key_clients: list[KeyClient] = []
        self.flow_clients: list[FlowClient] = []
        self.stick_clients: list[StickClient] = []
        self.clients: list[Caller] = []
        self.watchers: list[KeyWatcher] = []

    def describe(self) -> str:
        drawn = self.drawn
        return (
            f"{len(self.config.controllers)} nodes, {drawn.tiny}, {drawn.raft}, {self.config.storage}, "
            f"{self.config.limits}, {self.config.timers}, {drawn.weather}, {self.network.rates}, "
            f"faults for {drawn.storm_s:g} s: {', '.join(self.storm.kinds)}"
        )

    # --- hosts

    def controller(self, number: int) -> Controller:
        """Returns the configuration of a node that joins later."""
        controller = Controller(f"node{number}", "127.0.0.1", 35000 + number, 8000 + number)
        return named(controller) if self.drawn.names else controller

    def add_host(self, controller: Controller, *, join: bool = False) -> Host:
        config = self.config
        if join:
            known = (*(host.controller for host in self.hosts), controller)
            config = replace(config, controllers=known)
        host = Host(self.world, self.network, self.oracle, config, controller, self.drawn.weather, join=join)
        self.hosts.append(host)
        return host

    def retire(self, host: Host) -> None:
        """Powers off a host that was removed from the cluster, as an operator would."""
        if not host.gone:
            host.gone = True
            self.world.note(f"{host.name} is out, and switched off")
            if host.up:
                host.crash()

    def may_lose(self, host: Host) -> bool:
        """Returns whether a host may lose its data. The nodes that still have everything they acknowledged must remain
        a majority.

        No data may be lost until all nodes are bootstrapped: members without data and one that lost its data would
        together form a new cluster (ARCHITECTURE, caveats)."""
        here = [other for other in self.hosts if not other.gone]
        lacking = [other for other in here if other is not host and other.storage.catching_up]
        voters = self.oracle.rules.config.voters
        return (
            self.members.settled()
            and host.id in voters
            and not self.oracle.rules.config.joint
            and not self.pending_changes()
            and len(lacking) + 1 <= (len(voters) - 1) // 2
            and all(other.storage.files.holds(self.base + 1) for other in here if other.id in voters)
        )

    def pending_changes(self) -> list[Entry]:
        """Returns the uncommitted membership changes in any log, including those that a leader has not written yet."""
        index = self.oracle.rules.index
        found = self.oracle.matching.pending(index)
        for host in self.hosts:
            if host.up:
                log = host.core.log
                found += [entry for at in log.config_indexes if at > index and (entry := log.entry(at)) not in found]
        return found

    def reachable(self) -> list[Host]:
        """Returns the hosts that are not retired, or all hosts if none remains, since clients keep sending requests for
        a while."""
        return [host for host in self.hosts if not host.gone] or self.hosts

    def state(self) -> str:
        rows = []
        for host in self.hosts:
            if not host.up:
                rows.append(f"{host.name}: {'retired' if host.gone else 'down'}")
                continue
            core = host.core
            rows.append(
                f"{host.name}: {core.role}, term {core.term}, leader {core.leader:x}, applied "
                f"{host.node.replica.apply.applied}, commit {core.log.commit}, log {core.log.first_index}.."
                f"{core.log.last_index}{', recovering' if host.node.replica.recovery.active else ''}"
                f"{', paused' if host.paused else ''}, {host.node.replica.proposer.open} pending, id {host.id:x}, "
                f"{host.node.replica.membership._describe(core.config)}"
            )
        return "\n".join(rows)

    # --- phases of a run

    def begin(self) -> None:
        """Starts the hosts and the clients."""
        for controller in self.config.controllers:
            self.add_host(controller)
        for host in self.hosts:
            self.world.at(self.world.random.uniform(0, 0.5), None, "start", host.restart)
        self._begin_clients()

    def begin_storm(self) -> None:
        """Starts injecting faults."""
        self.storm.begin(self._acts())
        if self.drawn.hung_disks:
            self.storm.add("hung disk", self.storm.on_one(DiskFaults(self.storm).hang))
        self.world.note(f"faults for {self.drawn.storm_s:g} s: {', '.join(self.storm.kinds)}")

    def _acts(self) -> Acts:
        return {
            **ProcessFaults(self.storm).fault_actions(),
            **NetworkFaults(self.storm).fault_actions(),
            **DiskFaults(self.storm).acts(),
            **self.members.acts(),
            "transfer": self.storm.on_one(self._transfer),
            "snapshot": self.storm.on_one(lambda host: host.ask("snapshot", host.node.snapshot)),
        }

    def calm_down(self) -> None:
        """Stops injecting faults, and stops the random calls of the clients."""
        self.storm.stop()
        for client in self.clients:
            client.stop()

    def end(self) -> None:
        """Heals the cluster and runs the final checks. Raises `SimulationFailure` if one fails."""
        Ending(self).run()

    def count(self) -> None:
        """Adds the statistics of the clients and models to the scheduler's counters."""
        tally, states = self.history, self.oracle.states
        counts = {"calls completed": tally.done, "calls with unknown outcome": tally.unknown, "calls rejected": tally.refused}
        counts |= {"calls retried": tally.retries, "entries committed": len(self.oracle.committed)}
        counts |= {"flows expired": states.flows.expired, "leases expired": states.leases.ended if states.leases else 0}
        for what, times in counts.items():
            self.world.count(what, times)

    def _begin_clients(self) -> None:
        world, drawn = self.world, self.drawn
        self.key_clients = [
            KeyClient(world, number, self.reachable, self.history, self.keys) for number in range(drawn.key_clients)
        ]
        self.flow_clients = [
            FlowClient(world, number + 1, self.reachable, self.history, self.oracle)
            for number in range(drawn.flow_clients)
        ]
        self.stick_clients = [
            StickClient(world, number + 1, self.reachable, self.history, self.oracle)
            for number in range(drawn.stick_clients)
        ]
        self.clients = [*self.key_clients, *self.flow_clients, *self.stick_clients, *self._lease_clients()]
        self.watchers = [KeyWatcher(world, self.reachable, self.oracle) for _ in range(drawn.watchers)]

    def _lease_clients(self) -> list[Caller]:
        leases = self.oracle.states.leases
        if leases is None:
            return []
        numbers = range(1, self.drawn.lease_clients + 1)
        return [LeaseClient(self.world, number, self.reachable, self.history, leases) for number in numbers]

    # --- operator actions other than membership changes

    def _transfer(self, host: Host) -> None:
        to = self.world.random.choice([0, *self.storm.ids()])
        host.ask("transfer", lambda: host.node.transfer_leader(to))
