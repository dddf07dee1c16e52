"""Simulation of two or three linked datacenters with one cluster each.

After all faults are healed, each datacenter must have the flows of all others, and all must return the same results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from rocinante.config import Controller
from rocinante.flows import FlowTuple, times_ms
from rocinante.formats.links import LinkAction, LinkState
from rocinante.state.machine import StateMachine
from tests.sim.cluster.barrier_checks import Until
from tests.sim.cluster.cluster import Cluster
from tests.sim.cluster.faults import LinkFaults
from tests.sim.cluster.final_checks import HEAL_S
from tests.sim.cluster.flow_clients import FLOWS
from tests.sim.cluster.host import Host
from tests.sim.cluster.key_invariants import table as key_table
from tests.sim.cluster.link_invariants import Datacenters, LinkRules, Table, dump, shown
from tests.sim.cluster.params import Drawn, LinkedDraw, renamed, told_of
from tests.sim.cluster.replicated_key_clients import LinkedKeyClient
from tests.sim.cluster.restore import restore
from tests.sim.cluster.stick_clients import TABLES, lasting
from tests.sim.cluster.wan import Wan
from tests.sim.scheduler import SimulationFailure, World

EDGE_MS: Final = 5_000
"""Flows that expire within this time are excluded from the final comparison."""
RESUME_S: Final = 0.5
LAG_MS: Final = 1_500
RELOAD_S: Final = 2.0
"""Maximum time until all nodes have reloaded a changed configuration."""


def flows_of(datacenter: str) -> tuple[FlowTuple, ...]:
    """Returns the flows that only this datacenter writes."""
    place = datacenter.removeprefix("dc")
    return tuple(FlowTuple.from_text("tcp", f"192.0.{place}.{n}:1000", "198.51.100.1:443") for n in range(1, 6))


class LinkedCluster(Cluster):
    """The cluster of one of several linked datacenters. Calls `on_hosts_changed` when its hosts change, because the
    other datacenters know it by their addresses."""

    def __init__(
        self,
        world: World,
        drawn: Drawn,
        common: LinkedDraw,
        wan: Wan,
        rules: Datacenters,
        on_move: Callable[[str], None],
    ) -> None:
        super().__init__(world, drawn)
        self._on_move = on_move
        self.name = drawn.config.datacenter
        self.wan, self.clock_ms = wan, common.clock_ms[self.name]
        self._moves, self._flows = common.moves, FLOWS if common.moves else flows_of(self.name)
        self.rules = self.oracle.states.links = LinkRules(rules, self.name, self.hosts)

    def add_host(self, controller: Controller, *, join: bool = False) -> Host:
        host = super().add_host(controller, join=join)
        host.wan = self.wan
        host.wall_ns += self.clock_ms * 1_000_000
        self.wan.hosts[controller.endpoint] = host
        if join:
            host.lineage = self.hosts[0].lineage
            self.wan.later.add(controller.endpoint)
            self._on_move(self.name)
        else:
            self.wan.later.discard(controller.endpoint)
        return host

    def controller(self, number: int) -> Controller:
        first = self.config.controllers[0]
        name, network = first.name.rpartition("-")[0], first.address.rpartition(".")[0]
        return Controller(f"{name}-{number}", f"{network}.{number}", first.port, first.rest)

    def retire(self, host: Host) -> None:
        was_here = not host.gone
        super().retire(host)
        if was_here:
            self._on_move(self.name)

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(host.controller.endpoint for host in self.hosts if not host.gone)

    def _begin_clients(self) -> None:
        super()._begin_clients()
        for client in self.flow_clients:
            client.origins, client.flows, client.clock_ms = (self.name,), self._flows, self.clock_ms
            if not self._moves:
                client.wrote = Until(self.rules, self.hosts).wrote
        for sticks in self.stick_clients:  # no expiry, because an entry expires later behind a slow link
            sticks.tables, sticks.lives_ms = TABLES[:1], (None,)
        if self.config.links.keys:
            self.clients.append(LinkedKeyClient(self.world, 1, self.reachable, self.history, self.name))

    def describe(self) -> str:
        links = self.config.links
        return f"{self.name} {f'via {links.via}' if links.via else ''}, {links.hold_seconds} s: {super().describe()}"

    def state(self) -> str:
        leaders = [host for host in self.hosts if host.leads]
        views = [str(view) for host in leaders for view in self.world.seen_by(host, host.node.links.views)]
        return "\n".join((super().state(), *views))

    def abandon(self) -> None:
        """Simulates the permanent loss of all hosts of this datacenter."""
        self.calm_down()
        self.members.ended = True
        for host in self.hosts:
            host.gone = True
            if host.up:
                host.crash()


def host_reload(host: Host, cluster: LinkedCluster) -> Callable[[], None]:
    """Returns a callback that makes the host reload its configuration."""

    def act() -> None:
        host.config = replace(cluster.config, controllers=host.config.controllers)
        if host.up:
            host.node.admission.config = host.config
            host.world.run_now(host, "reload", lambda: host.node.links.adopt(host.config))

    return act


class LinkedLife:
    """A simulation run with several linked datacenters, faults on the links between them, and a final convergence
    check."""

    def __init__(self, world: World, common: LinkedDraw, drawn: dict[str, Drawn]) -> None:
        self.world, self.common, self._drawn = world, common, drawn
        self.wan = Wan(world)
        self.rules = Datacenters(world)
        self.clusters = {name: self._make(name) for name in common.names}
        self.lost: list[Cluster] = []
        self.backups: dict[str, bytes] = {}
        self.faults = LinkFaults(self)

    def _make(self, name: str) -> LinkedCluster:
        return LinkedCluster(self.world, self._drawn[name], self.common, self.wan, self.rules, self._tell_machines)

    def live(self) -> None:
        """Runs the scenario from the first start to the final convergence check."""
        world = self.world
        world.after_event = lambda host: host.oracle.check(host)
        for cluster in self.clusters.values():
            cluster.begin()
        world.run_until(world.random.uniform(0.0, 4.0))
        for cluster in self.clusters.values():
            cluster.begin_storm()
        self.faults.start_injecting()
        world.run_until(world.now + self.common.storm_s)
        self.faults.stop()
        for cluster in self.clusters.values():
            cluster.calm_down()
        self.wan.heal()
        for cluster in self.clusters.values():
            cluster.end()
        self._converge()

    def rename(self, name: str) -> None:
        """Replaces a datacenter with an empty one under a new name, and reconfigures the other datacenters node by
        node."""
        new = f"dc{len(self.common.names) + len(self.lost) + 1}"
        self.world.note(f"{name} is {new} now")
        self._lose(name)
        del self.clusters[name], self.rules.now[name]
        self.backups.pop(name, None)
        self.common = renamed(self.common, name, new)
        self._drawn[new] = self._drawn.pop(name)
        for drawn in self._drawn.values():
            drawn.config = told_of(drawn.config, name, new)
        for other in self.clusters:
            self._reload(other)
        self._begin(new)

    def _reload(self, name: str) -> None:
        """Makes each node of a cluster reload its configuration at a random time."""
        cluster = self.clusters[name]
        cluster.config = self._drawn[name].config
        for host in cluster.hosts:
            self.world.at(self.world.random.uniform(0.0, RELOAD_S), None, "reload", host_reload(host, cluster))

    def _tell_machines(self, name: str) -> None:
        """Updates the configuration of the other datacenters after the hosts of this one have changed."""
        endpoints = self.clusters[name].endpoints
        for other in self.clusters:
            config = self._drawn[other].config
            known = tuple(
                replace(each, endpoints=endpoints) if each.name == name else each for each in config.datacenters
            )
            if known != config.datacenters:
                self._drawn[other].config = replace(config, datacenters=known)
                self._reload(other)

    def replace(self, name: str, *, backup: bytes = b"") -> None:
        """Replaces a datacenter that has lost all its data with an empty one, or with one restored from a backup."""
        self._lose(name)
        self._begin(name, backup)

    def _lose(self, name: str) -> None:
        before = self.clusters[name]
        before.abandon()
        self.lost.append(before)

    def _begin(self, name: str, backup: bytes = b"") -> None:
        cluster = self.clusters[name] = self._make(name)
        cluster.keys = [b"%d-%s" % (len(self.lost), key) for key in cluster.keys]
        if backup:
            restore(cluster, backup, f"restored-{len(self.lost)}")
        else:
            cluster.begin()
        self._tell_machines(name)
        cluster.begin_storm()

    # --- final checks

    def _converge(self) -> None:
        world = self.world
        self._resume()
        world.run_until(world.now + HEAL_S, lambda: not self._difference())
        if difference := self._difference():
            raise SimulationFailure(f"the datacenters did not converge within {HEAL_S:g} s after healing: {difference}")

    def _resume(self) -> None:
        """Periodically resumes every paused link, as an operator would."""
        for name, cluster in self.clusters.items():
            for host in cluster.hosts:
                for origin, imported in host.node.state.imports.items() if host.leads else ():
                    if imported.paused and origin in self.clusters:
                        self.command(host, origin, LinkAction.RESUME)
                        self.world.note(f"{name} resumes {origin}")
        self.world.at(RESUME_S, None, "operator", self._resume)

    @staticmethod
    def command(host: Host, origin: str, action: LinkAction) -> None:
        host.ask(f"{action} {origin}", lambda: host.node.links.control(origin, action))

    def _difference(self) -> str:
        """Returns the first remaining difference between the datacenters, or an empty string."""
        leaders = {name: next((h for h in one.hosts if h.leads), None) for name, one in self.clusters.items()}
        tables: dict[str, dict[str, Table]] = {}
        keys: dict[str, Table] = {}
        for name, leader in leaders.items():
            if leader is None:
                return f"{name} has no leader"
            if not leader.node.state.incarnation:
                return f"{name} is still waiting to recover its flows"
            tables[name], _ = dump(leader.node.state)
            keys[name] = key_table(leader.node.state)
        sticks = {name: lasting(leader.node.state) for name, leader in leaders.items() if leader is not None}
        if any(table != sticks[self.common.names[0]] for table in sticks.values()):
            return f"the stick tables differ: {sticks}"
        for name, leader in leaders.items():
            assert leader is not None
            for origin in self.clusters.keys() - {name}:
                if wrong := self._missing(leader.node.state, origin, tables[name], tables[origin]):
                    return f"{name} {wrong}"
        if self.common.keys and any(table != keys[self.common.names[0]] for table in keys.values()):
            return f"the replicated keys differ: {keys}"
        return self._unhealthy()

    def _unhealthy(self) -> str:
        """Returns a description of the first link that a node reports as unhealthy, or an empty string."""
        for cluster in self.clusters.values():
            members = cluster.oracle.rules.config.members
            for host in [host for host in cluster.hosts if host.id in members]:
                for view in self.world.seen_by(host, host.node.links.views):
                    if view.state is not LinkState.LIVE or not view.arrived or view.lag_ms > LAG_MS:
                        return f"{host.name} reports an unhealthy link: {view}"
        return ""

    def _missing(self, state: StateMachine, origin: str, here: dict[str, Table], there: dict[str, Table]) -> str:
        imported = state.imports.get(origin)
        if imported is None or imported.place.part or imported.sweeping or imported.paused:
            return f"has not caught up with {origin}: {imported}"
        ends_ms = self.rules.time_ms(origin, origin) + EDGE_MS
        have_one_clock = len(set(self.common.clock_ms.values())) == 1
        via = self.common.via
        has_hub_of_hub = any(via.get(hub) for hub in via.values())  # a chain of hubs does not relay expirations that preceded its sync
        moved = set() if have_one_clock and not has_hub_of_hub else self.rules.moved()
        mine, its = here.get(origin, {}), there.get(origin, {})
        for key in sorted(mine.keys() | its.keys()):
            value = mine.get(key, its.get(key, b""))
            if mine.get(key) != its.get(key) and key not in moved and not 0 < times_ms(value)[0] < ends_ms:
                return f"has {shown(mine.get(key))} for flow {key.hex()} of {origin}, but the origin has {shown(its.get(key))}"
        return ""
