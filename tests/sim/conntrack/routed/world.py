"""Builds the datacenters of a plan, and keeps their state in step with the faults that are active."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from itertools import permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from rocinante.agents.balancer.readiness import BgpState
from rocinante.backends.constants import CHECK_INTERVAL_S
from rocinante.backends.records import BackendIntent, encode_intent
from rocinante.backends.settings import BackendConfig, HealthCheckConfig, Protocol, ServiceConfig
from rocinante.backends.upkeep import list_forgettable
from rocinante.flows import Backend
from rocinante.flows.extensions import build_cut_batch
from rocinante.formats.backends import BackendState
from tests.sim.conntrack.kernel.packet import TCP
from tests.sim.scheduler import Scheduler

from .failover import FailoverOracle
from .firewall import SERVICE_ADDRESS, SERVICE_NAMES, SERVICE_PORT
from .host import RoutedGateway
from .invariants import Invariants
from .keepalived import VrrpPair
from .links import Link, LinkedCluster
from .moves import Moves
from .network import Datacenter, Network, Server
from .plan import Layout, Plan
from .runtime import simulated_gateways
from .status import StatusCluster
from .traffic import Flow, Traffic

DETECTION_S: Final = 0.8
"""Time in which BFD and VRRP notice a change of a path."""
_TICK_S: Final = 1.0
_CHECK_INTERVAL_TICKS: Final = 2
_LAG_S: Final = 1.5
"""Maximum delay of each iteration of a lagging agent."""
_CONNTRACK_PORT: Final = 1
"""The netlink port ID of the command `conntrack`."""


class Fault(Enum):
    """A condition that lasts until it is healed. The value describes it, given its target."""

    WAN = "the WAN drops packets from {0[0]} to {0[1]}"
    LINK = "{0[1]} cannot pull the link from {0[0]}"
    CLUSTER = "the cluster of {} is down"
    SITE = "{} has no power"
    POWER = "{} is powered off"
    SENDING = "the packets from {} are dropped"
    RECEIVING = "the packets to {} are dropped"
    AGENT_STOPPED = "the agent of {} is stopped"
    AGENT_KILLED = "the agent of {} is killed"
    AGENT_PAUSED = "the agent of {} is paused"
    AGENT_LAGGING = "the agent of {} lags"
    BIRD_STOPPED = "BIRD is stopped on {}"
    NOT_LISTENING = "the backends on {} refuse new flows"
    FULL = "the backends on {} are at their connection limit"
    ROUTE_FILTER = "the provider ignores the routes of {}"
    REQUEST_REJECTION = "the uplink of {} resets the clients of connections that have begun elsewhere"
    RESPONSE_REJECTION = "the uplink of {} resets the backends of connections that have begun elsewhere"
    RESPONSE_FILTER = "a filter drops the responses from {} to the clients"
    FORWARDING_FILTER = "the forward chain of {} drops the clients' packets"
    SOURCE_FILTER = "the WAN drops the packets from {} that have another datacenter's return address"


REJECTIONS: Final = Fault.REQUEST_REJECTION, Fault.RESPONSE_REJECTION
FILTERS: Final = *REJECTIONS, Fault.ROUTE_FILTER, Fault.RESPONSE_FILTER, Fault.FORWARDING_FILTER
"""The faults that affect only the clients' packets. A gateway's probes find the last one."""
PROBING_S: Final = 20.0
"""Time in which they do so, and the report reaches all datacenters."""


class World:
    def __init__(self, scheduler: Scheduler, plan: Plan, directory: Path) -> None:
        self.scheduler = scheduler
        self.plan = plan
        self.directory = directory
        self.gateways: list[RoutedGateway] = []
        self.pairs: list[VrrpPair] = []
        self.network = Network(self.gateways)
        self.traffic = Traffic(self)
        self.invariants = Invariants(self)
        self.failover = FailoverOracle(self)
        self.moves = Moves(self)
        self.faults = Counter[tuple[Fault, object]]()
        self.changed_at = 0.0
        """The last time at which a fault began or ended, or an operator acted."""
        self._gateway_count = 0
        self.datacenters = [self._create_datacenter(number, layout) for number, layout in enumerate(plan.layouts, 1)]
        self.network.preference = list(self.datacenters)
        self.network.is_anycast = plan.is_anycast
        for source, subscriber in permutations(self.datacenters, 2):
            Link(source.flows, subscriber.flows, plan.link_latency_s)
            Link(source.status, subscriber.status, plan.link_latency_s)
        scheduler.record_trace(str(plan))
        self.apply_faults()
        scheduler.schedule(_TICK_S, None, "tick", self._tick)

    def _create_datacenter(self, number: int, layout: Layout) -> Datacenter:
        name = f"dc{number}"
        datacenter = Datacenter(name, number, LinkedCluster(self.scheduler, name), StatusCluster(self.scheduler, name))
        datacenter.flows.on_write = self.traffic.on_write
        datacenter.servers = [Server(bytes((10, number, 0, host)), datacenter) for host in (21, 22)]
        self.network.servers |= {server.address: server for server in datacenter.servers}
        for protocol in self.plan.protocols:
            datagram = {} if protocol == TCP else {"protocol": Protocol.UDP, "send": b"?"}
            datacenter.services[SERVICE_NAMES[protocol]] = ServiceConfig(
                SERVICE_NAMES[protocol],
                tuple(BackendConfig(server.backend) for server in datacenter.servers),
                check=HealthCheckConfig(interval_s=max(self.plan.polling_s, CHECK_INTERVAL_S), **datagram),  # type: ignore[arg-type]
                has_failover=self.plan.has_failover,
                protocol=Protocol.TCP if protocol == TCP else Protocol.UDP,
                listen=(Backend(SERVICE_ADDRESS, SERVICE_PORT),),
            )
        if layout is Layout.VRRP:
            first = self._create_gateway(datacenter, frozenset({bytes((10, number, 1, 100))}))
            second = self._create_gateway(datacenter, first.pair_addresses, first.return_address)
            self.pairs.append(VrrpPair([first, second]))
        else:
            for _ in range(2 if layout is Layout.ECMP else 1):
                self._create_gateway(datacenter)
        return datacenter

    def _create_gateway(
        self, datacenter: Datacenter, pair_addresses: frozenset[bytes] = frozenset(), return_address: bytes = b""
    ) -> RoutedGateway:
        self._gateway_count = number = self._gateway_count + 1
        return_address = return_address or bytes((10, 255, datacenter.number, number))
        gateway = RoutedGateway(self, f"gateway{number}", datacenter, return_address, pair_addresses)
        gateway.get_connection_name = self.traffic.get_connection_name
        self.gateways.append(gateway)
        return gateway

    def run_for(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)

    def _tick(self) -> None:
        for pair in self.pairs:
            pair.run_scripts()
        self.moves.check_periodically()
        if int(self.scheduler.now) % _CHECK_INTERVAL_TICKS == 0:
            self.invariants.check_periodically()
            self.failover.check_periodically()
        self.scheduler.schedule(_TICK_S, None, "tick", self._tick)

    # --- faults

    def begin(self, fault: Fault, *targets: object) -> None:
        for target in targets:
            self.faults[fault, target] += 1
            self._record_change(fault.value.format(target))
        self.apply_faults()

    def end(self, fault: Fault, *targets: object) -> None:
        for target in targets:
            if self.has(fault, target):
                self.faults -= Counter([(fault, target)])
                self._record_change(f"healed: {fault.value.format(target)}")
        self.apply_faults()

    def heal(self) -> None:
        self.faults.clear()
        self._record_change("all faults have ended")
        self.apply_faults()

    def has(self, fault: Fault, target: object) -> bool:
        return (fault, target) in self.faults

    @property
    def has_filter(self) -> bool:
        return any(fault in FILTERS for fault, _ in self.faults)

    @property
    def has_hidden_filter(self) -> bool:
        """Whether there is a filter that no probe passes, or that the probes may not have reported yet."""
        hidden = FILTERS if self.scheduler.now < self.changed_at + PROBING_S else FILTERS[:-1]
        return any(fault in hidden for fault, _ in self.faults)

    def _record_change(self, text: str) -> None:
        self.changed_at = self.scheduler.now
        self.scheduler.record_trace(text)

    def apply_faults(self) -> None:
        self.moves.note_states()
        pairs = list(permutations(self.datacenters, 2))
        self.network.blocked = {
            pair for pair in pairs if self.has(Fault.WAN, pair) or any(self.has(Fault.SITE, end) for end in pair)
        }
        self.network.source_filters = {item for item in self.datacenters if self.has(Fault.SOURCE_FILTER, item)}
        for datacenter in self.datacenters:
            datacenter.rejects_requests, datacenter.rejects_responses = (
                self.has(item, datacenter) for item in REJECTIONS
            )
            is_up = not (self.has(Fault.CLUSTER, datacenter) or self.has(Fault.SITE, datacenter))
            for cluster in datacenter.flows, datacenter.status:
                if cluster.up != is_up:
                    cluster.set_up(is_up)
        for source, subscriber in pairs:
            is_live = source.flows.up and subscriber.flows.up and not self.has(Fault.LINK, (source, subscriber))
            for cluster in source.flows, source.status:
                cluster.outgoing[subscriber.name].set_live(is_live and self._has_wan(source, subscriber))
        for server in self.network.servers.values():
            self._apply_server_faults(server)
        for gateway in self.gateways:
            self._apply_host_faults(gateway)
            self._apply_agent_faults(gateway)
        self.invariants.note_faults()
        self.moves.note_states()
        self.scheduler.schedule(DETECTION_S, None, "detect", self._detect_paths)

    def _has_wan(self, first: Datacenter, second: Datacenter) -> bool:
        return self.network.blocked.isdisjoint({(first, second), (second, first)})

    def has_power(self, datacenter: Datacenter) -> bool:
        return not self.has(Fault.SITE, datacenter)

    def _has_power(self, host: Server | RoutedGateway) -> bool:
        return not (self.has(Fault.POWER, host) or self.has(Fault.SITE, host.datacenter))

    def _apply_server_faults(self, server: Server) -> None:
        if server.is_up and not self._has_power(server):
            self.traffic.drop_connections(server)
        server.is_up = self._has_power(server)
        server.is_reachable = server.is_up and not self.has(Fault.RECEIVING, server)
        server.is_listening = not self.has(Fault.NOT_LISTENING, server)
        server.is_full = self.has(Fault.FULL, server)

    def _apply_host_faults(self, gateway: RoutedGateway) -> None:
        if gateway.up and not self._has_power(gateway):
            gateway.power_off()
            self.invariants.note_lost_table(gateway)
        elif not gateway.up and self._has_power(gateway):
            gateway.set_routes(())
            gateway.boot()
        gateway.can_send = gateway.up and not self.has(Fault.SENDING, gateway)
        gateway.can_receive = gateway.up and not self.has(Fault.RECEIVING, gateway)
        gateway.is_connected = gateway.can_send and gateway.can_receive
        gateway.loses_requests = self.has(Fault.FORWARDING_FILTER, gateway)
        gateway.loses_responses = self.has(Fault.RESPONSE_FILTER, gateway.datacenter)

    def _apply_agent_faults(self, gateway: RoutedGateway) -> None:
        agent = gateway.agent
        is_lagging = self.has(Fault.AGENT_LAGGING, gateway)
        gateway.options.loop_delay_max_s = _LAG_S if is_lagging else self.plan.agent_options.loop_delay_max_s
        if not gateway.up or self.has(Fault.AGENT_KILLED, gateway):
            agent.end()
        elif self.has(Fault.AGENT_STOPPED, gateway):
            if agent.exists and not agent.is_stopping:
                agent.stop()
        elif not agent.exists:
            agent.start()
        if not agent.exists:
            return
        if self.has(Fault.AGENT_PAUSED, gateway):
            agent.pause()
        elif agent.paused:
            agent.resume()
        if agent.client.reachable != gateway.is_connected:
            agent.client.set_reachable(gateway.is_connected)
            agent.client.notify_changed()

    def _detect_paths(self) -> None:
        for gateway in self.gateways:
            gateway.has_session = gateway.is_connected and not self.has(Fault.BIRD_STOPPED, gateway)
            without_session = BgpState.STOPPED if self.has(Fault.BIRD_STOPPED, gateway) else BgpState.CONNECTING
            gateway.bgp_state = BgpState.ESTABLISHED if gateway.has_session else without_session
        self.network.peerings = {pair for pair in permutations(self.datacenters, 2) if self._has_wan(*pair)}
        self.network.ignored = {item for item in self.datacenters if self.has(Fault.ROUTE_FILTER, item)}
        self.network.invalidate_routes()
        for pair in self.pairs:
            pair.elect()

    # --- operators

    def move_route(self, datacenter: Datacenter) -> None:
        self._record_change(f"the provider prefers {datacenter}")
        self.network.preference.sort(key=lambda other: other is not datacenter)

    def reload_firewall(self, gateway: RoutedGateway) -> None:
        self._record_change(f"nft flush ruleset on {gateway}")
        gateway.kernel.replace_table(None)
        gateway.kernel.meter = None
        if not gateway.agent.exists:
            self.invariants.note_lost_closes(gateway)

    def delete_entries(self, gateway: RoutedGateway, flow: Flow | None = None) -> None:
        """Runs `conntrack -D` for one flow, or `conntrack -F`."""
        self._record_change(f"conntrack {f'-D of {flow}' if flow else '-F'} on {gateway}")
        for entry in list(gateway.kernel.entries.values()):
            if (owner := self.traffic.by_port[entry.original[3]]) is flow or flow is None:
                self.invariants.note_deletion(gateway, owner)
                gateway.kernel.remove(entry, _CONNTRACK_PORT)

    def cut_flow(self, datacenter: Datacenter, flow: Flow) -> None:
        cluster = datacenter.flows
        if cluster.up and (value := cluster.get(flow.key)):
            batch, count = build_cut_batch([(flow.key, value)], cluster.now_ms())
            if count:
                self._record_change(f"flow cut of {flow} in {datacenter}")
                self.invariants.note_cut(flow)
                cluster.put(cluster.name, batch)

    def set_backend_state(self, server: Server, state: BackendState) -> None:
        cluster = server.datacenter.status
        if not cluster.up:
            return
        self._record_change(f"{server} is {state}")
        server.is_enabled = state is BackendState.ENABLED
        server.is_disabled = state is BackendState.DISABLED
        server.state_changed_at = self.scheduler.now
        self.invariants.note_faults()
        cluster.put_records(
            encode_intent(BackendIntent(name, str(server.backend), state, changed_ms=cluster.now_ms()))
            for name in server.datacenter.services
        )

    def replace_gateway(self, old: RoutedGateway) -> RoutedGateway:
        """Retires a gateway, runs `backend forget`, and adds another one. Outside a pair, its address is new."""
        self._record_change(f"{old} is replaced")
        self.faults[Fault.POWER, old] += 1
        self._apply_host_faults(old)
        self.gateways.remove(old)
        new = self._create_gateway(
            old.datacenter, old.pair_addresses, old.return_address if old.pair_addresses else b""
        )
        for pair in self.pairs:
            pair.hosts = [new if host is old else host for host in pair.hosts]
        cluster = old.datacenter.status
        for service in filter(None, map(cluster.get_service, old.datacenter.services if cluster.up else ())):
            cluster.delete(tuple(key for keys in list_forgettable(service, old.name, ()).values() for key in keys))
        self.apply_faults()
        return new


@contextmanager
def open_world(scheduler: Scheduler, plan: Plan) -> Iterator[World]:
    """Starts all hosts. The scheduler must be active."""
    with TemporaryDirectory(prefix="routed-") as directory, simulated_gateways(scheduler, plan.polling_s):
        world = World(scheduler, plan, Path(directory))
        try:
            yield world
        finally:
            for gateway in world.gateways:
                if gateway.up:
                    gateway.power_off()
