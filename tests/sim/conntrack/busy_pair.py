"""A pair of simulated gateways with copies in the standby's kernel, and flows whose packets a test sends itself."""

from dataclasses import replace
from itertools import count

from rocinante.agents.conntrack.roles import InstallMode
from tests.sim.scheduler import Scheduler

from .fake_cluster import FakeFlowCluster
from .gateway import GatewayHost
from .gateway_pair import FAST_OPTIONS
from .kernel.packet import ACK, FIN, SYN, TCP
from .kernel.table import KernelSettings
from .kernel.tcp_endpoints import EndpointPair
from .scenario import SNAT_ADDRESS
from .sessions import get_flow_key
from .traffic import SERVER


class BusyPair:
    def __init__(self, sync_delay_s: float = 0.0, closed_entries: int = 0, **settings) -> None:
        self.scheduler = Scheduler(1)
        self.site = FakeFlowCluster(self.scheduler, "dc1", 0)
        options = replace(
            FAST_OPTIONS, install=InstallMode.ALWAYS, sync_delay_s=sync_delay_s, closed_entries=closed_entries
        )
        kernel_settings = KernelSettings(**{"liberal": True, "events": 1} | settings)
        self.active, self.standby = hosts = [
            GatewayHost(self.scheduler, name, self.site, SNAT_ADDRESS, kernel_settings, options) for name in "ab"
        ]
        self._ports = count(2_000)
        for host in hosts:
            host.boot()
            host.agent.start()
        self.active.set_active(True)
        self.wait(3)

    def wait(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)

    def swap_roles(self) -> None:
        self.active.set_active(False)
        self.standby.set_active(True)
        self.active, self.standby = self.standby, self.active
        self.wait(1)

    def make_busy(self) -> None:
        """Lets the active agent believe that it has just read many events."""
        gateway = self.active.agent.gateway
        gateway._sharing.pacer.note_read(4_000, gateway._monotonic())

    def create(self, protocol: int, port: int = 0, sequence: int = 1_000) -> EndpointPair:
        return EndpointPair(protocol, (bytes((10, 1, 0, 2)), port or next(self._ports)), (SERVER, 80), sequence)

    def open(self, protocol: int = TCP) -> EndpointPair:
        """Performs a handshake, or one exchange of datagrams."""
        flow = self.create(protocol)
        assert self.exchange(flow, SYN, 0) if protocol == TCP else self.exchange(flow)
        return flow

    def close(self, flow: EndpointPair) -> None:
        assert self.exchange(flow, FIN | ACK, 0)
        assert self.deliver(flow.server.send(0, FIN | ACK), [flow.user, flow.server])

    def exchange(self, flow: EndpointPair, flags: int = ACK, length: int = 100) -> bool:
        """Returns whether a client's packet and all responses to it pass through the active gateway."""
        return self.deliver(flow.user.send(length, flags), [flow.server, flow.user])

    def deliver(self, packet, receivers) -> bool:
        while packet is not None:
            if (packet := self.active.netlink.kernel.forward(packet)) is None:
                return False
            packet = receivers[0].receive(packet)
            receivers.reverse()
        return True

    def has_copy(self, flow: EndpointPair) -> bool:
        return self.standby.netlink.kernel.find(flow.ct_tuple) is not None

    def get_record(self, flow: EndpointPair) -> bytes | None:
        return self.site.get(get_flow_key(flow))
