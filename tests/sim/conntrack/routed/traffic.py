"""The clients' flows, their endpoints, and the way of each packet through a gateway."""

from collections.abc import Callable
from enum import Enum
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from rocinante.flows import format_address
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET
from tests.sim.conntrack.fake_cluster import FakeFlowCluster, read_deadline_ms
from tests.sim.conntrack.kernel.packet import ACK, FIN, RST, SYN, TCP, ConntrackTuple, Packet, format_flags
from tests.sim.conntrack.kernel.tcp_endpoints import Endpoint, EndpointPair
from tests.sim.conntrack.sessions import RETRANSMIT_S, get_flow_key

from .firewall import SERVICE_ADDRESS, SERVICE_PORT, build_reset

if TYPE_CHECKING:
    from .host import RoutedGateway
    from .network import Datacenter, Server
    from .world import World

CLIENTS: Final = tuple(bytes((203, 0, 113, number)) for number in range(100, 108))
STEADY_S: Final = 0.3
"""The interval of a flow that makes progress in every window of a meter."""
CONNECT_TIMEOUT_S: Final = 10.0
RETRANSMIT_S_MAX: Final = 12.0
"""Real clients wait up to 120 s. It matters that a pause outlasts an entry in the CLOSE state."""
_FIRST_PORT: Final = 20_000
_LATENCY_S: Final = 0.005
_TIME_WAIT_S: Final = 60.0
_PAYLOAD_BYTES: Final = 100


class Mapping(NamedTuple):
    """A flow's backend, and the source by which that identifies the flow."""

    server: Server
    address: bytes
    port: int

    def __str__(self) -> str:
        return f"{self.server} from {format_address(self.address)}:{self.port}"


class FlowState(Enum):
    CONNECTING = "connecting"
    OPEN = "open"
    CLOSING = "closing"
    CLOSED = "closed"
    RESET = "reset"
    ABANDONED = "abandoned"


class Flow:
    """A TCP connection, or a UDP flow with a fixed source port. The backend responds to each request."""

    def __init__(self, world: World, number: int, protocol: int, interval_s: float, *, has_nat: bool) -> None:
        self._world = world
        self._scheduler = scheduler = world.scheduler
        self.name = f"{'tcp' if protocol == TCP else 'udp'} flow {number}"
        self.protocol = protocol
        self.interval_s = interval_s
        self.has_nat = has_nat
        """Whether both ends are behind a Linux NAT that does not drop invalid packets."""
        self.unacked_since = inf
        """The time at which the client first sent its last segment."""
        source = CLIENTS[number % len(CLIENTS)], _FIRST_PORT + number
        pair = EndpointPair(protocol, source, (SERVICE_ADDRESS, SERVICE_PORT), scheduler.random.getrandbits(32))
        self.client = pair.user
        self.backend: Endpoint | None = None
        self.mapping: Mapping | None = None
        self.ct_tuple = pair.ct_tuple
        self.key = get_flow_key(pair)
        self.state = FlowState.CONNECTING if protocol == TCP else FlowState.OPEN
        self.answered_at = self.ended_at = -1.0
        self.is_closed_by_client = False
        self.started_at = scheduler.now
        self.rejected_at = inf
        """The first time at which an uplink responded to one of its segments with a reset."""
        self.hung_at = -inf
        """The last time at which one end sent a segment for at least the third time."""
        self._uplinks: set[Datacenter] = set()
        """Those that have seen its SYN."""
        self._hash = scheduler.random.getrandbits(16)

    def __repr__(self) -> str:
        return self.name

    def start(self) -> None:
        if self.protocol == TCP:
            self._send_reliably(self.client, self.client.send(0, SYN))
            self._scheduler.schedule(CONNECT_TIMEOUT_S, None, "connect", self._check_connected)
        self._send_periodically()

    @property
    def is_open(self) -> bool:
        """Whether both ends have the flow."""
        return self.state is FlowState.OPEN and self.mapping is not None and not (self.backend and self.backend.reset)

    def find_request_gateway(self) -> RoutedGateway | None:
        return self._world.network.route_request(self.client.address, self._hash)

    def find_response_gateway(self, mapping: Mapping) -> RoutedGateway | None:
        return self._world.network.route_response(mapping.server, mapping.address, crc32(mapping.port.to_bytes(2)))

    def send_request(self) -> None:
        if self.state is not FlowState.OPEN:
            return
        if self.protocol != TCP:
            self._send(self.client, self.client.send(_PAYLOAD_BYTES))
        elif self.client.unacked is None:
            self._send_reliably(self.client, self.client.send(_PAYLOAD_BYTES))

    def close(self, *, resets: bool = False) -> None:
        if self.state is not FlowState.OPEN:
            return
        self.is_closed_by_client = True
        if self.protocol != TCP:
            self._set_state(FlowState.CLOSED)
        elif resets or self.client.unacked:
            self._set_state(FlowState.CLOSED)
            self.client.reset = True
            self._send(self.client, self.client.send(0, RST | ACK))
        else:
            self._set_state(FlowState.CLOSING)
            self._send_reliably(self.client, self.client.send(0, FIN | ACK))

    def receive_probe(self, endpoint: Endpoint, probe: Packet) -> None:
        """Responds to a segment outside the window (RFC 9293, section 3.10.7.4). A NAT resets one that is ahead."""
        offsets = probe.sequence - endpoint.expected_sequence, probe.acknowledged - endpoint.sequence
        is_invalid = self.has_nat and any(offset % (1 << 32) < 1 << 31 for offset in offsets)
        self._send(endpoint, build_reset(probe) if endpoint.reset or is_invalid else endpoint.send(0, ACK))

    def _set_state(self, state: FlowState) -> None:
        self.state = state
        self.ended_at = self._scheduler.now
        self._scheduler.record_trace(f"{self} is {state.value}{f' to {self.mapping}' * (state is FlowState.OPEN)}")

    def _check_connected(self) -> None:
        if self.state is FlowState.CONNECTING:
            self._set_state(FlowState.ABANDONED)
            self.client.reset = True

    def _send_periodically(self) -> None:
        self.send_request()
        if self.state in (FlowState.CONNECTING, FlowState.OPEN):
            delay_s = self.interval_s * (0.5 + self._scheduler.random_float())
            self._scheduler.schedule(delay_s, None, "request", self._send_periodically)

    def _send_reliably(self, endpoint: Endpoint, packet: Packet, timeout_s: float = RETRANSMIT_S) -> None:
        if endpoint.unacked is packet and not endpoint.reset and self.state is not FlowState.ABANDONED:
            if endpoint is self.client and timeout_s == RETRANSMIT_S:
                self.unacked_since = self._scheduler.now
            if timeout_s > 2 * RETRANSMIT_S:
                self.hung_at = self._scheduler.now
            self._send(
                endpoint, packet._replace(acknowledged=endpoint.expected_sequence) if packet.flags & ACK else packet
            )
            retry_s = min(2 * timeout_s, RETRANSMIT_S_MAX)
            self._scheduler.schedule(timeout_s, None, "again", lambda: self._send_reliably(endpoint, packet, retry_s))

    def _send(self, sender: Endpoint, packet: Packet) -> None:
        network = self._world.network
        if sender is self.client:
            gateway = self.find_request_gateway()
            if gateway and packet.flags == SYN:
                self._uplinks.add(gateway.datacenter)
            if gateway and gateway.datacenter.rejects_requests and self._is_unknown_in(gateway.datacenter):
                self._reject(packet, self._receive_at_client)
                return
        else:
            gateway = self.find_response_gateway(Mapping(network.servers[sender.address], *sender.peer))
        result = gateway.kernel.receive(packet) if gateway else None
        if self._scheduler.verbose:
            outcome = "dropped" if result is None else f"sent to {format_address(result.destination)}"
            print(f"{self._scheduler.now:10.4f} {gateway!s:8} {self}: [{format_flags(packet.flags)}] {outcome}")
        if gateway is None:
            return
        if sender is self.client or sender is self.backend:
            self._world.invariants.check_packet(self, gateway, packet, result)
        if result is None:
            return
        if (server := network.servers.get(result.destination)) is None:
            if gateway.can_send and gateway.datacenter.rejects_responses and self._is_unknown_in(gateway.datacenter):
                self._reject(result, partial(self._send, self.client))
            elif gateway.can_send and not gateway.loses_responses:
                self._scheduler.schedule(_LATENCY_S, None, "packet", lambda: self._receive_at_client(result))
        elif network.can_reach(gateway, server) and not gateway.loses_requests:
            if network.filters_source(gateway, result.source, server):
                return
            self._scheduler.schedule(_LATENCY_S, None, "packet", lambda: self._receive_at_backend(server, result))

    def is_rejected_between(self, request: RoutedGateway, response: RoutedGateway) -> bool:
        uplinks = [request.datacenter] * request.datacenter.rejects_requests
        uplinks += [response.datacenter] * response.datacenter.rejects_responses
        return any(map(self._is_unknown_in, uplinks))

    def _is_unknown_in(self, datacenter: Datacenter) -> bool:
        return self.protocol == TCP and datacenter not in self._uplinks

    def _reject(self, packet: Packet, deliver: Callable[[Packet], None]) -> None:
        if not packet.flags & RST:
            self.rejected_at = min(self.rejected_at, self._scheduler.now)
            self._scheduler.schedule(_LATENCY_S, None, "reject", lambda: deliver(build_reset(packet)))

    def _receive_at_client(self, packet: Packet) -> None:
        if self.protocol != TCP:
            self.answered_at = self._scheduler.now
            return
        client, received = self.client, self.client.received_bytes
        if client.open and packet.flags & SYN and packet.end != client.expected_sequence:
            return  # from a second backend, which a repeated SYN has reached
        if (reply := self._receive_segment(client, packet)) is not None:
            self._send(client, reply)
        if client.received_bytes != received:
            self.answered_at = self._scheduler.now
        if client.reset and self.state in (FlowState.CONNECTING, FlowState.OPEN, FlowState.CLOSING):
            self._set_state(FlowState.RESET)
        elif client.received_fin and self.state is FlowState.CLOSING:
            self.answered_at = self._scheduler.now  # with the backend's FIN
            self._set_state(FlowState.CLOSED)
            self._scheduler.schedule(_TIME_WAIT_S, None, "forget", self._forget)

    def _forget(self) -> None:
        for endpoint in filter(None, (self.client, self.backend)):
            endpoint.reset = True

    def _receive_at_backend(self, server: Server, packet: Packet) -> None:
        backend, peer = self.backend, (packet.source, packet.source_port)
        if backend is None or (backend.address, backend.peer) != (server.address, peer):
            if server.is_full and packet.flags == SYN:
                return
            backend = Endpoint(self.protocol, server.address, SERVICE_PORT, self._scheduler.random.getrandbits(32))
            backend.peer = peer
            is_new = self.protocol != TCP or (packet.flags == SYN and self.state is FlowState.CONNECTING)
            backend.reset = not (is_new and server.is_listening)
            if not backend.reset:
                self.backend = backend
        if self.protocol != TCP:
            if server.is_listening:
                self._send(backend, backend.send(_PAYLOAD_BYTES))
            return
        expected = backend.expected_sequence
        reply = self._receive_segment(backend, packet)
        backend.reset |= backend.received_fin and backend.unacked is None and backend.expected_sequence == expected
        if backend.open and self.state is FlowState.CONNECTING:
            self._set_state(FlowState.OPEN)
        if backend.expected_sequence != expected and backend.unacked is None:
            reply = backend.send(0, FIN | ACK) if backend.received_fin else backend.send(_PAYLOAD_BYTES)
        if reply is not None and reply is backend.unacked and backend.expected_sequence != expected:
            self._send_reliably(backend, reply)
        elif reply is not None:
            self._send(backend, reply)

    @staticmethod
    def _receive_segment(endpoint: Endpoint, packet: Packet) -> Packet | None:
        """Returns the response of a TCP stack. It accepts only a reset with the exact sequence number."""
        if packet.flags & RST:
            is_valid = packet.sequence == endpoint.expected_sequence
            endpoint.reset |= is_valid or (not endpoint.open and packet.acknowledged == endpoint.sequence)
            return None
        return build_reset(packet) if endpoint.reset else endpoint.receive(packet)


class Traffic:
    def __init__(self, world: World) -> None:
        self._world = world
        self.flows: list[Flow] = []
        self.by_port: dict[int, Flow] = {}
        self.by_key: dict[bytes, Flow] = {}

    def open_flow(self, protocol: int, interval_s: float, *, has_nat: bool = False) -> Flow:
        """Starts a flow whose client sends a request about every `interval_s`."""
        flow = Flow(self._world, len(self.flows) + 1, protocol, interval_s, has_nat=has_nat)
        self.flows.append(flow)
        self.by_port[flow.client.port] = self.by_key[flow.key] = flow
        flow.start()
        return flow

    def list_open(self) -> list[Flow]:
        return [flow for flow in self.flows if flow.is_open]

    def drop_connections(self, server: Server) -> None:
        """Makes a host forget its TCP connections."""
        for flow in self.flows:
            if flow.protocol == TCP and flow.backend and flow.backend.address == server.address:
                flow.backend.reset = True

    def deliver_probe(self, gateway: RoutedGateway, probe: Packet) -> None:
        if (server := self._world.network.servers.get(probe.destination)) is None:
            flow = self.by_port[probe.destination_port]
            targets = [(flow, flow.client)] if gateway.can_send else []
        else:
            targets = [
                (flow, flow.backend)
                for flow in (self.flows if self._world.network.can_reach(gateway, server) else ())
                if flow.backend
                and (flow.backend.address, *flow.backend.peer) == (server.address, probe.source, probe.source_port)
            ]
        for flow, endpoint in targets:
            self._world.invariants.check_probe(flow, gateway)
            self._world.scheduler.schedule(_LATENCY_S, None, "probe", partial(flow.receive_probe, endpoint, probe))

    def get_connection_name(self, ct_tuple: ConntrackTuple) -> str:
        return str(self.by_port.get(ct_tuple[3], ct_tuple))

    def on_write(self, cluster: FakeFlowCluster, key: bytes, _old: bytes | None, value: bytes, _: float) -> None:
        lifetime_s = (read_deadline_ms(value) - cluster.now_ms()) // 1000
        kind = "a cut" if read_cut_time_ms(value) is not None else f"state {value[STATE_OFFSET]}"
        cluster.scheduler.record_trace(f"{cluster.name} stores {kind} of {self.by_key[key]} for {lifetime_s} s")
