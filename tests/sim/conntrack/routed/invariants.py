"""Checks what the clients see. The README states the four invariants.

The checker knows which gateways *owe* a flow, and so must forward its packets. It derives that from the faults and the
packets, and queries only an agent's readiness."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.agents.gateway.constants import STALL_SAMPLE_S
from rocinante.backends.records import digest_intents
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from rocinante.formats.backends import BackendState
from tests.sim.conntrack.fake_cluster import read_deadline_ms
from tests.sim.conntrack.kernel.packet import FIN, RST, SYN, TCP, Packet
from tests.sim.scheduler import SimulationFailure

from .firewall import SERVICE_ADDRESS
from .traffic import CLIENTS, Flow, FlowState, Mapping

if TYPE_CHECKING:
    from .host import RoutedGateway
    from .network import Server
    from .world import World

COPY_S: Final = 6.0
"""Time in which a flow reaches a gateway, if both agents, their clusters and the link work."""
RESTORE_S: Final = 15.0
"""Time in which a gateway has a backend's flows again after that backend has returned."""
SERVICE_S: Final = 20.0
"""Time after the last change in which new flows work."""
ROUTE_S: Final = 8.0
"""Time after the last change in which the routes lead to the gateways that have the flows."""
ABSENCE_S: Final = 25.0
"""Time after which a gateway without an agent attracts no responses to another gateway's return address."""
RECOVERY_S: Final = 25.0
"""Time after the last fault in which every gateway has every flow."""
STALL_S: Final = 30.0
"""Time for which a client must repeat a segment before a gateway may reset it."""
HANG_S: Final = 80.0
"""Time in which a client that sends then gets a response or a reset: that wait, and some retransmissions."""
STALE_S: Final = 320.0
"""Time after which a flow that has ended has neither an entry nor a record, and no longer delays a drain."""
REPORT_S: Final = 22.0
"""Time in which a gateway reports a close. If its kernel cannot validate a reset, the entry must expire first."""
CUT_S: Final = 8.0
"""Time in which an operator's cut reaches all gateways."""
VERDICT_S: Final = 6.0
"""Time in which a running agent notices that a backend has returned."""
UDP_ENTRY_S: Final = 28.0
UDP_COPY_S: Final = 15.0
"""Times for which a UDP flow's entry and its copies outlive its last datagram."""
SCAN_S: Final = 12.0
"""Precision with which an agent knows the time of a flow's last packet."""
_TIMEOUT_STEP_S: Final = 1.5
"""The kernel reports timeouts in whole seconds, and an agent reads an event a little later."""


@dataclass
class Period:
    """The time since which a condition has been true."""

    since: float = inf

    def update(self, is_true: bool, now: float) -> None:
        self.since = min(self.since, now) if is_true else inf


@dataclass
class Outage:
    """The last time in which a gateway's checks of a backend may have failed."""

    is_active: bool = False
    noticed_at: float = -inf
    """The time by which the agent knows of the end."""


@dataclass
class GatewayFacts:
    running: Period = field(default_factory=Period)
    absent: Period = field(default_factory=Period)
    replicating: Period = field(default_factory=Period)
    """Its agent runs without delay, and reaches its cluster."""
    receiving: Period = field(default_factory=Period)
    """The same, but it may lag. It then gets each flow, only later."""
    ready: Period = field(default_factory=Period)
    synced_at: float = -inf
    """The last time at which its agent could reach its cluster."""
    outages: dict[tuple[Server, int], Outage] = field(default_factory=lambda: defaultdict(Outage))
    disabled_at: dict[Server, float] = field(default_factory=dict)
    """The last time at which its rules treated a backend as disabled."""


@dataclass
class FlowFacts:
    origin: RoutedGateway | None = None
    """The gateway at which the flow began, while that has its entry."""
    started_at: float = 0.0
    """The time from which its first gateway must replicate it. `--sync-delay` postpones that."""
    began_at: float = 0.0
    owed_until: dict[RoutedGateway, float] = field(default_factory=dict)
    last_packet_at: dict[RoutedGateway, float] = field(default_factory=dict)
    used_at: dict[Mapping | None, float] = field(default_factory=dict)
    """The time of the last packet with each translation."""
    stored: dict[str, Period] = field(default_factory=lambda: defaultdict(Period))
    is_cut: bool = False
    """Whether an operator's command may end it."""
    cut_at: float = -inf
    """The time of a command that must end it."""
    witnesses: dict[RoutedGateway, float] = field(default_factory=dict)
    """The gateways that have seen the connection end, and can still report that."""
    is_end_known: bool = False
    is_end_missed: bool = False


class Invariants:
    def __init__(self, world: World) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self._gateways: dict[RoutedGateway, GatewayFacts] = defaultdict(GatewayFacts)
        self._flows: dict[Flow, FlowFacts] = defaultdict(FlowFacts)
        self._deleted_mappings: dict[Flow, Mapping | None] = {}
        """The translation that a flow gets back, even if a datagram has begun it again since the deletion."""

    # --- what has happened

    def note_faults(self) -> None:
        world, now = self._world, self._scheduler.now
        for gateway in world.gateways:
            facts, agent = self._gateways[gateway], gateway.agent
            is_running = agent.is_running and not agent.is_stopping
            is_timely = is_running and gateway.options == world.plan.agent_options
            if not agent.exists and facts.absent.since == inf:  # the events end with the process
                self.note_lost_closes(gateway)
            facts.running.update(is_running, now)
            facts.absent.update(not agent.exists, now)
            facts.replicating.update(is_timely and gateway.reaches_cluster, now)
            facts.receiving.update(is_running and gateway.reaches_cluster, now)
            if agent.exists and gateway.reaches_cluster:
                facts.synced_at = now
            for server in world.network.servers.values():
                is_silent = not world.network.has_round_trip(gateway, server)
                for protocol in world.plan.protocols:
                    is_failing = is_silent or not server.is_listening or server.is_full
                    self._update_outage(facts.outages[server, protocol], is_failing, agent.paused)
        for flow in world.traffic.list_open():
            assert flow.mapping is not None
            self._flows[flow].is_cut |= flow.mapping.server.is_disabled
            for gateway in [item for item in self._flows[flow].owed_until if self._may_cut_until(item, flow) >= now]:
                self._release(flow, gateway)

    def _update_outage(self, outage: Outage, is_failing: bool, is_paused: bool) -> None:
        now = self._scheduler.now
        if is_failing or outage.is_active or (is_paused and now <= outage.noticed_at):
            outage.noticed_at = now + VERDICT_S
        outage.is_active = is_failing

    def _may_cut_until(self, gateway: RoutedGateway, flow: Flow) -> float:
        """Returns the last time at which a gateway had a reason to end a flow for itself."""
        assert flow.mapping is not None
        facts = self._gateways[gateway]
        outage = facts.outages[flow.mapping.server, flow.protocol]
        return max(
            outage.noticed_at if flow.protocol != TCP else -inf, facts.disabled_at.get(flow.mapping.server, -inf)
        )

    def note_disabled_backends(self, gateway: RoutedGateway) -> None:
        """A gateway follows the last states that it has received."""
        for plan in gateway.kernel.rules.plan.values() if gateway.kernel.rules else ():
            for backend in plan.ending:
                if (server := self._world.network.servers[backend.address]).state_changed_at is not None:
                    self._gateways[gateway].disabled_at[server] = self._scheduler.now + VERDICT_S

    def note_lost_table(self, gateway: RoutedGateway) -> None:
        self._gateways[gateway] = GatewayFacts()
        for flow, facts in self._flows.items():
            self._release(flow, gateway)
            if facts.witnesses and gateway in facts.last_packet_at.keys() - facts.witnesses.keys():
                facts.is_end_missed |= not facts.is_end_known  # it may have stored its entry again by now
            facts.last_packet_at.pop(gateway, None)
            facts.witnesses.pop(gateway, None)

    def note_deletion(self, gateway: RoutedGateway, flow: Flow) -> None:
        """Notes `conntrack -D`, which ends no flow. The gateway owes it again once its agent has restored the entry."""
        facts = self._flows[flow]
        self._deleted_mappings[flow] = flow.mapping
        self._release(flow, gateway)
        facts.witnesses.pop(gateway, None)
        self._gateways[gateway].ready = Period(self._scheduler.now + RESTORE_S)

    def note_cut(self, flow: Flow) -> None:
        facts, now = self._flows[flow], self._scheduler.now
        facts.is_cut = True
        is_healthy = all(self._gateways[item].ready.since <= now - SERVICE_S for item in self._world.gateways)
        if is_healthy and not self._world.faults and flow.protocol == TCP and flow.ended_at <= now - COPY_S:
            facts.cut_at = now

    def _release(self, flow: Flow, gateway: RoutedGateway) -> None:
        facts = self._flows[flow]
        facts.owed_until.pop(gateway, None)
        if facts.origin is gateway:
            facts.origin = None

    def is_settled(self, gateway: RoutedGateway) -> bool:
        facts = self._gateways[gateway]
        return max(facts.ready.since, facts.replicating.since) <= self._scheduler.now - COPY_S

    def is_cut(self, flow: Flow) -> bool:
        return self._flows[flow].is_cut

    def owes(self, gateway: RoutedGateway, flow: Flow) -> bool:
        facts, now = self._flows[flow], self._scheduler.now
        is_owed = flow.is_open and not facts.is_cut and facts.owed_until.get(gateway, -inf) > now
        return is_owed and self._may_cut_until(gateway, flow) < now

    # --- no harm, and survival

    def check_packet(self, flow: Flow, gateway: RoutedGateway, packet: Packet, result: Packet | None) -> None:
        """Checks how a gateway has handled a packet, and updates the flow's mapping."""
        facts, now = self._flows[flow], self._scheduler.now
        is_forwarded = result is not None and result.destination != packet.source
        mapping, delay_s = flow.mapping, self._world.plan.agent_options.sync_delay_s
        if packet.destination != SERVICE_ADDRESS:
            if mapping is None or mapping[1:] != (packet.destination, packet.destination_port):
                return
        elif result is not None and is_forwarded:
            mapping = Mapping(self._world.network.servers[result.destination], result.source, result.source_port)
        # Of a UDP flow's two translations, the one with the later packet wins. Packets are dated to within 2 s, and
        # only by the gateway that they have passed.
        is_close = facts.used_at.get(mapping, -inf) > facts.used_at.get(flow.mapping, inf) - 2.0
        is_tie = mapping != flow.mapping and mapping in facts.used_at and (is_close or facts.origin is None)
        is_tie |= mapping != flow.mapping and mapping == self._deleted_mappings.get(flow)
        if is_forwarded:
            facts.used_at[mapping] = now
        elif packet.destination != SERVICE_ADDRESS:  # the other translation may have won at this gateway
            is_tie = any(item != mapping and used_at > now - 2.0 for item, used_at in facts.used_at.items())
        if self.owes(gateway, flow) and not (is_tie and flow.protocol != TCP):
            self._scheduler.count("packets that had to pass")
            if not is_forwarded or mapping != flow.mapping:
                action = f"moves it to {mapping}" if is_forwarded else "resets it" if result else "drops its packet"
                invariant = "no harm" if gateway in facts.last_packet_at else "survival"
                raise SimulationFailure(f"{invariant}: {flow} is healthy, but {gateway} {action}")
        if flow.client.unacked and packet.destination == SERVICE_ADDRESS and flow.unacked_since <= now - STALL_S:
            outage = mapping and self._gateways[gateway].outages[mapping.server, flow.protocol]
            facts.is_cut |= not is_forwarded or bool(outage and outage.noticed_at >= now - STALL_SAMPLE_S)
        if result is not None and not is_forwarded and packet.destination == SERVICE_ADDRESS:
            facts.witnesses.setdefault(gateway, now)
        if not is_forwarded or mapping is None:
            return
        if mapping != flow.mapping:
            if flow.protocol == TCP and not packet.flags & SYN:
                return
            self._scheduler.record_trace(f"{flow} begins at {gateway}, to {mapping}")
            flow.mapping = mapping
            started_at = now + delay_s if flow.protocol == TCP or not delay_s else inf
            is_cut = facts.is_cut or mapping.server.is_disabled
            facts = self._flows[flow] = FlowFacts(gateway, started_at, now, is_cut=is_cut, used_at=facts.used_at)
        if facts.started_at == inf and gateway is facts.origin and now - facts.began_at >= delay_s + _TIMEOUT_STEP_S:
            facts.started_at = now + SCAN_S
        if gateway not in facts.last_packet_at and gateway is not facts.origin:
            self._scheduler.count("flows that moved to a copy")
        facts.last_packet_at[gateway] = now
        if self._may_cut_until(gateway, flow) < now:
            facts.owed_until[gateway] = inf if flow.protocol == TCP else now + UDP_ENTRY_S
        if packet.flags & (FIN | RST) and (gateway.agent.exists or gateway.kernel.rules):
            facts.witnesses.setdefault(gateway, now)

    def check_probe(self, flow: Flow, gateway: RoutedGateway) -> None:
        """A gateway sends no packet into a connection that may be alive."""
        self._scheduler.count("probes checked")
        is_ended = self._flows[flow].is_cut or flow.mapping is None
        if flow.is_open and not (is_ended or self._may_cut_until(gateway, flow) >= self._scheduler.now):
            raise SimulationFailure(f"no harm: {flow} is healthy, but {gateway} sends a probe into it")

    def check_periodically(self) -> None:
        world, now = self._world, self._scheduler.now
        for gateway in world.gateways:
            self.note_disabled_backends(gateway)
            self._gateways[gateway].ready.update(gateway.agent.is_ready, now)
        self.note_faults()
        for flow, facts in self._flows.items():
            if world.changed_at == facts.cut_at <= now - CUT_S:
                self._check_cut(flow)
            if flow.is_open and not facts.is_cut:
                self._note_copies(flow, facts)
                if now - world.changed_at >= ROUTE_S:
                    self._check_routes(flow)
            elif not (facts.is_end_known or facts.is_end_missed):
                self._note_reporter(flow, facts)
        if now - world.changed_at >= SERVICE_S and (problem := self._find_service_problem()):
            raise SimulationFailure(f"service: {problem}")

    def _note_reporter(self, flow: Flow, facts: FlowFacts) -> None:
        """A gateway that has seen a connection end must report that once it can replicate. A gateway that may have
        carried it cannot tell an end that it has missed from a lost record, and keeps its entry."""
        now = self._scheduler.now
        holders = [item for item in self._world.gateways if item.pair_addresses and flow.mapping]
        carriers = {*facts.last_packet_at, *(item for item in holders if item.return_address == flow.mapping.address)}
        for gateway, seen_at in facts.witnesses.items():
            if (reported_at := max(seen_at, self._gateways[gateway].replicating.since)) <= now - REPORT_S:
                others = carriers.intersection(self._world.gateways) - facts.witnesses.keys()
                is_received = all(self._replicates(gateway, other, now - reported_at) for other in others)
                facts.is_end_known |= is_received
                facts.is_end_missed |= not is_received

    def note_lost_closes(self, gateway: RoutedGateway) -> None:
        """Notes that a gateway has lost the evidence of the closes that it has not reported yet."""
        for facts in self._flows.values():
            facts.witnesses.pop(gateway, None)

    def _check_cut(self, flow: Flow) -> None:
        self._scheduler.count("cuts checked")
        self._flows[flow].cut_at = -inf
        for gateway in self._world.gateways:
            if flow.is_open and gateway.kernel.find(flow.ct_tuple):
                raise SimulationFailure(f"recovery: an operator has cut {flow}, but {gateway} still has it")

    def _replicates(
        self, source: RoutedGateway, target: RoutedGateway, duration_s: float = COPY_S, *, may_lag: bool = False
    ) -> bool:
        link = source.datacenter.flows.outgoing.get(target.datacenter.name)
        facts = self._gateways[target]
        since = max(self._gateways[source].replicating.since, (facts.receiving if may_lag else facts.replicating).since)
        return max(since, link.live_since if link else 0.0) <= self._scheduler.now - duration_s

    def _note_copies(self, flow: Flow, facts: FlowFacts) -> None:
        """A ready gateway owes a flow that its first gateway could replicate, or that is in its own cluster."""
        now, origin = self._scheduler.now, facts.origin
        for datacenter in self._world.datacenters:
            facts.stored[datacenter.name].update(
                flow.protocol == TCP and _describes(datacenter.flows.get(flow.key), flow), now
            )
        for gateway in self._world.gateways:
            if not self.is_settled(gateway) or max(facts.started_at, flow.ended_at) > now - COPY_S:
                continue
            if self._may_cut_until(gateway, flow) > now - RESTORE_S:
                continue
            is_sent = origin is not None and self.owes(origin, flow) and self._replicates(origin, gateway)
            if flow.protocol == TCP and (is_sent or facts.stored[gateway.datacenter.name].since <= now - COPY_S):
                facts.owed_until[gateway] = inf
            elif origin is not None and is_sent and self._gateways[origin].running.since <= now - SCAN_S:
                until = facts.last_packet_at[origin] + UDP_COPY_S
                facts.owed_until[gateway] = max(until, facts.owed_until.get(gateway, until))

    def _check_routes(self, flow: Flow) -> None:
        """The routes must not pass over a ready gateway that has a flow in favor of one that cannot get it."""
        world, now, mapping = self._world, self._scheduler.now, flow.mapping
        assert mapping is not None
        able = [
            gateway
            for gateway in world.gateways
            if _attracts_clients(gateway) and self._gateways[gateway].ready.since <= now - SERVICE_S
            if self.owes(gateway, flow) and world.network.has_round_trip(gateway, mapping.server)
        ]
        if not able:
            return
        has_better = any(self._gateways[item].synced_at >= item.booted_at for item in able)
        self._scheduler.count("routes checked")
        for packets, gateway in (
            ("requests", flow.find_request_gateway()),
            ("responses", flow.find_response_gateway(mapping)),
        ):
            if gateway is None:
                problem = "have no route"
            elif gateway.kernel.find(flow.ct_tuple):
                continue
            elif self._is_needless_backup(gateway, mapping) and packets == "responses":
                problem = f"go to {gateway}, which has no agent"
            elif has_better and self._gateways[gateway].synced_at < gateway.booted_at:
                problem = f"go to {gateway}, which has not reached its cluster since it booted"
            else:
                continue
            raise SimulationFailure(f"survival: {able[0]} is ready and has {flow}, but its {packets} {problem}")

    def _is_needless_backup(self, gateway: RoutedGateway, mapping: Mapping) -> bool:
        """A gateway without an agent keeps its own addresses, because no other one has the flows that begin there."""
        is_absent = self._gateways[gateway].absent.since <= self._scheduler.now - ABSENCE_S
        return is_absent and mapping.address != gateway.return_address

    # --- service

    def _list_usable(self, gateway: RoutedGateway) -> list[Server]:
        """Returns the backends in a gateway's file that work, and that it knows to be enabled."""
        facts = self._gateways[gateway]
        return [
            server
            for server in gateway.datacenter.servers
            if server.is_enabled and server.is_listening and not server.is_full
            if self._world.network.has_round_trip(gateway, server)
            if server.state_changed_at is None or facts.replicating.since < inf
        ]

    def _find_service_problem(self) -> str:
        world = self._world
        able = [
            gateway
            for gateway in world.gateways
            if _attracts_clients(gateway) and self._gateways[gateway].running.since < inf and self._list_usable(gateway)
            if not self._defers_to_hidden_gateway(gateway)
        ]
        for number, client in enumerate(CLIENTS[:4] if able else ()):
            for protocol in world.plan.protocols:
                if problem := self._try_new_flow(client, protocol, number):
                    return f"{able[0]} can serve, but a new flow {problem}"
        self._scheduler.count("service checked", bool(able))
        return ""

    def _defers_to_hidden_gateway(self, gateway: RoutedGateway) -> bool:
        """A gateway that boots without its cluster leaves its return address to one that has its older flows. Neither
        can know that the provider ignores that one's routes."""
        network = self._world.network
        holder = network.route_response(self._list_usable(gateway)[0], gateway.return_address, 0)
        return not gateway.reaches_cluster and holder is not None and holder.datacenter in network.ignored

    def _try_new_flow(self, client: bytes, protocol: int, flow_hash: int) -> str:
        """Returns why a new flow would fail, or "" if it would work or the manual states that it does not."""
        network = self._world.network
        if (gateway := network.route_request(client, flow_hash)) is None:
            return "has no route"
        if gateway.kernel.rules is None:
            return f"goes to {gateway}, which has no rules"
        if not gateway.agent.is_running:  # it follows its last rules
            return ""
        if not self._list_usable(gateway) and not self._can_fail_over(gateway):  # it keeps its routes
            return ""
        backend = gateway.kernel.choose_backend(protocol, client)
        server = backend and network.servers[backend.address]
        if server is None or server.is_full or not (server.is_listening and network.can_reach(gateway, server)):
            return f"goes from {gateway} to the backend {server}, which does not work"
        for response_hash in range(2):
            other = network.route_response(server, gateway.return_address, response_hash)
            if other is None or not (other is gateway or self._replicates(gateway, other, may_lag=True)):
                return f"begins at {gateway}, and its responses go to {other}, which cannot have its entry"
        return ""

    def _can_fail_over(self, gateway: RoutedGateway) -> bool:
        return self._world.plan.has_failover and any(
            self._list_usable(other) and self._replicates(other, gateway) for other in self._world.gateways
        )

    # --- recovery

    def check_recovery(self) -> None:
        """Call it when the last fault has ended."""
        world = self._world
        world.run_for(SCAN_S)
        self._wait_until_fixed(lambda: self._find_missing_copy() or self._find_service_problem(), RECOVERY_S - SCAN_S)
        started_at = self._scheduler.now

        def list_waiting() -> list[Flow]:
            return [
                flow for flow in world.traffic.flows if flow.state is FlowState.OPEN and flow.answered_at < started_at
            ]

        while waiting := list_waiting():
            if self._scheduler.now > started_at + HANG_S:
                raise SimulationFailure(f"recovery: {waiting[0]} gets neither a response nor a reset")
            for flow in waiting:
                flow.send_request()
            world.run_for(1.0)
        for flow in world.traffic.flows:
            self._scheduler.count(f"flows {flow.state.value} at the end")
            if flow.is_open and flow.mapping and flow.mapping.server.is_disabled:
                raise SimulationFailure(f"recovery: {flow} still works, although its backend is disabled")
        self._wait_until_fixed(self._find_stale_state)

    def check_drain(self) -> None:
        """Drains a backend and closes all flows. Call it after `check_recovery`."""
        world = self._world
        for flow in world.traffic.flows:
            flow.close()
        world.run_for(COPY_S + 2.0)
        vanished = {
            flow.mapping.server
            for flow, facts in self._flows.items()
            if flow.mapping and flow.protocol == TCP and not self._must_be_forgotten(flow, facts)
        }
        if servers := [item for item in world.network.servers.values() if item.is_enabled and item not in vanished]:
            world.set_backend_state(servers[0], BackendState.DRAINING)
            self._wait_until_fixed(lambda: self._find_drain_blocker(servers[0]))
            self._scheduler.count("drains checked")

    def _wait_until_fixed(self, find_problem: Callable[[], str], timeout_s: float = STALE_S) -> None:
        deadline = self._scheduler.now + timeout_s
        while problem := find_problem():
            if self._scheduler.now > deadline:
                raise SimulationFailure(f"recovery: {problem}")
            self._world.run_for(2.0)

    def _find_drain_blocker(self, server: Server) -> str:
        names = {gateway.name for gateway in self._world.gateways}
        for name in server.datacenter.services:
            service = server.datacenter.status.get_service(name)
            assert service is not None
            for report in (item.report for item in service.balancers.values() if item.report.host in names):
                is_confirmed = report.intents_digest == digest_intents(service.intents.values())
                entry = report.entries.get(str(server.backend))
                if not is_confirmed or (entry and entry.connections != 0):
                    return f"the drain of {server} does not end, because {report.host} reports {entry}"
        return ""

    def _find_missing_copy(self) -> str:
        now = self._scheduler.now
        for gateway in self._world.gateways:
            if not gateway.agent.is_ready:
                return f"{gateway} is not ready"
        for flow, facts in self._flows.items():
            if max(facts.started_at, flow.ended_at) > now - COPY_S or flow.mapping is None:
                continue
            if flow.protocol != TCP and max(facts.last_packet_at.values(), default=0.0) < now - UDP_COPY_S:
                continue
            if any(self.owes(gateway, flow) for gateway in facts.last_packet_at):
                server, address, port = flow.mapping
                for gateway in self._world.gateways:
                    found = gateway.kernel.find(flow.ct_tuple)
                    if found is None or found[0].reply != (
                        flow.protocol,
                        server.address,
                        address,
                        server.backend.port,
                        port,
                    ):
                        return f"{gateway} lacks {flow}"
        return ""

    def _must_be_forgotten(self, flow: Flow, facts: FlowFacts) -> bool:
        """Returns whether a gateway could report the end of a connection."""
        return flow.protocol == TCP and flow.state is not FlowState.OPEN and facts.is_end_known

    def _find_stale_state(self) -> str:
        """Ignores what expires within `STALE_S`, and the entries of a standby, which count only after a takeover."""
        limit = self._scheduler.now + STALE_S
        for flow in (flow for flow, facts in self._flows.items() if self._must_be_forgotten(flow, facts)):
            for gateway in self._world.gateways:
                if (
                    not _is_standby(gateway)
                    and (found := gateway.kernel.find(flow.ct_tuple))
                    and found[0].deadline_s > limit
                ):
                    return f"{flow} has ended, but {gateway} keeps its entry for days"
            for datacenter in self._world.datacenters:
                value = datacenter.flows.get(flow.key)
                if value and _is_open(value) and read_deadline_ms(value) > datacenter.flows.now_ms() + 1000 * STALE_S:
                    return f"{flow} has ended, but {datacenter} keeps its record for days"
        return ""


def _attracts_clients(gateway: RoutedGateway) -> bool:
    return gateway.has_session and gateway.datacenter not in gateway.world.network.ignored


def _is_standby(gateway: RoutedGateway) -> bool:
    return bool(gateway.pair_addresses) and not gateway.virtual_addresses


def _describes(value: bytes | None, flow: Flow) -> bool:
    """Returns whether a record has a flow as open, and is not from an earlier attempt to connect."""
    entry = value and _is_open(value) and record_to_entry(flow.key, value, 0)
    return bool(entry and flow.mapping and entry.reply_destination_port == flow.mapping.port)


def _is_open(value: bytes | None) -> bool:
    return value is not None and read_cut_time_ms(value) is None and value[STATE_OFFSET] not in CLOSED_STATES
